"""An operating error keeps its advice between nodes, and nodes before version 0.4 can still exchange it."""

import msgspec

from garbagetruck.cluster.errors import StorageAbsent
from garbagetruck.cluster.replication.peers import wire


class OlderFailure(msgspec.Struct, array_like=True, tag="failure"):
    id: int
    reason: str
    message: str
    leader: str


SENT = wire.build_failure_response(1, StorageAbsent("no storage", advice="snapshot save FILE"))
OLDER = OlderFailure(1, "STORAGE_ABSENT", "no storage", "")


def received(message, kind):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=kind)


def test_advice_is_forwarded():
    assert wire.error_from_response(received(SENT, wire.FailureResponse)).advice == "snapshot save FILE"


def test_versions_read_each_others_failures():
    assert received(SENT, OlderFailure) == OLDER
    assert wire.error_from_response(received(OLDER, wire.FailureResponse)).advice == ""
