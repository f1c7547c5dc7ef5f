"""Detects, reports and contains a divergence of the nodes' states, by comparing digests of the state (I3).

Every node computes a digest after each `EVERY_ENTRIES` entries. The leader periodically writes one of its digests to
the log, which is called a *note*. Each node compares the note with its own digest at the same index. If there is a
mismatch, the node sends its own digest to the leader, which is called a *report*.

Invariants:
- A node that finds a mismatch, or receives a report of one, starts no cleanups until the mismatch is resolved
  (`holds_cleanups`), whatever its state machine allows. The cluster-wide pause follows once the report is in the log.
- A node exits if a majority of the voters agree on a digest that differs from its own. Without such a majority, all
  nodes stay up with cleanups paused.
- A node that has no digest for the note's index, as after a restart or a snapshot, ignores that note.
- The number of stored digests is bounded, and so is the number of notes and reports in flight.

This code runs on the node's main loop. Any thread may read `holds_cleanups`.
"""

from collections.abc import Callable, Sequence
from typing import override

import structlog

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.fatal import OnFatal, StateDiverged
from garbagetruck.cluster.machine import digests
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import DigestNote
from garbagetruck.cluster.machine.records.operations import NoteDigest, ReportDigest
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import BackgroundProposal, Leadership
from garbagetruck.cluster.replication.submit import NodeGateway

EVERY_ENTRIES = 32
"""The interval, in log entries, at which each node computes a digest (hash) of its state.

The digest is computed at each log index that is a multiple of this number, unless the entry there is internal to Raft.
The number must be the same on all nodes.
"""
OWN_DIGESTS_MAX = 1_024
"""How many digests (hashes) of its own state a node stores. When there are more, the oldest is dropped."""
NOTED_AFTER_ENTRIES = 1_024
"""The number of log entries after which the leader again writes a digest (hash) of its state to the log."""
NOTED_AFTER_MS = 30_000
"""The time after which the leader writes a newer hash of its state to the log, even if there have been few entries."""
REPORT_WAIT_MS = 5_000
"""How long the leader waits for a node's report of its digest to be applied, before proposing the report itself."""

_log = structlog.get_logger(__name__)


class DigestWatch(ApplyListener):
    """Compares this node's state digests with those of the other nodes, and stops cleanups if they differ.

    Register it with the applier before any listener that acts on the state. `on_fatal` is called to end the node if its
    state has diverged from the majority's, or after a bug.
    """

    def __init__(
        self,
        *,
        node_id: str,
        machine: Machine,
        applied_index: Callable[[], int],
        leading: Leadership,
        queue: CommitQueue,
        monotonic_ns: Callable[[], int],
        on_fatal: OnFatal,
        noted_after_entries: int,
    ) -> None:
        """Create the watch. `noted_after_entries` is normally `NOTED_AFTER_ENTRIES`; short simulations pass less."""
        self._noted_after_entries = noted_after_entries
        self._node_id = node_id
        self._machine = machine
        self._applied_index = applied_index
        self._leadership = leading
        self._queue = queue
        self._monotonic_ns = monotonic_ns
        self._on_fatal = on_fatal
        self._own_digests: dict[int, int] = {}
        """This node's recent digests by log index, oldest first."""
        self._last_note = (0, monotonic_ns())
        """The index of the last digest that a leader wrote to the log, and when this node first saw it."""
        self._mismatch_index: int | None = None
        """If cleanups are stopped because the nodes' digests differ, the log index at which they differ."""
        self._paused_since_mismatch = False
        """True if the state machine has paused cleanups since the mismatch was found."""
        self._forwarded_report: tuple[ReportDigest, int] | None = None
        """Another node's mismatch report that is not in the log yet, with its arrival time."""
        self._proposal = BackgroundProposal(monotonic_ns=monotonic_ns, on_fatal=on_fatal)
        self._stopped = False
        self.agreed_index = 0
        """The highest log index at which this node's digest matched one that another node wrote to the log."""
        self.differences = 0
        """The number of digest mismatches that this process has seen."""

    def set_report_gateway(self, reports: NodeGateway) -> None:
        """Set the gateway through which digest reports are sent to the leader. Call this before the log starts."""
        self._reports = reports

    @property
    def holds_cleanups(self) -> bool:
        """True if this node must not start cleanups, because its state or another node's state may have diverged."""
        return self._mismatch_index is not None

    def on_forwarded_report(self, report: ReportDigest) -> None:
        """On the leader, handle a follower's report of its digest, before the report is in the log.

        If the digests differ, the leader stops its own cleanups immediately, which needs no majority. If the follower
        dies before the report commits, the leader proposes the report itself, so that all nodes pause and an operator
        sees the mismatch.
        """
        noted = next((each for each in self._machine.digest_notes() if each.index == report.index), None)
        if noted is not None and noted.digest != report.digest:
            self._stop_cleanups_for_mismatch(noted, report.node_id, report.digest)
            self._forwarded_report = report, self._monotonic_ns()

    async def stop(self) -> None:
        """Stop sending digests and reports. This is idempotent."""
        self._stopped = True
        await self._proposal.stop()

    # -- ApplyListener -------------------------------------------------------------------------------------------------

    @override
    def on_applied(self, applied: Applied) -> None:
        index = self._applied_index()
        if index % EVERY_ENTRIES:
            return
        self._own_digests[index] = self._machine.digest()
        if len(self._own_digests) > OWN_DIGESTS_MAX:
            del self._own_digests[next(iter(self._own_digests))]

    @override
    def on_restored(self) -> None:
        self._own_digests.clear()  # these digests describe the state that the snapshot replaced

    @override
    def on_progress(self) -> None:
        if self._stopped:
            return
        notes = self._machine.digest_notes()
        if notes and notes[-1].index != self._last_note[0]:
            self._last_note = (notes[-1].index, self._monotonic_ns())
        report: ReportDigest | None = None
        for noted in notes:
            own = self._own_digests.get(noted.index)
            if own is None:
                continue
            self._compare_digests(noted, own)
            if own == noted.digest and not noted.reports:
                continue  # this is the usual case: the digests match, so there is nothing to report
            if self._exit_if_diverged(noted, own):
                self._stopped = True
                return
            if self._should_report_mismatch(noted, own):
                report = ReportDigest(noted.index, self._node_id, own)
        report = report or self._find_overdue_report(notes)
        self._release_cleanups_if_resolved(notes)
        if not self._proposal.can_send:
            return
        if report is not None:
            _log.warning("reporting_digest", index=report.index, node=report.node_id, digest=f"{report.digest:016x}")
            self._proposal.send(self._reports.submit, (report,))
        elif (note := self._build_digest_operation_if_due()) is not None:
            self._proposal.send(self._queue.submit, (note,))

    # -- comparing -----------------------------------------------------------------------------------------------------

    def _compare_digests(self, noted: DigestNote, own: int) -> None:
        """Stop cleanups if this node's digest, or one that a node reported, differs from the leader's in `noted`."""
        if own != noted.digest:
            self._stop_cleanups_for_mismatch(noted, self._node_id, own)
        elif noted.noted_by != self._node_id:
            self.agreed_index = max(self.agreed_index, noted.index)
        for node_id, digest in noted.reports:
            if digest != noted.digest:
                self._stop_cleanups_for_mismatch(noted, node_id, digest)

    def _stop_cleanups_for_mismatch(self, noted: DigestNote, node_id: str, digest: int) -> None:
        """Stop this node's cleanups and log the mismatch, unless they are already stopped for this or a later index."""
        if self._mismatch_index is not None and self._mismatch_index >= noted.index:
            return
        self._mismatch_index = noted.index
        self.differences += 1
        _log.error(
            "digests_differ",
            index=noted.index,
            noted_by=noted.noted_by,
            noted=f"{noted.digest:016x}",
            node=node_id,
            digest=f"{digest:016x}",
        )

    def _release_cleanups_if_resolved(self, notes: Sequence[DigestNote]) -> None:
        """Allow this node to start cleanups again if the mismatch between the nodes' digests is resolved.

        Normally an operator resolves a mismatch by resuming cleanups. But if no report of the mismatch reached the log,
        the cluster never paused. The mismatch then counts as resolved once a later digest from another node matches, or
        once the state no longer stores the mismatched digest. That is safe because a node that has diverged will also
        differ at a later digest.
        """
        if self._mismatch_index is None:
            return
        if self._machine.cleanups_paused:
            self._paused_since_mismatch = True
        elif (
            self._paused_since_mismatch
            or self.agreed_index > self._mismatch_index
            or all(each.index != self._mismatch_index for each in notes)
        ):
            _log.warning("digests_settled", index=self._mismatch_index)
            self._mismatch_index = None
            self._paused_since_mismatch = False

    def _exit_if_diverged(self, noted: DigestNote, own: int) -> bool:
        """End this node, and return True, if a majority of the voters agree on a digest that differs from `own`."""
        right = digests.majority_digest(noted, self._machine.voters())
        if right is None or right == own:
            return False
        agreeing = tuple(sorted(each for each, digest in digests.digests_by_node(noted).items() if digest == right))
        self._on_fatal(StateDiverged(node_id=self._node_id, index=noted.index, own=own, right=right, agreeing=agreeing))
        return True

    def _find_overdue_report(self, notes: Sequence[DigestNote]) -> ReportDigest | None:
        """Return a follower's report of its digest, if the report is still not in the log after `REPORT_WAIT_MS`."""
        if self._forwarded_report is None:
            return None
        report, received_ns = self._forwarded_report
        noted = next((each for each in notes if each.index == report.index), None)
        if noted is None or report.node_id in dict(noted.reports):
            self._forwarded_report = None
            return None
        is_overdue = self._monotonic_ns() - received_ns >= REPORT_WAIT_MS * NS_PER_MS
        return report if is_overdue else None

    def _should_report_mismatch(self, noted: DigestNote, own: int) -> bool:
        """Return True if the digests differ at `noted.index`, and the log lacks this node's digest for that index."""
        reported = digests.digests_by_node(noted).get(self._node_id)
        return reported != own and (own != noted.digest or noted.has_mismatch)

    # -- notes and reports ---------------------------------------------------------------------------------------------

    def _build_digest_operation_if_due(self) -> NoteDigest | None:
        """Return the operation that writes the leader's latest state digest to the log, or None if none is due.

        No digest is written while a mismatch is unresolved and a majority of the voters agree on the correct digest.
        """
        last_index, seen_ns = self._last_note
        index = next(reversed(self._own_digests), 0)
        if not self._leadership.leading or index <= last_index:
            return None
        entries = index - last_index
        passed_ns = self._monotonic_ns() - seen_ns
        if entries < self._noted_after_entries and passed_ns < NOTED_AFTER_MS * NS_PER_MS:
            return None
        if self._is_majority_digest_known():
            return None
        return NoteDigest(index, self._own_digests[index])

    def _is_majority_digest_known(self) -> bool:
        """Return True if the nodes' digests have an unresolved mismatch, but a majority of the voters agree on one."""
        noted = self._machine.latest_digest_mismatch()
        return noted is not None and digests.majority_digest(noted, self._machine.voters()) is not None
