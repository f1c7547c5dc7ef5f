"""The messages that the nodes' main loops exchange, and their encoding.

Invariants:
- Each request gets at most one response, which carries the request's id. Responses may arrive in any order.
- Decoding creates only plain data, of the types listed in `Message`.
- Fields are encoded by position. A new field must be added last and have a default, so that different versions can
  run in one cluster.

This module does not deal with the connections that carry the messages.
"""

from dataclasses import fields
from typing import Self

import msgspec

from garbagetruck.base.references import PlaceFacts
from garbagetruck.base.space import Space
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.api.errors import OPERATING_ERRORS
from garbagetruck.cluster.errors import OperatingError, OutcomeUnknown
from garbagetruck.cluster.gateway import PeerUnreachable, SnapshotRecord
from garbagetruck.cluster.machine.records import StoreRecord
from garbagetruck.cluster.open_streams import Sighting
from garbagetruck.cluster.raft.wire import Alive, Hello, Refused, WireFormat
from garbagetruck.cluster.status import NodeRole, NodeStatus, RestartFacts

# -- Requests and responses --------------------------------------------------------------------------------------------


class SubmitRequest(msgspec.Struct, frozen=True, array_like=True, tag="submit"):
    """A request to the leader to commit operations, which are encoded with the state machine's codec."""

    id: int
    operations: bytes
    timeout_ms: int
    """The timeout, counted from the request's arrival.

    Operations that the leader has not put into a log entry by then are never applied.
    """


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag="read_index"):
    """A request to the leader for the commit index that a linearizable read must wait for."""

    id: int


class TransferRequest(msgspec.Struct, frozen=True, array_like=True, tag="transfer"):
    """A request to the leader to transfer leadership to another node."""

    id: int
    to: str
    """The id of the node that should take over. If empty, the most up-to-date voter is chosen."""


class SnapshotRequest(msgspec.Struct, frozen=True, array_like=True, tag="snapshot"):
    """A request to any node to take a snapshot and copy it to the storage."""

    id: int
    request_id: str
    timeout_ms: int
    """How long the node waits for the snapshot, before it responds that the snapshot is still in progress."""


class WorkRequest(msgspec.Struct, frozen=True, array_like=True, tag="work"):
    """A cleanup worker's API call, which a follower has validated and relays to the leader."""

    id: int
    method: str
    body: bytes
    """The worker's request, serialised as protobuf."""
    grant: Grant
    timeout_ms: int = 0


PeerRequest = SubmitRequest | ReadIndexRequest | TransferRequest | SnapshotRequest | WorkRequest


class OutcomesResponse(msgspec.Struct, frozen=True, array_like=True, tag="outcomes"):
    """The response to a `SubmitRequest`: the operations' outcomes in order, encoded with the state machine's codec."""

    id: int
    outcomes: bytes


class ReadIndexResponse(msgspec.Struct, frozen=True, array_like=True, tag="indexed"):
    """The response to a `ReadIndexRequest`, sent once a majority has confirmed the leader's term after the request."""

    id: int
    commit_index: int
    clock_ms: int
    term: int


class FailureResponse(msgspec.Struct, frozen=True, array_like=True, tag="failure"):
    """The response to a request that failed with an `OperatingError`."""

    id: int
    reason: str
    """The error's reason, which is a key of `FAILURES`. Any other value is treated as an unknown outcome."""
    message: str
    leader: str
    """The API address of the leader according to the responding node, or empty if it is unknown."""
    advice: str = ""


class TransferResponse(msgspec.Struct, frozen=True, array_like=True, tag="transferred"):
    """The response to a successful `TransferRequest`, with the id of the new leader."""

    id: int
    leader_id: str


class SnapshotResponse(msgspec.Struct, frozen=True, array_like=True, tag="snapshotted"):
    """The response to a `SnapshotRequest`, sent once the snapshot has been copied to the storage."""

    id: int
    snapshot: SnapshotRecord


class WorkResponse(msgspec.Struct, frozen=True, array_like=True, tag="worked"):
    """The response to a `WorkRequest`: either a protobuf `body`, or the arguments of a `WorkerRefused` error."""

    id: int
    body: bytes = b""
    refusal: tuple[str, str, str] | None = None


PeerResponse = (
    OutcomesResponse | ReadIndexResponse | TransferResponse | SnapshotResponse | WorkResponse | FailureResponse
)

FAILURES: dict[str, type[OperatingError]] = {
    answer.reason: kind for kind, answer in OPERATING_ERRORS.items() if kind is not OperatingError
}
"""The error class for each `FailureResponse.reason`. The reasons are the same as those of the public API."""


def build_failure_response(request_id: int, error: OperatingError) -> FailureResponse:
    """Build the `FailureResponse` that reports `error` to the peer."""
    reason = OPERATING_ERRORS[type(error)].reason
    return FailureResponse(request_id, reason, str(error), error.leader or "", error.advice)


def error_from_response(response: FailureResponse) -> OperatingError:
    """Convert a `FailureResponse` to an exception.

    A reason that this version does not know becomes `OutcomeUnknown`.
    """
    kind = FAILURES.get(response.reason, OutcomeUnknown)
    return kind(response.message, leader=response.leader or None, advice=response.advice)


# -- Status and encoding -----------------------------------------------------------------------------------------------

PROTOCOL = 1_001
"""The version number of the peer protocol.

It is far from the Raft protocol's numbers, so that connecting to the wrong port fails with "another protocol".
"""

FRAME_BYTES_MAX = 16 * 1024 * 1024
"""The maximum size of one message between nodes.

It is large enough for responses too, in which the outcomes are larger than the operations that were submitted.
"""


WireAddresses = tuple[str, str, str, str, str]
"""A member's id, followed by its `api`, `http`, `raft` and `peer` addresses. An unknown address is empty."""


class StreamRequest(msgspec.Struct, frozen=True, array_like=True, tag="stream"):
    """A request to any node for the state of a session's stream on that node."""

    id: int
    session_id: str
    latest_stream_id: str


class StreamResponse(msgspec.Struct, frozen=True, array_like=True, tag="sighted"):
    """The response to a `StreamRequest`, with the state of the stream on the responding node."""

    id: int
    sighting: Sighting


class StatusRequest(msgspec.Struct, frozen=True, array_like=True, tag="how"):
    """A request for a node's status. The node responds immediately from memory, unless `check` is set."""

    id: int
    run: str = ""
    """The random id of the requesting process, which is used to detect a copied data folder. See `mesh.PeerRuns`."""
    memory_low: bool = False
    """True if the requesting node's memory alarm is on."""
    check: tuple[str, ...] = ()
    """If not empty, the receiver first checks its own health and its links to these nodes."""
    check_s: float = 0.0
    """The time limit for the health checks that `check` requests, in seconds."""


class StatusResponse(msgspec.Struct, frozen=True, array_like=True, tag="so"):
    """A node's status (`NodeStatus`) in the form that is sent to a peer.

    Two extra fields, `places` and `is_second`, let the peer find other members and detect a copied data folder.
    """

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
    """The addresses of all members, according to the responding node."""
    archive_waits: str = ""
    unknown_handlers: tuple[tuple[str, int], ...] = ()
    is_second: bool = False
    """True if the responding node has seen another process that uses a copy of the requester's data folder."""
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
    row_places: tuple[PlaceFacts, ...] = ()
    """`NodeStatus.places`: the places whose files are held by rows."""

    @classmethod
    def from_status(
        cls, request_id: int, status: NodeStatus, places: tuple[WireAddresses, ...], *, is_second: bool
    ) -> Self:
        copied = {name: getattr(status, name) for name in _SHARED_FIELDS}
        return cls(
            request_id, status.role.value, places=places, is_second=is_second, row_places=status.places, **copied
        )

    def to_status(self, node_id: str) -> NodeStatus:
        """Convert this response to a `NodeStatus`. Raise `PeerUnreachable` if this version does not know the role."""
        try:
            role = NodeRole(self.role)
        except ValueError as error:
            raise PeerUnreachable(f"{node_id} answered with a role that this version does not know") from error
        copied = {name: getattr(self, name) for name in _SHARED_FIELDS}
        return NodeStatus(node_id, role, places=self.row_places, **copied)


_SHARED_FIELDS = tuple(
    each.name
    for each in fields(NodeStatus)
    if each.name not in ("role", "places") and each.name in StatusResponse.__struct_fields__
)
"""The names of the fields that are copied unchanged between `NodeStatus` and `StatusResponse`.

The role is sent as a string instead, so that a new role does not break the connection to an older node. The name
`places` means something else in each of the two records.
"""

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
