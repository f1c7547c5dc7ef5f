"""Records the places, and keeps their files when they end (I19).

Invariants:
- A record only protects: a leader that lacks the place's declaration cleans nothing there. Only an operator ends it.
- When a place ends, no row can save its files any more. So every resource that would be cleaned there is kept,
  unless another recorded place covers it. One that is being erased gets a hold instead.
- A file that rows hold leaves no record behind, so the number of such files has no limit.

Only logs of feature level 13 note and trust tables, or rename a place.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import keeping, resources, targets
from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    PLACE_ENDED_HOLD,
    Cause,
    EventType,
    Hold,
    Kept,
    RecordedPlace,
    Resource,
    ResourceKey,
    Why,
    endings,
    sentences,
    validation,
)
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import EndPlace, NoteTables, RecordPlace, RenamePlace, TrustTables
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, PlaceEnded, Reason, Refused, build_quota_refusal
from garbagetruck.cluster.machine.references import place_relations, stopgaps
from garbagetruck.cluster.machine.state import State, transitions

PLACES_MAX = 1_000
DECLARATIONS_MAX = 100
UNKNOWN_ACTOR = "an operator"
"""FORMAT: who is recorded as having kept the resources of a place that ended, if the operation names nobody."""


def record_place(state: State, operation: RecordPlace) -> Acknowledged | Refused:
    """Record a place, and end the pauses that waited for that.

    If the place is recorded already, only its location can change, as it does when a root moves.
    """
    if refusal := validation.check_place_operation(operation):
        return refusal
    place = state.places.get(operation.target)
    if place is None:
        if len(state.places) >= PLACES_MAX:
            return build_quota_refusal("the cluster", "places_max", PLACES_MAX, "end a declaration of references")
        place = _build_place(state, operation)
    declaration = (operation.handler, operation.name)
    if declaration not in place.declarations and state.features.shared_places:
        if len(place.declarations) >= DECLARATIONS_MAX:
            return build_quota_refusal("the place", "declarations_max", DECLARATIONS_MAX, "end one of them")
        place = replace(place, others=(*place.others, declaration))
    if declaration not in place.declarations:
        why = f"{place.location} is recorded for the references {place.name!r} of handler {place.handler!r}"
        return Refused(Reason.STORES_DIFFER, f"{why}; end those with `handler accept`", "target")
    state.places.put(place.target, replace(place, location=operation.location))
    targets.on_handler_used(state, operation.handler)  # so that its database and declarations are recorded, too
    stopgaps.end_own_pauses(state)
    return Acknowledged()


def _build_place(state: State, operation: RecordPlace) -> RecordedPlace:
    """Return a new record, with what is known of the tables of a place that it may replace."""
    place = RecordedPlace(operation.target, operation.handler, operation.name, operation.location)
    earlier = [each for each in state.places.rows.values() if each.tables and place_relations.may_replace(place, each)]
    if not earlier:
        return place
    latest = max(earlier, key=lambda each: (each.rebuilt_ms, each.target))
    return replace(place, tables=latest.tables, rebuilt_ms=latest.rebuilt_ms)


def rename_place(state: State, operation: RenamePlace) -> Acknowledged | Refused:
    """Record a place for another declaration, in one step, so that its files are never without protection."""
    place = state.places.get(operation.target)
    if place is None:
        return build_not_recorded_refusal(operation.target)
    state.places.put(place.target, replace(place, handler=operation.handler, name=operation.name))
    targets.on_handler_used(state, operation.handler)
    return Acknowledged()


def note_tables(state: State, operation: NoteTables) -> Acknowledged | Refused:
    """Note the identity of a place's tables, and the time if it differs from the one that was noted before."""
    if refusal := validation.check_place_operation(operation):
        return refusal
    place = state.places.get(operation.target)
    if place is None:
        return build_not_recorded_refusal(operation.target)
    is_rebuilt = place.tables not in ("", operation.tables)
    rebuilt_ms = max(1, state.clock_ms) if is_rebuilt else place.rebuilt_ms
    state.places.put(place.target, replace(place, tables=operation.tables, rebuilt_ms=rebuilt_ms))
    return Acknowledged()


def trust_tables(state: State, operation: TrustTables) -> Acknowledged | Refused:
    """End the wait after a rebuild of a place's tables, because an operator says that they have all of their rows."""
    place = state.places.get(operation.target)
    if place is None:
        return build_not_recorded_refusal(operation.target)
    if place.rebuilt_ms not in (0, operation.rebuilt_ms):
        why = f"the tables of {place.location} were created once more, so the wait goes on; check `status` again"
        return Refused(Reason.STORES_DIFFER, why, "rebuilt_ms")
    state.places.put(place.target, replace(place, rebuilt_ms=0))
    return Acknowledged()


def build_not_recorded_refusal(target: str) -> Refused:
    return Refused(Reason.STORES_DIFFER, f"{target!r} is not a recorded place; check `status` again", "target")


# -- A file that rows hold ---------------------------------------------------------------------------------------------


def forget_referenced(state: State, resource: Resource, because: str) -> None:
    """Forget a resource and its remaining cleanups, because a row refers to one of its targets.

    Only the history, which is outside the state, records this. If an earlier attempt may still take effect, an embargo
    remains until that is over.
    """
    reason = because
    if resource.if_gone is not ALREADY_GONE:
        reason = f"{because}; an earlier attempt to delete it ended without a result"
    why = Why(Cause.REFERENCED, reason=reason)
    state.endings += endings.build_endings_for_remaining_cleanups(resource, state.clock_ms, End.KEPT, why)
    resources.forget(state, resource, sentences.describe_referenced(because))
    state.chronicles.discard(resource.key)


# -- The end of a place ------------------------------------------------------------------------------------------------


def end_place(state: State, operation: EndPlace) -> PlaceEnded:
    """Remove a declaration. With the last one, keep the resources that would be cleaned in or around the place.

    Repeating this changes nothing. This scans all resources.
    """
    place = state.places.get(operation.target)
    if place is None:
        return PlaceEnded(0)
    remaining = [each for each in place.declarations if each != (operation.handler, operation.name)]
    if operation.handler and remaining:
        (handler, name), *others = remaining
        state.places.put(place.target, replace(place, handler=handler, name=name, others=tuple(others)))
        return PlaceEnded(0)
    state.places.discard(place.target)
    state.surveys.discard(place.target)
    endangered = _list_endangered_resources(state, operation.target)
    for each in endangered:
        if each.erasure_id:
            _hold_erasure(state, each, operation.actor or UNKNOWN_ACTOR)
            continue
        resources.mark_permanent(state, each, operation.actor or UNKNOWN_ACTOR)
        if each.claim is None:  # A running attempt cannot be stopped: see `finish_keep_after_claim`.
            _finish_keep(state, each)
    return PlaceEnded(len(endangered))


def _hold_erasure(state: State, resource: Resource, actor: str) -> None:
    """Stop an erasure for which no row can be asked any more. If it is cancelled, the resource is kept like others."""
    erasure = state.erasures[resource.key]
    if not (erasure.has_given_cleanups or erasure.only_protected):
        keeping.remember(state, resource)
        kept = erasure.kept or Kept(*resource.key, actor, state.clock_ms)
        state.erasures.put(resource.key, replace(erasure, kept=kept))
    if all(each.id != PLACE_ENDED_HOLD for each in resource.holds):
        why = sentences.describe_place_ended_under_erasure()
        transitions.change_holds(state, resource, (*resource.holds, Hold(PLACE_ENDED_HOLD, why, actor, state.clock_ms)))
        detail = sentences.describe_hold_placed(PLACE_ENDED_HOLD, why)
        state.emit_and_store_resource_event(EventType.HOLD_PLACED, resource, detail, holder=actor)


def _list_endangered_resources(state: State, target: str) -> list[Resource]:
    """Return the resources that would be cleaned in or around a place, and that no other place covers.

    This scans all resources.
    """
    others = [each for each in state.places.rows if each != target]
    found = targets.find_overlapping_owners(state, target)
    return [each for each in found if state.will_be_cleaned(each) and place_relations.loses_cover(each, target, others)]


def finish_keep_after_claim(state: State, key: ResourceKey) -> bool:
    """Keep what is left of a resource whose place ended during an attempt. Return True if it was such a resource.

    Call this whenever a claim may have ended.
    """
    if key not in state.kept.rows or state.resources[key].claim is not None:
        return False
    _finish_keep(state, state.resources[key])
    return True


def _finish_keep(state: State, resource: Resource) -> None:
    """Remember the targets of a resource that is marked as permanent, and forget it unless it is leased or held."""
    keeping.remember(state, resource)
    if resource.leases:
        return
    if resource.holds:
        state.answers.discard(resource.key)
        state.blocked.discard(resource.key)
        transitions.cancel_cleanups(state, resource)
        return
    actor = state.kept[resource.key].holder
    why = Why(Cause.KEPT, actor, "its place is no longer declared")
    resources.forget_kept_resource(state, resource, sentences.describe_place_ended(actor), why)
