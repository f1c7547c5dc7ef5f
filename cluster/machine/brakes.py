"""Brakes and circuit breakers, which hold back cleanups during an outage.

When most holders seem to die at once, the cause is probably the cluster or the network. A brake then waits for the
holders to return, for an operator, or until its time limit. If they have all exited (see `departures`), it waits only
for their replacements. A brake's scope is one namespace, or the fleet.

Invariants:
- A brake counts holders, not leases, and only expiries. One crashed service with ten thousand leases does not engage
  it; a network cut does.
- A holder counts by its leases that were renewed or promised: see `kinds`. Any other expiry is no missed heartbeat.
- Once a holder has lost a lease, those that are `overdue` or miss their heartbeats count as missing, too. Those that
  went silent at another time do not count at all, nor does a late loss that `cuts` found to be no part of a cut.
- Replacements never count against silent holders: they neither keep a brake off, nor end it.
- A brake holds only orphans that lost a lease by expiry. A released lease has no holder that could be cut off.
- An open breaker admits one claim at a time, the trial. Only the end of that claim changes the breaker.
"""

from collections.abc import Collection, Container, Iterable, Iterator
from itertools import filterfalse, islice, takewhile
from math import ceil
from typing import NamedTuple, TypeVar

import xxhash
from msgspec.structs import replace

from garbagetruck.base import plurals
from garbagetruck.base.kinds import HEARTBEAT, HEARTBEAT_TTL_MS_MAX, LeaseKind
from garbagetruck.base.roots import TEMPORARY_HOLDER
from garbagetruck.cluster.machine import departures, kinds, sentences
from garbagetruck.cluster.machine.model import (
    BrakeSettings,
    Breaker,
    CutVerdict,
    EndReason,
    EventType,
    FleetBrake,
    FleetSettings,
    HolderKey,
    Lease,
    Namespace,
    ReportResult,
    Resource,
    Session,
)
from garbagetruck.cluster.machine.operations import CloseBreaker, OpenBreaker, SetFleetBrake
from garbagetruck.cluster.machine.outcomes import Acknowledged, Reason, Refused, over_quota
from garbagetruck.cluster.machine.sentences import Sentence
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.validation import HANDLER_BYTES_MAX, REASON_BYTES_MAX

K = TypeVar("K")

FLEET = ""
"""The scope of the fleet's brake. Any other scope is the name of a namespace."""
RETURN_MS_MAX = 60_000
"""After a release, orphans wait again, but at most this long: a grace may be a month."""
AWAITED_MAX = 1_000_000
"""Missing holders that an engaged brake records. Holders that take a new name at each start would pile up."""
REPLACED_SHARE = 0.75
"""About as many holders renew as before if this share of them does."""
REPLACED_CHECK_MS = 5_000
"""How often an engaged brake looks for replacements, in cluster time. It may have to read every session."""


class Missing(NamedTuple):
    """The holders that an engaged brake waits for."""

    silent: int = 0
    """They may be cut off and still at work."""
    exited: int = 0

    @property
    def clause(self) -> str:
        """For people, after the brake's reason. It is never stored."""
        if self.silent:
            others = f", and {self.exited} more exited" if self.exited else ""
            return f"; it waits for {plurals.counted(self.silent, 'silent holder')} that may be cut off{others}"
        return (
            f"; {plurals.counted(self.exited, 'holder')} exited, and it waits for replacements" if self.exited else ""
        )


def is_timer(state: State, lease: Lease) -> bool:
    """Whether the lease's expiry is intended, and so is no missed heartbeat."""
    return kinds.is_unrenewed(state, lease)


def renewers(state: State, namespace_name: str) -> Container[str] | None:
    """The namespace's holders that are known to renew; None at feature levels that do not record them."""
    return state.renewers.get(namespace_name, ()) if state.features.renewers else None


def concerns(state: State, orphan: Resource) -> bool:
    """Whether a brake that is engaged, or was just released, holds this orphan."""
    return orphan.lost_a_lease and not 0 < limit_ms(state, orphan) <= state.clock_ms


def limit_ms(state: State, resource: Resource) -> int:
    """When brakes stop holding this orphan, however often they engage again; 0: there is no such time yet."""
    if resource.ends is None or resource.leases:
        return 0
    return resource.orphaned_ms + state.grace_ms(resource) + state.namespaces[resource.namespace].brake_wait_ms_max


def may_engage(state: State, namespace: Namespace) -> bool:
    """Whether expiries that are due, but not swept yet, could engage a brake that holds the namespace's orphans.

    The fleet's brake also counts silent holders, so one more loss in any namespace that it counts may be enough.
    """
    if not namespace.brake.enabled:
        return False
    name = namespace.name
    if state.fleet is not None and state.fleet.settings.enabled:
        busy = {each for each, _ in state.timers.lanes(state.clock_ms)}.union(state.draining.ids)
        return any(_may_lose_holder(state, each) for each in busy)
    losses_max = len(state.expired_holders.get(name, ())) + state.renewers_with_leases.get(name, 0)
    return losses_max >= namespace.brake.holders_min and _may_lose_holder(state, name)


def _may_lose_holder(state: State, name: str) -> bool:
    if not state.renewers_with_leases.get(name) or not _is_counted(state.namespaces[name]):
        return False
    ended = state.draining.oldest(name)  # a session expires only once all that ended before it are swept
    has_expired = ended is not None and ended.reason is EndReason.EXPIRED
    return has_expired or state.timers.next_due((name, True), state.clock_ms) is not None


def note_expiry(state: State, lease: Lease, kind: LeaseKind) -> None:
    """Record that a holder just lost a lease by expiry. `judge` follows at the end of the sweep."""
    namespace_name, holder = lease.namespace, lease.holder
    heard_ms = departures.note_loss(state, lease) if state.features.departures else None
    if heard_ms is not None and kind is HEARTBEAT:
        _engage_for_straggler(state, state.namespaces[namespace_name], heard_ms, lease.ttl_ms)
    if heard_ms is not None and departures.went_silent_alone(state, lease):
        return
    recent = state.expired_holders.setdefault(namespace_name, {})
    recent.pop(holder, None)
    recent[holder] = state.clock_ms
    _note_missing(state, namespace_name, holder)


def _engage_for_straggler(state: State, namespace: Namespace, heard_ms: int, ttl_ms: int) -> None:
    """A holder with a long TTL may have been cut off when replacements ended a brake, which would have held its things.

    This brake has no known holders, and so waits for every missing one.
    """
    replaced_ms = max(departures.losses(state, scope).replaced_ms for scope in (namespace.name, FLEET))
    was_known = state.features.silence_waits and heard_ms + ttl_ms < replaced_ms  # and that brake had left it out
    if replaced_ms and heard_ms <= replaced_ms and not was_known and _is_counted(namespace):
        state.brake_missing[namespace.name] = {}
        _store(state, namespace.name, reason := sentences.brake_engaged_again(), 0)
        state.emit(EventType.BRAKE_ENGAGED, namespace.name, detail=reason)


def note_silence(state: State, session: Session) -> None:
    """Record that a holder's session just became overdue. `judge` and `judge_fleet` follow."""
    departures.note_silence(state, (session.namespace, session.holder), state.heard_ms(session), has_stream=True)
    _note_missing(state, session.namespace, session.holder)


def without_growth(known: int, scope: str, verdicts: Iterable[CutVerdict]) -> int:
    """Holders that came during a silence wait must not keep a brake off that would have engaged without it (I18)."""
    return min([known, *filter(None, (each.known(scope) for each in verdicts))])


def _note_missing(state: State, namespace_name: str, holder: str) -> None:
    missing = state.brake_missing.get(namespace_name)
    if missing is not None:
        _await(state, missing, holder)
    if state.fleet is not None and state.fleet.engaged and state.namespaces[namespace_name].brake.enabled:
        _await(state, state.fleet_missing, (namespace_name, holder))
    if state.features.departures and _fleet_is_on(state):
        _set_held(state, namespace_name, is_held=True)


def _await(state: State, missing: dict[K, None], holder: K) -> None:
    if len(missing) < AWAITED_MAX or not state.features.missing_holders_bound:
        missing[holder] = None


def judge(state: State, namespace_name: str) -> None:
    """Evaluate a namespace's brake. It counts all recent losses, so call it once a sweep."""
    namespace = state.namespaces[namespace_name]
    _forget_old(state, namespace)
    if namespace.brake.enabled:
        _engage_if_needed(state, namespace_name, namespace.brake, namespace.brake.window_ms)


def _engage_if_needed(state: State, scope: str, settings: BrakeSettings | FleetSettings, window_ms: int) -> None:
    """An engaged brake restarts its time limit only after `window_ms`, when the losses are new ones."""
    since_ms = _since_ms(state, scope)
    if since_ms is not None and (not state.features.brake_time_limits or state.clock_ms < since_ms + window_ms):
        return
    counted = _counted(state, scope)
    for namespace in counted:
        _forget_old(state, namespace)
    recent = {each.name: state.expired_holders.get(each.name, {}) for each in counted}
    lost = sum(map(len, recent.values()))
    if not lost:
        return
    holders = state.renewers_with_leases if state.features.renewers else state.holders.counts
    with_leases = sum(holders.get(name, 0) for name in recent)
    silent = _silent(state) if scope == FLEET else 0
    twice_max = sum(_lost_with_leases_max(state, name) for name in recent)
    overdue = {
        name: state.overdue.holders.get(name, ()) if scope == FLEET else _unheard(state, name) for name in recent
    }
    missing_max = lost + silent + sum(map(len, overdue.values()))
    verdicts = departures.verdicts(state, recent)
    known_min = without_growth(lost + max(0, with_leases - twice_max), scope, verdicts)
    may_be_enough = too_many(settings, missing_max, known_min - min(missing_max, len(state.arrivals)))
    newcomers = departures.newcomers(state, list(recent)) if may_be_enough else 0
    if not too_many(settings, missing_max, known_min - min(missing_max, newcomers)):
        return  # too few even for the smallest possible total, so skip the exact count
    apart = departures.silent_apart(state, recent)
    with_leases -= sum(holder in state.renewed_leases[name] for name, holder in apart)
    known = lost + max(0, with_leases - sum(_count_lost_with_leases(state, name) for name in recent))
    missing = [(name, each) for name, some in overdue.items() for each in sorted(some) if each not in recent[name]]
    missing = list(filterfalse(apart.__contains__, missing))
    unheard = silent + len(missing)
    known -= min(lost + unheard, newcomers)  # one in place of each, at most
    known = min(known, max(lost + unheard, without_growth(known, scope, verdicts)))
    if not too_many(settings, lost + unheard, known):
        return
    missing += [(name, holder) for name, some in recent.items() for holder in some]
    if state.features.holders_by_host and len(set(map(source_of, missing))) + silent < settings.holders_min:
        return
    if scope == FLEET:
        reason = sentences.fleet_brake_engaged(lost, known, unheard)
        if since_ms is None:  # otherwise `_note_missing` has recorded them
            state.fleet_missing = dict.fromkeys(missing)
            _choose_held(state)
    else:
        reason = sentences.brake_engaged(lost, known, window_ms)
        if unheard:
            reason = sentences.brake_engaged_by_silence(lost, known, window_ms, unheard)
        state.brake_missing.setdefault(scope, dict.fromkeys(holder for _, holder in missing))
    _store(state, scope, reason, known)
    state.emit(EventType.FLEET_BRAKE_ENGAGED if scope == FLEET else EventType.BRAKE_ENGAGED, scope, detail=reason)


def _unheard(state: State, name: str) -> Collection[str]:
    """The holders that are about to lose leases. In a large namespace, the fleet's brake estimates the silent ones."""
    overdue = state.overdue.holders.get(name, ())
    if not state.features.departures or state.session_tokens.counts.get(name, 0) > SESSIONS_SAMPLED_MAX:
        return overdue
    found = state.sessions.at_each(state.session_tokens.after(name, 0))
    sessions = [each for _, each in found if each.id in state.leases_by_session]
    heard = {each.holder for each in sessions if SILENT_SHARE * (each.deadline_ms - state.clock_ms) >= each.ttl_ms}
    at_risk = (each for each in sessions if not departures.is_closed(state, each))
    return {*overdue, *(each.holder for each in at_risk if each.holder not in heard)}


def _count_lost_with_leases(state: State, name: str) -> int:
    """The holders that have lost a lease and have another. With 100,000 this takes as long as a whole batch."""
    count = sum(map(state.renewed_leases[name].__contains__, state.expired_holders.get(name, ())))
    state.lost_with_leases[name] = (count, state.event_index)
    return count


def _lost_with_leases_max(state: State, name: str) -> int:
    """A bound on that count. It rises only by an expiry or an acquire, and each of those has an event."""
    lost = len(state.expired_holders.get(name, ()))
    count, event_index = state.lost_with_leases.get(name, (lost, 0))
    return min(lost, count + state.event_index - event_index)


def source_of(key: HolderKey) -> HolderKey:
    """Under grants, each service of a host has its own holder of temporary things. Together they count as one."""
    _, is_temporary, host = key[1].partition(TEMPORARY_HOLDER)
    return ("", host) if is_temporary else key


def release(state: State, scope: str, reason: Sentence, *, waits: bool = True, returning: bool = False) -> None:
    """Release a brake. With `waits`, holders first get time to adopt their orphans.

    `returning`: the first holders are back. The others get the brake's window, however short the grace is.
    """
    counted = _counted(state, scope)
    exited = [key for key in state.exits if scope in (FLEET, key[0])]
    for namespace in counted:
        state.expired_holders.pop(namespace.name, None)
    if scope == FLEET:
        state.fleet_missing.clear()
    else:
        state.brake_missing.pop(scope, None)
    for key in exited:
        departures.forget(state, key)
    grace_ms = max((each.cleanup.grace_ms_min for each in counted), default=0) if waits else 0
    if state.features.brake_time_limits:
        window_ms = max((each.brake.window_ms for each in counted), default=RETURN_MS_MAX) if returning else 0
        grace_ms = min(max(grace_ms, window_ms), RETURN_MS_MAX)
    _store(state, scope, "", 0, cleanups_not_before_ms=state.passed_ms(grace_ms))
    state.emit(EventType.FLEET_BRAKE_RELEASED if scope == FLEET else EventType.BRAKE_RELEASED, scope, detail=reason)


def ends_ms(state: State, scope: str) -> int:
    """When an engaged brake gives up: at the longest limit of the namespaces that it holds. 0: never."""
    since_ms = _since_ms(state, scope)
    if since_ms is None or not state.features.brake_time_limits:
        return 0
    held = state.namespaces.values() if scope == FLEET else [state.namespaces[scope]]
    return since_ms + max((each.brake_wait_ms_max for each in held if each.brake.enabled), default=0)


def end_if_over(state: State, scope: str) -> None:
    """Release a brake if it has reached its time limit, or if its holders have exited and are replaced."""
    since_ms = _since_ms(state, scope)
    if since_ms is None:
        return
    missing = len(state.fleet_missing if scope == FLEET else state.brake_missing[scope])
    if 0 < ends_ms(state, scope) <= state.clock_ms:
        release(state, scope, sentences.brake_timed_out(missing), waits=False)
    elif 0 < missing <= len(state.exits) and missing < AWAITED_MAX:
        losses = departures.losses(state, scope)
        if state.clock_ms < losses.checked_ms + REPLACED_CHECK_MS:
            return
        is_over = _are_replaced(state, scope, since_ms, missing)
        replaced_ms = state.clock_ms if is_over else losses.replaced_ms
        state.losses.put(scope, replace(losses, checked_ms=state.clock_ms, replaced_ms=replaced_ms))
        if is_over:
            release(state, scope, sentences.holders_replaced(missing), returning=True)


def _are_replaced(state: State, scope: str, since_ms: int, missing: int) -> bool:
    """Whether all missing holders have exited, and with their replacements about as many renew as before."""
    if not all(departures.has_exited(state, key) for key in _missing(state, scope)):
        return False
    fleet = state.fleet if scope == FLEET else None
    known = state.namespaces[scope].brake_known_holders if fleet is None else fleet.known_holders
    needed = max(1, min(missing, known or missing) - (known - ceil(REPLACED_SHARE * known)))
    return departures.count_replaced(state, _missing(state, scope), since_ms) >= needed


def _missing(state: State, scope: str) -> Iterable[HolderKey]:
    return state.fleet_missing if scope == FLEET else ((scope, each) for each in state.brake_missing.get(scope, ()))


def count_missing(state: State, scope: str) -> Missing:
    missing = len(state.fleet_missing if scope == FLEET else state.brake_missing.get(scope, ()))
    exited = sum(departures.has_exited(state, key) for key in _missing(state, scope)) if state.exits.rows else 0
    return Missing(missing - exited, exited)


def count_cut_off(state: State) -> dict[str, int]:
    """The silent holders of each engaged brake, if a deployment or a scale-in cannot explain them.

    A holder without a stream is silent after a kill, too. So such holders count only if no other renews any more.
    """
    scopes = {name: {name} for name in state.brake_missing}
    if state.fleet_missing:
        scopes[FLEET] = {name for name, _ in state.fleet_missing}
    is_deserted, found = not (state.sessions.rows or any(state.renewers_with_leases.values())), {}
    for scope, names in scopes.items():
        if is_deserted or any(departures.losses(state, name).had_stream for name in names):
            silent, exited = count_missing(state, scope)
            if silent > exited or silent >= BrakeSettings().holders_min:
                found[scope] = silent
    return found


def forget_namespace(state: State, name: str) -> None:
    """Drop what the brakes know about a namespace that is removed."""
    for holder in state.renewers.get(name, ()):
        state.timer_renewers.discard((name, holder))
    for known in (state.expired_holders, state.brake_missing, state.renewers, state.renewers_with_leases):
        known.pop(name, None)
    state.lost_with_leases.pop(name, None)
    state.renewed_leases.pop(name, None)
    state.fleet_missing = {key: None for key in state.fleet_missing if key[0] != name}
    departures.forget_namespace(state, name)


def too_many(settings: BrakeSettings | FleetSettings, missing: int, known: int) -> bool:
    return missing >= settings.holders_min and missing > settings.share * known


def _counted(state: State, scope: str) -> list[Namespace]:
    if scope == FLEET:
        return [each for each in state.namespaces.values() if _is_counted(each)]
    return [state.namespaces[scope]]


def _is_counted(namespace: Namespace) -> bool:
    return namespace.brake.enabled and not namespace.brake_engaged


def _since_ms(state: State, scope: str) -> int | None:
    """Since when a brake is engaged, or None."""
    if scope == FLEET:
        return state.fleet.since_ms if state.fleet is not None and state.fleet.engaged else None
    namespace = state.namespaces[scope]
    return namespace.brake_since_ms if namespace.brake_engaged else None


def _store(state: State, scope: str, reason: str, known: int, **more: int) -> None:
    """Record a brake as engaged, or without a reason as released. A namespace's record prefixes the same fields."""
    since_ms = state.clock_ms if reason else 0
    fields = {"engaged": bool(reason), "since_ms": since_ms, "reason": reason, "known_holders": known}
    if scope == FLEET:
        assert state.fleet is not None, "only an existing brake changes"
        state.fleet = replace(state.fleet, checked_ms=since_ms, **fields, **more)
    else:
        prefixed = {f"brake_{name}": value for name, value in fields.items()}
        state.namespaces.put(scope, replace(state.namespaces[scope], **prefixed, **more))


def listens(state: State, namespace_name: str) -> bool:
    """Whether a brake waits for holders, so that renewals must call `note_return`. Usually they can skip it."""
    return namespace_name in state.brake_missing or (bool(state.fleet_missing) and state.features.fleet_renewals)


def note_return(state: State, namespace_name: str, holder: str) -> None:
    """Record that a holder acquired, renewed or opened a session."""
    recent = state.expired_holders.get(namespace_name)
    if recent:
        recent.pop(holder, None)
    if state.fleet_missing:
        state.fleet_missing.pop((namespace_name, holder), None)
    missing = state.brake_missing.get(namespace_name)
    if state.exits.rows:
        state.exits.discard((namespace_name, holder))
    if missing is None or holder not in missing:
        return
    del missing[holder]
    namespace = state.namespaces[namespace_name]
    known = namespace.brake_known_holders
    if not (too_many(namespace.brake, len(missing), known) if known else missing):
        release(state, namespace_name, sentences.holders_returned(len(missing), known), returning=True)


def _forget_old(state: State, namespace: Namespace) -> None:
    """Forget expiries that are older than the namespace's window."""
    recent = state.expired_holders.get(namespace.name, {})
    oldest_ms = state.clock_ms - namespace.brake.window_ms
    for holder in list(takewhile(lambda each: recent[each] <= oldest_ms, recent)):
        del recent[holder]
        departures.forget(state, (namespace.name, holder))


# -- The fleet's brake -------------------------------------------------------------------------------------------------
# It detects what a namespace's brake cannot: a few losses in each of many namespaces, and holders that are silent but
# have lost nothing yet because their TTLs are long. It holds back the namespaces that lost holders, if their
# own brake is enabled.
#
# - It is evaluated at each expiry and at the end of each grace, and so before any claim of that orphan.
# - A namespace whose own brake is disabled does not count. Nor does one whose brake is engaged: it is held already.
# - It samples at most `SESSIONS_SAMPLED_MAX` sessions, evenly by age. The clock selects them, so the sample is the same
#   on every node and changes each time.

SESSIONS_SAMPLED_MAX = 256
FLEET_CHECK_MS = 1_000
"""How often an engaged brake is evaluated, in cluster time."""
FLEET_ANEW_MS = 60_000
"""Losses this long after it engaged count as new, and may restart its time limit."""
SILENT_SHARE = 3
"""A session is silent with less than a third of its TTL left: a client that renews thrice a TTL has missed twice."""


def set_fleet_brake(state: State, operation: SetFleetBrake) -> Acknowledged:
    """Change the fleet's brake. The first call creates it, with defaults for the settings that are not given."""
    present = state.fleet
    fleet = FleetBrake() if present is None else present
    given = {name: getattr(operation.settings, name) for name in operation.given}
    if present is not None and not given:
        return Acknowledged(present.revision)
    revision = 1 if present is None else present.revision + 1
    state.fleet = replace(fleet, settings=replace(fleet.settings, **given), revision=revision)
    state.emit(EventType.FLEET_BRAKE_SET, holder=operation.actor, detail=sentences.revision(revision))
    if state.fleet.engaged and not state.fleet.settings.enabled:
        release(state, FLEET, sentences.brake_disabled(operation.actor))
    return Acknowledged(revision)


def fleet_holds(state: State, namespace: Namespace) -> bool:
    """Whether the fleet's brake holds those orphans of the namespace for which `concerns` is true."""
    if not _fleet_is_on(state) or not namespace.brake.enabled:
        return False
    return not state.features.departures or departures.losses(state, namespace.name).is_held


def _fleet_is_on(state: State) -> bool:
    return state.fleet is not None and (state.fleet.engaged or state.fleet.cleanups_not_before_ms > state.clock_ms)


def _choose_held(state: State) -> None:
    """Call it as the fleet's brake engages. With TTLs of different sizes, the first losses of a cut are long past."""
    if not state.features.departures:
        return
    lost, oldest_ms = {name for name, _ in state.fleet_missing}, max(0, state.clock_ms - HEARTBEAT_TTL_MS_MAX)
    for each in state.namespaces.values():
        losses = departures.losses(state, each.name)
        is_held = each.name in lost or losses.silent_ms > oldest_ms or (losses.is_held and _fleet_is_on(state))
        _set_held(state, each.name, is_held=is_held or each.brake_engaged)


def _set_held(state: State, name: str, *, is_held: bool) -> None:
    if (losses := departures.losses(state, name)).is_held != is_held:
        state.losses.put(name, replace(losses, is_held=is_held))


def end_fleet_wait(state: State, name: str) -> None:
    """An operator has released a namespace's brake. That also ends its wait after a release of the fleet's."""
    if _since_ms(state, FLEET) is None:
        _set_held(state, name, is_held=False)


def assume_losses(state: State) -> None:
    """Older feature levels did not record which namespaces lost holders."""
    for name in state.namespaces:
        if _fleet_is_on(state) or state.expired_holders.get(name):
            state.losses.put(name, replace(departures.losses(state, name), silent_ms=state.clock_ms, is_held=True))


def judge_fleet(state: State, *, alarmed: bool) -> None:
    """Engage or release the fleet's brake, once a sweep. `alarmed`: the sweep expired a lease or ended a grace."""
    fleet = state.fleet
    if fleet is None or not fleet.settings.enabled:
        return
    if alarmed and state.expired_holders:
        _engage_if_needed(state, FLEET, fleet.settings, FLEET_ANEW_MS)
    end_if_over(state, FLEET)
    if state.fleet is not fleet or not fleet.engaged or state.clock_ms < fleet.checked_ms + FLEET_CHECK_MS:
        return
    missing, silent, known = len(state.fleet_missing), _silent(state), fleet.known_holders
    if too_many(fleet.settings, missing + silent, known):
        state.fleet = replace(fleet, checked_ms=state.clock_ms)
    else:
        release(state, FLEET, sentences.fleet_returned(missing, known, silent), returning=True)


def _silent(state: State) -> int:
    """Estimate how many holders with leases are silent but have lost none yet. Overdue ones are counted exactly."""
    sessions, sampled = state.sessions, 0
    heard: dict[HolderKey, bool] = {}
    for session_id in _sampled_sessions(state):
        sampled += 1
        session = sessions[session_id]
        key = (session.namespace, session.holder)
        namespace = state.namespaces[session.namespace]
        if not _is_counted(namespace) or session.holder not in state.renewed_leases[session.namespace]:
            continue
        if session.holder in state.expired_holders.get(session.namespace, ()) or key in state.fleet_missing:
            continue
        if session.holder in state.overdue.holders.get(session.namespace, ()):
            continue
        left_ms = session.deadline_ms - state.clock_ms
        heard[key] = heard.get(key, False) or SILENT_SHARE * left_ms >= session.ttl_ms
    silent = sum(not each for each in heard.values())
    return silent * len(sessions) // sampled if sampled else 0


def _sampled_sessions(state: State) -> Iterator[str]:
    """Sample evenly: the sessions of one service are opened together, and must not make up the whole sample."""
    sessions = state.sessions
    if len(sessions) <= SESSIONS_SAMPLED_MAX or not state.features.even_samples:
        return islice(sessions.every(1, 0), SESSIONS_SAMPLED_MAX)
    step = -(-len(sessions) // SESSIONS_SAMPLED_MAX)
    return sessions.every(step, xxhash.xxh3_64_intdigest(state.clock_ms.to_bytes(8, "big")) % step)


# -- Circuit breakers --------------------------------------------------------------------------------------------------
# The leader opens a breaker when a handler keeps failing. No cleanup of that handler is claimed then, so an outage
# makes no dead letters. After a pause, one trial is admitted. Success closes the breaker, and failure doubles the
# pause. An operator may close it sooner.

BREAKERS_MAX = 1_000
"""Breakers open at once. No configuration has so many handlers; any further handler simply gets no breaker."""
PAUSE_MS_MIN = 100
PAUSE_MS_MAX = 86_400_000
WORKED = frozenset({ReportResult.DONE, ReportResult.ALREADY_GONE, ReportResult.GOES_ON})


def open_breaker(state: State, operation: OpenBreaker) -> Acknowledged | Refused:
    """Open a handler's breaker. An open breaker stays unchanged."""
    handler = operation.handler
    if not 0 < len(handler.encode()) <= HANDLER_BYTES_MAX:
        return Refused(Reason.INVALID_ARGUMENT, f"handler: must have from 1 to {HANDLER_BYTES_MAX} bytes", "handler")
    if handler in state.breakers:
        return Acknowledged()
    if len(state.breakers) >= BREAKERS_MAX:
        return over_quota("the cluster", "breakers_max", BREAKERS_MAX)
    pause_ms = min(max(operation.pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)
    pause_ms_max = min(max(operation.pause_ms_max, pause_ms), PAUSE_MS_MAX)
    reason = operation.reason.encode()[:REASON_BYTES_MAX].decode("utf-8", "ignore")
    made = Breaker(handler, reason, state.clock_ms, state.passed_ms(pause_ms), pause_ms, pause_ms_max)
    state.breakers.put(handler, made)
    state.emit(EventType.BREAKER_OPENED, detail=sentences.breaker_opened(handler, reason, pause_ms))
    return Acknowledged()


def close_breaker(state: State, operation: CloseBreaker) -> Acknowledged | Refused:
    """Close a breaker at an operator's request."""
    if operation.handler not in state.breakers:
        return Refused(Reason.NOT_PAUSED, f"no breaker is open for handler {operation.handler!r}", "handler")
    detail = sentences.breaker_closed(operation.handler, operation.actor, operation.reason)
    _close_breaker(state, operation.handler, detail, actor=operation.actor)
    return Acknowledged()


def breaker_allows(state: State, handler: str) -> bool:
    """Whether a cleanup of the handler may be claimed now, if only as a trial."""
    breaker = state.breakers.get(handler)
    return breaker is None or (not breaker.trial_token and breaker.trial_ms <= state.clock_ms)


def breaker_refusal(state: State, handler: str) -> Refused | None:
    """Why nothing of the handler may be claimed now; None when something may."""
    breaker = state.breakers.get(handler)
    if breaker is None or breaker_allows(state, handler):
        return None
    why = f"the breaker of handler {handler!r} is open: {breaker.reason}"
    return Refused(Reason.CLEANUPS_PAUSED, why, retry_after_ms=max(0, breaker.trial_ms - state.clock_ms))


def begin_trial(state: State, handler: str, token: int) -> None:
    """Record a new claim as the trial, if the handler's breaker is open."""
    breaker = state.breakers.get(handler)
    if breaker is not None:
        state.breakers.put(handler, replace(breaker, trial_token=token))


def end_trial(state: State, claimed: Resource, result: ReportResult, *, of_target: bool = False) -> None:
    """Update the breaker when a claim ends. A lapsed claim is `FAILED`. `of_target`: only this target is at fault."""
    assert claimed.cleanup is not None and claimed.claim is not None, "what is claimed has a cleanup and a claim"
    handler = claimed.cleanup.handler
    breaker = state.breakers.rows.get(handler)
    if breaker is None or breaker.trial_token != claimed.claim.token:
        return
    if result in WORKED:
        _close_breaker(state, handler, sentences.trial_succeeded(handler))
    elif result is ReportResult.FAILED and not of_target:
        # A cleanup that failed before may be at fault itself, and has its own backoff.
        again = claimed.failures and state.features.steady_trials
        pause_ms = breaker.pause_ms if again else min(2 * breaker.pause_ms, breaker.pause_ms_max)
        changed = replace(
            breaker,
            trial_ms=state.passed_ms(pause_ms),
            pause_ms=pause_ms,
            trial_token=0,
            failed_trials=breaker.failed_trials + 1,
        )
        state.breakers.put(handler, changed)
        state.emit(EventType.BREAKER_OPENED, detail=sentences.trial_failed(handler, changed.failed_trials, pause_ms))
    else:
        # The handler did not run, or its answer concerns this target only.
        state.breakers.put(handler, replace(breaker, trial_token=0))


def _close_breaker(state: State, handler: str, detail: Sentence, *, actor: str = "") -> None:
    state.breakers.pop(handler)
    state.emit(EventType.BREAKER_CLOSED, holder=actor, detail=detail)
