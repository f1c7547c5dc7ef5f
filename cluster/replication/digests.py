"""Compares this node's digests with the others', so that a difference is found, announced and contained (I3).

Every node takes a digest right after each `EVERY_ENTRIES`th entry. The leader periodically notes one in the log. Each
node compares the note with its own digest, and reports its own if there is a difference.

Invariants:
- A node that sees a difference, itself or in a report, starts no more cleanups (`holds_cleanups`), whatever its machine
  says. The cluster-wide pause follows through the log.
- A node ends if a majority of the voters reported another digest. Without such a majority all stay up, paused.
- A node without its own digest at an index, as after a restart or a snapshot, reports and concludes nothing.
- The ring is bounded, and so are the notes and reports in flight.

Runs on the node's main loop. Any thread may read `holds_cleanups`.
"""

from collections.abc import Callable, Sequence

import structlog
from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.fatal import OnFatal, StateDiverged
from garbagetruck.cluster.machine import membership
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.model import DigestNote
from garbagetruck.cluster.machine.operations import NoteDigest, ReportDigest
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import BackgroundProposal, Leadership
from garbagetruck.cluster.replication.submit import NodeGateway

EVERY_ENTRIES = 32
"""Digests are taken at multiples of this index. It must be the same on all nodes."""
RING_MAX = 1_024
"""How many of its own digests a node keeps. The oldest is dropped."""
NOTED_AFTER_ENTRIES = 1_024
"""A leader notes a digest this many entries after the last note."""
NOTED_AFTER_MS = 30_000
"""It also notes one this long after the last note, if it has a newer digest."""
HEARD_MS = 5_000
"""How long a leader waits for a forwarded report to be applied before it proposes the report itself."""

_log = structlog.get_logger(__name__)


class DigestWatch(ApplyListener):
    """Must come before the listeners that act on the state. `on_fatal` ends the node on divergence or a bug."""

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
        """`noted_after_entries` is `NOTED_AFTER_ENTRIES`, or less in short simulations."""
        self._noted_after_entries = noted_after_entries
        self._node_id = node_id
        self._machine = machine
        self._applied_index = applied_index
        self._leading = leading
        self._queue = queue
        self._monotonic_ns = monotonic_ns
        self._on_fatal = on_fatal
        self._ring: dict[int, int] = {}
        """Index -> digest, the oldest first."""
        self._noted = (0, monotonic_ns())
        """(index, when it was first seen here) of the last note."""
        self._held_by: int | None = None
        """Index of the note at which a difference was seen."""
        self._paused_since = False
        """The machine has paused since then."""
        self._heard: tuple[ReportDigest, int] | None = None
        """Another node's report and its arrival time, until the log has it."""
        self._proposal = BackgroundProposal(monotonic_ns=monotonic_ns, on_fatal=on_fatal)
        self._stopped = False
        self.agreed_index = 0
        """The highest index at which this node had the digest that another noted."""
        self.differences = 0
        """How often, in this process, a difference was seen."""

    def report_through(self, reports: NodeGateway) -> None:
        """Set how reports reach the leader, before the log starts."""
        self._reports = reports

    @property
    def holds_cleanups(self) -> bool:
        """Whether this node must start no cleanup, since its state, or that of others, is not to be trusted."""
        return self._held_by is not None

    def hear(self, report: ReportDigest) -> None:
        """On the leader, take a report before it is in the log: stopping its own cleanups needs no majority.

        The sender may die before the report commits. The leader then proposes it, so that all nodes pause and an
        operator sees it.
        """
        noted = next((each for each in self._machine.digest_notes() if each.index == report.index), None)
        if noted is not None and noted.digest != report.digest:
            self._hold(noted, report.node_id, report.digest)
            self._heard = report, self._monotonic_ns()

    async def stop(self) -> None:
        """Send nothing more. Idempotent."""
        self._stopped = True
        await self._proposal.stop()

    # -- ApplyListener -------------------------------------------------------------------------------------------------

    @override
    def on_applied(self, applied: Applied) -> None:
        index = self._applied_index()
        if index % EVERY_ENTRIES:
            return
        self._ring[index] = self._machine.digest()
        if len(self._ring) > RING_MAX:
            del self._ring[next(iter(self._ring))]

    @override
    def on_restored(self) -> None:
        self._ring.clear()  # these digests are of the replaced state

    @override
    def on_progress(self) -> None:
        if self._stopped:
            return
        notes = self._machine.digest_notes()
        if notes and notes[-1].index != self._noted[0]:
            self._noted = (notes[-1].index, self._monotonic_ns())
        wanted: ReportDigest | None = None
        for noted in notes:
            own = self._ring.get(noted.index)
            if own is None:
                continue
            self._compare(noted, own)
            if own == noted.digest and not noted.reports:
                continue  # nearly always: nobody is wrong, and there is nothing to report
            if self._is_wrong(noted, own):
                self._stopped = True
                return
            if self._should_report(noted, own):
                wanted = ReportDigest(noted.index, self._node_id, own)
        wanted = wanted or self._overdue(notes)
        self._release_cleanups(notes)
        if not self._proposal.free:
            return
        if wanted is not None:
            _log.warning("reporting_digest", index=wanted.index, node=wanted.node_id, digest=f"{wanted.digest:016x}")
            self._proposal.send(self._reports.submit, (wanted,))
        elif (note := self._due()) is not None:
            self._proposal.send(self._queue.submit, (note,))

    # -- comparing -----------------------------------------------------------------------------------------------------

    def _compare(self, noted: DigestNote, own: int) -> None:
        if own != noted.digest:
            self._hold(noted, self._node_id, own)
        elif noted.noted_by != self._node_id:
            self.agreed_index = max(self.agreed_index, noted.index)
        for node_id, digest in noted.reports:
            if digest != noted.digest:
                self._hold(noted, node_id, digest)

    def _hold(self, noted: DigestNote, node_id: str, digest: int) -> None:
        if self._held_by is not None and self._held_by >= noted.index:
            return
        self._held_by = noted.index
        self.differences += 1
        _log.error(
            "digests_differ",
            index=noted.index,
            noted_by=noted.noted_by,
            noted=f"{noted.digest:016x}",
            node=node_id,
            digest=f"{digest:016x}",
        )

    def _release_cleanups(self, notes: Sequence[DigestNote]) -> None:
        """Stop holding cleanups once an operator has resumed them.

        If no report reached the log, stop once another node's later note agrees, or the note is gone. A node that has
        diverged will differ at a later note too.
        """
        if self._held_by is None:
            return
        if self._machine.cleanups_paused:
            self._paused_since = True
        elif (
            self._paused_since
            or self.agreed_index > self._held_by
            or all(each.index != self._held_by for each in notes)
        ):
            _log.warning("digests_settled", index=self._held_by)
            self._held_by = None
            self._paused_since = False

    def _is_wrong(self, noted: DigestNote, own: int) -> bool:
        """End the node when most others have another digest."""
        right = membership.majority_digest(noted, self._machine.voters())
        if right is None or right == own:
            return False
        agreeing = tuple(sorted(each for each, digest in membership.digests_by_node(noted).items() if digest == right))
        self._on_fatal(StateDiverged(node_id=self._node_id, index=noted.index, own=own, right=right, agreeing=agreeing))
        return True

    def _overdue(self, notes: Sequence[DigestNote]) -> ReportDigest | None:
        """The forwarded report, if it should be in the log by now and is not."""
        if self._heard is None:
            return None
        report, heard_ns = self._heard
        noted = next((each for each in notes if each.index == report.index), None)
        if noted is None or report.node_id in dict(noted.reports):
            self._heard = None
            return None
        return report if self._monotonic_ns() - heard_ns >= HEARD_MS * NS_PER_MS else None

    def _should_report(self, noted: DigestNote, own: int) -> bool:
        reported = membership.digests_by_node(noted).get(self._node_id)
        return reported != own and (own != noted.digest or noted.has_mismatch)

    # -- notes and reports ---------------------------------------------------------------------------------------------

    def _due(self) -> NoteDigest | None:
        """The leader's next note, if one is due. None while a difference with a known majority is open."""
        last_index, seen_ns = self._noted
        index = next(reversed(self._ring), 0)
        if not self._leading.leading or index <= last_index:
            return None
        entries = index - last_index
        passed_ns = self._monotonic_ns() - seen_ns
        if entries < self._noted_after_entries and passed_ns < NOTED_AFTER_MS * NS_PER_MS:
            return None
        if not self._machine.readable_features.digest_notes or self._majority_is_known():
            return None
        return NoteDigest(index, self._ring[index])

    def _majority_is_known(self) -> bool:
        noted = self._machine.latest_digest_mismatch()
        return noted is not None and membership.majority_digest(noted, self._machine.voters()) is not None
