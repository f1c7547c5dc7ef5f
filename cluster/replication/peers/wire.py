"""The messages between the nodes' main loops, and their encoding.

Invariants:
- A response answers the request with its id, once, in any order.
- Decoding builds only plain data of the types in `Message`.
- Fields are encoded by position. A new field goes last and has a default, so that versions can be mixed.

Must not know: connections.
"""

from dataclasses import fields
from typing import Self

import msgspec

from garbagetruck.base.space import Space
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.api.errors import OPERATING_ERRORS
from garbagetruck.cluster.errors import OperatingError, OutcomeUnknown
from garbagetruck.cluster.gateway import PeerUnreachable, SnapshotRecord
from garbagetruck.cluster.machine.model import StoreRecord
from garbagetruck.cluster.open_streams import Sighting
from garbagetruck.cluster.raft.wire import Alive, Hello, Refused, WireFormat
from garbagetruck.cluster.status import NodeRole, NodeStatus, RestartFacts

# -- Requests and responses --------------------------------------------------------------------------------------------


class SubmitRequest(msgspec.Struct, frozen=True, array_like=True, tag="submit"):
    """Operations to commit, in the machine's own encoding."""

    id: int
    operations: bytes
    timeout_ms: int
    """Counted from arrival. Operations that are not sealed into a batch by then are not applied."""


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag="read_index"):
    """Asks for the index that a read which begins now must have applied."""

    id: int


class TransferRequest(msgspec.Struct, frozen=True, array_like=True, tag="transfer"):
    """Hand leadership to another node."""

    id: int
    to: str
    """Empty: whichever is most up to date."""


class SnapshotRequest(msgspec.Struct, frozen=True, array_like=True, tag="snapshot"):
    """Take a snapshot, and copy it out of the nodes. To any node, from feature level 4 on."""

    id: int
    request_id: str
    timeout_ms: int
    """After this time the node answers that the snapshot is still in progress."""


class WorkRequest(msgspec.Struct, frozen=True, array_like=True, tag="work"):
    """A call of a worker, which the sending node has checked. To a leader of feature level 8."""

    id: int
    method: str
    body: bytes
    """The request, as protobuf."""
    grant: Grant
    timeout_ms: int = 0


PeerRequest = SubmitRequest | ReadIndexRequest | TransferRequest | SnapshotRequest | WorkRequest


class OutcomesResponse(msgspec.Struct, frozen=True, array_like=True, tag="outcomes"):
    """The outcomes of the operations, in their order, in the machine's own encoding."""

    id: int
    outcomes: bytes


class ReadIndexResponse(msgspec.Struct, frozen=True, array_like=True, tag="indexed"):
    """A majority echoed the leader's term after the question had arrived."""

    id: int
    commit_index: int
    clock_ms: int
    term: int


class FailureResponse(msgspec.Struct, frozen=True, array_like=True, tag="failure"):
    """An operating error at the leader's node."""

    id: int
    reason: str
    """One of `FAILURES`; anything else is an internal error of the peer."""
    message: str
    leader: str
    """API address of the leader as that node knows it, or empty."""
    advice: str = ""


class TransferResponse(msgspec.Struct, frozen=True, array_like=True, tag="transferred"):
    """Another node leads."""

    id: int
    leader_id: str


class SnapshotResponse(msgspec.Struct, frozen=True, array_like=True, tag="snapshotted"):
    """The snapshot is in the storage."""

    id: int
    snapshot: SnapshotRecord


class WorkResponse(msgspec.Struct, frozen=True, array_like=True, tag="worked"):
    """The response as protobuf, or the arguments of a `WorkerRefused`."""

    id: int
    body: bytes = b""
    refusal: tuple[str, str, str] | None = None


PeerResponse = (
    OutcomesResponse | ReadIndexResponse | TransferResponse | SnapshotResponse | WorkResponse | FailureResponse
)

FAILURES: dict[str, type[OperatingError]] = {
    answer.reason: kind for kind, answer in OPERATING_ERRORS.items() if kind is not OperatingError
}
"""Errors by their reason on the wire, which is the public one."""


def failure(request_id: int, error: OperatingError) -> FailureResponse:
    """The response that carries `error`."""
    reason = OPERATING_ERRORS[type(error)].reason
    return FailureResponse(request_id, reason, str(error), error.leader or "", error.advice)


def error_of(response: FailureResponse) -> OperatingError:
    """The error that a response carries. One that this version does not know leaves the outcome unknown."""
    kind = FAILURES.get(response.reason, OutcomeUnknown)
    return kind(response.message, leader=response.leader or None, advice=response.advice)


# -- Status and encoding -----------------------------------------------------------------------------------------------

PROTOCOL = 1_001
"""The frames' format. It is far from Raft's numbers, so a call to the wrong port fails with "another protocol"."""

FRAME_BYTES_MAX = 16 * 1024 * 1024
"""The largest frame: outcomes are larger than the operations that they answer."""


WireAddresses = tuple[str, str, str, str, str]
"""A member as an address book has it: its id, and its addresses `api`, `http`, `raft`, `peer`; empty where unknown."""


class StreamRequest(msgspec.Struct, frozen=True, array_like=True, tag="stream"):
    """Asks what the receiver knows about a session's stream. To any node of feature level 12."""

    id: int
    session_id: str
    latest_stream_id: str


class StreamResponse(msgspec.Struct, frozen=True, array_like=True, tag="sighted"):
    """What the node knows about that stream."""

    id: int
    sighting: Sighting


class StatusRequest(msgspec.Struct, frozen=True, array_like=True, tag="how"):
    """Asks for the receiver's status, which it answers at once from memory, unless it has to `check`."""

    id: int
    run: str = ""
    """The asking process's random id: see `mesh.PeerRuns`."""
    memory_low: bool = False
    """Whether the asking node's memory alarm is on."""
    check: tuple[str, ...] = ()
    """If there are any, the receiver checks itself and its links to these nodes. An old node ignores this."""
    check_s: float = 0.0


class StatusResponse(msgspec.Struct, frozen=True, array_like=True, tag="so"):
    """The wire layout of a `NodeStatus`, with two fields for `directory.MemberFinder`."""

    id: int
    role: str
    term: int
    applied_index: int
    commit_index: int
    version: str
    digest: int
    clock_ms: int
    storage_low: bool = False
    membership_waits: str = ""
    cleanups_held: bool = False
    leader_id: str | None = None
    voters_apart: tuple[str, ...] = ()
    places: tuple[WireAddresses, ...] = ()
    """The members' addresses as the answering node knows them."""
    archive_waits: str = ""
    unknown_handlers: tuple[tuple[str, int], ...] = ()
    is_second: bool = False
    """Whether another process than the asking one serves the same folder."""
    disabled_handlers: tuple[tuple[str, str], ...] = ()
    memory_low: bool = False
    access: AccessFacts | None = None
    absent_workers: tuple[tuple[str, int], ...] = ()
    handlers_problem: str = ""
    handlers_digest: str = ""
    memory_bytes: int = 0
    memory_limit_bytes: int = 0
    disk_free_bytes: int = 0
    history_warnings: tuple[str, ...] = ()
    stores: tuple[tuple[str, tuple[StoreRecord, ...]], ...] = ()
    not_ready: tuple[str, ...] = ()
    spaces: tuple[Space, ...] = ()
    clock_speed: float = 1.0
    failures: tuple[tuple[str, str], ...] = ()
    disabled_reasons: tuple[tuple[str, str], ...] = ()
    handlers_reason: str = ""
    restart: RestartFacts | None = None
    discarding_handlers: tuple[str, ...] = ()

    @classmethod
    def of(cls, request_id: int, status: NodeStatus, places: tuple[WireAddresses, ...], *, is_second: bool) -> Self:
        copied = {name: getattr(status, name) for name in _COPIED}
        return cls(request_id, status.role.value, places=places, is_second=is_second, **copied)

    def status(self, node_id: str) -> NodeStatus:
        """Raises `PeerUnreachable` for an unknown role."""
        try:
            role = NodeRole(self.role)
        except ValueError as error:
            raise PeerUnreachable(f"{node_id} answered with a role that this version does not know") from error
        return NodeStatus(node_id, role, **{name: getattr(self, name) for name in _COPIED})


_COPIED = tuple(each.name for each in fields(NodeStatus) if each.name in {*StatusResponse.__struct_fields__} - {"role"})
"""The status fields that are sent unchanged. The role is sent as a string, so that a new one breaks no connection."""

Message = (
    Hello
    | Refused
    | Alive
    | PeerRequest
    | PeerResponse
    | StatusRequest
    | StatusResponse
    | StreamRequest
    | StreamResponse
)

_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)
_encoder = msgspec.msgpack.Encoder()

PEER = WireFormat("peer", PROTOCOL, _encoder.encode, _decoder.decode, FRAME_BYTES_MAX)
