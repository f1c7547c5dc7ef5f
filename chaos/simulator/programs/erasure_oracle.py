"""Checks that an erasure is final (I20), from the cluster's events, the programs' results and the store's content.

1. While an erasure stands, nothing that was asked for after its beginning is granted: no block, timer, ticket or keep.
2. It ends only as erased or as not found, by a cancellation, or by a restore from an earlier backup.
3. What was called erased has no copy in the store.
4. It is carried out in the end.

The other oracles learn from this one which things are marked. They then excuse the loss of keeps, tickets and long
timers, but not that of a block's lease, a short timer or a hold.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, is_at_or_below
from garbagetruck.chaos.simulator.store import ObjectStore, Version
from garbagetruck.cluster.machine.records import Event, EventType

OTHER_ENDS = (
    EventType.RESOURCE_KEPT,
    EventType.RESOURCE_FORGOTTEN,
    EventType.CLEANUP_DISCARDED,
    EventType.CLEANUP_FINISHED,
)


@dataclass(slots=True, eq=False)
class Mark:
    """One erasure, from the event that begins it to the event that ends it."""

    resource: str
    things: Sequence[str]
    versions: frozenset[Version]
    """What the store had of the things at the beginning."""
    began_ns: int
    began_index: int
    ended_index: int = 0


@dataclass(slots=True)
class ErasureOracle:
    """Follows each erasure of a run. `standing` has the marks that have not ended, by resource."""

    application: ApplicationOracle
    leases: Oracle
    store: ObjectStore
    standing: dict[str, Mark] = field(default_factory=dict)
    interrupted: set[str] = field(default_factory=set)
    """The resources that a late cancellation has left as dead letters."""
    erased_count: int = 0
    cancelled_count: int = 0
    _marks: list[Mark] = field(default_factory=list)

    def on_marked(self, event: Event, things: Sequence[str]) -> None:
        """Record that an erasure of these things begins, unless it is only repeated."""
        self.interrupted.discard(event.resource)
        if event.resource not in self.standing:
            versions = frozenset(self.store.find_versions(things))
            self._marks.append(Mark(event.resource, things, versions, self.application.now_ns(), event.index))
            self._begin(self._marks[-1])

    def on_cancelled(self, event: Event, *, had_begun: bool) -> None:
        """Record a cancellation. Unless the deletion had begun, the keeps and tickets count again."""
        mark = self._end(event)
        self.cancelled_count += 1
        if had_begun:
            self.interrupted.add(event.resource)
            self._give_up(mark, is_certain=False)
        elif lost := mark.versions - self.store.find_versions(mark.things):
            self._fail(f"the erasure of {mark.resource} was cancelled as if in time, but {sorted(lost)} is gone")

    def on_event(self, event: Event) -> None:
        """Check any other event, which may end an erasure."""
        if event.resource not in self.standing:
            return
        if event.type is EventType.CLEANUP_DONE:
            mark = self._end(event)
            self.erased_count += 1
            self.check_called_erased(mark.things, mark.versions)
            self._give_up(mark, is_certain=True)
        elif event.type is EventType.RESOURCE_FORGOTTEN and self._was_never_found(self.standing[event.resource]):
            self._end(event)
        elif event.type in OTHER_ENDS:
            self._fail(f"the erasure of {event.resource} was ended by {event.type}")

    def on_cluster_restored(self, event_index: int) -> None:
        """Let exactly those erasures stand that stood in the backup, whose last event has this index."""
        for mark in [*self.standing.values()]:
            self._remove(mark)
        for mark in self._marks:
            is_end_lost = not 0 < mark.ended_index <= event_index
            if is_end_lost:
                self._give_up(mark, is_certain=False)
            if is_end_lost and mark.began_index <= event_index:
                mark.began_ns = self.application.now_ns()
                mark.versions &= self.store.find_versions(mark.things)
                self._begin(mark)

    def check_grant(self, what: str, things: Sequence[str], asked_ns: int) -> None:
        """Fail if a program has just got `what` for a thing whose erasure has stood since before it asked."""
        for mark in self.standing.values():
            if mark.began_ns < asked_ns and any(is_at_or_below(each, mark.things) for each in things):
                self._fail(f"{what} of {things[0]} was granted, although {mark.resource} is being erased")

    def check_called_erased(self, things: Sequence[str], before: Collection[Version]) -> None:
        """Fail if the store still has any of the versions that it had of these things before their erasure."""
        if left := self.store.find_versions(things).intersection(before):
            self._fail(f"{things[0]} was called erased, but the store still has {sorted(left)}")

    def check_reported_lost(self, resource: str, asked_ns: int) -> None:
        """Fail if the cluster does not know an erasure that it has made, and no restore explains that."""
        if self.application.restored_ns < asked_ns:
            self._fail(f"the erasure of {resource} was made, and then called unknown")

    def list_unfinished(self) -> list[str]:
        """Return the resources that should be erased by the end of the run. The wait after a restore delays them."""
        is_waiting = self.application.lost_tokens and not self.application.ends_waits
        return [] if is_waiting else sorted(self.standing)

    def _was_never_found(self, mark: Mark) -> bool:
        """Return True if there was nothing to erase. Where only a worker can tell, the thing is marked nevertheless."""
        return not mark.versions and not self.store.find_versions(mark.things)

    def _begin(self, mark: Mark) -> None:
        self.standing[mark.resource] = mark
        self.application.record_mark(mark.things)
        self.leases.marked.update(mark.things)

    def _end(self, event: Event) -> Mark:
        mark = self.standing[event.resource]
        mark.ended_index = event.index
        self._remove(mark)
        return mark

    def _remove(self, mark: Mark) -> None:
        del self.standing[mark.resource]
        self.application.record_end_of_mark(mark.things)
        self.leases.marked.difference_update(mark.things)

    def _give_up(self, mark: Mark, *, is_certain: bool) -> None:
        """Tell the other oracles that the things are erased, or may be."""
        self.application.record_erased(mark.things, is_certain=is_certain)
        self.leases.release_long_timers(mark.resource)

    def _fail(self, violation: str) -> None:
        self.application.fail(f"I20: {violation}")
