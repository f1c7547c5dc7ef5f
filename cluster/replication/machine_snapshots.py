"""Converts between the state machine's snapshot format and the Raft log's.

`machine.snapshots` writes *chunks*, which are length-prefixed and vary in size. `raft.snapshots` stores *pieces* of a
fixed size. This module concatenates the chunks and splits them into pieces, and does the reverse when reading.

Invariants:
- A snapshot shows the state at a single moment, even though it is captured incrementally.
- Decoding does not touch the running state machine, so it can fail safely and can run on any thread.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from typing import override

from garbagetruck.cluster.machine import restoring, snapshots
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.snapshots import Capture as MachineCapture
from garbagetruck.cluster.machine.snapshots import Inspection, chunk_format
from garbagetruck.cluster.machine.snapshots.chunk_format import Header
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.raft.errors import SnapshotUnfit, StateTooNew
from garbagetruck.cluster.raft.snapshots.format import Capture, StateMachine
from garbagetruck.cluster.replication.applier import Applier

PIECE_BYTES = 1024 * 1024
PART_ROWS = 500
"""The number of rows that a snapshot captures in one step.

On an otherwise idle machine, a step delays other calls by less than half a millisecond.
"""
WORK_S_MAX = 0.03
"""How long snapshot capture runs before it pauses to let new calls in.

The encoding thread holds the GIL, so gRPC can accept only a few calls while it runs.
"""


class MachineSnapshots(StateMachine):
    """The adapter through which the Raft log captures and decodes snapshots of the state machine.

    It runs on the main loop, except for `decode`.
    """

    def __init__(
        self,
        machine: Machine,
        applier: Applier,
        executor: Executor,
        call_after_pause: Callable[[Callable[[], None]], None],
    ) -> None:
        """`executor` encodes the captured rows.

        `call_after_pause` runs a callback after a pause in which the event loop can accept new calls (see
        `TurnBudget`).
        """
        self._call_after_pause = call_after_pause
        self._machine = machine
        self._applier = applier
        self._executor = executor

    @override
    def capture(self) -> Capture:
        index = self._applier.applied_index
        capture = self._machine.capture(index)
        return Capture(index, self._capture_pieces(capture), capture.end)

    async def _capture_pieces(self, capture: MachineCapture) -> AsyncGenerator[bytes]:
        """Yield the snapshot as fixed-size pieces.

        The event loop captures the next rows while the executor encodes the previous ones. Encoding takes longer, so
        the loop is free about half of the time, and for at least one iteration between steps.
        """
        now_s = asyncio.get_running_loop().time
        rest_at_s = now_s() + WORK_S_MAX
        buffer = bytearray()
        encoding: asyncio.Future[bytes] | None = None
        while (part := capture.part(PART_ROWS)) is not None or encoding is not None:
            previous_encoding = encoding
            encoding = None
            if part is not None:
                encoding = asyncio.wrap_future(self._executor.submit(part.encoded))
            await asyncio.sleep(0)  # this yields to the event loop even if the previous part is already encoded
            if previous_encoding is not None:
                buffer += await previous_encoding
            for piece in pop_full_pieces(buffer):
                yield piece
            if now_s() >= rest_at_s:
                rested = asyncio.Event()
                self._call_after_pause(rested.set)
                await rested.wait()
                rest_at_s = now_s() + WORK_S_MAX
        if buffer:
            yield bytes(buffer)

    @override
    def decode(self, chunks: Iterator[bytes]) -> State:
        return decode_state(chunks, self._machine.level)


def decode_state(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> State:
    """Decode and verify a snapshot from its pieces, and return the state.

    Raise `SnapshotUnfit` if the snapshot is invalid, and `StateTooNew` if it needs a higher feature level than `level`.
    """
    with _translate_decoding_errors():
        return restoring.read(reassemble_chunks(chunks), level)


class InspectionInPieces:
    """Inspects a snapshot incrementally, with only one chunk in memory.

    Call `add` for each piece, and then `finish`.
    """

    def __init__(self, level: int = LEVEL_NEWEST) -> None:
        """Start an inspection that accepts snapshots up to the feature level `level`."""
        self.found = Inspection(level)
        """The result of the inspection, which is complete and verified only after `finish`."""
        self._buffer = bytearray()

    def add(self, piece: bytes) -> None:
        """Inspect the next piece. Raise `SnapshotUnfit` if it is invalid, or `StateTooNew` if its format is too new."""
        self._buffer += piece
        with _translate_decoding_errors():
            for chunk in _pop_complete_chunks(self._buffer):
                self.found.add(chunk)

    def finish(self) -> Inspection:
        """Return the result of the inspection. Raise `SnapshotUnfit` if the snapshot is incomplete or invalid."""
        with _translate_decoding_errors():
            if self._buffer:
                raise Unreadable("the snapshot is truncated in the middle of a chunk")
            self.found.finish()
        return self.found


@contextmanager
def _translate_decoding_errors() -> Iterator[None]:
    """Translate the state machine's decoding errors into the Raft log's `StateTooNew` and `SnapshotUnfit`."""
    try:
        yield
    except FormatTooNew as error:
        raise StateTooNew(f"{error}; {error.remedy}") from error
    except Unreadable as error:
        raise SnapshotUnfit(str(error)) from error


def parse_snapshot_header(first_piece: bytes) -> Header:
    """Parse a snapshot's header from its first piece. Raise `SnapshotUnfit` if the header is invalid."""
    with _translate_decoding_errors():
        buffer = bytearray(first_piece)
        return chunk_format.decode_header(bytes(buffer[: _complete_chunk_length(buffer)]))


def encode_as_pieces(state: State, applied_index: int, term: int) -> Iterator[bytes]:
    """Encode a state as a snapshot, and yield its pieces. The state must not change during the iteration."""
    buffer = bytearray()
    for chunk in snapshots.write(state, applied_index, term):
        buffer += chunk
        yield from pop_full_pieces(buffer)
    yield bytes(buffer)


def pop_full_pieces(buffer: bytearray) -> Iterator[bytes]:
    """Remove each full piece of `PIECE_BYTES` from the front of the buffer, and yield it."""
    while len(buffer) >= PIECE_BYTES:
        yield bytes(buffer[:PIECE_BYTES])
        del buffer[:PIECE_BYTES]


def reassemble_chunks(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Reassemble a snapshot's length-prefixed chunks from `parts`, which may be split at any point.

    Raise `Unreadable` if the last chunk is incomplete.
    """
    buffer = bytearray()
    for part in parts:
        buffer += part
        yield from _pop_complete_chunks(buffer)
    if buffer:
        raise Unreadable("the snapshot is truncated in the middle of a chunk")


def _pop_complete_chunks(buffer: bytearray) -> Iterator[bytes]:
    """Remove each complete length-prefixed chunk from the front of the buffer, and yield it."""
    while (length := _complete_chunk_length(buffer)) is not None:
        yield bytes(buffer[:length])
        del buffer[:length]


def _complete_chunk_length(buffer: bytearray) -> int | None:
    """Return the length of the first chunk in the buffer, or None if that chunk is not complete yet."""
    if len(buffer) < chunk_format.PREFIX.size:
        return None
    length = chunk_format.PREFIX.size + int(chunk_format.PREFIX.unpack_from(buffer)[0])
    if length > chunk_format.CHUNK_BYTES_MAX:
        raise Unreadable(f"the snapshot has a chunk of {length} bytes, which exceeds the maximum size")
    return length if length <= len(buffer) else None
