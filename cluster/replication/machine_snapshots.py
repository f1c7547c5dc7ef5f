"""Adapts the machine's snapshots to the log's.

`machine.snapshot` writes chunks of any length. They are concatenated, and cut into pieces of one size for
`raft.snapshots`.

Invariants: a capture shows one moment. Decoding touches no machine, so it may fail safely and run on any thread.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager

from typing_extensions import override

from garbagetruck.cluster.machine import restoring, snapshot
from garbagetruck.cluster.machine.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.snapshot import Capture as MachineCapture
from garbagetruck.cluster.machine.snapshot import Header, Inspection
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.raft.errors import SnapshotUnfit, StateTooNew
from garbagetruck.cluster.raft.snapshots.format import Capture, StateMachine
from garbagetruck.cluster.replication.applier import Applier

PIECE_BYTES = 1024 * 1024
PART_ROWS = 500
"""Rows captured at a time. They delay calls in flight by less than half a millisecond on an idle machine."""
WORK_S_MAX = 0.03
"""How long a snapshot goes on between two rests. Its thread holds the GIL, so gRPC accepts few calls meanwhile."""


class MachineSnapshots(StateMachine):
    """The machine as the log snapshots it. Runs on the main loop, except for `decode`."""

    def __init__(
        self,
        machine: Machine,
        applier: Applier,
        executor: Executor,
        call_after_pause: Callable[[Callable[[], None]], None],
    ) -> None:
        """`executor` encodes what was captured. `call_after_pause` is that of `TurnBudget`."""
        self._after_rest = call_after_pause
        self._machine = machine
        self._applier = applier
        self._executor = executor

    @override
    def capture(self) -> Capture:
        index = self._applier.applied_index
        begun = self._machine.capture(index)
        return Capture(index, self._pieces(begun), begun.end)

    async def _pieces(self, begun: MachineCapture) -> AsyncGenerator[bytes, None]:
        """Yield the pieces. The loop captures one part while the executor encodes the previous one.

        Encoding takes longer, so the loop is free about half of the time, and for at least one turn between parts.
        """
        now_s = asyncio.get_running_loop().time
        rest_at_s = now_s() + WORK_S_MAX
        waiting = bytearray()
        encoding: asyncio.Future[bytes] | None = None
        while (part := begun.part(PART_ROWS)) is not None or encoding is not None:
            before = encoding
            encoding = None
            if part is not None:
                encoding = asyncio.wrap_future(self._executor.submit(part.encoded))
            await asyncio.sleep(0)  # the one before may be done already
            if before is not None:
                waiting += await before
            for piece in cut(waiting):
                yield piece
            if now_s() >= rest_at_s:
                rested = asyncio.Event()
                self._after_rest(rested.set)
                await rested.wait()
                rest_at_s = now_s() + WORK_S_MAX
        if waiting:
            yield bytes(waiting)

    @override
    def decode(self, chunks: Iterator[bytes]) -> State:
        return decode_state(chunks, self._machine.level)


def decode_state(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> State:
    """The state that was cut into `chunks`, verified. Raises SnapshotUnfit; StateTooNew for one above `level`."""
    with _as_log_errors():
        return restoring.read(framed(chunks), level)


class InspectionInPieces:
    """Inspects a snapshot piece by piece: `add` each, then `finish`. It holds one chunk at a time."""

    def __init__(self, level: int = LEVEL_NEWEST) -> None:
        """`level` is the highest feature level that is read."""
        self.found = Inspection(level)
        """Valid only after `finish`."""
        self._waiting = bytearray()

    def add(self, piece: bytes) -> None:
        """Raises SnapshotUnfit; StateTooNew for one above the level."""
        self._waiting += piece
        with _as_log_errors():
            for chunk in _taken(self._waiting):
                self.found.add(chunk)

    def finish(self) -> Inspection:
        """Raises SnapshotUnfit."""
        with _as_log_errors():
            if self._waiting:
                raise Unreadable("a snapshot ends within a chunk")
            self.found.finish()
        return self.found


@contextmanager
def _as_log_errors() -> Iterator[None]:
    """Translate the machine's decoding errors into the log's."""
    try:
        yield
    except FormatTooNew as error:
        raise StateTooNew(f"{error}; {error.remedy}") from error
    except Unreadable as error:
        raise SnapshotUnfit(str(error)) from error


def header_in(first_piece: bytes) -> Header:
    """A snapshot's header, from its first piece. Raises SnapshotUnfit."""
    with _as_log_errors():
        waiting = bytearray(first_piece)
        return snapshot.decode_header(bytes(waiting[: _whole(waiting)]))


def pieces(state: State, applied_index: int, term: int) -> Iterator[bytes]:
    """Encode a state as pieces. It must not change meanwhile."""
    waiting = bytearray()
    for chunk in snapshot.write(state, applied_index, term):
        waiting += chunk
        yield from cut(waiting)
    yield bytes(waiting)


def cut(waiting: bytearray) -> Iterator[bytes]:
    """Remove and yield the full pieces in `waiting`."""
    while len(waiting) >= PIECE_BYTES:
        yield bytes(waiting[:PIECE_BYTES])
        del waiting[:PIECE_BYTES]


def framed(parts: Iterable[bytes]) -> Iterator[bytes]:
    """The chunks of a machine's snapshot that `parts` are cut from. Raises Unreadable when the last is not whole."""
    waiting = bytearray()
    for part in parts:
        waiting += part
        yield from _taken(waiting)
    if waiting:
        raise Unreadable("a snapshot ends within a chunk")


def _taken(waiting: bytearray) -> Iterator[bytes]:
    """Remove and yield the complete chunks in `waiting`."""
    while (length := _whole(waiting)) is not None:
        yield bytes(waiting[:length])
        del waiting[:length]


def _whole(waiting: bytearray) -> int | None:
    """The length of the first chunk, if all of it is there."""
    if len(waiting) < snapshot.PREFIX.size:
        return None
    length = snapshot.PREFIX.size + int(snapshot.PREFIX.unpack_from(waiting)[0])
    if length > snapshot.CHUNK_BYTES_MAX:
        raise Unreadable(f"a chunk of {length} bytes is larger than any that is written")
    return length if length <= len(waiting) else None
