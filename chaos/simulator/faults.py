"""Faults of whole nodes, in addition to `raft.faults`. Also records when no node could reach a majority."""

from collections.abc import Callable
from functools import partial
from typing import Any

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.nodes import node_of
from garbagetruck.chaos.simulator.raft.faults import KINDS, Faults, Kind
from garbagetruck.chaos.simulator.raft.host import DRIFT_PPM_MAX, Host
from garbagetruck.chaos.simulator.remote_storage import REMOTE_STORAGE
from garbagetruck.chaos.simulator.store import STORE

RESTART_MS = 300
OUTAGE_MS = (2_000, 4_400, 6_000, 10_000)
OF_PEERS = (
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
"""A lone node has none of these. Its Raft thread blocks until its disk has written, which a simulated thread cannot."""
FLAP_MS = (50, 200, 700)
LATE_MS = (20, 150, 400)
JUMPS_MS = (-86_400_000, -3_000, 3_000, 86_400_000)


class ClusterFaults(Faults):
    """It has the kinds of the storage only with `has_storage`, and those of `OF_PEERS` only with several nodes."""

    def __init__(self, *, has_storage: bool, **options: Any) -> None:
        super().__init__(more=(*_MORE, *_OF_THE_STORAGE), never_calm=True, **options)
        left_out = (*(() if has_storage else OF_THE_STORAGE), *(() if len(self._hosts) > 1 else OF_PEERS))
        self._kinds = [each for each in self._kinds if each.__name__ not in left_out]
        self._no_majority_since_ns: int | None = None
        self._rests_until_ns = 0
        self.windows: list[tuple[int, int]] = []
        """(from, to) between which no renewal could be accepted."""

    # --- kinds ------------------------------------------------------------------------------------------------------

    def stall_main(self, host: Host, last_ms: int) -> None:
        """The main loop hangs; the Raft thread goes on."""
        node = node_of(host)
        if node is None or node.main.stalled:
            return
        epoch = node.leadership.epoch
        since_ns = self._world.now_ns
        node.main.stall(stalled=True)

        def go_on() -> None:
            node.main.stall(stalled=False)
            others = (node_of(each) for each in self._hosts)
            alone = all(other is None or other.replica.status.term <= epoch for other in others)
            if host.is_up and host.node is node and epoch and alone and self._oracle().term_max <= epoch:
                # The node led throughout and served no client. For renewals that equals having no majority.
                self.windows.append((since_ns, self._world.now_ns))

        self._end_after(last_ms, go_on)

    def clock_rate(self, host: Host, last_ms: int) -> None:
        """Set the clock to one extreme of the allowed drift, and then to the other."""
        drift_ppm = self._random.choice((-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
        host.clock.set_drift(drift_ppm)
        self._end_after(last_ms, lambda: host.clock.set_drift(-drift_ppm))

    def flap(self, host: Host, last_ms: int) -> None:
        """Isolate and reconnect the host repeatedly."""
        apart_ms = min(self._random.choice(FLAP_MS), last_ms)
        self._isolate(host.name, apart_ms)
        if last_ms > 2 * apart_ms:
            self._end_after(2 * apart_ms, lambda: self.flap(host, last_ms - 2 * apart_ms))

    def slow_link(self, host: Host, last_ms: int) -> None:
        """Delay one link, in one direction or both."""
        other = self._random.choice([each for each in self._hosts if each is not host])
        links = [(host.name, other.name), (other.name, host.name)][: self._random.choice((1, 2))]
        self._network.conditions.late_ms.update(dict.fromkeys(links, self._random.choice(LATE_MS)))
        self._end_after(last_ms, lambda: [self._network.conditions.late_ms.pop(link, None) for link in links])

    def wall_jump(self, host: Host, last_ms: int) -> None:
        """Set a wrong date, and correct it later."""
        host.wall_ahead_ms = self._random.choice(JUMPS_MS)
        self._end_after(last_ms, partial(setattr, host, "wall_ahead_ms", 0))

    def no_majority(self, host: Host, last_ms: int) -> None:
        """All nodes, or a majority, are killed, lose power or are stopped, mostly for longer than a TTL."""
        del host, last_ms
        if self._world.now_ns < self._rests_until_ns:
            return
        count = len(self._hosts)
        last_ms = self._random.choice(OUTAGE_MS)
        self._rests_until_ns = self._world.now_ns + (last_ms + OUTAGE_MS[0]) * NS_PER_MS
        stop = self._random.choice((Host.kill, Host.pull_plug, Host.pause))
        for each in self._random.sample(self._hosts, self._random.randint(count // 2 + 1, count)):
            stop(each)
            self._end_after(last_ms, each.resume)
            self._end_after(last_ms, each.start)

    def restarts(self, host: Host, last_ms: int) -> None:
        """One node after the other is killed and started."""
        del host
        each_ms = last_ms // len(self._hosts)
        for position, each in enumerate(self._hosts):
            self._end_after(position * each_ms, each.kill)
            self._end_after(position * each_ms + each_ms // 2, each.start)

    def no_store(self, host: Host, last_ms: int) -> None:
        del host
        self._isolate(STORE, last_ms)

    def no_depot(self, host: Host, last_ms: int) -> None:
        """The storage outside the nodes is out of reach of all of them, or of one."""
        names = [each.name for each in self._hosts] if self._random.happens(0.7) else [host.name]
        self._isolate(REMOTE_STORAGE, last_ms, names)

    def kill_leader_at_step(self) -> None:
        """Force an election between two steps of a list of cleanups."""
        for host in filter(self._is_leader, self._hosts):
            self._world.note(f"fault kill_at_step, at {host.name}")
            self.bitten["kill_at_step"] += 1
            host.kill()
            self._end_after(RESTART_MS, host.start)
        self.watch()

    # --- majorities -------------------------------------------------------------------------------------------------

    @override
    def _strike(self, host: Host, last_ms: int) -> None:
        super()._strike(host, last_ms)
        self.watch()

    @override
    def _end_after(self, last_ms: int, end: Callable[[], object]) -> None:
        def ended() -> None:
            end()
            self.watch()

        super()._end_after(last_ms, ended)

    @override
    def _heal(self) -> None:
        super()._heal()
        for host in self._hosts:
            node = node_of(host)
            if node is not None:
                node.main.stall(stalled=False)
        self.watch()

    def watch(self) -> None:
        """Call it whenever a majority may have come back."""
        now_ns = self._world.now_ns
        if self._majority():
            if self._no_majority_since_ns is not None:
                self.windows.append((self._no_majority_since_ns, now_ns))
            self._no_majority_since_ns = None
        elif self._no_majority_since_ns is None:
            self._no_majority_since_ns = now_ns

    def _majority(self) -> bool:
        """Whether some node could hear, and be heard by, a majority whose disks work, itself included."""
        up = [host for host in self._hosts if host.is_up]
        return any(sum(map(partial(self._hears, host), up)) * 2 > len(self._hosts) for host in up)

    def _hears(self, host: Host, other: Host) -> bool:
        passes = self._network.passes
        linked = other is host or (passes(host.name, other.name) and passes(other.name, host.name))
        return linked and not other.speed.is_stalled


_MORE: tuple[Kind, ...] = (
    ClusterFaults.stall_main,
    ClusterFaults.stall_main,
    ClusterFaults.clock_rate,
    ClusterFaults.flap,
    ClusterFaults.slow_link,
    ClusterFaults.no_majority,
    ClusterFaults.restarts,
    ClusterFaults.no_store,
)
_OF_THE_STORAGE: tuple[Kind, ...] = (
    ClusterFaults.no_depot,
    ClusterFaults.no_depot,
    ClusterFaults.wall_jump,
)
OF_THE_STORAGE = tuple(each.__name__ for each in _OF_THE_STORAGE)
OF_THE_CLUSTER = tuple(dict.fromkeys(each.__name__ for each in (*KINDS, *_MORE, *_OF_THE_STORAGE)))
