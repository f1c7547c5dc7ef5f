"""The executor's interface to the replicated machine.

The node implements `Ledger` with its commit queue and machine; tests use a bare machine or a fake. The queue batches
claims and reports. Everything runs on the node's main loop, except `is_leading`.

Must not know: how proposals are replicated, what a handler is.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Protocol

from garbagetruck.cluster.machine.features import Features
from garbagetruck.cluster.machine.model import AbsentHost, BatchProgress, HostKey, Resource, ResourceKey
from garbagetruck.cluster.machine.operations import (
    ClaimCleanup,
    DiscardAbsent,
    KeepCleanup,
    NoteAbsentHost,
    OpenBreaker,
    PostponeCleanup,
    ReportCleanup,
)
from garbagetruck.cluster.machine.outcomes import Outcome
from garbagetruck.cluster.machine.queries import Page

CleanupOperation = (
    ClaimCleanup | ReportCleanup | PostponeCleanup | KeepCleanup | OpenBreaker | NoteAbsentHost | DiscardAbsent
)


class ProposalError(Exception):
    """A proposal gave no outcomes. The subclasses' names serve as metric labels."""


class NotProposedError(ProposalError):
    """Nothing was applied, and nothing will be: no longer the leader, or the queue is full. May be tried again."""


class ProposalUnknownError(ProposalError):
    """The proposal was sealed and its outcome did not come in time. It may or may not be applied."""


class Ledger(Protocol):
    """The leader's view of the replicated machine, as the executor needs it."""

    def cluster_id(self) -> str:
        """The cluster's id, which every leader knows."""

    def founded_ms(self) -> int:
        """When the cluster was founded, since 1970; 0: not known."""

    def waiting_counts(self) -> Mapping[str, int]:
        """How many cleanups wait for a claim, by handler, claimable or not. Does not scan them."""

    def waiting_by_host(self, handler: str) -> Mapping[str, int]:
        """One of `waiting_counts` by `CleanupSpec.host`."""

    def waiting_by_namespace(self, handler: str, host: str) -> Mapping[str, int]:
        """One of `waiting_by_host` by namespace."""

    def waiting(self, handler: str, host: str = "") -> Mapping[str, Iterator[Resource]]:
        """The claimable resources of a handler and a host by namespace, the longest due first.

        The iterators are lazy, and valid only until the caller yields to the loop.
        """

    def has_breaker(self, handler: str) -> bool:
        """Whether the handler's breaker is open. If so, `waiting` offers candidates for one trial."""

    def features(self) -> Features:
        """The features that the cluster uses. An operation or a field of another one must not be proposed."""

    def readable(self) -> Features:
        """The features that every member can read by now, even if the cluster has not used them yet."""

    def is_kept(self, target: str) -> bool:
        """Whether the cluster remembers a keep of this target. If so, it cannot be claimed."""

    def has_lost_keeps(self) -> bool:
        """Whether an earlier cluster with the same id may have kept things: see `machine/reused_roots.py`."""

    def quiet_ms(self, resource: Resource) -> int | None:
        """What its handler has to ask the store: see `machine/witnesses.py`."""

    def orphaned_for_ms(self, resource: Resource) -> int:
        """How far back its handler has to look for a writer: see `machine/witnesses.py`."""

    def batch_progress(self, resource: Resource) -> BatchProgress | None:
        """How far its cleanup has come: see `machine/row_batches.py`."""

    def may_continue(self, key: ResourceKey, token: int) -> bool:
        """Whether the claim `token` may commit a further batch of rows: no pause, hold or verdict has come since."""

    def resources(self, after: int, limit: int) -> Page[Resource]:
        """The resources of all namespaces whose generation is above `after`, oldest first."""

    def absent_hosts(self) -> Mapping[HostKey, AbsentHost]:
        """The hosts that are recorded as having no worker: see `machine/absent_hosts.py`."""

    def may_discard(self, key: ResourceKey, absent_ms_max: int) -> bool:
        """Whether the resource may be given up now, because its host has been absent for this long."""

    async def propose(self, operations: Sequence[CleanupOperation]) -> Sequence[Outcome]:
        """Apply the operations in order, one outcome each, preferably in one batch.

        Answers within a bounded time. Raises `NotProposedError`, `ProposalUnknownError`.
        """

    def has_callers(self) -> bool:
        """Whether somebody has just waited for a write. Heartbeats do not count, since they never pause."""

    def is_leading(self) -> bool:
        """Whether this node leads, as far as it can know. Cheap, and safe to call from any thread."""

    async def wait_for_work(self) -> None:
        """Return when a cleanup may have become claimable since this method last returned.

        No wake-up between two calls is lost. Spurious returns are allowed, but must not be constant.
        """

    def clock_ms(self) -> int:
        """Cluster time now, in milliseconds, for measuring lateness."""
