"""When a handler asks its store whether a thing is still in use, although no lease says so (I18).

The kernel knows the lock of an open block, and a file system knows when a thing last changed. Either can only put a
cleanup off, and neither is asked once an operator has ordered it. The release of one holder is no such order if
the lease of another has expired, because that one may still be at work.
"""

from msgspec.structs import replace

from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.machine import transitions
from garbagetruck.cluster.machine.model import Cause, Lease, Resource
from garbagetruck.cluster.machine.state import State

QUIET_MS_MAX = 10_000
"""A shorter TTL replaces it, so that the things of an ordinary crash are not cleaned later."""
PAUSE_MS_PER_LOCK = 4
"""Each look at a lock ends in the log. So the more things are locked, the less often each is looked at."""
LOCKED_MS_MAX = 600_000
"""An operator hears of a lock that outlasts its lease by more."""


def note_death(state: State, lease: Lease) -> None:
    """Call it just before a heartbeat lease expires. A child of its holder may go on writing."""
    if state.features.witnesses and DRAWN_NAME.search(lease.resource):
        transitions.mark_quiet(state, state.resources[lease.namespace, lease.resource], min(lease.ttl_ms, QUIET_MS_MAX))


def with_writer(state: State, orphan: Resource) -> Resource:
    """Carry a temporary thing's wait for a writer over a new lease. The caller stores the result."""
    answer = state.answers.rows.get(orphan.key)
    waits_for_writer = answer is not None and not answer.is_locked and DRAWN_NAME.search(orphan.name)
    if waits_for_writer and state.features.timed_waits:
        return replace(orphan, quiet_ms=QUIET_MS_MAX)
    return orphan


def quiet_ms(state: State, resource: Resource) -> int | None:
    """For how long a due thing must not have changed. 0: only its lock counts. None: nothing is asked."""
    why = resource.why
    is_revoked = why is not None and why.cause is Cause.REVOKED and why.actor != ""  # a holder itself names nobody
    if resource.grace_ended or (is_revoked and not resource.lost_a_lease):
        return None
    return resource.quiet_ms if resource.quiet_ms and _may_wait_for_writer(state, resource) else 0


def orphaned_for_ms(state: State, resource: Resource) -> int:
    """How long ago the last lease of a temporary thing ended. 0: nobody needs to look for a later change.

    A timeout can end a block while its thread or child goes on writing. Only a change after the release shows that.
    """
    if resource.quiet_ms:  # its holder has died, so every recent change counts
        return 0
    if DRAWN_NAME.search(resource.name) and _may_wait_for_writer(state, resource):
        return max(0, state.clock_ms - resource.orphaned_ms)
    return 0


def _may_wait_for_writer(state: State, resource: Resource) -> bool:
    if not resource.is_intact:  # a cleanup that has begun changes the thing itself
        return False
    answer = state.answers.rows.get(resource.key)  # the wait counts from the first look, which a pause may delay
    waited_ms = state.clock_ms - answer.since_ms if answer and not answer.is_locked else 0
    return waited_ms < state.namespaces[resource.namespace].silence_wait_ms


def locked(state: State) -> list[Resource]:
    """The orphans whose lock has outlasted their last lease by more than `LOCKED_MS_MAX`, the oldest first."""
    found = (state.resources[key] for key in state.answers.locked)
    late = (each for each in found if each.orphaned_ms + LOCKED_MS_MAX < state.clock_ms)
    return sorted(late, key=lambda each: (each.orphaned_ms, each.key))
