"""The JSON that the command line prints. Scripts rely on these names, so none may change.

`…_ms` is cluster time. `…_at` is the same moment by the wall clock, as text in UTC, or null if unknown.
"""

import datetime as dt
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from garbagetruck.base.units import MIB
from garbagetruck.cli.output.render import local_time
from garbagetruck.client import (
    AccessStatus,
    Cleanup,
    CleanupStatus,
    ClusterStatus,
    Event,
    Lease,
    LeaseSummary,
    Member,
    Namespace,
    Notice,
    Page,
    PendingCleanup,
    Resource,
    SessionRecord,
)

Fields = dict[str, Any]


def moment(wall_ms: int) -> str | None:
    """Format milliseconds since 1970 as `2026-12-23T01:00:11+00:00`. None for 0, which means unknown."""
    return dt.datetime.fromtimestamp(wall_ms / 1_000, dt.UTC).isoformat(timespec="seconds") if wall_ms else None


def lease(record: Lease | LeaseSummary) -> Fields:
    """A held or read lease counts what remains by this machine's clock; a listed one as the answer said."""
    if isinstance(record, LeaseSummary):
        ttl_ms, remaining_ms = record.ttl_ms, record.remaining_ms
    else:
        ttl_ms, remaining_ms = round(record.ttl * 1_000), max(0, int(record.remaining * 1_000))
    similar = record.similar_resource
    return {
        "id": record.id,
        "namespace": record.namespace,
        "resource": record.resource,
        "holder": record.holder,
        "fencing_token": record.fencing_token,
        "ttl_ms": ttl_ms,
        "remaining_ms": remaining_ms,
        "session": record.session_id or None,
        "state": record.state.value,
        "labels": dict(record.labels),
    } | ({"similar_resource": similar} if similar else {})


def acquired(record: Lease) -> Fields:
    """Only the answer to an acquire says whether something was kept."""
    return lease(record) | {"kept": record.kept, "contains_kept": record.contains_kept}


def session(record: SessionRecord) -> Fields:
    return {
        "id": record.id,
        "namespace": record.namespace,
        "holder": record.holder,
        "ttl_ms": record.ttl_ms,
        "remaining_ms": record.remaining_ms,
        "leases": record.lease_count,
        "state": record.state.value,
        "end_reason": record.end_reason or None,
    }


def resource(record: Resource) -> Fields:
    return (
        {
            "resource": record.name,
            "namespace": record.namespace,
            "state": record.state.value,
            "leases": [lease(each) for each in record.leases],
            "lease_count": record.lease_count,
            "holds": [asdict(hold) for hold in record.holds],
            "fencing_token": record.fencing_token,
            "generation": record.generation,
            "revision": record.revision,
            "cleanup": record.cleanup and _spec(record.cleanup),
            "target": record.target or None,
            "grace_ms": record.grace_ms,
            "labels": dict(record.labels),
            "created_ms": record.created_ms,
            "orphaned_ms": record.orphaned_ms or None,
            "due_ms": record.due_ms or None,
            "cleaned_ms": record.cleaned_ms or None,
            "created_at": moment(record.created_wall_ms),
            "orphaned_at": moment(record.orphaned_wall_ms),
            "due_at": moment(record.due_wall_ms),
            "cleaned_at": moment(record.cleaned_wall_ms),
            "attempts": record.attempts,
            "last_error": record.last_error or None,
            "claim": None if record.claim is None else asdict(record.claim),
            "kept_by": record.kept_by or None,
            "outcome": record.outcome,
            "outcome_detail": record.outcome_detail or None,
        }
        | _steps(record)
        | _trash(record.trash_until_wall_ms)
    )


def _trash(until_wall_ms: int) -> Fields:
    """Only what went into a trash has `trash_until_at`."""
    return {"trash_until_at": moment(until_wall_ms)} if until_wall_ms else {}


def in_trash(row: Mapping[str, Any]) -> str:
    """Say until when the row's target is in a trash. Empty if it is in none."""
    return f"in the trash until {local_time(row['trash_until_at'])}" if row.get("trash_until_at") else ""


def _steps(record: Resource | PendingCleanup) -> Fields:
    """Only a resource with several cleanups has `steps`."""
    return {"steps": steps(record)} if record.steps else {}


def steps(record: Resource | PendingCleanup) -> list[Fields]:
    """A step has an `outcome` only once that is known."""
    ended = iter({"outcome": each} if each else {} for each in record.step_outcomes)
    return [
        _spec(each.cleanup)
        | {"target": each.target, "done": each.done}
        | next(ended, {})
        | _trash(each.trash_until_wall_ms)
        for each in record.steps
    ]


def step_end(step: Mapping[str, Any]) -> str:
    """Say how a step ended, as in ` (already gone)`. Empty if it has not."""
    outcome = step.get("outcome", "done" if step["done"] else "")
    return outcome and f" ({in_trash(step) or outcome.replace('_', ' ')})"


def outcomes(record: Event) -> str:
    """An event's outcome, or those of its steps: `deleted > kept`."""
    trash = in_trash(_trash(record.trash_until_wall_ms))
    return ", ".join(filter(None, (" > ".join(record.step_outcomes), trash))) or record.outcome or ""


def _spec(record: Cleanup) -> Fields:
    return {"handler": record.handler, "parameters": dict(record.parameters)}


def of_each_step(row: Mapping[str, Any], key: str) -> str:
    """Format the handlers or targets of `steps` for a table: `blobs (deleted) > orders`. Empty for one cleanup."""
    return " > ".join(each[key] + step_end(each) for each in row.get("steps", ()))


def cleanup(record: PendingCleanup) -> Fields:
    return {
        "resource": record.resource,
        "namespace": record.namespace,
        "state": record.state.value,
        "handler": record.cleanup.handler,
        "parameters": dict(record.cleanup.parameters),
        "target": record.target,
        "attempts": record.attempts,
        "orphaned_ms": record.orphaned_ms,
        "due_ms": record.due_ms or None,
        "due_in_ms": record.due_in_ms,
        "blocked_by": record.blocked_by or None,
        "blocked_because": record.blocked_because or None,
        "blocked_advice": list(record.blocked_advice),
        "last_error": record.last_error or None,
        "claim": None if record.claim is None else asdict(record.claim),
        "generation": record.generation,
        "revision": record.revision,
        "orphaned_at": moment(record.orphaned_wall_ms),
        "due_at": moment(record.due_wall_ms),
        "outcome": record.outcome,
        "outcome_detail": record.outcome_detail or None,
        "last_holder": record.last_holder or None,
        "new_target": record.new_target or None,
    } | _steps(record)


def done(record: PendingCleanup) -> Fields:
    """A row of the record of deletions."""
    return {
        "resource": record.resource,
        "namespace": record.namespace,
        "state": "done",
        "handler": record.cleanup.handler,
        "parameters": dict(record.cleanup.parameters),
        "target": record.target,
        "attempts": record.attempts,
        "generation": record.generation,
        "outcome": record.outcome,
        "outcome_detail": record.outcome_detail,
        "last_holder": record.last_holder or None,
        "fencing_token": record.fencing_token or None,
        "cleaned_ms": record.cleaned_ms,
        "cleaned_at": moment(record.cleaned_wall_ms),
    } | _trash(record.trash_until_wall_ms)


def record_reach(record: CleanupStatus | Page[PendingCleanup]) -> Fields:
    return {"record_since_ms": record.record_since_ms or None, "record_since_at": moment(record.record_since_wall_ms)}


def namespace(record: Namespace) -> Fields:
    return {
        "namespace": record.name,
        "revision": record.revision,
        "limits": asdict(record.limits),
        "cleanup": asdict(record.cleanup),
        "cleanups_paused": record.cleanups_paused,
        "pause_is_global": record.pause_is_global,
        "pause_reason": record.pause_reason or None,
        "brake": asdict(record.brake),
        "brake_state": asdict(record.brake_state),
        "usage": asdict(record.usage),
    }


def status(record: ClusterStatus) -> Fields:
    return {
        "cluster_id": record.cluster_id,
        "healthy": record.healthy,
        "leader": record.leader_id or None,
        "term": record.term,
        "clock_ms": record.clock_ms,
        "nodes": [
            {
                "id": node.id,
                "api": node.api,
                "role": node.role.value,
                "applied_index": node.applied_index,
                "commit_index": node.commit_index,
                "term": node.term,
                "version": node.version,
                "digest": node.digest.hex(),
                "feature_level": node.feature_level,
                "storage_low": node.storage_low,
                "memory_low": node.memory_low,
                "access": node.access and _access(node.access),
            }
            for node in record.nodes
        ],
        "leases": record.leases,
        "sessions": record.sessions,
        "resources": record.resources,
        "cleanup": {
            "due": record.cleanup.due,
            "claimed": record.cleanup.claimed,
            "dead_letter": record.cleanup.dead_letter,
            "paused": record.cleanup.paused,
            "pause_reason": record.cleanup.pause_reason or None,
            "paused_namespaces": list(record.cleanup.paused_namespaces),
            "braked": list(record.cleanup.braked),
            "oldest_overdue_ms": record.cleanup.oldest_overdue_ms,
            "unknown_handlers": dict(record.cleanup.unknown_handlers),
            "fleet_brake": asdict(record.cleanup.fleet_brake),
            "breakers": list(map(asdict, record.cleanup.breakers)),
            "held_back": list(map(notice, record.cleanup.held_back)),
            "finds_nothing": list(map(notice, record.cleanup.finds_nothing)),
            "deleted": record.cleanup.deleted,
            "already_gone": record.cleanup.already_gone,
            "goes_on": record.cleanup.goes_on,
            "accepted": record.cleanup.accepted,
            "not_yet": record.cleanup.not_yet,
            "not_yet_long": record.cleanup.not_yet_long,
            "kept": record.cleanup.kept,
            "trashed": record.cleanup.trashed,
            "contains_kept": record.cleanup.contains_kept,
            **record_reach(record.cleanup),
        },
        "keeps": _keeps(record),
        "feature_level": record.feature_level,
        "stories_ms_max": record.bounds.stories_ms_max or None,
        "warnings": list(record.warnings),
        "age_ms": record.age_ms,
    }


def _keeps(record: ClusterStatus) -> Fields:
    return {
        "remembered": record.keeps.remembered,
        "count": record.keeps.count,
        "bytes": record.keeps.bytes,
        "bytes_max": record.bounds.keeps_mib_max * MIB,
        "forgotten": record.keeps.forgotten,
        "since_ms": record.keeps.since_ms or None,
        "since_at": moment(record.keeps.since_wall_ms),
    }


def _access(record: AccessStatus) -> Fields:
    return {
        "mode": record.mode,
        "grants_digest": record.grants_digest or None,
        "grants_problem": record.grants_problem or None,
        "refusals": [
            {
                "grant": each.grant or None,
                "method": each.method,
                "count": each.count,
                "last_at": moment(each.last_wall_ms),
            }
            for each in record.refusals
        ],
        "expiries": [{"name": each.name, "expires_at": moment(each.expires_wall_ms)} for each in record.expiries],
    }


def notice(record: Notice) -> Fields:
    fields = {key: value or None for key, value in asdict(record).items() if key != "ends_wall_ms"}
    return fields | {"ends_at": moment(record.ends_wall_ms)}


def member(record: Member) -> Fields:
    return asdict(record)


def event(record: Event) -> Fields:
    fields = {key: value for key, value in asdict(record).items() if value not in ("", 0, None, ())}
    at_wall_ms = fields.pop("at_wall_ms", 0)
    fields |= _trash(fields.pop("trash_until_wall_ms", 0))
    return fields | ({"at": moment(at_wall_ms)} if at_wall_ms else {})
