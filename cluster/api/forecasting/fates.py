"""Decides what becomes of one resource after an operator's change. In doubt, the resource counts as deleted."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from msgspec import structs

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.waits import PASSING, REPEATED, EndedBy, Wait
from garbagetruck.cluster.api.missing_handlers import MissingHandlers
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.reads import copy_as_if_released
from garbagetruck.cluster.machine.records import Resource, ResourceState, Revival
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.v1 import cleanup_pb2

_FOLLOWED_BY_GRACE = (Wait.GRACE, Wait.HOLD, Wait.HOLDER_REFUSED, Wait.TIMER, Wait.TICKET, Wait.SILENT)
"""The waits whose end includes the resource's grace."""


class Course(Enum):
    GOES = auto()
    MAY_GO = auto()
    """It waits for something that can end in time, and without an operator."""
    GOES_LATER = auto()
    HELD_BACK = auto()
    """It waits for an operator."""
    IN_USE = auto()
    NEVER_CLEANED = auto()


class Fate(NamedTuple):
    course: Course
    wait: Wait | None = None
    """What a resource waits for that may go, or is held back."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Prospect:
    """The cluster from now to `until_ms`, as it would be after a change."""

    view: ReadView
    missing: MissingHandlers
    change: cleanup_pb2.Change
    namespace: str
    """The namespace that is changed, or "" for the whole cluster."""
    until_ms: int

    def find_fate(self, resource: Resource) -> Fate:
        if not self.view.machine.will_be_cleaned(resource) or self._ends_cleanup(resource):
            return Fate(Course.NEVER_CLEANED)
        obstacles = list(self._list_lease_ends(resource))
        if any(each.kind is Wait.LEASE for each in obstacles):
            return Fate(Course.IN_USE)
        obstacles += self._list_obstacles(resource)
        fates = [self._judge(resource, each) for each in obstacles]
        if self.stays_paused(resource.namespace):
            fates.append(Fate(Course.HELD_BACK, Wait.PAUSED))
        return max(fates, key=lambda each: each.course.value, default=Fate(Course.GOES))

    def for_bystanders(self) -> Prospect:
        """Return the prospect of the resources that the operator has not chosen, and has given no verdict on."""
        change = cleanup_pb2.Change()
        change.CopyFrom(self.change)
        change.ClearField("verdict")
        return replace(self, change=change)

    def stays_paused(self, namespace: str) -> bool:
        """A restore always pauses the cluster, so the end of its wait is judged as if that pause had ended."""
        machine = self.view.machine
        known = machine.namespace(namespace)
        ends_cluster_pause = self.change.ends_wait or (self.change.ends_pause and not self.namespace)
        ends_own_pause = self.change.ends_pause and bool(self.namespace)
        is_cluster_paused = machine.cleanups_paused and not ends_cluster_pause
        return is_cluster_paused or (known is not None and known.paused and not ends_own_pause)

    def find_least_grace_ms(self, namespace: str, *, is_scratch: bool = False) -> int:
        known = self.view.machine.namespace(namespace)
        if known is None:
            return 0
        change = self.change
        grace_ms = change.grace_ms if change.HasField("grace_ms") else known.cleanup.grace_ms_min
        scratch_ms = change.scratch_grace_ms if change.HasField("scratch_grace_ms") else known.scratch_grace_ms
        return min(grace_ms, scratch_ms) if is_scratch and scratch_ms is not None else grace_ms

    def _ends_cleanup(self, resource: Resource) -> bool:
        is_last_done = self.change.verdict == cleanup_pb2.VERDICT_DONE and len(resource.cleanups_left) == 1
        is_abandoned = self.change.verdict == cleanup_pb2.VERDICT_ABANDONED
        return (is_last_done or is_abandoned) and not resource.erasure_id

    def _list_lease_ends(self, resource: Resource) -> Iterator[Obstacle]:
        """Yield until when the leases that the change ends, and the others, protect the resource."""
        if resource.state is not ResourceState.LIVE:
            return
        machine = self.view.machine
        ending = self._list_ending_leases(resource)
        ending_ids = {each.id for each in ending}
        others = tuple(each for each in resource.leases if each not in ending_ids)
        if others:
            yield machine.expected_end_from_leases(structs.replace(resource, leases=others))
        if ending:
            promised = (each for each in ending if not each.session_id and each.kind is not LeaseKind.TICKET)
            left_ms = max((each.remaining_ms for each in promised), default=0)
            grace_ms = machine.grace_ms(copy_as_if_released(resource))
            yield Obstacle(Wait.RELEASED, "", self.view.clock_ms + left_ms + grace_ms)

    def _list_ending_leases(self, resource: Resource) -> list[LeaseView]:
        change = self.change
        if not (change.holder or change.session_ids):
            return []
        leases = filter(None, (self.view.machine.lease(each, self.view.clock_ms) for each in resource.leases))
        return [each for each in leases if each.holder == change.holder or each.session_id in change.session_ids]

    def _list_obstacles(self, resource: Resource) -> Iterator[Obstacle]:
        """Yield the obstacles that are left after the change, but for leases and pauses."""
        holds = tuple(each for each in resource.holds if each.id != self.change.hold_id)
        found = self.view.machine.list_obstacles(structs.replace(resource, holds=holds))
        ignored = {*PASSING, Wait.PAUSED, *self._list_lifted_waits(resource)}
        for each in (*found, self.missing.obstacle(resource)):
            if each is not None and each.kind not in ignored:
                yield each

    def _list_lifted_waits(self, resource: Resource) -> Iterator[Wait]:
        change = self.change
        if change.releases_brake:
            yield Wait.BRAKE if self.namespace else Wait.FLEET_BRAKE
        if change.ends_wait:
            yield Wait.RESTORED
        if change.handler:
            yield from (Wait.BREAKER, Wait.HANDLER_DISABLED)
        if change.verdict in (cleanup_pb2.VERDICT_RETRY, cleanup_pb2.VERDICT_DONE):
            yield Wait.DEAD_LETTER
        if change.verdict:
            yield from REPEATED
        if change.verdict == cleanup_pb2.VERDICT_NOW:
            yield Wait.GRACE
            if self.view.machine.is_in_doubt(resource):
                yield Wait.RESTORED

    def _judge(self, resource: Resource, obstacle: Obstacle) -> Fate:
        """Return the resource's fate if this were its only obstacle."""
        kind = obstacle.kind
        lost_grace_ms = self._find_lost_grace_ms(resource) if kind in _FOLLOWED_BY_GRACE else 0
        earliest_ms = obstacle.ends_ms or obstacle.until_ms  # A backend is not asked again before `until_ms`.
        if earliest_ms - lost_grace_ms > self.until_ms:
            may_end_early = kind.row.ended_by is EndedBy.BRAKE
            return Fate(Course.MAY_GO, kind) if may_end_early else Fate(Course.GOES_LATER)
        if obstacle.ends_ms or kind.row.ended_by is EndedBy.ROUTINE:
            return Fate(Course.GOES)
        return Fate(Course.HELD_BACK if self._needs_operator(resource, kind) else Course.MAY_GO, kind)

    def _needs_operator(self, resource: Resource, kind: Wait) -> bool:
        if kind is Wait.DEAD_LETTER:
            return resource.revival is not Revival.AWAITED
        if kind is Wait.RESTORED:
            return self.view.machine.is_in_doubt(resource)
        return kind.row.ended_by is EndedBy.PERSON

    def _find_lost_grace_ms(self, resource: Resource) -> int:
        """Return by how much the change shortens the resource's grace."""
        change = self.change
        old_ms = 0 if resource.grace_ended else self.view.machine.grace_ms(resource)
        if change.verdict == cleanup_pb2.VERDICT_NOW and not resource.leases:
            return old_ms
        if not (change.HasField("grace_ms") or change.HasField("scratch_grace_ms")):
            return 0
        least_ms = self.find_least_grace_ms(resource.namespace, is_scratch=resource.is_scratch)
        return max(0, old_ms - max(resource.grace_ms, least_ms))
