"""A node's health: its readiness, its checks, its status for others, its clock's speed, and a lost majority.

Apart from the checks, everything here only reads the node's state, from memory.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import median

import structlog
from typing_extensions import override

from garbagetruck.base.quorum import LAG_ENTRIES_MAX
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.gateway import PeerStatus
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import MemberRecord
from garbagetruck.cluster.members.membership import Enrolment
from garbagetruck.cluster.raft.log import LogStatus, ReplicatedLog
from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.cluster.replication.applier import Applier, ApplyListener
from garbagetruck.cluster.replication.leadership import Leadership, LeadershipObserver
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.status import REACH, NodeStatus, RestartFacts

HANDLERS_MAX = 100
"""A status that is sent lists at most this many handlers of each kind."""
CLOCK_SPAN_MS = 5_000
CLOCK_SPANS = 7
CHECK_S_MAX = 0.5
CHECK_STEP_S = 0.02
"""Calls within one step share their record and messages, which bounds what a flood of calls costs."""
ROUTINE_CHECK_S = 2.0
STUCK_CHECKS_MAX = 2
"""A disk hangs if it syncs nothing during more routine checks. All disks may be slow at once, and must stay ready."""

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
    """Whether this node can answer clients now, and why not."""

    log: ReplicatedLog
    applier: Applier
    enrolment: Enrolment
    can_reach: Callable[[str], bool]
    """Whether requests can be forwarded to the given node."""
    draining: bool = field(default=False, init=False)
    connecting: bool = field(default=False, init=False)
    """The node has just started, and some peers have not had the time to connect."""
    stuck_checks: int = field(default=0, init=False)

    @property
    def ready(self) -> bool:
        return not self.reasons_not_ready()

    def reasons_not_ready(self) -> tuple[str, ...]:
        """What keeps the node from being ready, as sentences; empty when nothing does."""
        status = self.log.status
        lag_entries = status.commit_index - self.applier.applied_index
        found = (
            (self.draining, "the node is shutting down"),
            (status.leader is None, "no leader is known"),
            (
                status.leader is not None and not self.can_reach(status.leader),
                f"the leader, {status.leader}, cannot be reached at its peer address",
            ),
            (lag_entries > LAG_ENTRIES_MAX, f"{lag_entries} committed entries are not applied yet"),
            (self.stuck_checks > STUCK_CHECKS_MAX, "writes to the data disk hang"),
            (not self.enrolment.complete, "the cluster does not have this node's record yet"),
            (self.connecting, "the other nodes are still connecting"),
        )
        return tuple(reason for applies, reason in found if applies)


@dataclass
class NodeStatusBoard(PeerStatus):
    """The status of any member, with its digest, and this node's checks. They need no leader and no log entry."""

    node_id: str
    status: Callable[[], NodeStatus]
    machine: Machine
    peers: PeerMesh
    log: Replica
    routine_failures: tuple[tuple[str, str], ...] = field(default=(), init=False)
    check_restart: Callable[[float], Awaitable[RestartFacts | None]] | None = field(default=None, init=False)
    """`RestartCheck.facts`, in a node that has a process and files of its own."""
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
            return (await self.peers.ask_status(member.id, nodes, check_s)).status(member.id)
        return await self.checked(self.local_status(), nodes, check_s) if check_s else self.local_status()

    async def checked(self, status: NodeStatus, nodes: Iterable[str], check_s: float = CHECK_S_MAX) -> NodeStatus:
        """Add to the status what fails now, and what would fail at a restart."""
        vitals = self._check_vitals(status, nodes, check_s)
        if self.check_restart is None:
            return await vitals
        status, restart = await asyncio.gather(vitals, self.check_restart(min(check_s, CHECK_S_MAX)))
        return replace(status, restart=restart)

    async def _check_vitals(self, status: NodeStatus, nodes: Iterable[str], check_s: float = CHECK_S_MAX) -> NodeStatus:
        """Sync a new record, and exchange a large message at both ports with each of `nodes`. Add what fails."""
        now_s = asyncio.get_running_loop().time
        peers = sorted({*nodes} - {self.node_id})
        number = int(now_s() / CHECK_STEP_S) + 1
        await asyncio.sleep(CHECK_STEP_S)  # so all calls that share a number have begun before its check does
        until_s = now_s() + (check_s := min(check_s, CHECK_S_MAX))
        while True:
            vitals = self.log.check(number)
            answered = self.peers.check_links(number)
            self._synced = vitals.synced
            silent = [each for each in peers if min(vitals.answered.get(each, 0), answered.get(each, 0)) < number]
            failures = [(REACH, each) for each in silent]
            failures += (
                ("store the latest entry", each) for each, at in vitals.matched.items() if at < status.last_index
            )
            if self._synced < number:
                failures.append((f"sync a write to its data disk within {check_s:.2g} s", ""))
            if not failures or now_s() >= until_s:
                break
            await asyncio.sleep(CHECK_STEP_S)
        if vitals.is_full:
            failures.append(("find room or a free inode on its data disk", ""))
        if vitals.is_starved:
            failures.append(("keep running: it stands still again and again, as if it lacked processor time", ""))
        return replace(status, failures=tuple(failures), storage_low=vitals.is_space_low)

    async def check_routinely(self, health: Health) -> None:
        """For readiness and the metrics, until cancelled. A node that is down is left to other alerts.

        A peer that starts or stops has only some of its connections, so it counts once it has stayed for a whole round.
        """
        while True:
            synced = self._synced
            connected = self._connected()
            await asyncio.sleep(ROUTINE_CHECK_S)
            status = await self._check_vitals(self.status(), connected & self._connected())
            gone = connected - self._connected()
            self.routine_failures = tuple((what, peer) for what, peer in status.failures if peer not in gone)
            health.stuck_checks = health.stuck_checks + 1 if self._synced == synced else 0

    def _connected(self) -> frozenset[str]:
        """The peers that are connected at either port."""
        return self.peers.connected | self.log.status.connected


class ClockWatch(ApplyListener):
    """Compares cluster time with real time while this node leads.

    `speed` is the median of the latest spans. An outage stops the clock by design (I7), and does not count: nothing is
    applied meanwhile, so it falls into one span.
    """

    def __init__(self, leadership: Leadership, monotonic_ns: Callable[[], int]) -> None:
        self._leadership = leadership
        self._monotonic_ns = monotonic_ns
        self._epoch = 0
        self._readings: deque[tuple[int, int]] = deque(maxlen=CLOCK_SPANS + 1)
        """(real time, cluster time), in milliseconds."""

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
        if not self._leadership.leading or len(self._readings) <= CLOCK_SPANS:
            return 1.0
        return median((end[1] - start[1]) / (end[0] - start[0]) for start, end in pairwise(self._readings))


# -- Warning of a lost majority ----------------------------------------------------------------------------------------

LOOK_S = 1.0
WARN_AFTER_MS = 5_000
"""The wait before the first warning. Ordinary elections and restarts take less."""
WARN_AGAIN_MS = 60_000


class MajorityWatch:
    """Logs a warning with remedies every minute while there is no majority, and its return. Runs on the main loop."""

    def __init__(
        self, *, node_id: str, status: Callable[[], LogStatus], data_dir: Path, monotonic_ns: Callable[[], int]
    ) -> None:
        self._node_id = node_id
        self._status = status
        self._data_dir = data_dir
        self._monotonic_ns = monotonic_ns
        self._alone_since_ns: int | None = None
        self._warned_ns: int | None = None

    async def run(self) -> None:
        """Check for as long as the node serves."""
        while True:
            self.look()
            await asyncio.sleep(LOOK_S)

    def look(self) -> None:
        """Check once."""
        now_ns = self._monotonic_ns()
        missing = self._missing()
        if not missing:
            if self._warned_ns is not None:
                _log.info("majority_found_again", without_it_ms=self._since(self._alone_since_ns, now_ns))
            self._alone_since_ns = self._warned_ns = None
            return
        if self._alone_since_ns is None:
            self._alone_since_ns = now_ns
        warned_lately = self._warned_ns is not None and self._since(self._warned_ns, now_ns) < WARN_AGAIN_MS
        if self._since(self._alone_since_ns, now_ns) >= WARN_AFTER_MS and not warned_lately:
            self._warned_ns = now_ns
            self._warn(missing)

    def _missing(self) -> list[str]:
        """The disconnected voters, if there is neither a leader nor a connected majority; else empty.

        A non-voter reports nothing. It is joining or was removed, and logs that elsewhere.
        """
        status = self._status()
        if self._node_id not in status.voters:
            return []
        connected = (status.connected | {self._node_id}) & status.voters
        if status.leader is not None or len(connected) * 2 > len(status.voters):
            return []
        return sorted(status.voters - connected)

    def _warn(self, missing: list[str]) -> None:
        voters = len(self._status().voters)
        needed = voters // 2 + 1
        _log.warning(
            "no_majority",
            not_connected=missing,
            needed=needed,
            of=voters,
            what_to_do=(
                f"start the others with their own data folders: {needed} nodes must be up. Only if so many of their disks"
                f" are lost that this is impossible: stop this node, and see `garbagetruck snapshot restore --from"
                f" {self._data_dir}` (docs/operations/disaster-recovery.md). Never bootstrap them:"
                " that would be another cluster"
            ),
        )

    @staticmethod
    def _since(began_ns: int | None, now_ns: int) -> int:
        return 0 if began_ns is None else (now_ns - began_ns) // NS_PER_MS
