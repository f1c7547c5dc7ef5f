"""The messages between Raft nodes, and their frames.

A frame is a big-endian length of four bytes, then one message as MessagePack. Decoding builds only the types that are
declared here, and refuses anything else as a whole. No pickle is ever read from a connection.

Invariants: the entries of a message are consecutive from `prev_index + 1`, and of the three known kinds. An oversized
frame is refused by its announced length. A reader buffers at most one frame and the rest of one read.

Pure. Must not know: connections, and pysyncobj.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Annotated

import msgspec

from garbagetruck.cluster.raft.voters import decode_change

PROTOCOL = 3
"""Format of the frames; both sides of a handshake must have the same."""

FORMAT = 1
"""The oldest format of log entries. A node announces the newest that it reads, `RaftSettings.entry_format`."""
MEMBERSHIP_FORMAT = 2
"""The first format with voter changes. They are proposed only while all connected nodes announce it."""

REGULAR, NO_OP, MEMBERSHIP = 0, 1, 2
"""The first byte of a command: a payload, the no-op with which pysyncobj opens a term, or a voter change."""

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=200)]

LogEntry = tuple[bytes, Natural, Natural]
"""(command, index, term), in pysyncobj's own order."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The greeting, which is the first frame of both sides. `to` is the node that the sender expects."""

    protocol: Natural
    cluster_id: Name
    incarnation: Natural
    node_id: Name
    disk_id: Name
    to: Name
    format: Natural
    """The newest format of log entries that the sender reads."""
    voting_since: Natural = 0
    """The applied index that made the sender a voter with this disk; 0 for a learner or a founder."""
    founding: str | None = None
    """The sender's `Founding.mark`; empty if it joined. None on the connections between main loops."""
    origin: str = ""
    """Which log the sender has (`Origin`); empty when it has applied nothing yet, or does not know."""
    answers_checks: bool = False
    """Whether the sender answers an `Alive` that asks. Nodes before version 0.6 do not."""


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """Refuses a peer. The connection is closed after it."""

    reason: str


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, tag="append"):
    """A leader's entries after (`prev_index`, `prev_term`); without any, its heartbeat."""

    term: Natural
    commit_index: Natural
    prev_index: Natural
    prev_term: Natural
    entries: list[LogEntry]

    def __post_init__(self) -> None:
        expected = self.prev_index
        for command, index, _ in self.entries:
            expected += 1
            if index != expected:
                raise ValueError(f"entry {index} where {expected} belongs")
            if not command or command[0] not in (REGULAR, NO_OP, MEMBERSHIP):
                raise ValueError(f"entry {index} is of a kind that this cluster does not write")
            if command[0] == MEMBERSHIP:
                decode_change(command[1:])

    @property
    def end_index(self) -> int:
        """Index of the last entry, or `prev_index`."""
        return self.prev_index + len(self.entries)


class NextIndex(msgspec.Struct, frozen=True, array_like=True, tag="next"):
    """A follower's answer to `AppendEntries`, tagged with the follower's term."""

    term: Natural
    next_index: Natural
    reset: bool
    success: bool


class RequestVote(msgspec.Struct, frozen=True, array_like=True, tag="ask"):
    """A candidate of `term` asks for a vote. `transfer` means that the leader asked for this election."""

    term: Natural
    last_index: Natural
    last_term: Natural
    transfer: bool = False


class Vote(msgspec.Struct, frozen=True, array_like=True, tag="vote"):
    term: Natural


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag="timeout_now"):
    """The leader of `term` asks the receiver to stand for election at once."""

    term: Natural


class PreVote(msgspec.Struct, frozen=True, array_like=True, tag="pre_ask"):
    """A node in `term` asks whether it would get a vote. The receiver keeps its term and its vote.

    See Ongaro's dissertation, section 9.6. `round_` numbers the sender's rounds.
    """

    term: Natural
    round_: Natural
    last_index: Natural
    last_term: Natural


class PreVoteAnswer(msgspec.Struct, frozen=True, array_like=True, tag="pre_vote"):
    """The answer to a `PreVote`; `term` is the answering node's own."""

    term: Natural
    round_: Natural
    granted: bool


class TermNotice(msgspec.Struct, frozen=True, array_like=True, tag="term"):
    """Informs a leader of a past term that the sender is in `term`. pysyncobj would not answer it."""

    term: Natural


class Probe(msgspec.Struct, frozen=True, array_like=True, tag="probe"):
    """The leader of `term` asks whether the receiver still follows it."""

    term: Natural
    sequence: Natural


class Echo(msgspec.Struct, frozen=True, array_like=True, tag="echo"):
    """The answer to a `Probe`, given only by a follower of that leader in that term."""

    term: Natural
    sequence: Natural
    space_low: bool = False
    """The sender is low on disk space, so the leader refuses new leases and sessions."""


class Alive(msgspec.Struct, frozen=True, array_like=True, tag="alive"):
    """Keeps an idle connection open. Its receiver `answers` one that `asks`. Only a probe's has `padding`."""

    asks: Natural = 0
    answers: Natural = 0
    padding: bytes = b""


class SnapshotOffer(msgspec.Struct, frozen=True, array_like=True, tag="offer"):
    """The leader offers a snapshot in place of compacted entries.

    The offer is repeated until the receiver has the snapshot, and serves as the heartbeat meanwhile.
    """

    term: Natural
    snapshot_id: Name
    index: Natural
    size_bytes: Natural


class SnapshotWanted(msgspec.Struct, frozen=True, array_like=True, tag="wanted"):
    """Requests the part at `offset`. An offset at the end of the snapshot requests nothing."""

    term: Natural
    snapshot_id: Name
    offset: Natural


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag="chunk"):
    """A part of the snapshot's file. `checksum` is its CRC32."""

    term: Natural
    snapshot_id: Name
    offset: Natural
    checksum: Natural
    content: Annotated[bytes, msgspec.Meta(min_length=1)]


class SnapshotUnfit(msgspec.Struct, frozen=True, array_like=True, tag="unfit"):
    """The answer to the offer of a snapshot that was sent and found damaged: another one is needed."""

    term: Natural
    snapshot_id: Name
    reason: str


SnapshotMessage = SnapshotOffer | SnapshotWanted | SnapshotChunk | SnapshotUnfit

RaftMessage = AppendEntries | NextIndex | RequestVote | Vote | TimeoutNow
"""The messages that pysyncobj itself sends and receives."""

Message = Hello | Refused | PreVote | PreVoteAnswer | TermNotice | Probe | Echo | Alive | SnapshotMessage | RaftMessage

encode = msgspec.msgpack.Encoder().encode
decode: Callable[[bytes], Message] = msgspec.msgpack.Decoder(Message).decode


# -- Frames ------------------------------------------------------------------------------------------------------------

Frame = msgspec.Struct
"""A message on any kind of connection."""

GREETING_BYTES_MAX = 4_096
"""The largest frame before a peer has greeted."""

FRAME_BYTES_MAX = 8 * 1024 * 1024
"""The largest frame of a peer: a full message of entries, with room for what MessagePack adds to each."""

_LENGTH_BYTES = 4


class FrameRefusedError(Exception):
    """A frame is invalid, and the stream cannot be read further. `cause` is one of a few fixed texts."""

    def __init__(self, cause: str, details: str) -> None:
        super().__init__(f"{cause}: {details}")
        self.cause = cause


@dataclass(frozen=True, slots=True)
class WireFormat:
    """The messages of one kind of connection. All kinds share `Hello`, `Refused` and `Alive`."""

    name: str
    """For logs and the names of tasks."""
    protocol: int
    """What a `Hello` must announce: different for each kind, so that none is taken for another."""
    encode: Callable[[Frame], bytes]
    decode: Callable[[bytes], Frame]
    """Raises msgspec.MsgspecError, UnicodeDecodeError or RecursionError for anything but one well-formed message."""
    frame_bytes_max: int
    """The largest frame after the greeting."""


RAFT = WireFormat("raft", PROTOCOL, encode, decode, FRAME_BYTES_MAX)
"""The format of Raft's own connections."""


class FrameReader:
    """The messages of one stream. `frame_bytes_max` may be changed between two messages."""

    def __init__(self, frame_bytes_max: int, wire_format: WireFormat = RAFT) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._decode = wire_format.decode
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """The messages that `data` completes, one by one. Raises FrameRefusedError; then nothing more may be fed."""
        buffer = self._buffer
        buffer += data
        begin = 0
        try:
            while (start := begin + _LENGTH_BYTES) <= len(buffer):
                size_bytes = int.from_bytes(buffer[begin:start], "big")
                if size_bytes > self.frame_bytes_max:
                    raise FrameRefusedError("oversize frame", f"{size_bytes} bytes, {self.frame_bytes_max} are allowed")
                end = start + size_bytes
                if end > len(buffer):
                    return
                frame = bytes(buffer[start:end])
                begin = end
                try:
                    message = self._decode(frame)
                except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
                    raise FrameRefusedError("malformed frame", str(error)) from error
                yield message
        finally:
            del buffer[:begin]


def frame_of(message: Frame, wire_format: WireFormat = RAFT) -> bytes:
    """Encode `message` as a frame. Raises AssertionError when it is larger than a peer would accept."""
    payload = wire_format.encode(message)
    assert len(payload) <= wire_format.frame_bytes_max, (
        f"a message of {len(payload)} bytes must be cut up before it is sent"
    )
    return len(payload).to_bytes(_LENGTH_BYTES, "big") + payload
