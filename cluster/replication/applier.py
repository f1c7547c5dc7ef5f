"""Station 8 of a write: applies committed entries, and wakes their callers.

Each entry goes to `Machine.apply`, and its result to the listeners. `Leadership` passes it to `CommitQueue.on_applied`,
which gives each caller its outcomes. A long backlog, as after a restart, is applied in slices, so that the loop can
serve other work between them.

Invariants:
- Every entry is applied exactly once, in order. `applied_index` is never ahead of the machine.
- An exception from `apply` or a listener is a bug: nothing more is applied, and the node ends.

Must not know: which node proposed an entry, or which node leads.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol
from zlib import crc32

import structlog
from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.fatal import EntryNotApplied, EntryTooNew
from garbagetruck.cluster.machine.codec import FormatTooNew
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.raft.log import Entry, LogListener, LogStatus

SLICE_NS_MAX = 10 * NS_PER_MS
"""How long entries are applied before the loop gets a turn. One entry's own time comes on top."""
_NOTICES = ("on_applied", "on_restored", "on_changed", "on_progress", "on_status")

_log = structlog.get_logger(__name__)


class ApplyListener(Protocol):
    """Is notified on the main loop of what was applied. Each method does nothing by default; an exception is fatal."""

    def on_applied(self, applied: Applied) -> None:  # noqa: ARG002
        """One entry was applied, and no later one yet."""
        return

    def on_restored(self) -> None:
        """A snapshot replaced the state. The entries that it covers are not reported."""
        return

    def on_changed(self) -> None:
        """A slice or a snapshot was applied, and no caller has run yet. Update here what callers rely on."""
        return

    def on_progress(self) -> None:
        """A slice has ended and its callers have run. This is the moment to inspect the machine."""
        return

    def on_status(self, status: LogStatus) -> None:  # noqa: ARG002
        """The log's status changed. Entries it counts as applied may still wait for their slice here."""
        return


class Applier(LogListener):
    """The log's listener. Runs on the node's main loop. `on_fatal` ends the process, and is called at most once.

    `meter` gets the seconds that each entry took. `skip` maps the index of an entry that an operator wants skipped to
    the CRC32 that its payload must have.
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
        self._listeners: dict[str, list[ApplyListener]] = {each: [] for each in _NOTICES}
        """For each method, those that do something in it."""
        self._backlog: deque[tuple[int, bytes | None, int]] = deque()
        """(index, payload, arrival time). A payload of None only advances the index."""
        self._drain_scheduled = False
        self._progress_pending = False
        self._dead = False
        self._applied_index = 0
        self._leader_known = False
        self._fresh_ns: int | None = None
        self._waiters: dict[asyncio.Future[None], int] = {}
        """The index that each waits for."""
        self._progress: asyncio.Future[None] | None = None

    def listen(self, *listeners: ApplyListener) -> None:
        """Add listeners, in calling order, before the log starts."""
        for name, told in self._listeners.items():
            told += [each for each in listeners if getattr(type(each), name, None) is not getattr(ApplyListener, name)]

    @property
    def applied_index(self) -> int:
        """The machine has seen every entry up to this index."""
        return self._applied_index

    @property
    def backlog_entries(self) -> int:
        """Entries that are committed and wait for their slice."""
        return len(self._backlog)

    def age_ms(self) -> int:
        """Time since what is applied came in from a leader, in milliseconds; -1 when none has been heard."""
        if self._fresh_ns is None:
            return -1
        return max(0, self._monotonic_ns() - self._fresh_ns) // NS_PER_MS

    async def wait_applied(self, index: int) -> None:
        """Return when everything up to `index` has been applied."""
        if self._applied_index >= index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[future] = index
        try:
            await future
        finally:
            del self._waiters[future]

    async def wait_applied_past(self, event_index: int) -> None:
        """Return when the machine's last event has an index above `event_index`."""
        while self._machine.event_index <= event_index:
            if self._progress is None:
                self._progress = asyncio.get_running_loop().create_future()
            await asyncio.shield(self._progress)

    # -- the log's listener -----------------------------------------------------------------------------------

    @override
    def on_restored(self, state: object, index: int) -> None:
        if self._dead:
            return
        assert index >= self._applied_index, "a snapshot never goes back"
        assert isinstance(state, State), "the log restores what this node's own machine decoded"
        self._backlog.clear()  # all of it is in the state
        self._machine.restore(state)
        self._applied_index = index
        self._notify("on_restored")
        self._wake(events=True)

    @override
    def on_entries(self, entries: Sequence[Entry], applied_index: int) -> None:
        if self._dead:
            return
        now_ns = self._monotonic_ns()
        self._backlog.extend((entry.index, entry.payload, now_ns) for entry in entries)
        self._backlog.append((applied_index, None, now_ns))
        self._drain_unless_scheduled()

    @override
    def on_status(self, status: LogStatus) -> None:
        if self._dead:
            return
        self._leader_known = status.leader is not None
        last_index = self._backlog[-1][0] if self._backlog else self._applied_index
        if status.applied_index > last_index:
            self._backlog.append((status.applied_index, None, self._monotonic_ns()))
        self._drain_unless_scheduled()
        self._notify("on_status", status)

    @override
    def on_fatal(self, error: BaseException) -> None:
        if not self._dead:
            self._dead = True
            self._backlog.clear()
            self._end_node(error)

    # -- slices -----------------------------------------------------------------------------------------------

    def _drain_unless_scheduled(self) -> None:
        if self._backlog and not self._drain_scheduled:
            self._drain()

    def _drain(self) -> None:
        self._drain_scheduled = False
        if self._dead:
            return
        until_ns = self._monotonic_ns() + SLICE_NS_MAX
        events_before = self._machine.event_index
        try:
            while self._backlog:
                self._apply(*self._backlog.popleft())
                if self._monotonic_ns() >= until_ns:
                    break
        except Exception as error:  # noqa: BLE001 - whatever it is, it is a bug, and the node must not outlive it
            self.on_fatal(error)
            return
        if self._backlog:
            self._drain_scheduled = True
            asyncio.get_running_loop().call_soon(self._drain)
        self._wake(events=self._machine.event_index > events_before)
        if not self._progress_pending:
            self._progress_pending = True
            asyncio.get_running_loop().call_soon(self._notify_progress)

    def _notify_progress(self) -> None:
        """Runs after the callers were answered, so that it adds nothing to their latency."""
        self._progress_pending = False
        if not self._dead:
            self._notify("on_progress")

    def _apply(self, index: int, payload: bytes | None, came_ns: int) -> None:
        assert index >= self._applied_index, "the log never goes back"
        if payload is not None:
            assert index > self._applied_index, "the log hands each entry over once"
            began_ns = self._monotonic_ns()
            applied = self._apply_or_skip(index, payload)
            self._meter((self._monotonic_ns() - began_ns) / NS_PER_S)
            self._applied_index = index
            for listener in self._listeners["on_applied"]:
                listener.on_applied(applied)
        self._applied_index = index
        if self._leader_known:
            self._fresh_ns = came_ns

    def _apply_or_skip(self, index: int, payload: bytes) -> Applied:
        """Apply an entry, or skip it on an operator's order. The errors end the node and name the remedy."""
        ordered = self._skip.get(index)
        if ordered is not None:
            checksum = crc32(payload)
            if checksum == ordered:
                _log.error("entry_skipped", index=index, checksum=f"{checksum:08x}", bytes=len(payload))
                return self._machine.skip(index, checksum)
            _log.error("entry_not_skipped", index=index, checksum=f"{checksum:08x}", ordered=f"{ordered:08x}")
        try:
            return self._machine.apply(payload)
        except FormatTooNew as error:
            raise EntryTooNew(index, error) from error
        except Exception as error:
            raise EntryNotApplied(index, payload, error) from error

    def _notify(self, name: str, *arguments: object) -> None:
        try:
            for listener in self._listeners[name]:
                getattr(listener, name)(*arguments)
        except Exception as error:  # noqa: BLE001 - as above
            self.on_fatal(error)

    def _wake(self, *, events: bool) -> None:
        self._notify("on_changed")
        for future, index in self._waiters.items():
            if index <= self._applied_index and not future.done():
                future.set_result(None)
        if events and self._progress is not None:
            self._progress.set_result(None)
            self._progress = None
