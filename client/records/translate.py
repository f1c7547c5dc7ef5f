"""Converts between the API's messages and the client's records.

Each field of a record comes from the message's field of the same name, unless `_SOURCES` or `_COMPUTED` lists it.
A newer server's message still converts when it has enum values that this version does not know.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from operator import attrgetter
from types import NoneType
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from garbagetruck.base.kinds import LeaseKind, of_older_lease
from garbagetruck.base.space import Space
from garbagetruck.base.units import MS_PER_S
from garbagetruck.client import records
from garbagetruck.client.connection.caller import build_message, seconds
from garbagetruck.client.errors import FieldViolation, InvalidArgument, invalid
from garbagetruck.client.records import overview
from garbagetruck.client.records.cleanup_text import cleanup_of_text
from garbagetruck.client.records.history import HistoryRow
from garbagetruck.client.records.story import Story
from garbagetruck.v1 import (
    cleanup_pb2,
    cleanup_spec_pb2,
    cluster_pb2,
    event_pb2,
    lease_pb2,
    resource_pb2,
)

INT64_MAX = (1 << 63) - 1

RecordT = TypeVar("RecordT")

# -- Requests ----------------------------------------------------------------------------------------------------------


def milliseconds(duration: records.Duration, field: str) -> int:
    """Convert to whole milliseconds. Raises `InvalidArgument` beyond int64; the server checks the real bounds."""
    scaled = seconds(duration, field) * MS_PER_S
    if abs(scaled) <= INT64_MAX:
        return round(scaled)
    raise invalid(field, f"{duration!r} is not a duration in seconds")


def cleanups_of(given: records.CleanupArgument) -> tuple[records.Cleanup, ...]:
    """Read the argument `cleanup` in any of its forms. Raises `InvalidArgument`."""
    if given is None:
        return ()
    if isinstance(given, records.Cleanup):
        return (given,)
    if isinstance(given, str) or not isinstance(given, Sequence):
        return (_cleanup_of(given),)
    return tuple(map(_cleanup_of, given))


def _cleanup_of(given: object) -> records.Cleanup:
    if isinstance(given, records.Cleanup):
        return given
    if isinstance(given, str) and (found := cleanup_of_text(given)):
        return found
    if isinstance(given, Mapping) and isinstance(given.get("handler"), str):
        fields = {key: value for key, value in given.items() if key != "handler"}
        is_nested = len(fields) == 1 and isinstance(fields.get("parameters"), Mapping)
        return records.Cleanup(given["handler"], **(fields["parameters"] if is_nested else fields))
    raise invalid(
        "cleanup",
        f'cannot read {given!r}; write Cleanup("file", path="a"), "file:path=a", "s3,bucket=media:key=a", '
        "or a list of such",
    )


def cleanup_message(cleanup: records.Cleanup) -> cleanup_spec_pb2.CleanupSpec:
    return build_message(
        "cleanup", cleanup_spec_pb2.CleanupSpec, handler=cleanup.handler, parameters=dict(cleanup.parameters)
    )


def write_cleanup(cleanup: records.Cleanup, message: cleanup_spec_pb2.CleanupSpec) -> None:
    """Fill a field of a request in place, which takes a third of the time of building and copying a message."""
    try:
        message.handler = cleanup.handler
        parameters = message.parameters
        for key, value in cleanup.parameters.items():
            parameters[key] = value
    except (TypeError, ValueError):
        cleanup_message(cleanup)  # it names the fault
        raise


def resource_state_value(state: records.ResourceState) -> resource_pb2.ResourceState.ValueType:
    return resource_pb2.ResourceState.Value("RESOURCE_STATE_" + state.name)


def cleanup_outcome_value(outcome: records.CleanupOutcome) -> event_pb2.CleanupOutcome.ValueType:
    return event_pb2.CleanupOutcome.Value("CLEANUP_OUTCOME_" + outcome.upper())


def verdict_value(verdict: records.Verdict) -> cleanup_pb2.Verdict.ValueType:
    return cleanup_pb2.Verdict.Value("VERDICT_" + verdict.name)


def event_type_value(name: str) -> event_pb2.EventType.ValueType:
    """Convert an `Event.type` to the API's value. Raises `InvalidArgument` for an unknown name."""
    try:
        return event_pb2.EventType.Value("EVENT_TYPE_" + name.upper())
    except ValueError as error:
        known = ", ".join(key.removeprefix("EVENT_TYPE_").lower() for key in event_pb2.EventType.keys()[1:])
        wrong = f"{name!r} is no type of event; known are {known}"
        raise InvalidArgument(wrong, violations=(FieldViolation("types", wrong),)) from error


# -- Responses ---------------------------------------------------------------------------------------------------------

_SOURCES: Mapping[tuple[type, str], str] = {
    (records.Resource, "outcome"): "cleanup_outcome",
    (records.PendingCleanup, "cleanup"): "spec",
    (records.CleanupStep, "cleanup"): "spec",
    (overview.Event, "outcome"): "cleanup_outcome",
}
"""Fields that have another name in the message."""


def _if_present(name: str) -> Callable[[Any], object]:
    return lambda message: getattr(message, name) if message.HasField(name) else None


def _of_older_node(lease: lease_pb2.Lease) -> str:
    """The kind of a lease that came without one. Of an ended lease, nobody knows whether it was renewed."""
    is_promised = bool(lease.session_id)
    was_renewed = lease.renewed_ms > lease.created_ms
    kind = of_older_lease(lease.holder, lease.ttl_ms, is_promised=is_promised, was_renewed=was_renewed)
    return "" if lease.end_reason and kind is LeaseKind.TIMER else kind.value


_COMPUTED: Mapping[tuple[type, str], Callable[[Any], object]] = {
    (records.LeaseSummary, "kind"): lambda lease: lease.kind or _of_older_node(lease),
    (overview.Namespace, "cleanups_paused"): attrgetter("pause.paused"),
    (overview.Namespace, "pause_is_global"): attrgetter("pause.all_namespaces"),
    (overview.Namespace, "pause_reason"): attrgetter("pause.reason"),
    (overview.Brake, "wait_ms_max"): lambda brake: brake.wait_ms_max or None,
    (overview.CleanupSettings, "silence_wait_ms"): _if_present("silence_wait_ms"),
    (overview.CleanupSettings, "scratch_grace_ms"): _if_present("scratch_grace_ms"),
    (overview.CleanupStatus, "unknown_handlers"): lambda status: {
        each.handler: each.waiting for each in status.unknown_handlers
    },
    (overview.ClusterStatus, "age_ms"): lambda _: 0,  # see `cluster_status`
    (records.ExpectedEnd, "in_ms"): _if_present("in_ms"),
    (HistoryRow, "removed_bytes"): _if_present("removed_bytes"),
    (Space, "trash_bytes"): _if_present("trash_bytes"),
    (Story, "clock_ms"): attrgetter("header.clock_ms"),
}


def record_of(kind: type[RecordT], message: Message) -> RecordT:
    """Convert a message, with all that it contains."""
    record: RecordT = _converter(cast("type", kind), message.DESCRIPTOR)(message)
    return record


def records_of(kind: type[RecordT], messages: Iterable[Message]) -> tuple[RecordT, ...]:
    return tuple(record_of(kind, each) for each in messages)


def cluster_status(response: cluster_pb2.GetStatusResponse) -> overview.ClusterStatus:
    return replace(record_of(overview.ClusterStatus, response.status), age_ms=response.header.age_ms)


@cache
def _converter(kind: type, descriptor: Descriptor) -> Callable[[Any], Any]:
    if kind is records.Cleanup:
        return lambda spec: records.Cleanup(spec.handler, **spec.parameters)
    readers = [
        (
            name,
            _COMPUTED.get((kind, name)) or _reader(hint, descriptor.fields_by_name[_SOURCES.get((kind, name), name)]),
        )
        for name, hint in get_type_hints(kind).items()
    ]
    return lambda message: kind(**{name: read(message) for name, read in readers})


def _reader(hint: Any, field: FieldDescriptor) -> Callable[[Any], object]:
    """Make the function that reads a message's field as `hint`: X, `X | None`, `tuple[X, ...]` or a mapping."""
    read = attrgetter(field.name)
    kind, *others = get_args(hint) or (hint,)
    optional = NoneType in others
    if get_origin(hint) is Mapping:
        return lambda message: dict(read(message))
    if field.enum_type is not None:
        prefix = field.enum_type.values[0].name.removesuffix("UNSPECIFIED")
        values = {}
        for each in field.enum_type.values:
            with suppress(ValueError):  # the client's enums lack UNSPECIFIED
                values[each.number] = kind(each.name.removeprefix(prefix).lower())
        if optional:
            values[0] = None
        unknown = kind("unknown")
        if get_origin(hint) is tuple:
            return lambda message: tuple(values.get(each, unknown) for each in read(message))
        return lambda message: values.get(read(message), unknown)
    if field.message_type is None:
        return (lambda message: tuple(read(message))) if get_origin(hint) is tuple else read
    convert = _converter(kind, field.message_type)
    if get_origin(hint) is tuple:
        return lambda message: tuple(map(convert, read(message)))
    return lambda message: None if optional and not message.HasField(field.name) else convert(read(message))
