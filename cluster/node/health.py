"""Monitors a node's health: its readiness, its disk and links, the speed of cluster time, and the loss of a majority.

This module also serves the node's status to others. Apart from the checks of disk, links and restart, it only reads the
node's state from memory.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import override

import structlog

from garbagetruck.base.commands import PROGRAM, flag_words, format_inline
from garbagetruck.base.pacing import sleep_in_step
from garbagetruck.base.quorum import LAG_ENTRIES_MAX
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.gateway import PeerStatus
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import MemberRecord
from garbagetruck.cluster.members.membership import Enrolment
from garbagetruck.cluster.raft.log import LogStatus, ReplicatedLog
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.cluster.replication.applier import Applier, ApplyListener
from garbagetruck.cluster.replication.leadership import Leadership, LeadershipObserver
from garbagetruck.cluster.replication.level_gate import LevelGate
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.status import REACH, NodeStatus, RestartFacts

HANDLERS_MAX = 100
"""The most handlers that a reported status includes in each of its lists of unknown or disabled handlers."""
CLOCK_SPAN_MS = 5_000
"""The minimum interval between two samples from which the speed of cluster time is computed."""
CLOCK_SPANS = 7
"""The number of intervals over which the median speed of cluster time is taken."""
CHECK_S_MAX = 0.5
CHECK_STEP_S = 0.02
"""The polling interval of a health check.

Requests that arrive within one interval share one disk write and one set of messages, which limits the cost of a flood
of requests.
"""
ROUTINE_CHECK_S = 2.0
STUCK_CHECKS_MAX = 2
"""The disk counts as hanging once more than this many routine checks in a row have seen no write complete.

A disk that is merely slow must not make the node unready, because all nodes' disks may be slow at the same time.
"""

_log = structlog.get_logger(__name__)


class LeadershipLogger(LeadershipObserver):
    """Logs when this node starts and stops leading."""

    @override
    def started_leading(self, epoch: int) -> None:
        _log.info("leading", epoch=epoch)

    @override
    def stopped_leading(self, epoch: int) -> None:
        _log.info("leading_ended", epoch=epoch)


@dataclass
class Health:
    """Determines whether this node is ready to serve clients, and the reasons if it is not."""

    log: ReplicatedLog
    applier: Applier
    enrolment: Enrolment
    gate: LevelGate
    can_reach: Callable[[str], bool]
    """A callback that returns True if requests can be forwarded to the node with the given id."""
    draining: bool = field(default=False, init=False)
    connecting: bool = field(default=False, init=False)
    """True just after the start, while the node is still waiting for its peers to connect."""
    stuck_checks: int = field(default=0, init=False)
    """The number of consecutive routine checks during which no disk write completed."""

    @property
    def ready(self) -> bool:
        return not self.reasons_not_ready()

    def reasons_not_ready(self) -> tuple[str, ...]:
        """Return a message for each reason why the node is not ready. The result is empty if the node is ready."""
        status = self.log.status
        lag_entries = status.commit_index - self.applier.applied_index
        gate_reason = self.gate.reason_closed()
        conditions = (
            (self.draining, "the node is shutting down"),
            (status.leader is None, "no leader is known"),
            (
                status.leader is not None and not self.can_reach(status.leader),
                "the leader cannot be reached at its peer address",
            ),
            (lag_entries > LAG_ENTRIES_MAX, f"{lag_entries} committed entries are not applied yet"),
            (self.stuck_checks > STUCK_CHECKS_MAX, "writes to the data disk hang"),
            (not self.enrolment.complete, "the cluster does not have this node's record yet"),
            (bool(gate_reason), gate_reason),
            (self.connecting, "the other nodes are still connecting"),
        )
        return tuple(reason for applies, reason in conditions if applies)


@dataclass
class NodeStatusBoard(PeerStatus):
    """Fetches the status of any member, including the hash of its state, and runs this node's health checks.

    Both work without a leader, and write nothing to the Raft log.
    """

    node_id: str
    status: Callable[[], NodeStatus]
    machine: Machine
    peers: PeerMesh
    log: Replica
    routine_failures: tuple[tuple[str, str], ...] = field(default=(), init=False)
    """The failures of the latest routine check, each as (what the node could not do, the peer's id or "")."""
    check_restart: Callable[[float], Awaitable[RestartFacts | None]] | None = field(default=None, init=False)
    """The callback that checks whether this node could restart, which is `RestartCheck.request_check`.

    It is None unless the node runs as its own process, with its own configuration files.
    """
    _synced: int = field(default=0, init=False)

    @override
    def local_status(self) -> NodeStatus:
        status = self.status()
        return replace(
            status,
            digest=self.machine.digest(),
            unknown_handlers=status.unknown_handlers[:HANDLERS_MAX],
            disabled_handlers=status.disabled_handlers[:HANDLERS_MAX],
            disabled_reasons=status.disabled_reasons[:HANDLERS_MAX],
        )

    @override
    async def fetch_status(self, member: MemberRecord, *, check_s: float = 0.0) -> NodeStatus:
        nodes = (self.node_id, *self.peers.connected) if check_s else ()
        if member.id != self.node_id:
            return (await self.peers.request_status(member.id, nodes, check_s)).to_status(member.id)
        if not check_s:
            return self.local_status()
        return await self.run_health_checks(self.local_status(), nodes, check_s)

    async def run_health_checks(
        self, status: NodeStatus, nodes: Iterable[str], check_s: float = CHECK_S_MAX
    ) -> NodeStatus:
        """Return `status` with the failures of the health checks, and with any problem that would prevent a restart."""
        vitals = self._check_disk_and_links(status, nodes, check_s)
        if self.check_restart is None:
            return await vitals
        status, restart = await asyncio.gather(vitals, self.check_restart(min(check_s, CHECK_S_MAX)))
        return replace(status, restart=restart)

    async def _check_disk_and_links(
        self, status: NodeStatus, nodes: Iterable[str], check_s: float = CHECK_S_MAX
    ) -> NodeStatus:
        """Check this node's disk and its links to `nodes`, and return `status` with the failures added.

        The check syncs a new record to the journal, and exchanges a large message with each node at both its Raft port
        and its peer port.
        """
        now_s = asyncio.get_running_loop().time
        peers = sorted({*nodes} - {self.node_id})
        number = int(now_s() / CHECK_STEP_S) + 1
        # All requests within one `CHECK_STEP_S` get the same `number`, and share one check. Wait until that interval
        # is over, so that the check starts after the last of them has arrived.
        await asyncio.sleep(CHECK_STEP_S)
        check_s = min(check_s, CHECK_S_MAX)
        until_s = now_s() + check_s
        while True:
            vitals = self.log.poll_health_check(number)
            answered = self.peers.check_links(number)
            self._synced = vitals.synced
            silent = [each for each in peers if min(vitals.answered.get(each, 0), answered.get(each, 0)) < number]
            failures = [(REACH, each) for each in silent]
            if self._synced < number:
                failures.append((f"sync a write to its data disk within {check_s:.2g} s", ""))
            if not failures or now_s() >= until_s:
                break
            await asyncio.sleep(CHECK_STEP_S)
        if vitals.is_full:
            failures.append(("write to its data disk, which has run out of space or inodes", ""))
        if vitals.is_starved:
            failures.append(("keep running: its process stalls repeatedly, probably for lack of CPU time", ""))
        return replace(status, failures=tuple(failures), storage_low=vitals.is_space_low)

    async def run_periodic_checks(self, health: Health) -> None:
        """Run the health checks periodically until cancelled, to keep readiness and the metrics up to date.

        Only peers that stay connected for a whole round are checked, because a peer that is starting or stopping has
        only some of its connections. Nodes that are down are covered by other alerts.
        """
        while True:
            synced = self._synced
            connected = self._connected_peers()
            await asyncio.sleep(ROUTINE_CHECK_S)
            status = await self._check_disk_and_links(self.status(), connected & self._connected_peers())
            gone = connected - self._connected_peers()
            self.routine_failures = tuple((what, peer) for what, peer in status.failures if peer not in gone)
            if self._synced == synced:
                health.stuck_checks += 1
            else:
                health.stuck_checks = 0

    def _connected_peers(self) -> frozenset[str]:
        """Return the ids of the peers that are connected at the Raft port, the peer port, or both."""
        return self.peers.connected | self.log.status.connected


class ClockWatch(ApplyListener):
    """Measures how fast cluster time advances compared with real time, while this node is the leader.

    `speed` is the median over the most recent intervals between samples. An outage stops the cluster clock by design
    (I7), but does not affect the median: no log entry is applied during an outage, so no sample is taken, and the whole
    outage falls into a single interval.
    """

    def __init__(self, leadership: Leadership, monotonic_ns: Callable[[], int]) -> None:
        self._leadership = leadership
        self._monotonic_ns = monotonic_ns
        self._epoch = 0
        self._readings: deque[tuple[int, int]] = deque(maxlen=CLOCK_SPANS + 1)
        """The most recent samples, each as (real time, cluster time) in milliseconds."""

    @override
    def on_progress(self) -> None:
        if self._epoch != self._leadership.epoch:
            self._epoch = self._leadership.epoch
            self._readings.clear()
        now_ms = self._monotonic_ns() // NS_PER_MS
        if not self._readings or now_ms - self._readings[-1][0] >= CLOCK_SPAN_MS:
            self._readings.append((now_ms, self._leadership.clock_ms()))

    @property
    def speed(self) -> float:
        """The ratio of cluster time to real time. It is 1.0 if this node does not lead, or has too few samples."""
        if not self._leadership.leading or len(self._readings) <= CLOCK_SPANS:
            return 1.0
        return median((end[1] - start[1]) / (end[0] - start[0]) for start, end in pairwise(self._readings))


# -- Warning of a lost majority ----------------------------------------------------------------------------------------

MAJORITY_POLL_S = 1.0
WARN_AFTER_MS = 5_000
"""How long a majority must be missing before the first warning. Ordinary elections and restarts take less time."""
WARN_AGAIN_MS = 60_000


class MajorityWatch:
    """Logs a warning with recovery advice every minute while the cluster has no majority, and logs when it is back.

    It runs on the node's main loop.
    """

    def __init__(
        self, *, node_id: str, status: Callable[[], LogStatus], data_dir: Path, monotonic_ns: Callable[[], int]
    ) -> None:
        self._node_id = node_id
        self._status = status
        self._data_dir = data_dir
        self._monotonic_ns = monotonic_ns
        self._no_majority_since_ns: int | None = None
        self._warned_ns: int | None = None

    async def run(self) -> None:
        """Check for a majority periodically, until cancelled."""
        while True:
            self.check_majority()
            await sleep_in_step(MAJORITY_POLL_S)

    def check_majority(self) -> None:
        """Check once whether there is a majority, and log a warning or the recovery if that is due."""
        now_ns = self._monotonic_ns()
        missing = self._find_missing_voters()
        if not missing:
            if self._warned_ns is not None:
                _log.info("majority_found_again", without_it_ms=self._elapsed_ms(self._no_majority_since_ns, now_ns))
            self._no_majority_since_ns = self._warned_ns = None
            return
        if self._no_majority_since_ns is None:
            self._no_majority_since_ns = now_ns
        warned_lately = self._warned_ns is not None and self._elapsed_ms(self._warned_ns, now_ns) < WARN_AGAIN_MS
        if self._elapsed_ms(self._no_majority_since_ns, now_ns) >= WARN_AFTER_MS and not warned_lately:
            self._warned_ns = now_ns
            self._log_no_majority(missing)

    def _find_missing_voters(self) -> list[str]:
        """Return the ids of the disconnected voters if there is neither a leader nor a connected majority, else `[]`.

        The result is always empty on a non-voter. Such a node is joining or was removed, which is logged elsewhere.
        """
        status = self._status()
        if self._node_id not in status.voters:
            return []
        connected = (status.connected | {self._node_id}) & status.voters
        if status.leader is not None or len(connected) * 2 > len(status.voters):
            return []
        return sorted(status.voters - connected)

    def _log_no_majority(self, missing: list[str]) -> None:
        voters = len(self._status().voters)
        needed = voters // 2 + 1
        restore = format_inline(PROGRAM, "snapshot", "restore", *flag_words("--from", str(self._data_dir)))
        _log.warning(
            "no_majority",
            not_connected=missing,
            needed=needed,
            of=voters,
            what_to_do=(
                f"start the other nodes with their own data folders: {needed} nodes must be up. Only if too many of"
                " their disks are lost for that, stop this node, and see"
                f" {restore} (docs/operations/disaster-recovery.md). Never bootstrap them,"
                " because that would create another cluster"
            ),
        )

    @staticmethod
    def _elapsed_ms(began_ns: int | None, now_ns: int) -> int:
        return 0 if began_ns is None else (now_ns - began_ns) // NS_PER_MS
