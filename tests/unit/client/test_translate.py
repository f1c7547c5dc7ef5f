"""Nothing that the API says is lost on the way to the caller."""

import dataclasses
from functools import partial
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from garbagetruck import client
from garbagetruck.client.records import leases, overview, translate
from garbagetruck.cluster.api.parsing import is_repeated
from garbagetruck.v1 import (
    cleanup_pb2,
    cleanup_spec_pb2,
    cluster_pb2,
    event_pb2,
    lease_pb2,
    namespace_pb2,
    resource_pb2,
    session_pb2,
)

TRANSLATED = [
    (lease_pb2.Lease, partial(translate.record_from_message, client.LeaseSummary)),
    (session_pb2.Session, partial(translate.record_from_message, client.SessionRecord)),
    (resource_pb2.Resource, partial(translate.record_from_message, client.Resource)),
    (cleanup_pb2.Cleanup, partial(translate.record_from_message, client.PendingCleanup)),
    (namespace_pb2.Namespace, partial(translate.record_from_message, client.Namespace)),
    (cluster_pb2.GetStatusResponse, translate.cluster_status_from_response),
    (cluster_pb2.Member, partial(translate.record_from_message, client.Member)),
    (event_pb2.Event, partial(translate.record_from_message, client.Event)),
    (resource_pb2.ExplainResponse, partial(translate.record_from_message, client.Story)),
]
KINDS = [
    (leases.LeaseState, lease_pb2.LeaseState, "LEASE_STATE_"),
    (leases.SessionState, session_pb2.SessionState, "SESSION_STATE_"),
    (leases.ResourceState, resource_pb2.ResourceState, "RESOURCE_STATE_"),
    (overview.NodeRole, cluster_pb2.NodeRole, "NODE_ROLE_"),
    (overview.MemberRole, cluster_pb2.MemberRole, "MEMBER_ROLE_"),
]


def is_map_of_messages(field: FieldDescriptor) -> bool:
    entry = field.message_type
    return bool(entry and entry.GetOptions().map_entry and entry.fields_by_name["value"].message_type)


def fill(message: Message, numbers: Any) -> None:
    """Give every field a value of its own."""
    for field in message.DESCRIPTOR.fields:
        if is_map_of_messages(field):
            fill(getattr(message, field.name)[f"key {next(numbers)}"], numbers)
        elif field.message_type is not None and field.message_type.GetOptions().map_entry:
            getattr(message, field.name)[f"key {next(numbers)}"] = f"text {next(numbers)}"
        elif field.message_type is not None and is_repeated(field):
            fill(getattr(message, field.name).add(), numbers)
        elif field.message_type is not None:
            fill(getattr(message, field.name), numbers)
        else:
            number = next(numbers)
            values: dict[int, Any] = {
                FieldDescriptor.CPPTYPE_STRING: f"text {number}",
                FieldDescriptor.CPPTYPE_BOOL: True,
                FieldDescriptor.CPPTYPE_ENUM: 1,
                FieldDescriptor.CPPTYPE_DOUBLE: number + 0.5,
            }
            value = values.get(field.cpp_type, number)
            if field.type == FieldDescriptor.TYPE_BYTES:
                value = value.encode()
            if is_repeated(field):
                getattr(message, field.name).append(value)
            else:
                setattr(message, field.name, value)


def leaves(value: Any) -> set[str]:
    """Every plain value within a record, as text."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return set().union(*(leaves(getattr(value, field.name)) for field in dataclasses.fields(value)))
    if isinstance(value, (list, tuple)):
        return set().union(*map(leaves, value))
    if hasattr(value, "items"):
        return set().union(*(leaves(key) | leaves(item) for key, item in value.items()))
    return {str(value)}


def wire_leaves(message: Message) -> set[str]:
    found: set[str] = set()
    for field, value in message.ListFields():
        is_for_the_client = field.name in {"header", "grace_warning"} or field.full_name.endswith(".Lease.place")
        if is_for_the_client or field.cpp_type in (FieldDescriptor.CPPTYPE_ENUM, FieldDescriptor.CPPTYPE_BOOL):
            continue
        if is_map_of_messages(field):
            found = found.union(value, *map(wire_leaves, value.values()))
        elif field.message_type is not None and field.message_type.GetOptions().map_entry:
            found |= leaves(dict(value))
        elif field.message_type is not None:
            for item in value if is_repeated(field) else [value]:
                found |= wire_leaves(item)
        else:
            found |= leaves(list(value) if is_repeated(field) else value)
    return found


@pytest.mark.parametrize(("kind", "to_record"), TRANSLATED)
def test_every_field_reaches_the_caller(kind: type[Message], to_record: Any) -> None:
    message = kind()
    fill(message, iter(range(1_000, 9_000)))
    record = to_record(message)
    assert wire_leaves(message) <= leaves(record)


@pytest.mark.parametrize(("kind", "to_record"), TRANSLATED)
def test_an_empty_message_translates_too(kind: type[Message], to_record: Any) -> None:
    to_record(kind())


@pytest.mark.parametrize(("words", "enum", "prefix"), KINDS)
def test_every_api_enum_value_has_client_value(words: Any, enum: Any, prefix: str) -> None:
    assert {name.removeprefix(prefix) for name in enum.keys()[1:]} == {word.name for word in words} - {"UNKNOWN"}


def test_newer_enum_is_unknown_and_absent_is_none() -> None:
    found = translate.record_from_message(client.Resource, resource_pb2.Resource(state=99))
    assert found.state is leases.ResourceState.UNKNOWN
    assert (found.outcome, found.claim, found.cleanup) == (None, None, None)


def test_newer_event_type_is_unknown() -> None:
    assert translate.record_from_message(client.Event, event_pb2.Event(type=99, index=3)).type == "unknown"  # type: ignore[arg-type]


def test_cleanup_round_trips() -> None:
    cleanup = leases.Cleanup("http", url="a", method="DELETE")
    message = translate.build_cleanup_message(cleanup)
    assert isinstance(message, cleanup_spec_pb2.CleanupSpec)
    assert translate.record_from_message(leases.Cleanup, message) == cleanup
    assert hash(translate.record_from_message(leases.Cleanup, message)) == hash(cleanup)


@pytest.mark.parametrize(("seconds", "expected"), [(0.0, 0), (0.0004, 0), (0.1, 100), (30.0, 30_000), (-1.0, -1_000)])
def test_seconds_become_milliseconds(seconds: float, expected: int) -> None:
    assert translate.to_milliseconds(seconds, "ttl_ms") == expected
