"""The queries of `leasing`, which `Machine` offers. Nothing here changes the state."""

from collections.abc import Iterable

from garbagetruck.cluster.machine.leasing import admissions, comebacks, requests, target_keeps, views
from garbagetruck.cluster.machine.records import EndedLease, EndedSession, Resource, ResourceKey
from garbagetruck.cluster.machine.records.operations import CancelErasure, EraseResource
from garbagetruck.cluster.machine.records.outcomes import LeaseView, Outcome, SessionView
from garbagetruck.cluster.machine.state.reader import StateReader


class LeaseQueries(StateReader):
    """The questions about one lease or session, and about who may exceed the limits."""

    def lease(self, lease_id: str, clock_ms: int) -> LeaseView | None:
        """Return the active or recently ended lease with this id, or None if there is none."""
        return views.find_lease(self._state, lease_id, clock_ms)

    def session(self, session_id: str, clock_ms: int) -> SessionView | None:
        return views.find_session(self._state, session_id, clock_ms)

    def holders_by_id(self, namespace: str, ids: Iterable[str]) -> list[str | None]:
        """Return the holder of each lease id or session id, active or ended.

        An id that the namespace lacks gives None.
        """
        state = self._state
        get_lease = state.leases.rows.get
        get_session = state.sessions.rows.get

        def get_ended_record(key: str) -> EndedLease | EndedSession | None:
            return state.ended_leases.get(key) or state.draining.get(key) or state.ended_sessions.get(key)

        found = [get_lease(each) or get_session(each) or get_ended_record(each) for each in ids]
        return [each.holder if each is not None and each.namespace == namespace else None for each in found]

    def is_only_protection(self, resource: Resource, lease_id: str) -> bool:
        """Return True if this lease is all that protects the resource from its cleanup.

        The resource must have no other lease, no hold, no keep, no mark for erasure, and no earlier holder that may
        still come back for it.
        """
        if resource.erasure_id:
            return False
        is_alone = resource.leases == (lease_id,) and not resource.holds and self._state.will_be_cleaned(resource)
        return is_alone and not any(each.may_return for each in self._state.absences.iter_for_resource(resource.key))

    def is_comeback_attempt(self, namespace: str, name: str, generation: int, holder: str, session_id: str) -> bool:
        """Return True if an acquire tries to get this generation of a resource back after its lease expired.

        The result is also True if the acquire comes too late, because the generation is gone or its cleanup has begun.
        """
        state = self._state
        key = (namespace, name)
        holder = state.sessions[session_id].holder if session_id in state.sessions else holder
        is_comeback = bool(comebacks.find_expired_lease_id(state, key, generation, holder))
        return is_comeback or comebacks.is_too_late_to_reacquire(state, key, generation)

    def needs_session_for_comeback(self, namespace: str, holder: str) -> bool:
        """Return True if the holder needs a new session to reacquire what it lost when a session expired."""
        return comebacks.may_open_replacement_session(self._state, namespace, holder)

    def ticket_admits(self, namespace: str, ticket_id: str, resource: str | None, session_id: str = "") -> bool:
        """Return True if this ticket currently exempts a new lease on `resource` from alarms, quotas and rate limits.

        If `resource` is None, check for a new session instead of a new lease.
        """
        return admissions.ticket_admits(self._state, namespace, ticket_id, resource, session_id)

    def was_keep_lost_in_restore(self, token: int, lease_id: str, key: ResourceKey) -> bool:
        """Return True if a restore has lost this request to make a resource permanent.

        `token` is the fencing token of that request. If the resource was made permanent by releasing a lease, it is the
        token of that lease.
        """
        return target_keeps.was_keep_lost_in_restore(self._state, token, lease_id, key)

    def find_first_outcome(self, operation: EraseResource | CancelErasure) -> Outcome | None:
        """Return the outcome of an earlier request with this namespace, actor, id, thing and reason, or None."""
        return requests.find_first_outcome(self._state, operation)
