"""The seeded schedule of host and network faults. Each episode begins, lasts and ends; at the end all is healed.

In a *storm* episodes overlap. In a *calm* run they hit one node at a time, so their effect has a bound: a follower's
fault and return change the term at most once, and a leader's only as often as an election may be repeated.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.raft.host import DISK_ERRORS, Host
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.raft.log import Role

EPISODES = (5, 12)
LAST_MS = (50, 300, 800, 2_000, 4_000)
FIRST_MS = 1_500
REST_MS = 2_500
"""The pause between two episodes of a calm run."""
TERMS_AFTER_FOLLOWER = 1
TERMS_AFTER_LEADER = 3

Kind = Callable[[Any, Host, int], None]
"""Takes the `Faults`, the affected host, and the duration in milliseconds."""


class Faults:
    """Runs outside all processes. `only` names the kinds to draw from (empty: all), and `more` adds kinds."""

    def __init__(
        self,
        *,
        world: World,
        network: Network,
        hosts: Sequence[Host],
        oracle: Callable[[], RaftOracle],
        only: Sequence[str] = (),
        never_calm: bool = False,
        more: Sequence[Kind] = (),
    ) -> None:
        self._world = world
        self._network = network
        self._hosts = hosts
        self._oracle = oracle
        self._random = world.random("faults")
        can_be_calm = not only or any(kind.__name__ in only for kind in _ALONE)
        self.calm = self._random.happens(0.34) and can_be_calm and not never_calm
        known = {kind.__name__: kind for kind in (*KINDS, *more)}
        if not known.keys() >= set(only):
            raise ValueError(f"unknown kinds of faults in {', '.join(only)}; known are {', '.join(sorted(known))}")
        kinds = _ALONE if self.calm else (*KINDS, *more)
        self._kinds = [kind for kind in kinds if not only or kind.__name__ in only]
        self.bitten: Counter[str] = Counter()

    def schedule(self, until_ms: int) -> None:
        """Spread episodes over the time until everything is healed."""
        self._world.after(until_ms * NS_PER_MS, self._heal)
        if not self._kinds:
            return
        if self.calm:
            at_ms = FIRST_MS
            while at_ms < until_ms - 500:
                last_ms = min(self._random.choice(LAST_MS), until_ms - at_ms)
                self._world.after(at_ms * NS_PER_MS, partial(self._begin_alone, last_ms))
                at_ms += last_ms + REST_MS
            return
        for _ in range(self._random.randint(*EPISODES)):
            at_ms = self._random.randrange(FIRST_MS, until_ms - 500)
            last_ms = min(self._random.choice(LAST_MS), until_ms - at_ms)
            self._world.after(at_ms * NS_PER_MS, partial(self._begin, last_ms))

    def _begin_alone(self, last_ms: int) -> None:
        host = self._choose_host()
        led = self._is_leader(host)
        before = self._oracle().term_max
        others = [each for each in self._hosts if each is not host]
        running = [each.node for each in others if each.is_up]
        self._strike(host, last_ms)

        def judge() -> None:
            if len(running) < len(others) or running != [each.node for each in others]:
                return  # one that was to end at its next step has done so long after its own episode
            allowed = TERMS_AFTER_LEADER if led else TERMS_AFTER_FOLLOWER
            if before and self._oracle().term_max - before > allowed:
                what = "the leader's" if led else "one follower's"
                self._world.fail(f"terms: {what} trouble raised it from {before} to {self._oracle().term_max}")

        self._world.after((last_ms + REST_MS - 1) * NS_PER_MS, judge)

    def _begin(self, last_ms: int) -> None:
        self._strike(self._choose_host(), last_ms)

    def _strike(self, host: Host, last_ms: int) -> None:
        kind = self._random.choice(self._kinds)
        name = kind.__name__
        self._world.note(f"fault {name} for {last_ms} ms, at {host.name}")
        self.bitten[name] += 1
        kind(self, host, last_ms)

    def _end_after(self, last_ms: int, end: Callable[[], object]) -> None:
        self._world.after(last_ms * NS_PER_MS, end)

    def _heal(self) -> None:
        self._world.note("everything is healed")
        self._network.heal()
        for host in self._hosts:
            host.mend()

    # --- choosing hosts -----------------------------------------------------------------------------------------------

    @staticmethod
    def _is_leader(host: Host) -> bool:
        return host.node is not None and host.node.role is Role.LEADER

    def _choose_host(self) -> Host:
        """Choose the leader half of the time, and otherwise any host."""
        leaders = [host for host in self._hosts if self._is_leader(host)]
        return leaders[0] if leaders and self._random.happens(0.5) else self._random.choice(self._hosts)

    def _minority_or_all(self, host: Host) -> list[Host]:
        """Choose this host, and one or all of the others."""
        others = [each for each in self._hosts if each is not host]
        return [host, *self._random.sample(others, self._random.choice((min(1, len(others)), len(others))))]

    def _restart_after(self, last_ms: int, hosts: Sequence[Host]) -> None:
        """Restart the hosts in random order, sometimes nearly at once."""
        spread_ms = self._random.choice((1, 200, 2_500))
        for host in hosts:
            self._end_after(last_ms + self._random.randrange(spread_ms), host.start)

    # --- on one node ------------------------------------------------------------------------------------------------

    def kill(self, host: Host, last_ms: int) -> None:
        host.kill()
        self._restart_after(last_ms, [host])

    def power(self, host: Host, last_ms: int) -> None:
        host.pull_plug()
        self._restart_after(last_ms, [host])

    def power_step(self, host: Host, last_ms: int) -> None:
        """Lose power or die at one of the next disk operations, even during a start."""
        host.end_at_next_step(kill_only=self._random.happens(0.3))
        self._restart_after(last_ms, [host])

    def power_at_start(self, host: Host, last_ms: int) -> None:
        """Lose power, and fail again during the restart."""
        host.pull_plug()

        def start() -> None:
            host.start()
            host.end_at_next_step(kill_only=self._random.happens(0.3))

        self._end_after(last_ms // 2, start)
        self._restart_after(last_ms, [host])

    def pause(self, host: Host, last_ms: int) -> None:
        host.pause()
        self._end_after(last_ms, host.resume)

    def stall(self, host: Host, last_ms: int) -> None:
        host.stall(stalled=True)
        self._end_after(last_ms, lambda: host.stall(stalled=False))

    def slow_disk(self, host: Host, last_ms: int) -> None:
        host.speed.is_stalled = True
        self._end_after(last_ms, host.speed.go_on)

    def disk_error(self, host: Host, last_ms: int) -> None:
        """The node has to end. The disk works again when it is started."""
        host.fail_disk(self._random.choice(DISK_ERRORS))

        def replace() -> None:
            host.disk.fault = lambda _operation, _path: None
            host.start()

        self._end_after(last_ms, replace)

    def cut(self, host: Host, last_ms: int) -> None:
        self._isolate(host.name, last_ms)

    def one_way(self, host: Host, last_ms: int) -> None:
        inbound = self._random.happens(0.5)
        self._isolate(host.name, last_ms, inbound=inbound, outbound=not inbound)

    def _isolate(self, name: str, last_ms: int, others: list[str] | None = None, **directions: bool) -> None:
        before = set(self._network.conditions.cut)
        self._network.isolate(name, others or [each.name for each in self._hosts], **directions)
        self._mend_after(last_ms, before)

    def cut_pair(self, host: Host, last_ms: int) -> None:
        """Two nodes lose each other, and both keep the third."""
        other = self._random.choice([each for each in self._hosts if each is not host])
        self._isolate(host.name, last_ms, [other.name])

    def _mend_after(self, last_ms: int, before: set[tuple[str, str]]) -> None:
        new = self._network.conditions.cut - before
        self._end_after(last_ms, lambda: self._network.conditions.cut.difference_update(new))

    def reset(self, host: Host, last_ms: int) -> None:
        """Connections break, some at one end only, again and again."""
        for end in host.ends:
            if self._random.happens(0.5):
                end.reset()
            if self._random.happens(0.7):
                end.other.reset()
        if last_ms > REST_MS // 10:
            self._end_after(REST_MS // 10, lambda: self.reset(host, last_ms - REST_MS // 10))

    def hand_over(self, host: Host, last_ms: int) -> None:
        del last_ms
        if host.node is not None and not host.is_paused:
            host.node.main.loop.start(host.node.hand_over())

    # --- on several -------------------------------------------------------------------------------------------------

    def power_of_many(self, host: Host, last_ms: int) -> None:
        many = self._minority_or_all(host)
        for each in many:
            each.pull_plug()
        self._restart_after(last_ms, many)

    def kill_many(self, host: Host, last_ms: int) -> None:
        many = self._minority_or_all(host)
        for each in many:
            each.kill()
        self._restart_after(last_ms, many)

    def slow_disks(self, host: Host, last_ms: int) -> None:
        """Stall the disks of several hosts."""
        many = self._minority_or_all(host)
        for each in many:
            each.speed.is_stalled = True
        self._end_after(last_ms, _for_each(many, lambda each: each.speed.go_on()))

    def power_of_slow(self, host: Host, last_ms: int) -> None:
        """Stall several disks, then lose power with their pending writes. The first host stays down longest."""
        slow = self._minority_or_all(host)
        dark = self._minority_or_all(host)
        slow = self._random.choice((slow, slow[1:]))
        for each in slow:
            each.speed.is_stalled = True
        self._end_after(min(last_ms, 100), _for_each(dark, Host.pull_plug))
        self._end_after(min(last_ms, 100), _for_each(slow, lambda each: each.speed.go_on()))
        self._restart_after(last_ms, dark[1:])
        self._restart_after(last_ms + self._random.choice((0, REST_MS)), dark[:1])

    def power_in_election(self, host: Host, last_ms: int) -> None:
        """Stall all disks, start an election, and lose power everywhere before a vote is durable."""
        del host
        hosts = [*self._hosts]
        for each in hosts:
            each.speed.is_stalled = True
            if self._is_leader(each):
                self.hand_over(each, last_ms)
        self._end_after(min(last_ms, 100), _for_each(hosts, Host.pull_plug))
        self._end_after(min(last_ms, 100), _for_each(hosts, lambda each: each.speed.go_on()))
        self._restart_after(last_ms, hosts)

    def stall_leader(self, host: Host, last_ms: int) -> None:
        """Stall the leader's Raft thread until a successor has served for a while. Its main loop still answers."""
        if not any(each.node is not None and each.node.raft.stalled for each in self._hosts):
            self.stall(next(filter(self._is_leader, self._hosts), host), last_ms + REST_MS)

    def split(self, host: Host, last_ms: int) -> None:
        """Partition the hosts into two groups."""
        before = set(self._network.conditions.cut)
        others = [each.name for each in self._hosts if each is not host]
        part = [host.name, *self._random.sample(others, len(others) // 2)]
        for name in part:
            self._network.isolate(name, [each for each in others if each not in part])
        self._mend_after(last_ms, before)

    def lossy(self, host: Host, last_ms: int) -> None:
        del host
        self._network.conditions.loss = self._random.choice((0.02, 0.1, 0.3))
        self._end_after(last_ms, lambda: setattr(self._network.conditions, "loss", 0.0))

    def slow(self, host: Host, last_ms: int) -> None:
        del host
        calm = (0.1, 1.5)
        self._network.conditions.delay_ms = self._random.choice(((1.0, 20.0), (5.0, 80.0), (20.0, 400.0)))
        self._end_after(last_ms, lambda: setattr(self._network.conditions, "delay_ms", calm))


def _for_each(hosts: Sequence[Host], do: Callable[[Host], None]) -> Callable[[], None]:
    def do_all() -> None:
        for host in hosts:
            do(host)

    return do_all


_ALONE: tuple[Kind, ...] = (
    Faults.kill,
    Faults.power,
    Faults.power_step,
    Faults.power_at_start,
    Faults.pause,
    Faults.stall,
    Faults.slow_disk,
    Faults.disk_error,
    Faults.cut,
    Faults.one_way,
    Faults.cut_pair,
    Faults.reset,
    Faults.hand_over,
)
_TOGETHER: tuple[Kind, ...] = (
    Faults.power_of_many,
    Faults.power_of_many,
    Faults.kill_many,
    Faults.slow_disks,
    Faults.power_of_slow,
    Faults.power_in_election,
    Faults.stall_leader,
    Faults.split,
    Faults.lossy,
    Faults.slow,
)
KINDS = (*_ALONE, *_TOGETHER)
