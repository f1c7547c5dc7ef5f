"""Converts the client's records into the JSON that commands print. Scripts rely on its keys and values.

By default, each field of a record becomes a key with the same name. A record's `Shape` lists its exceptions. An enum
becomes its value, bytes become hexadecimal text, and a tuple becomes a list.

Times that end in `_ms` are in cluster time. A field that ends in `_wall_ms` becomes a key that ends in `_at`, whose
value is an ISO timestamp in UTC, or null if the time is unknown.
"""

import dataclasses
import datetime as dt
from collections.abc import Callable, Mapping
from enum import StrEnum
from functools import cache
from operator import attrgetter
from types import UnionType
from typing import Any, get_args, get_origin

from garbagetruck import client
from garbagetruck.base.outlooks import describe_end, mark_severity
from garbagetruck.base.printing import format_moment
from garbagetruck.base.units import MIB
from garbagetruck.base.waits import get_row
from garbagetruck.cli.output.render import format_local_time

Fields = dict[str, Any]
EVERY_KEY = "*"


def format_utc(wall_ms: int) -> str:
    """Format milliseconds since 1970 as `2026-12-23T01:00:11+00:00`."""
    return format_moment(wall_ms).replace("Z", "+00:00")


def format_utc_or_none(wall_ms: int) -> str | None:
    """Format milliseconds since 1970 as an ISO timestamp in UTC. Return None for 0, which means unknown."""
    return format_utc(wall_ms) if wall_ms else None


def format_unix_ms_as_local_time(wall_ms: int) -> str:
    """Format milliseconds since 1970 in the local time zone. Return "" for 0, which means unknown."""
    return format_local_time(format_utc_or_none(wall_ms))


def _format_with_milliseconds(wall_ms: int) -> str | None:
    return dt.datetime.fromtimestamp(wall_ms / 1_000, dt.UTC).isoformat(timespec="milliseconds") if wall_ms else None


@dataclasses.dataclass(frozen=True, eq=False)
class Shape:
    """Describes how a record's JSON differs from the record's fields.

    `null_if_empty`, `only_if_set` and `left_out` are space-separated lists of JSON keys, after any renaming.
    """

    renamed: Mapping[str, str] = dataclasses.field(default_factory=dict)
    computed: Mapping[str, Callable[[Any], object]] = dataclasses.field(default_factory=dict)
    """Functions that compute a value from the record, by JSON key. Each adds a key or replaces a field."""
    inlined: str = ""
    """The key of a nested record whose keys are merged into the outer JSON object."""
    null_if_empty: str = ""
    only_if_set: str = ""
    left_out: str = ""
    moment: Callable[[int], str | None] = format_utc_or_none


def to_json(record: Any, shape: Shape | None = None) -> Fields:
    """Convert a dataclass recursively into JSON values. `shape` overrides the class's entry in `SHAPES`."""
    return _build_record_converter(record.__class__, shape)(record)


# -- Special cases -----------------------------------------------------------------------------------------------------


def lease_to_json(held: client.Lease) -> Fields:
    """Convert a lease into JSON values. `remaining_ms` is measured with this machine's clock."""
    return to_json(held.record) | {"remaining_ms": max(0, int(held.remaining * 1_000))}


def _steps_to_json(record: client.Resource | client.PendingCleanup) -> list[Fields]:
    """Convert the steps of a cleanup into JSON values. Only steps whose outcome is known get an `outcome` key."""
    steps = list(map(to_json, record.steps))
    for step, outcome in zip(steps, record.step_outcomes, strict=False):
        step["outcome"] = outcome.value
    return steps


def _keeps_to_json(record: client.ClusterStatus) -> Fields:
    return to_json(record.keeps) | {"bytes_max": record.bounds.keeps_mib_max * MIB}


SHAPES: Mapping[type, Shape] = {
    client.LeaseSummary: Shape(
        renamed={"session_id": "session"},
        null_if_empty="session end_reason ended_ms created_ms renewed_ms kind",
        only_if_set="similar_resource set_aside",
        left_out="kept contains_kept generation created_at ended_at",  # only `acquire` or `explain` has these
    ),
    client.SessionRecord: Shape(renamed={"lease_count": "leases"}, null_if_empty="end_reason ended_ms"),
    client.Resource: Shape(
        renamed={"name": "resource"},
        computed={"steps": lambda record: record.steps and _steps_to_json(record)},
        null_if_empty="target orphaned_ms due_ms cleaned_ms last_error kept_by outcome_detail",
        only_if_set="steps trash_until_at in_doubt only_protects erasure",
        left_out="step_outcomes",
    ),
    client.PendingCleanup: Shape(
        computed={"steps": lambda record: record.steps and _steps_to_json(record)},
        inlined="cleanup",
        null_if_empty="due_ms blocked_by blocked_because last_error outcome_detail last_holder new_target",
        only_if_set="steps in_doubt locked erasure",
        left_out="step_outcomes fencing_token cleaned_ms cleaned_at trash_until_at erasure_id",
    ),
    client.Hold: Shape(null_if_empty="until_ms"),
    client.ExpectedEnd: Shape(null_if_empty="at_ms", only_if_set="asks_first", moment=_format_with_milliseconds),
    client.CleanupStep: Shape(inlined="cleanup", only_if_set="trash_until_at"),
    client.Page: Shape(null_if_empty="record_since_ms", left_out="items next_page_token places"),
    client.PlacePreview: Shape(null_if_empty="problem"),
    client.Story: Shape(null_if_empty="embargo_until_ms", only_if_set="owner is_by_target rows"),
    client.FileRows: Shape(null_if_empty="problem standing mentioned_in"),
    client.Obstacle: Shape(null_if_empty="until_ms"),
    client.Event: Shape(only_if_set=EVERY_KEY),
    client.History: Shape(left_out="rows next_page_token", moment=_format_with_milliseconds),
    client.HistoryRow: Shape(null_if_empty="last_holder actor reason", moment=_format_with_milliseconds),
    client.HistoryGap: Shape(moment=_format_with_milliseconds),
    client.Namespace: Shape(renamed={"name": "namespace"}, null_if_empty="pause_reason"),
    client.Handler: Shape(null_if_empty="name kind disabled_because"),
    client.HandlerPlace: Shape(null_if_empty="target blocked_because namespace rival"),
    client.Worker: Shape(null_if_empty="name host grant"),
    client.ClusterStatus: Shape(
        renamed={"leader_id": "leader"},
        computed={"keeps": _keeps_to_json, "stories_ms_max": attrgetter("bounds.stories_ms_max")},
        null_if_empty="leader stories_ms_max",
    ),
    client.NodeStatus: Shape(null_if_empty="disk_free_bytes memory_bytes memory_limit_bytes"),
    client.AccessStatus: Shape(null_if_empty="grants_digest grants_problem"),
    client.Refusals: Shape(null_if_empty="grant"),
    client.CleanupStatus: Shape(null_if_empty="pause_reason record_since_ms"),
    client.Notice: Shape(null_if_empty=EVERY_KEY, only_if_set="keep_all"),
    client.KeepStatus: Shape(null_if_empty="since_ms"),
    client.Bounds: Shape(
        null_if_empty="stories_ms_max namespaces_max leases_per_resource_max holds_per_resource_max history_mib_max"
    ),
    client.Snapshot: Shape(
        renamed={
            "id": "snapshot_id",
            "applied_index": "index",
            "format_version": "format",
            "created_wall_ms": "taken_at",
        },
        moment=format_utc,
    ),
    client.SnapshotCheck: Shape(inlined="snapshot", left_out="done"),
}
DONE = Shape(
    computed={"state": lambda _: "done"},
    inlined="cleanup",
    null_if_empty="last_holder fencing_token",
    only_if_set="trash_until_at",
    left_out="orphaned_ms orphaned_at due_ms due_at due_in_ms blocked_by blocked_because blocked_advice last_error"
    " claim revision new_target steps step_outcomes expected_end labels in_doubt locked erasure erasure_id",
)
"""The shape of a finished cleanup, as `cleanup list --state done` prints it."""

# -- Converters --------------------------------------------------------------------------------------------------------


@cache
def _build_record_converter(kind: type, given: Shape | None = None) -> Callable[[Any], Fields]:
    """Build the function that converts records of this class into JSON values.

    It is cached, as lists have many rows.
    """
    shape = given or SHAPES.get(kind, Shape())
    names = dict[str, str]()
    converters = dict[str, Callable[[Any], object]]()
    for each in dataclasses.fields(kind):
        name = each.name
        key = shape.renamed.get(name, name.replace("at_wall_ms", "at").replace("_wall_ms", "_at"))
        if key not in shape.left_out.split() and key not in shape.computed:
            names[key] = name
            converter = shape.moment if name.endswith("_wall_ms") else _converter_for_type(each.type)
            if converter:
                converters[key] = converter
    nullable = list(names) if shape.null_if_empty == EVERY_KEY else shape.null_if_empty.split()
    optional = list(names) if shape.only_if_set == EVERY_KEY else shape.only_if_set.split()

    def convert_record(record: Any) -> Fields:
        fields = {key: getattr(record, name) for key, name in names.items()}
        for key, converter in converters.items():
            fields[key] = converter(fields[key])
        for key, compute in shape.computed.items():
            fields[key] = compute(record)
        for key in nullable:
            fields[key] = fields[key] or None
        for key in optional:
            if not fields[key]:
                del fields[key]
        return fields.pop(shape.inlined) | fields if shape.inlined else fields

    return convert_record


def _converter_for_type(hint: Any) -> Callable[[Any], object] | None:
    """Return the function that converts a value of this type to JSON, or None if no conversion is needed.

    It supports `X | None`, `tuple[X, ...]`, mappings, bytes, string enums and dataclasses.
    """
    origin = get_origin(hint)
    if origin in {UnionType, tuple}:
        inner = _converter_for_type(get_args(hint)[0])
        if origin is tuple:
            return list if inner is None else lambda items: list(map(inner, items))
        if inner is None:
            return None
        return lambda value: None if value is None else inner(value)
    if origin is Mapping:
        of_value = _converter_for_type(get_args(hint)[1])
        return dict if of_value is None else lambda items: {key: of_value(each) for key, each in items.items()}
    if hint is bytes:
        return bytes.hex
    if issubclass(hint, StrEnum):
        return str
    return None if hint in {str, int, float, bool} else _build_record_converter(hint)


# -- Text for tables ---------------------------------------------------------------------------------------------------


def describe_trash_status(row: Mapping[str, Any]) -> str:
    """Return a phrase such as "in the trash until TIME" for the row's target, or "" if it was not moved to a trash."""
    if not (until := row.get("trash_until_at")):
        return ""
    has_expired = dt.datetime.fromisoformat(until) <= dt.datetime.now(dt.UTC)
    prefix = "was " if has_expired else ""
    return f"{prefix}in the trash until {format_local_time(until)}"


def describe_expected_end(row: Mapping[str, Any]) -> str:
    """Describe when and why the row's resource is expected to be deleted, as in `in 3d (timer)`, or return ""."""
    if (end := row["expected_end"]) is None:
        return ""
    when = describe_end(end["kind"], end["in_ms"], end.get("asks_first", "")).brief
    when += mark_severity(get_row(end["kind"]).severity)
    return f"{when}; {row['erasure']}" if "erasure" in row else when


def format_step_outcome(step: Mapping[str, Any]) -> str:
    """Format a cleanup step's outcome as a suffix, such as ` (already gone)`. Return "" if the step is unfinished."""
    outcome = step.get("outcome", "done" if step["done"] else "")
    if not outcome:
        return ""
    return f" ({describe_trash_status(step) or outcome.replace('_', ' ')})"


def format_steps(row: Mapping[str, Any], key: str) -> str:
    """Format the handler or target of each cleanup step for a table, as in `blobs (deleted) > orders`.

    Return "" if the row has a single cleanup, and so has no `steps`.
    """
    return " > ".join(each[key] + format_step_outcome(each) for each in row.get("steps", ()))


def format_outcomes(record: client.Event) -> str:
    """Format an event's outcome, or the outcomes of its cleanup steps, as in `deleted > kept`."""
    trash = describe_trash_status(to_json(record))
    return ", ".join(filter(None, (" > ".join(record.step_outcomes), trash))) or record.outcome or ""
