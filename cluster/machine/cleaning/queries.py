"""The queries of `cleaning`, which `Machine` offers. Nothing here changes the state."""

from collections.abc import Mapping

from garbagetruck.cluster.machine import backlog
from garbagetruck.cluster.machine.cleaning import absent_hosts, claims, obstacles
from garbagetruck.cluster.machine.cleaning.obstacles import Obstacle
from garbagetruck.cluster.machine.records import (
    AbsentHost,
    Breaker,
    HandlerAnswer,
    HostKey,
    Resource,
    ResourceKey,
    RowBatchProgress,
)
from garbagetruck.cluster.machine.state.reader import StateReader


class CleanupQueries(StateReader):
    """The questions about one cleanup and its obstacles, about breakers, and about absent hosts."""

    def handler_answer(self, resource: Resource) -> HandlerAnswer | None:
        """Return the handler's latest response about this resource, if its cleanup has neither finished nor failed."""
        return self._state.answers.get(resource.key)

    def row_batch_progress(self, resource: Resource) -> RowBatchProgress | None:
        """Return how many row batches the resource's `sql` cleanup has committed.

        Return None if it is certain that no row batch has been committed.
        """
        return self._state.row_batch_progress.rows.get((resource.namespace, resource.name))

    def may_commit_row_batch(self, key: ResourceKey, token: int) -> bool:
        """Return True if the `sql` cleanup whose claim has this token may commit another row batch."""
        return claims.may_commit_row_batch(self._state, key, token)

    def explain_obstacles(self, resource: Resource) -> list[obstacles.Obstacle]:
        """Return the obstacles that a story has, without its scans."""
        state = self._state
        return list(obstacles.explain_obstacles(state, resource, sweep_behind=backlog.blocks_all_claims(state)))

    def list_obstacles(self, resource: Resource) -> list[Obstacle]:
        """Return the obstacles to the resource's cleanup, quickly enough for a list."""
        return list(obstacles.find_obstacles(self._state, resource, sweep_behind=False))

    def first_lasting_obstacle(self, resource: Resource, until_ms: int) -> Obstacle | None:
        """Return the first obstacle that would still block the resource's cleanup after `until_ms`.

        Return None if there is no such obstacle.
        """
        return obstacles.first_lasting_obstacle(self._state, resource, until_ms)

    def postponed_until_ms(self, resource: Resource, until_ms: int) -> int:
        """Return the latest end time of the holds, brakes and similar waits that delay the resource's cleanup.

        Only waits that end by `until_ms` are considered. Return 0 if there is none.
        """
        return obstacles.postponed_until_ms(self._state, resource, until_ms)

    def breakers(self) -> tuple[Breaker, ...]:
        """Return the open circuit breakers, sorted by handler."""
        return tuple(sorted(self._state.breakers.values(), key=lambda breaker: breaker.handler))

    def breaker(self, handler: str) -> Breaker | None:
        """Return the handler's circuit breaker if it is open, and otherwise None."""
        return self._state.breakers.get(handler)

    def absent_hosts(self) -> Mapping[HostKey, AbsentHost]:
        """Return the hosts that are recorded as having no connected worker."""
        return self._state.absent_hosts.rows

    def may_discard(self, key: ResourceKey, absent_ms_max: int, clock_ms: int) -> bool:
        """Return True if the resource may be given up because its host has had no worker for `absent_ms_max`."""
        resource = self._state.resources.get(key)
        return resource is not None and absent_hosts.may_discard(self._state, resource, absent_ms_max, clock_ms)
