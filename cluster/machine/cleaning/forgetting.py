"""Removes a resource without cleaning it, for an operator.

If it has leases, this requires `force`, because the holders find out only at their next renewal. Any claim must end
first, even a claim that a restore cancelled, because its attempt could delete the target of the next resource with this
name.
"""

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import erasure_marks, leasing, refusals, resources
from garbagetruck.cluster.machine.cleaning import completion, verdicts
from garbagetruck.cluster.machine.records import Cause, Resource, ResourceState, Why, sentences
from garbagetruck.cluster.machine.records.operations import ForgetResource
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused, ResourceChanged
from garbagetruck.cluster.machine.state import State


def forget(state: State, operation: ForgetResource, resource: Resource) -> ResourceChanged | Refused:
    """Remove a resource from the cluster's records and end its leases, without deleting its target."""
    if refusal := _check_resource_may_be_forgotten(state, operation, resource):
        return refusal
    holder = state.leases[resource.leases[-1]].holder if resource.leases else ""
    completion.record_abandoned_cleanups(
        state, resource, Why(Cause.FORGOTTEN, operation.actor, operation.reason), holder=holder
    )
    leasing.remove_leases_of_forgotten(state, resource)
    resources.forget(
        state, resource, sentences.describe_forgotten(operation.actor, operation.reason), actor=operation.actor
    )
    return ResourceChanged(resource.revision + 1, resource.state)


def _check_resource_may_be_forgotten(state: State, operation: ForgetResource, resource: Resource) -> Refused | None:
    """Return a refusal if the resource may not be forgotten now, otherwise None."""
    if operation.generation not in (0, resource.generation):
        return Refused(
            Reason.RESOURCE_NOT_FOUND,
            f"resource {resource.name!r} is in generation {resource.generation}, not {operation.generation}",
            "generation",
            metadata=(("generation", str(resource.generation)),),
        )
    if resource.erasure_id:
        return erasure_marks.build_cancel_first_refusal(resource)
    if resource.claim is not None:
        return Refused(
            Reason.RESOURCE_BEING_CLEANED,
            f"resource {resource.name!r} is being cleaned by {resource.claim.executor} "
            f"(attempt {resource.claim.attempt}); forget it after that attempt has ended",
            "resource",
            max(refusals.BEING_CLEANED_RETRY_MS_MIN, resource.claim.deadline_ms - state.clock_ms),
            metadata=(("state", ResourceState.CLAIMED.value),),
        )
    if refusal := verdicts.refuse_if_held(resource, "forgetting it"):
        return refusal
    if resource.leases and not operation.force:
        return Refused(
            Reason.RESOURCE_IN_USE,
            f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}; "
            "use force to end its leases and forget it anyway",
            "force",
            metadata=(("leases", str(len(resource.leases))),),
        )
    return verdicts.check_operator_may_remove(state, resource)
