"""A node's status on the wire: nothing is lost, and the layout of version 0.1 still holds."""

from dataclasses import replace

import msgspec

from garbagetruck.base.references import PlaceFacts
from garbagetruck.base.space import Space
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.replication.peers.wire import StatusResponse
from garbagetruck.cluster.status import NodeRole, NodeStatus

PLACES = (("n2", "h:1", "h:2", "h:3", "h:4"),)
STATUS = NodeStatus(
    node_id="n1",
    role=NodeRole.LEADER,
    term=2,
    applied_index=3,
    commit_index=4,
    version="v",
    digest=5,
    clock_ms=6,
    storage_low=True,
    membership_waits="m",
    archive_waits="a",
    leader_id="n1",
    voters_apart=("n3",),
    unknown_handlers=(("s3", 7),),
    disabled_handlers=(("file", "no disk"),),
    memory_low=True,
    history_warnings=("h",),
    not_ready=("n",),
    spaces=(Space("file", "uploads", 1, 2), Space("file", "other", 1, 2, 3, 4, 5, 6, 7, 8, "p")),
    clock_speed=0.5,
    failures=(("reach", "n2"),),
    access=AccessFacts("observe", "d", "p", (("grant", "method", 1, 2),), (("raft.tls_certificate", 3),), "t"),
    places=(PlaceFacts(handler="app", name="p", location="/p/", target="file:/p", is_declared=True, is_recorded=True),),
)
FIRST_RELEASE = msgspec.msgpack.encode(
    ("so", 1, "leader", 2, 3, 4, "v", 5, 6, True, "m", False, "n1", ("n3",), PLACES, "a", (("s3", 7),), True)
)


def sent() -> bytes:
    return msgspec.msgpack.encode(StatusResponse.from_status(1, STATUS, PLACES, is_second=True))


def received(frame: bytes) -> NodeStatus:
    return msgspec.msgpack.decode(frame, type=StatusResponse).to_status("n1")


def test_status_round_trips() -> None:
    assert received(sent()) == STATUS


def test_the_status_of_the_first_release_is_read() -> None:
    assert received(FIRST_RELEASE) == replace(
        STATUS,
        disabled_handlers=(),
        memory_low=False,
        access=None,
        history_warnings=(),
        not_ready=(),
        spaces=(),
        clock_speed=1.0,
        failures=(),
        places=(),
    )


def test_first_release_fields_keep_their_positions() -> None:
    expected = msgspec.msgpack.decode(FIRST_RELEASE)
    assert msgspec.msgpack.decode(sent())[: len(expected)] == expected


def test_node_that_knows_no_rows_reads_the_status() -> None:
    fields = [(each.name, each.type) for each in msgspec.structs.fields(StatusResponse)]
    known = fields[: StatusResponse.__struct_fields__.index("row_places")]
    of_version_0_7 = msgspec.defstruct("Earlier", known, array_like=True, tag="so")
    assert msgspec.msgpack.decode(sent(), type=of_version_0_7).places == PLACES
