"""Applies committed log entries to the state machine, and wakes the callers that wait for them.

ARCHITECTURE.md follows a write through numbered stations, and this module is station 8. Each entry is passed to
`Machine.apply`, and the result is passed to the listeners. One listener, `Leadership`, forwards it to
`CommitQueue.on_applied`, which returns the outcomes to the callers.

A long backlog, such as the one after a restart, is applied in *slices* of about `SLICE_NS_MAX` each, so that the event
loop can do other work between them.

Invariants:
- Every entry is applied exactly once, in order, unless a snapshot covers it or an operator has it skipped.
  `applied_index` is never ahead of the machine.
- An exception from `apply` or from a listener is a bug. Nothing more is applied, and the node exits.

This module does not deal with which node proposed an entry, or which node is the leader.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol, override
from zlib import crc32

import structlog

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.fatal import EntryNotApplied, EntryTooNew
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records.codec import FormatTooNew
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.raft.log import Entry, LogListener, LogStatus

SLICE_NS_MAX = 10 * NS_PER_MS
"""How long the applier applies entries before it yields to the event loop. The last entry may run over this limit."""
_CALLBACK_NAMES = ("on_applied", "on_restored", "on_changed", "on_progress", "on_status")
"""The names of the callbacks of `ApplyListener`."""

_log = structlog.get_logger(__name__)


class ApplyListener(Protocol):
    """The callbacks through which the `Applier` reports its progress, on the main loop.

    Each callback does nothing by default. An exception from a callback is fatal to the node.
    """

    def on_applied(self, applied: Applied) -> None:  # noqa: ARG002
        """Called after each entry is applied, before the next entry is applied."""
        return

    def on_restored(self) -> None:
        """Called after a snapshot has replaced the state. `on_applied` is not called for the snapshot's entries."""
        return

    def on_changed(self) -> None:
        """Called after a run of entries or a snapshot is applied, before any waiting caller resumes.

        Use this callback to update anything that those callers rely on.
        """
        return

    def on_progress(self) -> None:
        """Called after a run of entries is applied and the waiting callers have resumed.

        Use this callback to inspect the state machine without delaying those callers.
        """
        return

    def on_status(self, status: LogStatus) -> None:  # noqa: ARG002
        """Called when the status of the Raft log changes.

        `status.applied_index` may include entries that are still in the applier's backlog.
        """
        return


class Applier(LogListener):
    """Receives committed entries from the Raft log, and applies them to the state machine on the node's main loop.

    `on_fatal` ends the process, and is called at most once. `meter` is called with the seconds that each entry took to
    apply. `skip` lists the entries that an operator has configured to be skipped. It maps each index to the CRC32 that
    the entry's payload must have.
    """

    def __init__(
        self,
        *,
        machine: Machine,
        monotonic_ns: Callable[[], int],
        on_fatal: Callable[[BaseException], None],
        meter: Callable[[float], None],
        skip: Mapping[int, int],
    ) -> None:
        self._meter = meter
        self._skip = skip
        self._machine = machine
        self._monotonic_ns = monotonic_ns
        self._end_node = on_fatal
        self._listeners: dict[str, list[ApplyListener]] = {each: [] for each in _CALLBACK_NAMES}
        """For each callback name, the listeners that override that callback."""
        self._backlog: deque[tuple[int, bytes | None, int]] = deque()
        """The entries still to apply, as (index, payload, arrival time). A payload of None only advances the index."""
        self._apply_scheduled = False
        self._progress_pending = False
        self._has_failed = False
        self._applied_index = 0
        self._leader_known = False
        self._last_update_ns: int | None = None
        """When the last applied update from a leader arrived, or None if none has. `age_ms` is computed from it."""
        self._waiters: dict[asyncio.Future[None], int] = {}
        """The futures of pending `wait_applied` calls, each with the log index that it waits for."""
        self._next_event: asyncio.Future[None] | None = None

    def add_listeners(self, *listeners: ApplyListener) -> None:
        """Add listeners, which are called in the order given. Call this before the log starts."""
        for name, registered in self._listeners.items():
            default_callback = getattr(ApplyListener, name)
            registered += [each for each in listeners if getattr(type(each), name, None) is not default_callback]

    @property
    def applied_index(self) -> int:
        """The index of the last log entry that has been applied to the state machine."""
        return self._applied_index

    @property
    def backlog_entries(self) -> int:
        """The number of queued items: committed entries, and placeholders that only advance the applied index."""
        return len(self._backlog)

    def age_ms(self) -> int:
        """Return how stale the state is: the milliseconds since the last applied update arrived from a leader.

        Return -1 if no update has arrived from a leader yet.
        """
        if self._last_update_ns is None:
            return -1
        return max(0, self._monotonic_ns() - self._last_update_ns) // NS_PER_MS

    async def wait_applied(self, index: int) -> None:
        """Wait until all entries up to `index` have been applied."""
        if self._applied_index >= index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[future] = index
        try:
            await future
        finally:
            del self._waiters[future]

    async def wait_applied_past(self, event_index: int) -> None:
        """Wait until the state machine has recorded an event with an index above `event_index`."""
        while self._machine.event_index <= event_index:
            if self._next_event is None:
                self._next_event = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._next_event)

    # -- the log's listener -----------------------------------------------------------------------------------

    @override
    def on_restored(self, state: object, index: int) -> None:
        if self._has_failed:
            return
        assert index >= self._applied_index, "a snapshot must not be older than the applied state"
        assert isinstance(state, State), "the restored state must come from this node's state machine"
        self._backlog.clear()  # the snapshot already includes these entries
        self._machine.restore(state)
        self._applied_index = index
        self._notify_listeners("on_restored")
        self._wake_waiters(events=True)

    @override
    def on_entries(self, entries: Sequence[Entry], applied_index: int) -> None:
        if self._has_failed:
            return
        now_ns = self._monotonic_ns()
        self._backlog.extend((entry.index, entry.payload, now_ns) for entry in entries)
        self._backlog.append((applied_index, None, now_ns))
        self._apply_backlog_unless_scheduled()

    @override
    def on_status(self, status: LogStatus) -> None:
        if self._has_failed:
            return
        self._leader_known = status.leader is not None
        last_index = self._backlog[-1][0] if self._backlog else self._applied_index
        if status.applied_index > last_index:
            self._backlog.append((status.applied_index, None, self._monotonic_ns()))
        self._apply_backlog_unless_scheduled()
        self._notify_listeners("on_status", status)

    @override
    def on_fatal(self, error: BaseException) -> None:
        if not self._has_failed:
            self._has_failed = True
            self._backlog.clear()
            self._end_node(error)

    # -- slices -----------------------------------------------------------------------------------------------

    def _apply_backlog_unless_scheduled(self) -> None:
        if self._backlog and not self._apply_scheduled:
            self._apply_backlog()

    def _apply_backlog(self) -> None:
        """Apply entries from the backlog for up to `SLICE_NS_MAX`, and schedule another run if any are left."""
        self._apply_scheduled = False
        if self._has_failed:
            return
        until_ns = self._monotonic_ns() + SLICE_NS_MAX
        events_before = self._machine.event_index
        try:
            while self._backlog:
                self._apply_entry(*self._backlog.popleft())
                if self._monotonic_ns() >= until_ns:
                    break
        except Exception as error:  # noqa: BLE001 - any exception here is a bug, so the node must exit
            self.on_fatal(error)
            return
        if self._backlog:
            self._apply_scheduled = True
            asyncio.get_running_loop().call_soon(self._apply_backlog)
        self._wake_waiters(events=self._machine.event_index > events_before)
        if not self._progress_pending:
            self._progress_pending = True
            asyncio.get_running_loop().call_soon(self._notify_progress)

    def _notify_progress(self) -> None:
        """Call the listeners' `on_progress`. This runs after waiting callers have resumed, so it adds no latency."""
        self._progress_pending = False
        if not self._has_failed:
            self._notify_listeners("on_progress")

    def _apply_entry(self, index: int, payload: bytes | None, arrived_ns: int) -> None:
        assert index >= self._applied_index, "log indexes must not decrease"
        if payload is not None:
            assert index > self._applied_index, "an entry must not be applied twice"
            began_ns = self._monotonic_ns()
            applied = self._apply_or_skip(index, payload)
            self._meter((self._monotonic_ns() - began_ns) / NS_PER_S)
            self._applied_index = index
            for listener in self._listeners["on_applied"]:
                listener.on_applied(applied)
        self._applied_index = index
        if self._leader_known:
            self._last_update_ns = arrived_ns

    def _apply_or_skip(self, index: int, payload: bytes) -> Applied:
        """Apply an entry, or skip it if the operator has listed it in `node.skip_entries`.

        Raise `EntryTooNew` or `EntryNotApplied` on failure. Both are fatal, and their messages explain how to recover.
        """
        expected_checksum = self._skip.get(index)
        if expected_checksum is not None:
            checksum = crc32(payload)
            if checksum == expected_checksum:
                _log.error("entry_skipped", index=index, checksum=f"{checksum:08x}", bytes=len(payload))
                return self._machine.skip(index, checksum)
            _log.error("entry_not_skipped", index=index, checksum=f"{checksum:08x}", ordered=f"{expected_checksum:08x}")
        try:
            return self._machine.apply(payload)
        except FormatTooNew as error:
            raise EntryTooNew(index, error) from error
        except Exception as error:
            raise EntryNotApplied(index, payload, error) from error

    def _notify_listeners(self, name: str, *arguments: object) -> None:
        try:
            for listener in self._listeners[name]:
                getattr(listener, name)(*arguments)
        except Exception as error:  # noqa: BLE001 - any exception from a listener is a bug, so the node must exit
            self.on_fatal(error)

    def _wake_waiters(self, *, events: bool) -> None:
        """Wake the callers that wait for an applied index and, if `events` is True, those that wait for a new event."""
        self._notify_listeners("on_changed")
        for future, index in self._waiters.items():
            if index <= self._applied_index and not future.done():
                future.set_result(None)
        if events and self._next_event is not None:
            self._next_event.set_result(None)
            self._next_event = None
