"""Decides whether a resource may be leased or created, with the cleanups that the request names."""

from msgspec.structs import replace

from garbagetruck.cluster.machine import erasure_marks, keeping, refusals, targets
from garbagetruck.cluster.machine.records import CleanupSpec, Resource, ResourceKey, ResourceState
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused, build_quota_refusal
from garbagetruck.cluster.machine.refusals import BEING_CLEANED_RETRY_MS_MIN
from garbagetruck.cluster.machine.resources import protections
from garbagetruck.cluster.machine.state import State


def check_acquire(state: State, operation: AcquireLease, *, is_back: bool) -> Refused | None:
    """Return a refusal if the resource cannot be leased now, or else None.

    `is_back` is True if quotas do not apply. That is so for a comeback, or if the holder presents a valid ticket.
    """
    key = (operation.namespace, operation.resource)
    resource = state.resources.get(key)
    if operation.generation and (resource is None or resource.generation != operation.generation):
        return _build_missing_resource_refusal(state, operation)
    if operation.unkeep and (refusal := keeping.check_unkeep(state, operation, requested_cleanups(operation))):
        return refusal
    if resource is None:
        if operation.existing and not keeping.is_name_kept(state, *key):
            return _build_missing_resource_refusal(state, operation)
        is_guest = operation.only_protects and protections.needs_guest(state, operation)
        return check_new_resource(
            state, key, () if is_guest else _contested_cleanups(state, operation), is_back=is_back
        )
    if not resource.is_intact:
        return being_cleaned_refusal(state, resource)
    if len(resource.leases) >= state.bounds.leases_per_resource_max and not is_back:
        return build_quota_refusal(
            f"resource {resource.name!r}",
            "leases_per_resource_max",
            state.bounds.leases_per_resource_max,
            refusals.advice_to_raise_limit(state),
        )
    return None if operation.cleanup is None else _check_requested_cleanups(state, operation, resource)


def _check_requested_cleanups(state: State, operation: AcquireLease, resource: Resource) -> Refused | None:
    """Check the cleanups in a request to lease an existing resource. Return a refusal, or None if they are acceptable.

    The cleanups must conflict neither with the resource's current cleanups, nor with the targets of another resource.
    """
    requested = requested_cleanups(operation)
    contested = _contested_cleanups(state, operation)
    present = resource.cleanups
    becomes_owner = resource.only_protects and any(
        each.target == present[0].target for each in requested if each not in contested
    )
    if resource.is_guest and not (operation.only_protects or becomes_owner):
        why = f"resource {resource.name!r} only protects a file that is being read; try again after its last lease"
        return Refused(Reason.CLEANUP_CONFLICT, why, "cleanup")
    if protections.covers_same_target(operation, resource, requested):
        return _check_targets_not_owned(state, resource, contested)
    if (kept := state.kept.get(resource.key)) is not None:
        if operation.unkeep or any(keeping.is_kept(state, each.target) for each in requested):
            return _check_targets_not_owned(state, resource, contested)
        return Refused(
            Reason.CLEANUP_CONFLICT,
            f"resource {resource.name!r} became permanent: {kept.holder!r} kept it, so nobody will clean it; "
            "lease it without a cleanup. It can have a cleanup again after its last lease and hold have ended",
            "cleanup",
            metadata=(("kept_by", kept.holder),),
        )
    if requested == present:
        return None
    if state.features.file_spellings and list(map(_normalize_cleanup, requested)) == list(
        map(_normalize_cleanup, present)
    ):
        return None
    if not present:
        return targets.check_targets_available(state, contested)
    # The same parameters lead to different targets if their root has moved. The resource then keeps its old targets.
    only_targets_differ = [replace(each, target="") for each in requested] == [
        replace(each, target="") for each in present
    ]
    if only_targets_differ and state.features.moved_targets:
        return targets.check_targets_available(state, tuple(each for each in requested if each not in present))
    description = ", then ".join(f"{each.handler!r} on {each.target!r}" for each in present)
    if [each.target for each in requested] == [each.target for each in present]:
        description += f", with the parameters {', then '.join(str(dict(each.parameters)) for each in present)}"
    noun = "cleanup" if resource.steps is None else "list of cleanups"
    why = f"resource {resource.name!r} already has the cleanup {description}; specify the same {noun}, or none"
    return Refused(Reason.CLEANUP_CONFLICT, why, "cleanup")


def _check_targets_not_owned(state: State, resource: Resource, requested: tuple[CleanupSpec, ...]) -> Refused | None:
    """Return a refusal if a requested target that the resource does not own yet is unavailable, or else None."""
    owned = {each.target for each in resource.cleanups}
    return targets.check_targets_available(state, tuple(each for each in requested if each.target not in owned))


def _normalize_cleanup(cleanup: CleanupSpec) -> CleanupSpec:
    """Drop a file cleanup's `path` and `root` parameters, so that relative and absolute paths compare equal.

    A cleanup of another handler, or with other parameters, is returned unchanged.
    """
    has_only_path = cleanup.target.startswith("file:/") and dict(cleanup.parameters).keys() <= {"path", "root"}
    return replace(cleanup, parameters=()) if has_only_path else cleanup


def requested_cleanups(operation: AcquireLease) -> tuple[CleanupSpec, ...]:
    return () if operation.cleanup is None else (operation.cleanup, *operation.later)


def _contested_cleanups(state: State, operation: AcquireLease) -> tuple[CleanupSpec, ...]:
    """Return the requested cleanups whose targets must be available: all but those that a lost lease takes back."""
    requested = requested_cleanups(operation)
    if not operation.lost_generation:
        return requested
    return tuple(each for each in requested if not protections.may_take_back(state, operation, each.target))


def check_new_resource(
    state: State, key: ResourceKey, cleanups: tuple[CleanupSpec, ...], *, is_back: bool
) -> Refused | None:
    """Return a refusal if an embargo, the quota or another resource's target forbids this new resource. Else None."""
    namespace, name = key
    resource_count = state.resource_totals.get(namespace, 0)
    if state.embargoes.rows:
        if embargo := targets.check_name_embargo(state, namespace, name):
            return embargo
        resource_count += state.embargoes.count_without_resource(namespace)
    limit = state.namespaces.rows[namespace].limits.resources_max
    if resource_count >= limit and not is_back:
        return build_quota_refusal(f"namespace {namespace!r}", "resources_max", limit, "raise it with `namespace set`")
    return targets.check_targets_available(state, cleanups)


def _build_missing_resource_refusal(state: State, operation: AcquireLease) -> Refused:
    """Return the refusal for an acquire that requires a resource or generation that does not exist."""
    key = (operation.namespace, operation.resource)
    refusal = refusals.resource_not_found(*key)
    if not state.features.generations:
        return refusal
    cleaned = key in state.tombstones.rows
    which = f" of generation {operation.generation}" if operation.generation else ""
    message = f"{refusal.message}{which}"
    if cleaned:
        return replace(refusal, message=f"{message}: it was cleaned", metadata=(("state", "cleaned"),))
    return replace(refusal, message=message, metadata=(("state", "unknown"),))


def being_cleaned_refusal(state: State, resource: Resource) -> Refused:
    """Return the refusal for a request on a resource whose cleanup has begun or is a dead letter."""
    if resource.erasure_id:
        return erasure_marks.build_refusal(state, resource)
    if resource.state is ResourceState.DEAD_LETTER:
        return Refused(
            Reason.RESOURCE_BEING_CLEANED,
            f"the cleanup of resource {resource.name!r} used up its attempts ({resource.last_error}); an operator must "
            "retry or discard it before the name can be used again",
            "resource",
            metadata=(("state", resource.state.value),),
        )
    until_ms = resource.claim.deadline_ms if resource.claim is not None else resource.due_ms
    retry_after_ms = max(BEING_CLEANED_RETRY_MS_MIN, until_ms - state.clock_ms)
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"resource {resource.name!r} is being cleaned (attempt {resource.attempts or 1}); acquire it again afterwards",
        "resource",
        retry_after_ms,
        metadata=(("state", resource.state.value),),
    )
