"""The queries of `brakes`, which `Machine` offers. Nothing here changes the state."""

from garbagetruck.cluster.machine.holders.brakes import brake_scopes, brake_status, idle_holders, releasing, scale_ins
from garbagetruck.cluster.machine.records import FleetBrake, IdleLoss, Namespace
from garbagetruck.cluster.machine.state.reader import StateReader


class BrakeQueries(StateReader):
    """The questions about brakes, and the holders for which they wait."""

    @property
    def fleet_brake(self) -> FleetBrake | None:
        """The settings and state of the cluster-wide brake, or None until every member is new enough to support it."""
        return self._state.fleet

    @property
    def fleet_brake_ends_ms(self) -> int:
        """When the cluster-wide brake reaches its time limit, or 0 if it is not engaged or has no time limit."""
        return releasing.timeout_at_ms(self._state, brake_scopes.FLEET)

    def brake_ends_ms(self, namespace: Namespace) -> int:
        """Return when the namespace's brake reaches its time limit, or 0 if it is not engaged or has no time limit."""
        return releasing.timeout_at_ms(self._state, namespace.name)

    @property
    def fleet_missing_holders(self) -> int:
        """How many holders the cluster-wide brake waits for, because they stopped renewing or lost a lease."""
        return len(self._state.fleet_missing)

    def count_missing_holders(self, namespace: str = brake_scopes.FLEET) -> brake_status.Missing:
        """Count the silent and the exited holders that a namespace's brake is waiting for.

        Without a namespace, count those of the cluster-wide brake. The call reads the record of every such holder.
        """
        return brake_status.count_missing(self._state, namespace)

    def brake_needs_operator(self, scope: str) -> bool:
        """Return True if this brake is engaged, and its holders may be unable to reach the cluster.

        `scope` is the name of a namespace, or "" for the cluster-wide brake.
        """
        return brake_status.needs_operator(self._state, scope)

    def missing_since_ms(self, scope: str) -> int:
        """Return when the holders that caused this brake to engage went missing, or 0 if the brake is not engaged."""
        review = scale_ins.get_scale_in_review(self._state, scope)
        return 0 if review is None else review.began_ms

    def scaled_in_namespaces(self, scope: str) -> tuple[str, ...]:
        """Return the namespaces in which this brake has found a scale-in.

        In those namespaces, the brake lets the cleanups of tickets and timers continue. See `scale_ins`.
        """
        review = self._state.brake_reviews.get(scope)
        return () if review is None else review.scaled_in

    def silent_idle_holders(self) -> list[IdleLoss]:
        """Return the idle holders that went silent so recently that they are still reported."""
        return list(idle_holders.awaited_silent_holders(self._state))

    def awaited_until_ms(self, loss: IdleLoss) -> int:
        """Return the cluster time until which this holder is reported. It went silent while it had no leases."""
        return idle_holders.awaited_until_ms(self._state, loss)
