"""The counts that `status` and the metrics report."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from garbagetruck.cluster.machine.records import LONG_MS, AnswerKind, Cleaned, Removed, ResourceState
from garbagetruck.cluster.machine.state.reader import StateReader
from garbagetruck.cluster.machine.state.tables import ITEM_BYTES, estimate_table_bytes


@dataclass(frozen=True, slots=True)
class NamespaceUsage:
    """The current counts of one namespace's leases, sessions, resources and holders."""

    leases: int
    sessions: int
    resources: int
    holders: int
    orphaned: int
    due: int
    claimed: int
    dead_letters: int
    brake_missing_holders: int
    refused_keeps: int = 0
    """The number of resources that have no lease, but are protected by a hold after a refused keep.

    The hold was placed because access control refused a request to make the resource permanent.
    """
    refused_leases: int = 0
    """The number of resources that have no lease, but are protected by a hold after a refused renewal.

    The hold was placed because the cluster's access control prevented the holder from renewing.
    """
    refused_holds: int = 0
    """How many resources without a lease are protected by a hold because access control refused their holder.

    A resource that is in both `refused_keeps` and `refused_leases` counts once.
    """
    keeps: int = 0
    contains_kept: int = 0
    """How many orphans are not cleaned because one of their targets contains something that is kept."""


class Holdings(NamedTuple):
    """The counts of leases, sessions and resources, summed over all namespaces."""

    leases: int = 0
    sessions: int = 0
    resources: int = 0
    orphaned: int = 0
    due: int = 0
    claimed: int = 0
    dead_letters: int = 0


@dataclass(frozen=True, slots=True)
class Summary:
    """The cluster-wide counts of leases, resources and cleanups that `status` reports."""

    leases: int
    sessions: int
    resources: int
    orphaned: int
    due: int
    claimed: int
    dead_letter: int
    paused: bool
    braked: tuple[str, ...]
    postponed: int
    """How many due cleanups are waiting because their handler responded "not yet"."""
    postponed_long: int
    """How many of the `postponed` cleanups have waited for more than `LONG_MS`, to a precision of one hour."""
    accepted: int
    """How many delete requests a backend has accepted, but not finished yet."""
    goes_on: int
    """How many cleanups have deleted part of their target, and will continue."""
    deleted: int
    """The sum of `Cleaned.deleted` over all namespaces."""
    already_gone: int
    """The sum of `Cleaned.already_gone` over all namespaces."""
    held: int = 0
    """How many resources have a hold and no lease."""
    held_refused: int = 0
    """How many of the `held` resources have their hold because access control refused their holder."""
    kept: int = 0
    """How many cleanups deleted nothing because their target had been made permanent, over all namespaces."""
    trashed: int = 0
    contains_kept: int = 0
    """How many orphans are not cleaned because one of their targets contains something that is kept."""


class TotalQueries(StateReader):
    """Counts what the state has, and estimates its memory."""

    def usage(self, name: str) -> NamespaceUsage:
        state = self._state
        count = state.generations.counts
        return NamespaceUsage(
            leases=state.lease_tokens.counts.get(name, 0),
            sessions=state.session_tokens.counts.get(name, 0),
            resources=state.resource_totals.get(name, 0),
            holders=state.holders.counts.get(name, 0),
            orphaned=count.get((name, ResourceState.ORPHANED), 0),
            due=count.get((name, ResourceState.DUE), 0),
            claimed=count.get((name, ResourceState.CLAIMED), 0),
            dead_letters=count.get((name, ResourceState.DEAD_LETTER), 0),
            brake_missing_holders=len(state.brake_missing.get(name, ())),
            refused_holds=state.refused_holds[name],
            refused_keeps=state.refused_keeps[name],
            refused_leases=state.refused_leases[name],
            keeps=state.keeps.counts[name],
            contains_kept=state.blocked.counts[name],
        )

    def count_totals(self) -> Holdings:
        """Return the counts of leases, sessions and resources over all namespaces."""
        state = self._state
        totals = dict.fromkeys(ResourceState, 0)
        for (_, each), number in state.generations.counts.items():
            totals[each] += number
        return Holdings(
            len(state.leases),
            len(state.sessions),
            len(state.resources),
            totals[ResourceState.ORPHANED],
            totals[ResourceState.DUE],
            totals[ResourceState.CLAIMED],
            totals[ResourceState.DEAD_LETTER],
        )

    def summary(self) -> Summary:
        state = self._state
        return Summary(
            *self.count_totals(),
            paused=state.cleanups_paused,
            braked=tuple(sorted(each.name for each in state.namespaces.values() if each.brake_engaged)),
            postponed=state.answers.count(AnswerKind.NOT_YET),
            postponed_long=state.answers.count(AnswerKind.NOT_YET, state.clock_ms - LONG_MS),
            accepted=state.answers.count(AnswerKind.ACCEPTED),
            goes_on=state.answers.count(AnswerKind.GOES_ON) + len(state.row_batch_progress.rows),
            deleted=sum(each.deleted for each in state.cleaned.values()),
            already_gone=sum(each.already_gone for each in state.cleaned.values()),
            held=state.held_orphans,
            held_refused=state.refused_holds.total(),
            kept=sum(each.kept for each in state.cleaned.values()),
            trashed=sum(each.trashed for each in state.cleaned.values()),
            contains_kept=len(state.blocked),
        )

    @property
    def holder_count(self) -> int:
        """How many holders have leases, over all namespaces."""
        return sum(self._state.holders.counts.values())

    def cleanup_counts(self, namespace: str) -> Cleaned:
        """Return the counters of how the namespace's cleanups have ended."""
        return self._state.cleaned.get(namespace) or Cleaned(namespace)

    def removed_bytes_by_handler(self) -> Iterable[Removed]:
        """Return how many bytes each handler has removed in each namespace."""
        return self._state.removed.values()

    def estimated_bytes(self) -> int:
        """Return an estimate of the memory that the large tables and their indexes use. It errs on the high side."""
        state = self._state
        sampled_tables = (state.leases, state.sessions, state.ended_sessions, state.lockouts)
        objects_bytes = sum(estimate_table_bytes(each) for each in sampled_tables)
        objects_bytes += 2 * estimate_table_bytes(state.absences)  # The factor accounts for the table's index.
        objects_bytes += sum(each.size_bytes for each in (state.resources, state.ended_leases, state.chronicles))
        # These two tables share their records, so only the larger one counts.
        objects_bytes += max(state.tombstones.size_bytes, state.deletions.size_bytes)
        small_items = len(state.requests) + len(state.delays.rows) + 2 * sum(state.holders.counts.values())
        objects_bytes += ITEM_BYTES * small_items
        # Add a quarter, because the allocator rounds sizes up and leaves gaps.
        return (objects_bytes + state.keeps.size_bytes) * 5 // 4
