"""The JSON that the command line prints. Scripts rely on its names and values, so none may change.

Each field of a record becomes a key of the same name, unless the record's `Shape` says otherwise. An enumeration
becomes its value, bytes become hexadecimal text, and a tuple becomes a list. `…_ms` is cluster time. `…_wall_ms`
becomes `…_at`: the same moment by the wall clock, as text in UTC, or null if unknown.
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
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.printing import format_moment
from garbagetruck.base.units import MIB
from garbagetruck.base.waits import PERMANENT, Wait
from garbagetruck.cli.output.render import local_time

Fields = dict[str, Any]
EVERY_KEY = "*"


def time_of(wall_ms: int) -> str:
    """Format milliseconds since 1970 as `2026-12-23T01:00:11+00:00`."""
    return format_moment(wall_ms).replace("Z", "+00:00")


def moment(wall_ms: int) -> str | None:
    """The same, but None for 0, which means unknown."""
    return time_of(wall_ms) if wall_ms else None


def local(wall_ms: int) -> str:
    """The same for people, in the local zone. Empty for 0."""
    return local_time(moment(wall_ms))


def _exact_moment(wall_ms: int) -> str | None:
    return dt.datetime.fromtimestamp(wall_ms / 1_000, dt.UTC).isoformat(timespec="milliseconds") if wall_ms else None


@dataclasses.dataclass(frozen=True, eq=False)
class Shape:
    """How a record's JSON differs from its fields. The strings list keys, as they are after renaming."""

    renamed: Mapping[str, str] = dataclasses.field(default_factory=dict)
    computed: Mapping[str, Callable[[Any], object]] = dataclasses.field(default_factory=dict)
    """Functions of the record, which add a key or replace a field."""
    inlined: str = ""
    """A nested record whose keys move up into this one."""
    null_if_empty: str = ""
    only_if_set: str = ""
    left_out: str = ""
    moment: Callable[[int], str | None] = moment


def to_json(record: Any, shape: Shape | None = None) -> Fields:
    """Convert a dataclass, with all that it contains. `shape` replaces its entry in `SHAPES`."""
    return _record_converter(record.__class__, shape)(record)


# -- The exceptions ----------------------------------------------------------------------------------------------------


def lease(held: client.Lease) -> Fields:
    """A `Lease` counts what remains by this machine's clock."""
    return to_json(held.record) | {"remaining_ms": max(0, int(held.remaining * 1_000))}


def _steps(record: client.Resource | client.PendingCleanup) -> list[Fields]:
    """A step has an `outcome` only once that is known."""
    steps = list(map(to_json, record.steps))
    for step, outcome in zip(steps, record.step_outcomes, strict=False):
        step["outcome"] = outcome.value
    return steps


def _keeps(record: client.ClusterStatus) -> Fields:
    return to_json(record.keeps) | {"bytes_max": record.bounds.keeps_mib_max * MIB}


SHAPES: Mapping[type, Shape] = {
    client.LeaseSummary: Shape(
        renamed={"session_id": "session"},
        null_if_empty="session end_reason ended_ms created_ms renewed_ms kind",
        only_if_set="similar_resource",
        left_out="kept contains_kept generation created_at ended_at",  # only `acquire` or `explain` knows them
    ),
    client.SessionRecord: Shape(renamed={"lease_count": "leases"}, null_if_empty="end_reason ended_ms"),
    client.Resource: Shape(
        renamed={"name": "resource"},
        computed={"steps": lambda record: record.steps and _steps(record)},
        null_if_empty="target orphaned_ms due_ms cleaned_ms last_error kept_by outcome_detail",
        only_if_set="steps trash_until_at in_doubt",
        left_out="step_outcomes",
    ),
    client.PendingCleanup: Shape(
        computed={"steps": lambda record: record.steps and _steps(record)},
        inlined="cleanup",
        null_if_empty="due_ms blocked_by blocked_because last_error outcome_detail last_holder new_target",
        only_if_set="steps in_doubt locked",
        left_out="step_outcomes fencing_token cleaned_ms cleaned_at trash_until_at",
    ),
    client.Hold: Shape(null_if_empty="until_ms"),
    client.ExpectedEnd: Shape(null_if_empty="at_ms", moment=_exact_moment),
    client.CleanupStep: Shape(inlined="cleanup", only_if_set="trash_until_at"),
    client.Page: Shape(null_if_empty="record_since_ms", left_out="items next_page_token"),
    client.Story: Shape(null_if_empty="embargo_until_ms"),
    client.Obstacle: Shape(null_if_empty="until_ms"),
    client.Event: Shape(only_if_set=EVERY_KEY),
    client.History: Shape(left_out="rows next_page_token", moment=_exact_moment),
    client.HistoryRow: Shape(null_if_empty="last_holder actor reason", moment=_exact_moment),
    client.HistoryGap: Shape(moment=_exact_moment),
    client.Namespace: Shape(renamed={"name": "namespace"}, null_if_empty="pause_reason"),
    client.Handler: Shape(null_if_empty="name kind disabled_because"),
    client.Worker: Shape(null_if_empty="name host grant"),
    client.ClusterStatus: Shape(
        renamed={"leader_id": "leader"},
        computed={"keeps": _keeps, "stories_ms_max": attrgetter("bounds.stories_ms_max")},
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
        moment=time_of,
    ),
    client.SnapshotCheck: Shape(inlined="snapshot", left_out="done"),
}
DONE = Shape(
    computed={"state": lambda _: "done"},
    inlined="cleanup",
    null_if_empty="last_holder fencing_token",
    only_if_set="trash_until_at",
    left_out="orphaned_ms orphaned_at due_ms due_at due_in_ms blocked_by blocked_because blocked_advice last_error"
    " claim revision new_target steps step_outcomes expected_end labels in_doubt locked",
)
"""A `PendingCleanup` as a row of the record of deletions."""

# -- The rules ---------------------------------------------------------------------------------------------------------


@cache
def _record_converter(kind: type, given: Shape | None = None) -> Callable[[Any], Fields]:
    """Work out once what each key needs, because a list has many rows."""
    shape = given or SHAPES.get(kind, Shape())
    names = dict[str, str]()
    converters = dict[str, Callable[[Any], object]]()
    for each in dataclasses.fields(kind):
        name = each.name
        key = shape.renamed.get(name, name.replace("at_wall_ms", "at").replace("_wall_ms", "_at"))
        if key not in shape.left_out.split() and key not in shape.computed:
            names[key] = name
            if converter := shape.moment if name.endswith("_wall_ms") else _converter(each.type):
                converters[key] = converter
    nullable, optional = (
        list(names) if keys == EVERY_KEY else keys.split() for keys in (shape.null_if_empty, shape.only_if_set)
    )

    def convert(record: Any) -> Fields:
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

    return convert


def _converter(hint: Any) -> Callable[[Any], object] | None:
    """The function for a value of this type: X, `X | None`, `tuple[X, ...]` or a mapping. None if JSON has the type."""
    origin = get_origin(hint)
    if origin in {UnionType, tuple}:
        inner = _converter(get_args(hint)[0])
        if origin is tuple:
            return list if inner is None else lambda items: list(map(inner, items))
        return inner and (lambda value: None if value is None else inner(value))
    if origin is Mapping:
        return dict
    if hint is bytes:
        return bytes.hex
    if issubclass(hint, StrEnum):
        return str
    return None if hint in {str, int, float, bool} else _record_converter(hint)


# -- Words for tables --------------------------------------------------------------------------------------------------


def in_trash(row: Mapping[str, Any]) -> str:
    """Say until when the row's target is in a trash. Empty if it is in none."""
    if not (until := row.get("trash_until_at")):
        return ""
    is_over = dt.datetime.fromisoformat(until) <= dt.datetime.now(dt.UTC)
    return f"{'was ' if is_over else ''}in the trash until {local_time(until)}"


def ends(row: Mapping[str, Any]) -> str:
    """Say when the row's resource is expected to go, and why, as in `in 3d (timer)`. Empty if that is not known."""
    if (end := row["expected_end"]) is None:
        return ""
    if end["kind"] == Wait.LEASE:
        return "after its use"
    kind = end["kind"].replace("_", " ")
    if end["in_ms"] is None:
        return f"{'never' if end['kind'] in PERMANENT else 'blocked'} ({kind})"
    return f"in {format_remaining(end['in_ms'])} ({kind})" if end["in_ms"] else "now"


def step_end(step: Mapping[str, Any]) -> str:
    """Say how a step ended, as in ` (already gone)`. Empty if it has not."""
    outcome = step.get("outcome", "done" if step["done"] else "")
    return outcome and f" ({in_trash(step) or outcome.replace('_', ' ')})"


def of_each_step(row: Mapping[str, Any], key: str) -> str:
    """Format the handlers or targets of `steps` for a table: `blobs (deleted) > orders`. Empty for one cleanup."""
    return " > ".join(each[key] + step_end(each) for each in row.get("steps", ()))


def outcomes(record: client.Event) -> str:
    """An event's outcome, or those of its steps: `deleted > kept`."""
    trash = in_trash(to_json(record))
    return ", ".join(filter(None, (" > ".join(record.step_outcomes), trash))) or record.outcome or ""
