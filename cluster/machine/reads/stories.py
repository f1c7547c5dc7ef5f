"""Builds a *story*, which is what `explain` shows about a resource.

Building one scans the ended leases and the events once, and both have a bounded size.
"""

from collections import deque
from dataclasses import dataclass

from garbagetruck.cluster.machine import backlog, cleaning, erasure_marks, keeping, leasing
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.records import Event, EventType, HandlerAnswer, Resource, Tombstone
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.reader import StateReader

LEASES_MAX = 50
"""The most active leases, and the most ended leases, that `explain` shows. The latest ones are chosen."""
EVENTS_MAX = 200
"""The most events that `explain` shows for a resource. The latest ones are chosen."""


@dataclass(frozen=True, slots=True)
class Story:
    """Everything that the state records about one generation of a resource. `explain` shows this."""

    record: Resource | Tombstone | None
    """The resource, or its tombstone.

    It is None if neither is left. `events` may then show why.
    """
    leases: tuple[LeaseView, ...]
    ended_leases: tuple[LeaseView, ...]
    obstacles: tuple[Obstacle, ...]
    events: tuple[Event, ...]
    embargo_until_ms: int = 0
    """When the embargo on the resource's name and target ends, or 0 if there is no embargo."""
    kept_by: str = ""
    """The holder that made the resource permanent. Set only while the resource still has a lease or a hold."""
    answer: HandlerAnswer | None = None
    """The handler's latest response, if the cleanup has neither finished nor failed."""
    kept_ms: int | None = None
    """When the resource's name was kept, or None if the cluster remembers no keep of that name."""
    kept_targets: tuple[str, ...] = ()
    """The targets that the resource's cleanups will skip, because they are kept."""


class StoryQueries(StateReader):
    """The question that `explain` asks."""

    def build_story(self, namespace: str, name: str, clock_ms: int) -> Story | None:
        """Return what `explain` shows about the latest generation of a resource name, or None if nothing is known.

        A name that is kept or under embargo always has a result, even after all its other records have been dropped.
        """
        state = self._state
        key = (namespace, name)
        record = state.resources.get(key) or state.tombstones.get(key)
        events = _find_resource_events(state, namespace, name, record)
        embargo = state.embargoes.get(key)
        kept_ms = keeping.oldest_keep_of_name_ms(state, *key)
        if record is None and not events and embargo is None and kept_ms is None:
            return None
        ended = deque(
            (each for each in state.ended_leases.values() if each.resource == name and each.namespace == namespace),
            maxlen=LEASES_MAX,
        )
        generation = record.generation if record is not None else 0
        active_leases: tuple[LeaseView, ...] = ()
        found_obstacles: tuple[Obstacle, ...] = ()
        kept_targets: tuple[str, ...] = ()
        if isinstance(record, Resource):
            lease_ids = erasure_marks.list_leases(state, record)[-LEASES_MAX:]
            active_leases = tuple(leasing.view_lease(state, state.leases[each], clock_ms) for each in lease_ids)
            found_obstacles = tuple(
                cleaning.explain_obstacles(state, record, sweep_behind=backlog.blocks_all_claims(state))
            )
            kept_targets = keeping.kept_targets(state, record)
        return Story(
            record=record,
            leases=active_leases,
            ended_leases=tuple(leasing.view_ended_lease(state, each) for each in ended if each.token >= generation),
            obstacles=found_obstacles,
            events=events,
            embargo_until_ms=embargo.until_ms if embargo is not None else 0,
            kept_by=state.kept[key].holder if key in state.kept else "",
            answer=state.answers.get(key),
            kept_ms=kept_ms,
            kept_targets=kept_targets,
        )


def _find_resource_events(
    state: State, namespace: str, name: str, record: Resource | Tombstone | None
) -> tuple[Event, ...]:
    """Return the latest stored events of the resource's current generation, oldest first."""
    chronicle = state.chronicles.get((namespace, name))
    found = {event.index: event for event in chronicle.events} if chronicle is not None else {}
    for event in state.events:
        if event.resource == name and event.namespace == namespace:
            has_first_token = record is not None and event.token == record.generation
            if has_first_token and event.type is EventType.LEASE_ACQUIRED:
                found.clear()  # This acquire created the resource, so earlier events belong to an earlier generation.
            found[event.index] = event
    return tuple(found[index] for index in sorted(found)[-EVENTS_MAX:])
