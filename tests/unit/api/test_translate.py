"""The machine's names and the API's agree."""

import msgspec
import pytest
from google.protobuf.message import Message

from garbagetruck.cluster.api import status, translate
from garbagetruck.cluster.machine.records import (
    BrakeSettings,
    CleanupSettings,
    LeaseState,
    NamespaceLimits,
    ResourceState,
)
from garbagetruck.cluster.status import NodeRole
from garbagetruck.v1 import cluster_pb2, lease_pb2, namespace_pb2, resource_pb2


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (NamespaceLimits, namespace_pb2.NamespaceLimits),
        (CleanupSettings, namespace_pb2.CleanupSettings),
        (BrakeSettings, namespace_pb2.Brake),
    ],
)
def test_setting_fields_match_proto_with_presence(record: type[msgspec.Struct], message: type[Message]) -> None:
    later = {"wait_ms_max", "silence_wait_ms", "scratch_grace_ms"}  # a nested record cannot grow
    assert {field.name for field in message.DESCRIPTOR.fields} - later == set(record.__struct_fields__)
    assert all(field.has_presence for field in message.DESCRIPTOR.fields)


def test_every_state_has_its_number() -> None:
    assert set(translate.LEASE_STATES) == set(LeaseState)
    assert set(translate.LEASE_STATES.values()) == set(lease_pb2.LeaseState.values()) - {0}
    assert set(translate.RESOURCE_STATES) == set(ResourceState)
    assert set(translate.RESOURCE_STATES.values()) == set(resource_pb2.ResourceState.values()) - {0}
    assert set(status.ROLES) == set(NodeRole)
    assert set(status.ROLES.values()) == set(cluster_pb2.NodeRole.values()) - {0, cluster_pb2.NODE_ROLE_UNREACHABLE}
