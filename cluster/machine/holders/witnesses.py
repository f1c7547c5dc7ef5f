"""Decides when a handler must check with its store that a thing without leases is really unused (I18).

There are two such checks, called witnesses: whether an open `with` block still has its lock on the file, and when the
file last changed. A check can only postpone a cleanup.

Both checks are skipped once an operator has ordered the cleanup. Revoking a holder's lease normally counts as such an
order. It does not count if another holder's lease has expired, because that other holder may still be working.
An erasure never skips them.
"""

from msgspec.structs import replace

from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.machine.records import Cause, Lease, Resource
from garbagetruck.cluster.machine.state import State, transitions

QUIET_MS_MAX = 10_000
"""How long a file must have been unmodified before it is deleted, if its holder has died.

If the lease's TTL is shorter than this value, the file need only have been unmodified for the TTL. That way, the check
does not delay the cleanup after an ordinary crash.
"""
PAUSE_MS_PER_LOCK = 4
"""The delay between two checks of a locked file is this value times the number of locked files in the cluster.

Every check writes to the log, so the more files are locked, the less often each file is checked.
"""
LOCKED_MS_MAX = 600_000
"""How long a file may stay locked after its last lease has ended before the operator is notified."""


def record_holder_death(state: State, lease: Lease) -> None:
    """Make the deletion of a temporary file or folder wait until it has stopped changing, because its holder has died.

    A child process of the holder may still be writing. Call this just before a heartbeat lease expires, or ends because
    an operator has closed its silent session.
    """
    if state.features.witnesses and DRAWN_NAME.search(lease.resource):
        resource = state.resources[lease.namespace, lease.resource]
        transitions.require_unchanged_period(state, resource, min(lease.ttl_ms, QUIET_MS_MAX))


def on_resource_leased_again(state: State, orphan: Resource) -> Resource:
    """If the orphan's cleanup is waiting for writes to a temporary file to stop, note that in `Resource.quiet_ms`.

    The cleanup then waits for writes again after the new lease has ended. Returns the orphan, which the caller must
    store.
    """
    answer = state.answers.rows.get(orphan.key)
    waits_for_writer = answer is not None and not answer.is_locked and DRAWN_NAME.search(orphan.name)
    if waits_for_writer and state.features.timed_waits and not _may_wait_for_rows(state, orphan):
        return replace(orphan, quiet_ms=QUIET_MS_MAX)
    return orphan


def _may_wait_for_rows(state: State, orphan: Resource) -> bool:
    """Return True if a postponed orphan is in a place, and its postponement did not come from a check for writes."""
    is_in_place = any(state.places.find_around(each.target) for each in orphan.cleanups)
    answer = state.answers[orphan.key]
    return is_in_place and (not answer.is_timed or answer.is_undo_window)


def required_unchanged_ms(state: State, resource: Resource) -> int | None:
    """Return how long a due resource's target must have been unmodified before the handler may delete it.

    0 means that the handler only checks that the target is not locked. None means that the handler checks nothing,
    because an operator has ordered the cleanup.
    """
    why = resource.why
    # The actor is empty if the holder itself ended the lease.
    is_revoked = why is not None and why.cause is Cause.REVOKED and why.actor != ""
    is_ordered = resource.grace_ended or (is_revoked and not resource.lost_a_lease)
    if is_ordered and not resource.erasure_id:
        return None
    if resource.quiet_ms and _may_postpone_for_writes(state, resource):
        return resource.quiet_ms
    return 0


def orphaned_for_ms(state: State, resource: Resource) -> int:
    """Return how long ago the last lease on a temporary file or folder ended, or 0 if the handler need not know.

    The handler uses this to detect writes after the release. Such writes happen if a timeout ends a client's `with`
    block while one of its threads or child processes is still writing.
    """
    if resource.quiet_ms:  # The holder died, so the handler already checks the file for any recent change.
        return 0
    if DRAWN_NAME.search(resource.name) and _may_postpone_for_writes(state, resource):
        return max(0, state.clock_ms - resource.orphaned_ms)
    return 0


def _may_postpone_for_writes(state: State, resource: Resource) -> bool:
    """Return True if the cleanup may still be postponed because something is writing to its target.

    The namespace's `silence_wait_ms` limits the wait.
    """
    if not resource.is_intact:  # A recent change may have been made by an earlier cleanup attempt.
        return False
    # The wait for writes to stop is measured from the handler's first check of the target, because a pause of cleanups
    # may have delayed that check.
    answer = state.answers.rows.get(resource.key)
    waited_ms = state.clock_ms - answer.since_ms if answer and not answer.is_locked else 0
    return waited_ms < state.namespaces[resource.namespace].silence_wait_ms


def find_long_locked_orphans(state: State) -> list[Resource]:
    """Return the orphans that are still locked more than `LOCKED_MS_MAX` after their last lease ended, oldest first."""
    found = (state.resources[key] for key in state.answers.locked)
    late = (each for each in found if each.orphaned_ms + LOCKED_MS_MAX < state.clock_ms)
    return sorted(late, key=lambda each: (each.orphaned_ms, each.key))
