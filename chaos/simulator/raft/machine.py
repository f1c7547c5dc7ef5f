"""The state machine of the Raft simulator. Its state is a checksum of all applied entries, so diverging logs differ."""

import zlib
from collections.abc import AsyncGenerator, Iterator

from garbagetruck.cluster.raft.errors import SnapshotUnfit
from garbagetruck.cluster.raft.log import Entry
from garbagetruck.cluster.raft.snapshots.format import Capture

MEMBERS_MARK = b";members="
"""The marker that precedes the members' names in a payload. Nodes learn about each other through such entries."""
_MEMBERS_BYTES_MAX = 32
_STATE_BYTES = 12 + _MEMBERS_BYTES_MAX
PADDING = bytes(range(256)) * 24
"""Padding that makes a snapshot span several chunks and disk sectors, so that its writing can be torn."""


def extend_checksum(checksum: int, entry: Entry) -> int:
    """Return the checksum of a log after `entry` is appended, given the log's previous `checksum`."""
    return zlib.crc32(entry.payload + entry.index.to_bytes(8, "big"), checksum)


class ChecksumMachine:
    """A `StateMachine` that keeps a running checksum of the applied entries.

    `index` is the applied index, and `members` is the latest member list in the log, or empty.
    """

    def __init__(self) -> None:
        self.index = 0
        self.checksum = 0
        self.members: tuple[str, ...] = ()

    def apply(self, entry: Entry) -> None:
        self.checksum = extend_checksum(self.checksum, entry)
        _, mark, names = entry.payload.partition(MEMBERS_MARK)
        if mark:
            self.members = tuple(names.decode().split(","))

    def restore(self, state: object) -> None:
        assert isinstance(state, tuple)
        self.index, self.checksum, self.members = state

    def capture(self) -> Capture:
        members = ",".join(self.members).encode().ljust(_MEMBERS_BYTES_MAX)
        state = self.index.to_bytes(8, "big") + self.checksum.to_bytes(4, "big") + members

        async def chunks() -> AsyncGenerator[bytes]:
            yield state
            yield PADDING

        return Capture(self.index, chunks())

    def decode(self, chunks: Iterator[bytes]) -> object:
        found = b"".join(chunks)
        if found[_STATE_BYTES:] != PADDING:
            raise SnapshotUnfit("the snapshot's padding differs from what was written")
        names = found[12:_STATE_BYTES].decode().strip()
        members = tuple(names.split(",")) if names else ()
        return int.from_bytes(found[:8], "big"), int.from_bytes(found[8:12], "big"), members
