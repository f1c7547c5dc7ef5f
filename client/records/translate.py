"""Converts between the API's protobuf messages and the client's records.

Each field of a record is read from the message's field of the same name, unless `_SOURCES` or `_COMPUTED` lists it. An
enum value that this version does not know, as from a newer server, becomes "unknown".
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from operator import attrgetter
from types import NoneType
from typing import Any, cast, get_args, get_origin, get_type_hints

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from garbagetruck.base.namespace_settings import APPENDED_SETTINGS
from garbagetruck.base.space import Space
from garbagetruck.base.units import MS_PER_S
from garbagetruck.client.connection.caller import build_message, to_seconds
from garbagetruck.client.errors import FieldViolation, InvalidArgument, invalid
from garbagetruck.client.records import leases, overview
from garbagetruck.client.records.cleanup_text import parse_cleanup_text
from garbagetruck.client.records.erasure import ErasureTarget
from garbagetruck.client.records.history import HistoryRow
from garbagetruck.client.records.places import FileCount, PlaceSurvey
from garbagetruck.client.records.story import FileRows, Story
from garbagetruck.v1 import (
    cleanup_pb2,
    cleanup_spec_pb2,
    cluster_pb2,
    event_pb2,
    resource_pb2,
)

INT64_MAX = (1 << 63) - 1


# -- Requests ----------------------------------------------------------------------------------------------------------


def to_milliseconds(duration: leases.Duration, field: str) -> int:
    """Convert a duration to whole milliseconds.

    Raises `InvalidArgument` for `field` if the result does not fit in an int64. The server checks the actual limits.
    """
    scaled = to_seconds(duration, field) * MS_PER_S
    if abs(scaled) <= INT64_MAX:
        return round(scaled)
    raise invalid(field, f"{duration!r} is not a duration in seconds")


def parse_cleanup_argument(given: leases.CleanupArgument) -> tuple[leases.Cleanup, ...]:
    """Convert a `cleanup` argument in any of its forms to a tuple of `Cleanup`.

    Raises `InvalidArgument` if malformed.
    """
    if given is None:
        return ()
    if isinstance(given, leases.Cleanup):
        return (given,)
    if isinstance(given, str) or not isinstance(given, Sequence):
        return (_parse_one_cleanup(given),)
    return tuple(map(_parse_one_cleanup, given))


def _parse_one_cleanup(given: object) -> leases.Cleanup:
    if isinstance(given, leases.Cleanup):
        return given
    if isinstance(given, str) and (found := parse_cleanup_text(given)):
        return found
    if isinstance(given, Mapping) and isinstance(given.get("handler"), str):
        fields = {key: value for key, value in given.items() if key != "handler"}
        is_nested = len(fields) == 1 and isinstance(fields.get("parameters"), Mapping)
        parameters = fields["parameters"] if is_nested else fields
        return leases.Cleanup(given["handler"], **parameters)
    raise invalid(
        "cleanup",
        f'cannot read {given!r}; write Cleanup("file", path="a"), "file:path=a", "s3,bucket=media:key=a", '
        "or a list of such",
    )


def build_cleanup_message(cleanup: leases.Cleanup) -> cleanup_spec_pb2.CleanupSpec:
    """Build the API's message for a cleanup. Raises `InvalidArgument` for a parameter that cannot be sent."""
    return build_message(
        "cleanup", cleanup_spec_pb2.CleanupSpec, handler=cleanup.handler, parameters=dict(cleanup.parameters)
    )


def write_cleanup_to_message(cleanup: leases.Cleanup, message: cleanup_spec_pb2.CleanupSpec) -> None:
    """Write a cleanup into an existing message, which takes a third of the time of building and copying a new one."""
    try:
        message.handler = cleanup.handler
        parameters = message.parameters
        for key, value in cleanup.parameters.items():
            parameters[key] = value
    except TypeError, ValueError:
        build_cleanup_message(cleanup)  # This raises an `InvalidArgument` that names the invalid field.
        raise


def resource_state_to_proto(state: leases.ResourceState) -> resource_pb2.ResourceState.ValueType:
    return resource_pb2.ResourceState.Value("RESOURCE_STATE_" + state.name)


def cleanup_outcome_to_proto(outcome: leases.CleanupOutcome) -> event_pb2.CleanupOutcome.ValueType:
    return event_pb2.CleanupOutcome.Value("CLEANUP_OUTCOME_" + outcome.upper())


def verdict_to_proto(verdict: leases.Verdict) -> cleanup_pb2.Verdict.ValueType:
    return cleanup_pb2.Verdict.Value("VERDICT_" + verdict.name)


def event_type_to_proto(name: str) -> event_pb2.EventType.ValueType:
    """Convert an `Event.type` to the API's value. Raises `InvalidArgument` for an unknown name."""
    try:
        return event_pb2.EventType.Value("EVENT_TYPE_" + name.upper())
    except ValueError as error:
        known = ", ".join(key.removeprefix("EVENT_TYPE_").lower() for key in event_pb2.EventType.keys()[1:])
        problem = f"{name!r} is not an event type; the known types are {known}"
        raise InvalidArgument(problem, violations=(FieldViolation("types", problem),)) from error


# -- Responses ---------------------------------------------------------------------------------------------------------

_SOURCES: Mapping[tuple[type, str], str] = {
    (leases.Resource, "outcome"): "cleanup_outcome",
    (leases.PendingCleanup, "cleanup"): "spec",
    (leases.CleanupStep, "cleanup"): "spec",
    (overview.Event, "outcome"): "cleanup_outcome",
}
"""The name of the message's field, by (record type, field name), where the two names differ."""


def _build_optional_field_reader(name: str) -> Callable[[Any], object]:
    """Return a function that reads the optional field `name` from a message, or returns None if the field is unset."""
    return lambda message: getattr(message, name) if message.HasField(name) else None


_RECORD_OF_SECTION = {"limits": overview.Limits, "cleanup": overview.CleanupSettings, "brake": overview.Brake}
"""The record for each section of a namespace's settings."""

_COMPUTED: Mapping[tuple[type, str], Callable[[Any], object]] = {
    (overview.Namespace, "cleanups_paused"): attrgetter("pause.paused"),
    (overview.Namespace, "pause_is_global"): attrgetter("pause.all_namespaces"),
    (overview.Namespace, "pause_reason"): attrgetter("pause.reason"),
    **{
        (_RECORD_OF_SECTION[each.section], each.field): _build_optional_field_reader(each.field)
        for each in APPENDED_SETTINGS
    },
    (overview.CleanupStatus, "unknown_handlers"): lambda status: {
        each.handler: each.waiting for each in status.unknown_handlers
    },
    # `cluster_status_from_response` fills this in from the response's header.
    (overview.ClusterStatus, "age_ms"): lambda _: 0,
    (leases.ExpectedEnd, "in_ms"): _build_optional_field_reader("in_ms"),
    (HistoryRow, "removed_bytes"): _build_optional_field_reader("removed_bytes"),
    (ErasureTarget, "exists"): _build_optional_field_reader("exists"),
    (Space, "trash_bytes"): _build_optional_field_reader("trash_bytes"),
    (FileRows, "undo_left_ms"): _build_optional_field_reader("undo_left_ms"),
    (PlaceSurvey, "next_going_in_ms"): _build_optional_field_reader("next_going_in_ms"),
    (PlaceSurvey, "standings"): lambda survey: {
        word: FileCount(each.files, each.size_bytes) for word, each in sorted(survey.standings.items())
    },
    (Story, "clock_ms"): attrgetter("header.clock_ms"),
}
"""The functions that compute a field from the whole message, by (record type, field name)."""


def record_from_message[RecordT](kind: type[RecordT], message: Message) -> RecordT:
    """Convert a protobuf message, including its nested messages, to a record of type `kind`."""
    record: RecordT = _build_converter(cast("type", kind), message.DESCRIPTOR)(message)
    return record


def records_from_messages[RecordT](kind: type[RecordT], messages: Iterable[Message]) -> tuple[RecordT, ...]:
    return tuple(record_from_message(kind, each) for each in messages)


def cluster_status_from_response(response: cluster_pb2.GetStatusResponse) -> overview.ClusterStatus:
    """Convert a status response to a `ClusterStatus`, taking `age_ms` from the response's header."""
    return replace(record_from_message(overview.ClusterStatus, response.status), age_ms=response.header.age_ms)


@cache
def _build_converter(kind: type, descriptor: Descriptor) -> Callable[[Any], Any]:
    """Return a function that converts messages with this descriptor to records of type `kind`."""
    if kind is leases.Cleanup:
        return lambda spec: leases.Cleanup(spec.handler, **spec.parameters)
    readers = []
    for name, hint in get_type_hints(kind).items():
        reader = _COMPUTED.get((kind, name))
        if reader is None:
            source = _SOURCES.get((kind, name), name)
            reader = _build_field_reader(hint, descriptor.fields_by_name[source])
        readers.append((name, reader))
    return lambda message: kind(**{name: read(message) for name, read in readers})


def _build_field_reader(hint: Any, field: FieldDescriptor) -> Callable[[Any], object]:
    """Return a function that reads `field` from a message, and converts it to the type `hint`.

    `hint` is a plain type `X`, `X | None`, `tuple[X, ...]` or a mapping.
    """
    read = attrgetter(field.name)
    kind, *others = get_args(hint) or (hint,)
    optional = NoneType in others
    if get_origin(hint) is Mapping:
        return lambda message: dict(read(message))
    if field.enum_type is not None:
        prefix = field.enum_type.values[0].name.removesuffix("UNSPECIFIED")
        values = {}
        for each in field.enum_type.values:
            with suppress(ValueError):  # The client's enums have no member for UNSPECIFIED.
                values[each.number] = kind(each.name.removeprefix(prefix).lower())
        if optional:
            values[0] = None
        unknown = kind("unknown")
        if get_origin(hint) is tuple:
            return lambda message: tuple(values.get(each, unknown) for each in read(message))
        return lambda message: values.get(read(message), unknown)
    if field.message_type is None:
        if get_origin(hint) is tuple:
            return lambda message: tuple(read(message))
        return read
    convert = _build_converter(kind, field.message_type)
    if get_origin(hint) is tuple:
        return lambda message: tuple(map(convert, read(message)))
    return lambda message: None if optional and not message.HasField(field.name) else convert(read(message))
