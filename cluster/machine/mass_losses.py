"""Counts the holders of a brake's scope, to find out whether so many are missing that it must engage.

Invariants:
- It counts holders, not leases, and only expiries. One crashed service with ten thousand leases is no mass loss; a
  network cut is.
- A holder counts by its leases that were renewed or promised: see `kinds`. Any other expiry is no missed heartbeat.
- Once a holder has lost a lease, those that are `overdue` or miss their heartbeats count as missing, too. Those that
  went silent at another time do not count at all.
- Holders without leases count on both sides: see `idle_holders`.
- Replacements and growth never hide a mass loss.
- Nothing here changes the replicated state.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from math import ceil
from typing import NamedTuple

import xxhash

from garbagetruck.cluster.machine import brake_scopes, departures, idle_holders
from garbagetruck.cluster.machine.brake_scopes import FLEET, too_many
from garbagetruck.cluster.machine.model import CutVerdict, HolderKey, Session, Span
from garbagetruck.cluster.machine.state import State

SESSIONS_SAMPLED_MAX = 256
SILENT_SHARE = 3
"""A session is silent with less than a third of its TTL left: a client that renews thrice a TTL has missed twice."""

ByNamespace = Mapping[str, Collection[str]]
"""Some holders of each namespace that a brake counts."""


class MassLoss(NamedTuple):
    """The holders that are missing at once."""

    lost: list[HolderKey]
    """They have lost a lease by expiry within the window."""
    unheard: list[HolderKey]
    """They have stopped renewing, and lost nothing yet."""
    estimated: int
    """How many more have stopped renewing, by the sample of the fleet's brake."""
    known: int
    """How many holders there are, including the missing ones."""
    idle_exits: Sequence[HolderKey] = ()
    """Those of `unheard` that have exited without a lease."""

    @property
    def missing(self) -> int:
        return len(self.lost) + len(self.unheard) + self.estimated

    @property
    def holders(self) -> list[HolderKey]:
        """The missing holders whose names are known."""
        return self.unheard + self.lost


class _Evidence(NamedTuple):
    """What is known of a scope without reading each holder. The first three fields are those of `MassLoss`."""

    lost: ByNamespace
    unheard: ByNamespace
    estimated: int
    with_leases: int
    spans: list[Span]
    idle_exits: list[HolderKey]

    @property
    def verdicts(self) -> list[CutVerdict]:
        return [each.verdict for each in self.spans if each.verdict]


def find(state: State, scope: str) -> MassLoss | None:
    """The mass loss for which the brake must engage, if there is one."""
    evidence = _gather(state, scope)
    if evidence is None or not _may_be_mass_loss(state, scope, evidence):
        return None
    loss = _count_busy(state, evidence)
    loss = _add_idle(state, scope, evidence, loss)
    if loss.known > loss.missing:
        loss = loss._replace(known=max(loss.missing, without_growth(loss.known, scope, evidence.verdicts)))
    settings = brake_scopes.settings(state, scope)
    if not too_many(settings, loss.missing, loss.known):
        return None
    sources = brake_scopes.count_sources(loss.holders) + loss.estimated
    if state.features.holders_by_host and sources < settings.holders_min:
        return None
    return loss


def _gather(state: State, scope: str) -> _Evidence | None:
    """Collect the evidence. None if no holder has lost a lease lately."""
    names = [each.name for each in brake_scopes.counted_namespaces(state, scope)]
    lost = {name: state.expired_holders.get(name, {}) for name in names}
    if not any(lost.values()):
        return None
    unheard: ByNamespace
    if scope == FLEET:
        unheard = {name: state.overdue.holders.get(name, ()) for name in names}
        estimated = estimate_silent(state)
    else:
        unheard = {scope: _unheard(state, scope)}
        estimated = 0
    holders = state.renewers_with_leases if state.features.renewers else state.holders.counts
    with_leases = sum(holders.get(name, 0) for name in names)
    spans = departures.spans_of(state, lost)
    idle_exits = idle_holders.exited_with_everybody(state, lost, (each.from_ms for each in spans))
    return _Evidence(lost, unheard, estimated, with_leases, spans, idle_exits)


def _may_be_mass_loss(state: State, scope: str, evidence: _Evidence) -> bool:
    """Compare the most holders that can be missing with the fewest that can be known, to spare the exact count."""
    settings = brake_scopes.settings(state, scope)
    lost = _total(evidence.lost)
    missing_max = lost + _total(evidence.unheard) + evidence.estimated
    missing_max += len(evidence.idle_exits) + sum(1 for _ in idle_holders.silent_losses(state))
    counted_twice_max = sum(_lost_with_leases_max(state, name) for name in evidence.lost)
    known_min = lost + max(0, evidence.with_leases - counted_twice_max)
    known_min = without_growth(known_min, scope, evidence.verdicts)

    def is_enough_with(newcomers: int) -> bool:
        return too_many(settings, missing_max, without_replacements(known_min, missing_max, newcomers))

    return is_enough_with(len(state.arrivals)) and is_enough_with(departures.newcomers(state, list(evidence.lost)))


def _count_busy(state: State, evidence: _Evidence) -> MassLoss:
    """Count exactly the holders that have leases, or have just lost one."""
    names = list(evidence.lost)
    apart = departures.silent_apart(state, evidence.lost)
    lost = [(name, holder) for name in names for holder in evidence.lost[name]]
    unheard = [
        (name, holder)
        for name in names
        for holder in sorted(evidence.unheard[name])
        if holder not in evidence.lost[name] and (name, holder) not in apart
    ]
    missing = len(lost) + len(unheard) + evidence.estimated

    apart_with_leases = sum(holder in state.renewed_leases[name] for name, holder in apart)
    counted_twice = sum(_count_lost_with_leases(state, name) for name in names)
    known = len(lost) + max(0, evidence.with_leases - apart_with_leases - counted_twice)
    known = without_replacements(known, missing, departures.newcomers(state, names))
    return MassLoss(lost, unheard, evidence.estimated, known)


def _add_idle(state: State, scope: str, evidence: _Evidence, busy: MassLoss) -> MassLoss:
    """Add the idle holders. Those that are present speak against a cut, but show nothing about holders that exited."""
    idle = idle_holders.count(state, evidence.lost, (each.from_ms for each in evidence.spans))
    idle_exits = sorted(set(evidence.idle_exits).difference(idle.silent))
    known = busy.known + len(idle.silent) + len(idle_exits)
    if idle.present and not _is_mass_exit(state, scope, busy):
        known += idle.present
    return busy._replace(unheard=[*busy.unheard, *idle.silent, *idle_exits], known=known, idle_exits=idle_exits)


def _is_mass_exit(state: State, scope: str, busy: MassLoss) -> bool:
    """Whether exits alone engage the brake. The fleet's estimate belongs to them, unless a holder is silent."""
    exited = sum(departures.has_exited(state, key) for key in busy.holders)
    if exited == len(busy.holders):
        exited += busy.estimated
    return too_many(brake_scopes.settings(state, scope), exited, busy.known)


def _total(holders: ByNamespace) -> int:
    return sum(map(len, holders.values()))


# -- The known holders -------------------------------------------------------------------------------------------------


def without_replacements(known: int, missing: int, newcomers: int) -> int:
    """Leave newcomers out of the total, at most one for each missing holder."""
    return known - min(missing, newcomers)


def without_growth(known: int, scope: str, verdicts: Iterable[CutVerdict]) -> int:
    """Limit the total to what it was when the silence began, so that the silence wait keeps no brake off (I18)."""
    for verdict in verdicts:
        if known_then := verdict.known(scope):
            known = min(known, known_then)
    return known


def _count_lost_with_leases(state: State, name: str) -> int:
    """Count the holders that have lost a lease and have another. With 100,000 this takes as long as a whole batch."""
    count = sum(map(state.renewed_leases[name].__contains__, state.expired_holders.get(name, ())))
    state.lost_with_leases[name] = (count, state.event_index)
    return count


def _lost_with_leases_max(state: State, name: str) -> int:
    """An upper bound on that count. It rises only by an expiry or an acquire, and each of those has an event."""
    lost = len(state.expired_holders.get(name, ()))
    count, event_index = state.lost_with_leases.get(name, (lost, 0))
    return min(lost, count + state.event_index - event_index)


# -- Holders that are about to lose leases -----------------------------------------------------------------------------


def misses_heartbeats(state: State, session: Session) -> bool:
    left_ms = session.deadline_ms - state.clock_ms
    return SILENT_SHARE * left_ms < session.ttl_ms


def _unheard(state: State, name: str) -> Collection[str]:
    """A namespace's holders that are overdue, or miss their heartbeats in every session that has leases.

    In a large namespace, only the overdue ones. The fleet's brake estimates the others.
    """
    overdue = state.overdue.holders.get(name, ())
    is_large = state.session_tokens.counts.get(name, 0) > SESSIONS_SAMPLED_MAX
    if is_large or not state.features.departures:
        return overdue
    sessions = [each for each in state.sessions_in(name) if each.id in state.leases_by_session]
    heard = {each.holder for each in sessions if not misses_heartbeats(state, each)}
    not_exited = {each.holder for each in sessions if not departures.is_closed(state, each)}
    return (not_exited - heard).union(overdue)


def estimate_silent(state: State) -> int:
    """Estimate how many holders of the fleet miss their heartbeats, beside those that are counted by name."""
    sample = [state.sessions[each] for each in _sampled_sessions(state)]
    if not sample:
        return 0
    holders: set[HolderKey] = set()
    heard: set[HolderKey] = set()
    for session in sample:
        key = (session.namespace, session.holder)
        if _is_estimated(state, key):
            holders.add(key)
            if not misses_heartbeats(state, session):
                heard.add(key)
    return len(holders - heard) * len(state.sessions) // len(sample)


def _is_estimated(state: State, key: HolderKey) -> bool:
    """Whether the fleet's brake counts this holder, and does not know yet that it is missing."""
    name, holder = key
    if not brake_scopes.is_armed(state.namespaces[name]) or holder not in state.renewed_leases[name]:
        return False
    has_lost = holder in state.expired_holders.get(name, ()) or key in state.fleet_missing
    return not has_lost and holder not in state.overdue.holders.get(name, ())


def _sampled_sessions(state: State) -> Iterator[str]:
    """Sample the sessions evenly by age, because those of one service are opened together.

    The clock selects them, so the sample is the same on every node, and changes each time.
    """
    sessions = state.sessions
    if len(sessions) <= SESSIONS_SAMPLED_MAX or not state.features.even_samples:
        return islice(sessions.every(1, 0), SESSIONS_SAMPLED_MAX)
    step = ceil(len(sessions) / SESSIONS_SAMPLED_MAX)
    offset = xxhash.xxh3_64_intdigest(state.clock_ms.to_bytes(8, "big")) % step
    return sessions.every(step, offset)
