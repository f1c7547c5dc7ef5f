"""Defines the messages that Raft nodes exchange, and how they are framed on a connection.

A frame is a big-endian length of four bytes, then one message as MessagePack. Decoding builds only the types that are
declared here, and refuses anything else as a whole. No pickle is ever read from a connection.

Invariants: the entries of a message are consecutive from `prev_index + 1`, and of the three known kinds. An oversized
frame is refused by its announced length. A reader buffers at most one frame and the rest of one read.

This module does no I/O, and does not deal with connections or with pysyncobj.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Annotated

import msgspec

from garbagetruck.cluster.raft.voters import decode_change

PROTOCOL = 3
"""The version of the wire protocol. Both sides of a connection must have the same version."""

FORMAT = 1
"""The oldest format version of log entries.

Each node announces the newest version that it can read (`RaftSettings.entry_format`).
"""

REGULAR, NO_OP, MEMBERSHIP = 0, 1, 2
"""The kinds of log command, stored in its first byte: a payload, a new leader's no-op, or a voter change."""

Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=200)]

LogEntry = tuple[bytes, Natural, Natural]
"""A log entry as pysyncobj represents it: (command, index, term)."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The greeting: the first message that each side sends on a connection. `to` is the intended receiver's node id."""

    protocol: Natural
    cluster_id: Name
    incarnation: Natural
    node_id: Name
    disk_id: Name
    to: Name
    format: Natural
    """The newest format version of log entries that the sender can read."""
    voting_since: Natural = 0
    """The log index at which the sender, with its current data folder, became a voter.

    It is 0 for a learner or an initial voter.
    """
    founding: str | None = None
    """A hash of the names of the cluster's initial voters, or "" if the sender joined later.

    It is None on connections that do not carry Raft's messages.
    """
    origin: str = ""
    """A hash of the first entry in the sender's log, or "" if the sender does not know it yet.

    It tells apart two logs that were bootstrapped separately. See `Origin`.
    """
    answers_checks: bool = True
    """Always True. Version 0.8 reads it, and would otherwise not wait for the answers to its health checks."""


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """A message that tells a peer why its connection is rejected. The sender then closes the connection."""

    reason: str


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, tag="append"):
    """Raft's AppendEntries request, with the entries after (`prev_index`, `prev_term`). A heartbeat has no entries."""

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
                raise ValueError(f"expected entry {expected}, but got entry {index}")
            if not command or command[0] not in (REGULAR, NO_OP, MEMBERSHIP):
                raise ValueError(f"entry {index} has an unknown kind of command")
            if command[0] == MEMBERSHIP:
                decode_change(command[1:])

    @property
    def end_index(self) -> int:
        """The index of the message's last entry, or `prev_index` if it has no entries."""
        return self.prev_index + len(self.entries)


class NextIndex(msgspec.Struct, frozen=True, array_like=True, tag="next"):
    """A follower's response to `AppendEntries`, with its current term and the index of the next entry that it needs."""

    term: Natural
    next_index: Natural
    reset: bool
    success: bool


class RequestVote(msgspec.Struct, frozen=True, array_like=True, tag="ask"):
    """A candidate's request for a vote in `term`. `transfer` is True if the previous leader asked for this election."""

    term: Natural
    last_index: Natural
    last_term: Natural
    transfer: bool = False


class Vote(msgspec.Struct, frozen=True, array_like=True, tag="vote"):
    term: Natural


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag="timeout_now"):
    """A request from the leader of `term` that the receiver start an election immediately (a leadership transfer)."""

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
    """The response to a `PreVote`. `term` is the responding node's current term."""

    term: Natural
    round_: Natural
    granted: bool


class TermNotice(msgspec.Struct, frozen=True, array_like=True, tag="term"):
    """A message that tells an outdated leader the sender's newer term.

    It is needed because pysyncobj itself would not respond to that leader.
    """

    term: Natural


class Probe(msgspec.Struct, frozen=True, array_like=True, tag="probe"):
    """A request with which the leader of `term` checks that the receiver still follows it.

    The response is an `Echo`.
    """

    term: Natural
    sequence: Natural


class Echo(msgspec.Struct, frozen=True, array_like=True, tag="echo"):
    """The response to a `Probe`. A node sends it only if it follows the probing leader in that term."""

    term: Natural
    sequence: Natural
    space_low: bool = False
    """True if the sender is low on disk space. The leader then refuses new leases and sessions."""


class Alive(msgspec.Struct, frozen=True, array_like=True, tag="alive"):
    """A keep-alive message for an idle connection, which is also used for health checks.

    To request a health check, the sender puts a non-zero number in `asks`. The receiver returns that number in
    `answers`. `padding` makes the message large, and is used only on test connections that check whether large messages
    arrive.
    """

    asks: Natural = 0
    answers: Natural = 0
    padding: bytes = b""


class SnapshotOffer(msgspec.Struct, frozen=True, array_like=True, tag="offer"):
    """A leader's offer of a snapshot to a follower that needs compacted entries.

    The offer is repeated until the follower has the snapshot, and serves as the heartbeat meanwhile.
    """

    term: Natural
    snapshot_id: Name
    index: Natural
    size_bytes: Natural


class SnapshotWanted(msgspec.Struct, frozen=True, array_like=True, tag="wanted"):
    """A follower's request for the snapshot chunk at `offset`.

    An offset at the end of the snapshot requests no data.
    """

    term: Natural
    snapshot_id: Name
    offset: Natural


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag="chunk"):
    """One piece of a snapshot file, starting at `offset`. `checksum` is the CRC32 of `content`."""

    term: Natural
    snapshot_id: Name
    offset: Natural
    checksum: Natural
    content: Annotated[bytes, msgspec.Meta(min_length=1)]


class SnapshotUnfit(msgspec.Struct, frozen=True, array_like=True, tag="unfit"):
    """A follower's report that the offered snapshot failed verification, so that the leader must offer another one."""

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
"""The base type of all messages, on Raft's connections and on the other connections between nodes."""

GREETING_BYTES_MAX = 4_096
"""The maximum size of a frame from a peer whose `Hello` has not been accepted yet."""

FRAME_BYTES_MAX = 8 * 1024 * 1024
"""The maximum size of a frame from an admitted peer. It fits a full `AppendEntries`, with MessagePack's overhead."""

_LENGTH_BYTES = 4


class FrameRefusedError(Exception):
    """A frame is oversized or malformed, so the stream cannot be read further.

    `cause` is one of a few fixed strings.
    """

    def __init__(self, cause: str, details: str) -> None:
        super().__init__(f"{cause}: {details}")
        self.cause = cause


@dataclass(frozen=True, slots=True)
class WireFormat:
    """The codec and limits for one kind of connection.

    Every kind includes the messages `Hello`, `Refused` and `Alive`.
    """

    name: str
    """The name of this kind of connection, which is used in log events and task names."""
    protocol: int
    """The protocol number that a `Hello` must carry.

    Each kind of connection has its own number, so that one kind cannot be mistaken for another.
    """
    encode: Callable[[Frame], bytes]
    decode: Callable[[bytes], Frame]
    """The function that decodes one message. It raises msgspec.MsgspecError, UnicodeDecodeError or RecursionError."""
    frame_bytes_max: int
    """The maximum size of a frame once the peer's `Hello` has been accepted."""


RAFT = WireFormat("raft", PROTOCOL, encode, decode, FRAME_BYTES_MAX)
"""The format of Raft's own connections."""


class FrameReader:
    """An incremental parser that splits a byte stream into messages.

    `frame_bytes_max` may be changed between messages.
    """

    def __init__(self, frame_bytes_max: int, wire_format: WireFormat = RAFT) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._decode = wire_format.decode
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Add `data` to the buffer, and yield each complete message.

        Raises FrameRefusedError for an invalid frame, after which the reader must not be used again.
        """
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


def encode_frame(message: Frame, wire_format: WireFormat = RAFT) -> bytes:
    """Encode `message` as a frame. Raises AssertionError when it is larger than a peer would accept."""
    payload = wire_format.encode(message)
    assert len(payload) <= wire_format.frame_bytes_max, (
        f"a message of {len(payload)} bytes exceeds the frame limit, and must be split"
    )
    return len(payload).to_bytes(_LENGTH_BYTES, "big") + payload
