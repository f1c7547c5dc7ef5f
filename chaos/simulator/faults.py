"""Faults for simulated nodes that run the full server, in addition to the Raft-only faults of `raft.faults`.

This module also records the periods in which no node could reach a majority, for the check of cluster time.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.nodes import node_of
from garbagetruck.chaos.simulator.raft.faults import KINDS, Faults, Kind
from garbagetruck.chaos.simulator.raft.host import DRIFT_PPM_MAX, Host
from garbagetruck.chaos.simulator.remote_storage import REMOTE_STORAGE
from garbagetruck.chaos.simulator.store import STORE

RESTART_MS = 300
OUTAGE_MS = (2_000, 4_400, 6_000, 10_000)
MULTI_NODE_FAULTS = (
    "cut",
    "one_way",
    "cut_pair",
    "split",
    "flap",
    "reset",
    "slow_link",
    "hand_over",
    "stall_leader",
    "slow_disk",
    "slow_disks",
    "power_of_slow",
    "power_in_election",
)
"""The faults that are not injected into a single-node cluster.

Most need a second node. Disk stalls are excluded because a single node's Raft thread blocks until its disk has written,
and a simulated thread cannot block.
"""
FLAP_MS = (50, 200, 700)
LATE_MS = (20, 150, 400)
JUMPS_MS = (-86_400_000, -3_000, 3_000, 86_400_000)


class ClusterFaults(Faults):
    """Injects faults into a simulated cluster whose nodes run the full server, and not only Raft.

    Storage faults are included only if `has_storage` is set, and those in `MULTI_NODE_FAULTS` only if there are several
    nodes.
    """

    def __init__(self, *, has_storage: bool, **options: Any) -> None:
        super().__init__(more=(*_NODE_FAULTS, *_STORAGE_FAULTS), never_calm=True, **options)
        left_out: list[str] = []
        if not has_storage:
            left_out += STORAGE_FAULT_NAMES
        if len(self._hosts) <= 1:
            left_out += MULTI_NODE_FAULTS
        self._kinds = [each for each in self._kinds if each.__name__ not in left_out]
        self._no_majority_since_ns: int | None = None
        self._rests_until_ns = 0
        self.windows: list[tuple[int, int]] = []
        """The periods, as (start, end) in nanoseconds, in which the cluster could not accept any renewal."""

    # --- kinds -------------------------------------------------------------------------------------------------------

    def stall_main(self, host: Host, last_ms: int) -> None:
        """Stall the node's main loop, while its Raft thread keeps running."""
        node = node_of(host)
        if node is None or node.main.stalled:
            return
        epoch = node.leadership.epoch
        since_ns = self._world.now_ns
        node.main.stall(stalled=True)

        def end_stall() -> None:
            node.main.stall(stalled=False)
            others = (node_of(each) for each in self._hosts)
            no_later_term = all(other is None or other.replica.status.term <= epoch for other in others)
            is_still_running = host.is_up and host.node is node
            if is_still_running and epoch and no_later_term and self._oracle().term_max <= epoch:
                # The stalled leader served no client, so record this period like one in which there was no majority.
                self.windows.append((since_ns, self._world.now_ns))

        self._call_after_ms(last_ms, end_stall)

    def clock_rate(self, host: Host, last_ms: int) -> None:
        """Set the host's clock drift to one extreme of the allowed range, and after `last_ms` to the other extreme."""
        drift_ppm = self._random.choice((-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
        host.clock.set_drift(drift_ppm)
        self._call_after_ms(last_ms, lambda: host.clock.set_drift(-drift_ppm))

    def flap(self, host: Host, last_ms: int) -> None:
        """Isolate and reconnect the host repeatedly."""
        apart_ms = min(self._random.choice(FLAP_MS), last_ms)
        self._isolate(host.name, apart_ms)
        if last_ms > 2 * apart_ms:
            self._call_after_ms(2 * apart_ms, lambda: self.flap(host, last_ms - 2 * apart_ms))

    def slow_link(self, host: Host, last_ms: int) -> None:
        """Add latency to the link between the host and one other host, in one direction or both."""
        other = self._random.choice([each for each in self._hosts if each is not host])
        directions = self._random.choice((1, 2))
        links = [(host.name, other.name), (other.name, host.name)][:directions]
        self._network.conditions.late_ms.update(dict.fromkeys(links, self._random.choice(LATE_MS)))
        self._call_after_ms(last_ms, lambda: [self._network.conditions.late_ms.pop(link, None) for link in links])

    def wall_jump(self, host: Host, last_ms: int) -> None:
        """Set the host's wall clock to a wrong time, and correct it after `last_ms`."""
        host.wall_ahead_ms = self._random.choice(JUMPS_MS)
        self._call_after_ms(last_ms, partial(setattr, host, "wall_ahead_ms", 0))

    def no_majority(self, host: Host, last_ms: int) -> None:
        """Kill, power off or pause a majority of the nodes, usually for longer than a TTL."""
        del host, last_ms
        if self._world.now_ns < self._rests_until_ns:
            return
        count = len(self._hosts)
        last_ms = self._random.choice(OUTAGE_MS)
        self._rests_until_ns = self._world.now_ns + (last_ms + OUTAGE_MS[0]) * NS_PER_MS
        stop = self._random.choice((Host.kill, Host.cut_power, Host.pause))
        for each in self._random.sample(self._hosts, self._random.randint(count // 2 + 1, count)):
            stop(each)
            self._call_after_ms(last_ms, each.resume)
            self._call_after_ms(last_ms, each.start)

    def restarts(self, host: Host, last_ms: int) -> None:
        """Kill and restart all nodes, one after the other."""
        del host
        each_ms = last_ms // len(self._hosts)
        for position, each in enumerate(self._hosts):
            self._call_after_ms(position * each_ms, each.kill)
            self._call_after_ms(position * each_ms + each_ms // 2, each.start)

    def no_store(self, host: Host, last_ms: int) -> None:
        """Make the object store unreachable for all nodes."""
        del host
        self._isolate(STORE, last_ms)

    def no_depot(self, host: Host, last_ms: int) -> None:
        """Make the backup storage unreachable for all nodes, or only for this host."""
        names = [each.name for each in self._hosts] if self._random.happens(0.7) else [host.name]
        self._isolate(REMOTE_STORAGE, last_ms, names)

    def kill_leader_between_cleanup_steps(self) -> None:
        """Kill and restart the leader, to force an election between two steps of a multi-step cleanup."""
        for host in filter(self._is_leader, self._hosts):
            self._world.note(f"fault kill_at_step, at {host.name}")
            self.bitten["kill_at_step"] += 1
            host.kill()
            self._call_after_ms(RESTART_MS, host.start)
        self.record_majority_change()

    # --- majorities --------------------------------------------------------------------------------------------------

    @override
    def _inject(self, host: Host, last_ms: int) -> None:
        super()._inject(host, last_ms)
        self.record_majority_change()

    @override
    def _call_after_ms(self, last_ms: int, end: Callable[[], object]) -> None:
        def end_fault_and_record_majority() -> None:
            end()
            self.record_majority_change()

        super()._call_after_ms(last_ms, end_fault_and_record_majority)

    @override
    def _heal(self) -> None:
        super()._heal()
        for host in self._hosts:
            node = node_of(host)
            if node is not None:
                node.main.stall(stalled=False)
        self.record_majority_change()

    def record_majority_change(self) -> None:
        """Record the start or end of a period without a majority. Call this whenever a majority may have changed."""
        now_ns = self._world.now_ns
        if self._has_majority():
            if self._no_majority_since_ns is not None:
                self.windows.append((self._no_majority_since_ns, now_ns))
            self._no_majority_since_ns = None
        elif self._no_majority_since_ns is None:
            self._no_majority_since_ns = now_ns

    def _has_majority(self) -> bool:
        """Return True if some running node is connected to a majority of nodes with working disks, counting itself."""
        up = [host for host in self._hosts if host.is_up]
        return any(sum(map(partial(self._can_replicate_to, host), up)) * 2 > len(self._hosts) for host in up)

    def _can_replicate_to(self, host: Host, other: Host) -> bool:
        """Return True if messages pass both ways between the two hosts, and the disk of `other` is not stalled."""
        passes = self._network.can_reach
        linked = other is host or (passes(host.name, other.name) and passes(other.name, host.name))
        return linked and not other.speed.is_stalled


_NODE_FAULTS: tuple[Kind, ...] = (
    ClusterFaults.stall_main,
    ClusterFaults.stall_main,
    ClusterFaults.clock_rate,
    ClusterFaults.flap,
    ClusterFaults.slow_link,
    ClusterFaults.no_majority,
    ClusterFaults.restarts,
    ClusterFaults.no_store,
)
_STORAGE_FAULTS: tuple[Kind, ...] = (
    ClusterFaults.no_depot,
    ClusterFaults.no_depot,
    ClusterFaults.wall_jump,
)
STORAGE_FAULT_NAMES = tuple(each.__name__ for each in _STORAGE_FAULTS)
CLUSTER_FAULT_NAMES = tuple(dict.fromkeys(each.__name__ for each in (*KINDS, *_NODE_FAULTS, *_STORAGE_FAULTS)))
