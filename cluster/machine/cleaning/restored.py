"""Protects newer data from a cleanup that had begun before a restore (I9).

After the backup was taken, the old cluster may have finished cleaning a resource, and a holder may have created a new
resource with the same name. If the restored resource's cleanup had already begun, that holder cannot lease it. So the
holder's data is protected in two other ways:

- Before a later cleanup runs, the first cleanup's handler is consulted again, because it may keep or postpone the
  whole resource.
- If the executor finds a target that differs from what the earlier attempts left, the cleanup becomes a dead letter.
  An operator who retries that dead letter consents to the deletion.
"""

from itertools import chain

from garbagetruck.cluster.machine import lost_writes
from garbagetruck.cluster.machine.cleaning import row_batches
from garbagetruck.cluster.machine.records import Resource, ResourceState
from garbagetruck.cluster.machine.state import State, transitions


def mark_restored(state: State) -> None:
    """Flag the restored resources whose cleanups had already begun, so that their targets are checked again.

    This does nothing unless the cluster is still in quarantine.
    """
    if not state.features.restored_steps or lost_writes.wait_left_ms(state) is None:
        return
    states = (ResourceState.DUE, ResourceState.DEAD_LETTER)
    waiting = (state.generations.after((name, each), 0) for name in state.namespaces for each in states)
    for resource in map(state.resources.get_by_generation, sorted(chain.from_iterable(waiting))):
        if resource.claims:
            # None, because the backup does not show how many row batches were committed after it.
            row_batches.record_batches_used_by_claim(state, resource, None)
            recheck_first_step_if_restored(state, transitions.mark_restored(state, resource, restored=True))


def recheck_first_step_if_restored(state: State, resource: Resource) -> Resource:
    """Return a resource that was restored from a backup to its first cleanup, before any later cleanup runs.

    The reason is that the first cleanup's handler may decide to keep or postpone the whole resource. The resource is
    reset only while it is due, so a dead letter stays at its failed cleanup until it is retried.
    """
    if not (resource.restored and resource.step and resource.state is ResourceState.DUE):
        return resource
    state.answers.discard(resource.key)
    return transitions.restart_at_first_step(state, resource)
