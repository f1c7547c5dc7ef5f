"""Detects a mass loss: so many holders missing at the same time that a brake must engage.

Invariants:
- Holders are counted, not leases, and only an expiry counts as a loss. One crashed service with ten thousand leases is
  not a mass loss, but a network failure is.
- Only leases that were renewed, or that their holder is expected to renew, make a holder count: see `state/kinds.py`.
  The expiry of any other lease is not a missed heartbeat.
- Once one holder has lost a lease, other holders also count as missing if they miss their heartbeats, or if their
  sessions are overdue. Holders that went silent at a different time than the lost ones are not counted at all.
- Idle holders count too, as missing or as present: see `idle_holders`.
- New holders could hide a mass loss, so they are left out of the total in two cases: if they may replace missing
  holders, or if they started while the cluster was waiting for holders that a network failure had cut off.
- Nothing here changes the replicated state.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from math import ceil
from typing import NamedTuple

import xxhash

from garbagetruck.cluster.machine.holders import streams
from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures, idle_holders, replacements
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.records import CutVerdict, HolderKey, Session, Span
from garbagetruck.cluster.machine.state import State

SESSIONS_SAMPLED_MAX = 256
"""The most sessions that one check for missed heartbeats reads."""
SILENT_SHARE = 3
"""A session counts as missing its heartbeats once less than 1 / `SILENT_SHARE` of its TTL is left.

Clients renew three times per TTL, so by then a client has missed two heartbeats.
"""

ByNamespace = Mapping[str, Collection[str]]
"""Holder names by namespace, with one entry for each namespace that a brake counts."""


class MassLoss(NamedTuple):
    """The holders that are missing at the same time, in a namespace or the cluster, and the total number of holders."""

    lost: list[HolderKey]
    """The holders that have lost a lease by expiry within the brake's window."""
    unheard: list[HolderKey]
    """The holders that have stopped renewing, but have not lost a lease yet."""
    estimated: int
    """How many more holders have stopped renewing, estimated from a sample.

    Only the cluster-wide brake uses an estimate.
    """
    known: int
    """How many holders there are, including the missing ones."""
    idle_exits: Sequence[HolderKey] = ()
    """The holders that exited while they had no lease. They are also listed in `unheard`."""

    @property
    def missing(self) -> int:
        """The number of missing holders, including the estimated ones."""
        return len(self.lost) + len(self.unheard) + self.estimated

    @property
    def holders(self) -> list[HolderKey]:
        """The missing holders whose names are known."""
        return self.unheard + self.lost


class _Evidence(NamedTuple):
    """The facts about missing holders that a brake can collect cheaply, without reading every holder.

    `lost`, `unheard` and `estimated` have the same meaning as in `MassLoss`.
    """

    lost: ByNamespace
    unheard: ByNamespace
    estimated: int
    with_leases: int
    """How many renewing holders of the scope have leases."""
    spans: list[Span]
    """The time ranges in which the holders of recently expired leases went silent."""
    idle_exits: list[HolderKey]

    @property
    def verdicts(self) -> list[CutVerdict]:
        """The stored decisions on whether the holders of recently expired leases went silent in a network failure."""
        return [each.verdict for each in self.spans if each.verdict]


def find_mass_loss(state: State, scope: str) -> MassLoss | None:
    """Return the missing holders if there are enough of them to engage this brake, and otherwise None."""
    evidence = _collect_missing_holder_facts(state, scope)
    if evidence is None or not _may_be_mass_loss(state, scope, evidence):
        return None
    loss = _count_missing_and_known_holders(state, evidence)
    loss = _add_idle_holders(state, scope, evidence, loss)
    if loss.known > loss.missing:
        loss = loss._replace(known=max(loss.missing, cap_at_earlier_holder_count(loss.known, scope, evidence.verdicts)))
    settings = brake_scopes.get_brake_settings(state, scope)
    if not brake_scopes.are_too_many_holders_missing(settings, loss.missing, loss.known):
        return None
    sources = brake_scopes.count_distinct_holders(loss.holders) + loss.estimated
    if state.features.holders_by_host and sources < settings.holders_min:
        return None
    return loss


def _collect_missing_holder_facts(state: State, scope: str) -> _Evidence | None:
    """Collect the facts about the missing holders in a brake's `scope`.

    Return None if no holder has recently lost a lease.
    """
    names = [each.name for each in brake_scopes.counted_namespaces(state, scope)]
    lost = {name: state.expired_holders.get(name, {}) for name in names}
    if not any(lost.values()):
        return None
    unheard: ByNamespace
    if scope == FLEET:
        unheard = {name: state.overdue.holders.get(name, ()) for name in names}
        estimated = estimate_silent_holders(state)
    else:
        unheard = {scope: _find_unheard_holders(state, scope)}
        estimated = 0
    holders = state.renewers_with_leases if state.features.renewers else state.holders.counts
    with_leases = sum(holders.get(name, 0) for name in names)
    spans = departures.recent_silence_spans(state, lost)
    idle_exits = idle_holders.find_idle_holders_in_mass_exit(state, lost, (each.from_ms for each in spans))
    return _Evidence(lost, unheard, estimated, with_leases, spans, idle_exits)


def _may_be_mass_loss(state: State, scope: str, evidence: _Evidence) -> bool:
    """Return False if a quick estimate shows that too few holders are missing for the brake to engage.

    The exact count can then be skipped. The estimate compares an upper bound on the missing holders with a lower bound
    on all holders.
    """
    settings = brake_scopes.get_brake_settings(state, scope)
    lost = _count_holders(evidence.lost)
    idle_missing_max = len(evidence.idle_exits) + sum(1 for _ in idle_holders.iter_silent_idle_holders(state))
    missing_max = lost + _count_holders(evidence.unheard) + evidence.estimated + idle_missing_max
    counted_twice_max = sum(_upper_bound_of_lost_holders_with_leases(state, name) for name in evidence.lost)
    known_min = lost + max(0, evidence.with_leases - counted_twice_max)
    known_min = cap_at_earlier_holder_count(known_min, scope, evidence.verdicts)

    def may_engage_given_newcomers(newcomers: int) -> bool:
        return brake_scopes.are_too_many_holders_missing(
            settings, missing_max, subtract_replacement_holders(known_min, missing_max, newcomers)
        )

    # Counting the new holders that may be replacements is expensive. So first try with an upper bound: the number of
    # all holders whose arrival is recorded.
    if not may_engage_given_newcomers(len(state.arrivals)):
        return False
    return may_engage_given_newcomers(replacements.count_newcomers(state, list(evidence.lost)))


def _count_missing_and_known_holders(state: State, evidence: _Evidence) -> MassLoss:
    """Return exact counts of the missing holders and of all holders.

    Only holders that have leases, or have just lost one, are counted.
    """
    names = list(evidence.lost)
    unrelated_silent = departures.find_unrelated_silent_holders(state, evidence.lost)
    lost = [(name, holder) for name in names for holder in evidence.lost[name]]
    unheard: list[HolderKey] = []
    for name in names:
        not_lost = [(name, holder) for holder in sorted(evidence.unheard[name]) if holder not in evidence.lost[name]]
        unheard += [key for key in not_lost if key not in unrelated_silent]
    missing = len(lost) + len(unheard) + evidence.estimated

    unrelated_with_leases = sum(holder in state.renewed_leases[name] for name, holder in unrelated_silent)
    counted_twice = sum(_count_lost_holders_with_leases(state, name) for name in names)
    known = len(lost) + max(0, evidence.with_leases - unrelated_with_leases - counted_twice)
    known = subtract_replacement_holders(known, missing, replacements.count_newcomers(state, names))
    return MassLoss(lost, unheard, evidence.estimated, known)


def _add_idle_holders(state: State, scope: str, evidence: _Evidence, busy: MassLoss) -> MassLoss:
    """Return the counts in `busy` with the idle holders added.

    Idle holders that still renew show that the network works, so they are added to the total number of holders. The
    exception is when the holders that have exited are enough by themselves to engage the brake. The idle holders are
    then left out of the total, because a working network says nothing about exits.
    """
    idle = idle_holders.count_idle_holders(state, evidence.lost, (each.from_ms for each in evidence.spans))
    idle_exits = sorted(set(evidence.idle_exits).difference(idle.silent))
    known = busy.known + len(idle.silent) + len(idle_exits)
    if idle.present and not _is_mass_exit(state, scope, busy):
        known += idle.present
    return busy._replace(unheard=[*busy.unheard, *idle.silent, *idle_exits], known=known, idle_exits=idle_exits)


def _is_mass_exit(state: State, scope: str, busy: MassLoss) -> bool:
    """Return True if the holders that have exited are enough by themselves to engage the brake.

    The cluster-wide brake also estimates further missing holders from a sample. Those count as exited only if all of
    the individually known missing holders have exited.
    """
    exited = sum(departures.has_exited(state, key) for key in busy.holders)
    if exited == len(busy.holders):
        exited += busy.estimated
    return brake_scopes.are_too_many_holders_missing(brake_scopes.get_brake_settings(state, scope), exited, busy.known)


def _count_holders(holders: ByNamespace) -> int:
    return sum(map(len, holders.values()))


# -- The known holders -------------------------------------------------------------------------------------------------


def subtract_replacement_holders(known: int, missing: int, newcomers: int) -> int:
    """Return the total number of holders (`known`) without the new holders that probably replace missing ones.

    At most one new holder is subtracted for each missing holder.
    """
    return known - min(missing, newcomers)


def cap_at_earlier_holder_count(known: int, scope: str, verdicts: Iterable[CutVerdict]) -> int:
    """Return the total number of holders (`known`), capped at the total from the time when the holders went silent.

    `verdicts` contains that earlier total. The cap is needed because the leases of silent holders expire only after a
    long wait. Holders that start during that wait would raise the total, and could keep a brake from engaging (I18).
    """
    for verdict in verdicts:
        if known_then := verdict.known_holders(scope):
            known = min(known, known_then)
    return known


def _count_lost_holders_with_leases(state: State, name: str) -> int:
    """Count the namespace's holders that have lost a lease but still have another.

    The result is cached, because counting 100,000 holders takes as long as applying a whole batch of operations.
    """
    count = sum(map(state.renewed_leases[name].__contains__, state.expired_holders.get(name, ())))
    state.lost_with_leases[name] = (count, state.event_index)
    return count


def _upper_bound_of_lost_holders_with_leases(state: State, name: str) -> int:
    """Return a cheap upper bound on `_count_lost_holders_with_leases`, from its cached result.

    The count rises only through an expiry or an acquire. Each of those emits an event, so the number of events since
    the cached count bounds the rise.
    """
    lost = len(state.expired_holders.get(name, ()))
    count, event_index = state.lost_with_leases.get(name, (lost, 0))
    events_since_count = state.event_index - event_index
    return min(lost, count + events_since_count)


# -- Holders that are about to lose leases -----------------------------------------------------------------------------


def has_missed_two_heartbeats(state: State, session: Session) -> bool:
    """Return True if so little of the session's TTL is left that its holder has missed two heartbeats."""
    left_ms = session.deadline_ms - state.clock_ms
    return SILENT_SHARE * left_ms < session.ttl_ms


def _find_unheard_holders(state: State, name: str) -> Collection[str]:
    """Return the namespace's holders that have stopped renewing.

    A holder counts in either of two cases:

    - It is recorded as overdue.
    - All of its sessions that have leases have missed their heartbeats, and at least one of those sessions has a stream
      that has not been closed.

    For a namespace with many sessions, return only the overdue holders. The cluster-wide brake estimates the others.
    """
    overdue = state.overdue.holders.get(name, ())
    is_large = state.session_tokens.counts.get(name, 0) > SESSIONS_SAMPLED_MAX
    if is_large or not state.features.departures:
        return overdue
    sessions = [each for each in state.sessions_in(name) if each.id in state.leases_by_session]
    heard = {each.holder for each in sessions if not has_missed_two_heartbeats(state, each)}
    not_exited = {each.holder for each in sessions if not streams.is_stream_closed(state, each)}
    return (not_exited - heard).union(overdue)


def estimate_silent_holders(state: State) -> int:
    """Estimate from a sample how many of the cluster's holders are missing their heartbeats.

    Holders that are already known to be missing are not included.
    """
    sample = [state.sessions[each] for each in _sample_session_ids(state)]
    if not sample:
        return 0
    holders: set[HolderKey] = set()
    heard: set[HolderKey] = set()
    for session in sample:
        key = (session.namespace, session.holder)
        if _is_holder_included_in_estimate(state, key):
            holders.add(key)
            if not has_missed_two_heartbeats(state, session):
                heard.add(key)
    return len(holders - heard) * len(state.sessions) // len(sample)


def _is_holder_included_in_estimate(state: State, key: HolderKey) -> bool:
    """Return True if the cluster-wide brake counts this holder, and has not yet recorded it as missing or overdue."""
    name, holder = key
    if not brake_scopes.can_brake_engage(state.namespaces[name]) or holder not in state.renewed_leases[name]:
        return False
    has_lost = holder in state.expired_holders.get(name, ()) or key in state.fleet_missing
    return not has_lost and holder not in state.overdue.holders.get(name, ())


def _sample_session_ids(state: State) -> Iterator[str]:
    """Return the ids of a sample of the sessions.

    The sample is spread evenly by age, because the sessions of one service are opened together. Its offset is a hash of
    the cluster time, so the sample is the same on every node, and changes over time. Without the feature
    `even_samples`, the sample is just the oldest sessions.
    """
    sessions = state.sessions
    if len(sessions) <= SESSIONS_SAMPLED_MAX or not state.features.even_samples:
        return islice(sessions.every_nth_key(1, 0), SESSIONS_SAMPLED_MAX)
    step = ceil(len(sessions) / SESSIONS_SAMPLED_MAX)
    offset = xxhash.xxh3_64_intdigest(state.clock_ms.to_bytes(8, "big")) % step
    return sessions.every_nth_key(step, offset)
