"""`Ledger`, the interface through which the cleanup executor reads the replicated state and proposes operations.

The node implements it with its commit queue and state machine; tests use a bare state machine or a fake. The queue
batches claims and reports. Everything runs on the node's main loop, except `is_leading`.

This module does not deal with handlers, or with how proposals are replicated.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from garbagetruck.cluster.machine.reads import Page
from garbagetruck.cluster.machine.records import (
    AbsentHost,
    CleanupSpec,
    Erasure,
    HostKey,
    Resource,
    ResourceKey,
    RowBatchProgress,
)
from garbagetruck.cluster.machine.records.operations import (
    ClaimCleanup,
    DiscardAbsent,
    EndPostponement,
    KeepCleanup,
    NoteAbsentHost,
    NoteReturn,
    NoteRival,
    NoteSurvey,
    OpenBreaker,
    OrphanDropped,
    PostponeCleanup,
    ReportCleanup,
    SetSurveyKey,
    WithdrawOrphan,
)
from garbagetruck.cluster.machine.records.outcomes import Outcome

CleanupOperation = (
    ClaimCleanup
    | ReportCleanup
    | PostponeCleanup
    | KeepCleanup
    | OpenBreaker
    | NoteAbsentHost
    | DiscardAbsent
    | SetSurveyKey
    | NoteSurvey
    | NoteRival
    | WithdrawOrphan
    | EndPostponement
    | NoteReturn
    | OrphanDropped
)


class ProposalError(Exception):
    """A proposal failed to return outcomes. The names of the subclasses are used as metric labels."""


class NotProposedError(ProposalError):
    """The proposal was not applied and never will be, as when this node does not lead or its queue is full.

    It is safe to retry.
    """


class ProposalUnknownError(ProposalError):
    """The proposal was sent to the log, but its outcome did not arrive in time. It may or may not be applied."""


class Ledger(Protocol):
    """The executor's access to the replicated state on the leader: queries about cleanups, and proposals."""

    def cluster_id(self) -> str:
        """Return the cluster's id, which is always set on a leader."""

    def founded_ms(self) -> int:
        """Return the Unix time at which the cluster was created, or 0 if it is not known."""

    def waiting_counts(self) -> Mapping[str, int]:
        """Return for each handler how many cleanups are due, have no hold, and are not waiting for a retry.

        Cleanups that a pause or a brake blocks are included. This needs no scan.
        """

    def waiting_by_host(self, handler: str) -> Mapping[str, int]:
        """Return the handler's count from `waiting_counts`, split by host (`CleanupSpec.host`)."""

    def waiting_by_namespace(self, handler: str, host: str) -> Mapping[str, int]:
        """Return, for each namespace, how many cleanups are waiting for this handler on this host.

        The numbers add up to the count that `waiting_by_host` reports.
        """

    def waiting(self, handler: str, host: str = "") -> Mapping[str, Iterator[Resource]]:
        """Return the resources whose cleanups can be claimed for this handler and host, by namespace.

        The resource that has been due the longest comes first. The iterators are lazy, and valid only until the caller
        yields to the event loop.
        """

    def has_breaker(self, handler: str) -> bool:
        """Return True if the handler's circuit breaker is open.

        The method `waiting` then returns only candidates for a single trial attempt, which tests whether the handler
        works again.
        """

    def is_kept(self, target: str) -> bool:
        """Return True if the cluster remembers that this target was kept. A kept target cannot be claimed."""

    def erasure(self, resource: Resource) -> Erasure | None:
        """Return the erasure for which the resource is marked, if there is one."""

    def has_deleted(self, namespace: str, cleanup: CleanupSpec) -> bool:
        """Return True if the record of deletions says that this cleanup's target was deleted. This scans the record."""

    def has_guests(self, resource: Resource) -> bool:
        """Return True if other resources protect a target of this one. It then cannot be claimed."""

    def has_lost_keeps(self) -> bool:
        """Return True if an earlier cluster with the same id may have kept targets that this cluster has no record of.

        See `machine/lost_writes/reused_roots.py`.
        """

    def quiet_ms(self, resource: Resource) -> int | None:
        """Return how long the resource's target must have been unmodified before the handler may delete it.

        With 0, the handler checks only whether a program has locked the file. With None, it does not check at all
        whether the target is in use. See `machine/holders/witnesses.py`.
        """

    def grace_ends_ms(self, resource: Resource) -> int:
        """Return when the grace of a resource without leases ends, or has ended."""

    def orphaned_for_ms(self, resource: Resource) -> int:
        """Return the time since the resource's last lease ended, so that the handler can check for writes since then.

        Return 0 if that check is not needed. See `machine/holders/witnesses.py`.
        """

    def row_batch_progress(self, resource: Resource) -> RowBatchProgress | None:
        """Return how many row batches the resource's cleanup has worked through."""

    def may_commit_row_batch(self, key: ResourceKey, token: int) -> bool:
        """Return True if the cleanup that was claimed with `token` may delete another row batch.

        A pause of cleanups, a hold or an operator's decision on the cleanup makes the result False.
        """

    def resources(self, after: int, limit: int) -> Page[Resource]:
        """Return one page of the resources of all namespaces whose generation is above `after`, oldest first."""

    def absent_hosts(self) -> Mapping[HostKey, AbsentHost]:
        """Return the hosts that the cluster has recorded as having no worker: `machine/cleaning/absent_hosts.py`."""

    def may_discard(self, key: ResourceKey, absent_ms_max: int) -> bool:
        """Return True if the cleanup may be discarded, because its host has been absent for `absent_ms_max`."""

    async def propose(self, operations: Sequence[CleanupOperation]) -> Sequence[Outcome]:
        """Replicate and apply the operations in order, preferably in one log entry, and return one outcome for each.

        The call returns within a bounded time. Raises `NotProposedError` or `ProposalUnknownError`.
        """

    def has_recent_client_writes(self) -> bool:
        """Return True if a client has recently waited for a write.

        Heartbeats do not count, because they arrive all the time.
        """

    def is_leading(self) -> bool:
        """Return True if this node is the leader, as far as it can verify, and may start cleanups.

        The call is cheap and thread-safe.
        """

    def is_paused(self, namespace: str) -> bool:
        """Return True if cleanups are paused in this namespace or in the whole cluster. The call is thread-safe."""

    async def wait_for_work(self) -> None:
        """Wait until a cleanup may have become claimable since this method last returned.

        No wake-up between two calls is lost. The method may return spuriously, but must not do so constantly.
        """

    def clock_ms(self) -> int:
        """Return the current cluster time in milliseconds."""
