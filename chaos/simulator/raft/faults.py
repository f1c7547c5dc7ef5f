"""Schedules random host and network faults. Each fault lasts for a while, and at the end everything is healed.

In a *storm* run, faults may overlap. In a *calm* run, they hit one node at a time, which limits the elections that they
may cause. A follower's fault and recovery may then raise the Raft term at most once. A leader's fault may raise it only
by a few repeated elections.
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
"""The range of the number of faults in a run in which faults may overlap."""
LAST_MS = (50, 300, 800, 2_000, 4_000)
"""The possible durations of a fault."""
FIRST_MS = 1_500
REST_MS = 2_500
"""The pause between two faults, in a run that has only one fault at a time."""
TERMS_AFTER_FOLLOWER = 1
TERMS_AFTER_LEADER = 3

Kind = Callable[[Any, Host, int], None]
"""A method that injects one kind of fault.

It takes the `Faults`, the target host and the duration in milliseconds.
"""


class Faults:
    """Injects random host and network faults, from outside all simulated processes.

    `only` limits the kinds of faults by name, and allows all kinds if it is empty. `more` adds further kinds.
    """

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
        can_be_calm = not only or any(kind.__name__ in only for kind in _SINGLE_NODE_KINDS)
        self.calm = self._random.happens(0.34) and can_be_calm and not never_calm
        known = {kind.__name__: kind for kind in (*KINDS, *more)}
        if not known.keys() >= set(only):
            raise ValueError(f"unknown kinds of faults in {', '.join(only)}; choose from {', '.join(sorted(known))}")
        kinds = _SINGLE_NODE_KINDS if self.calm else (*KINDS, *more)
        self._kinds = [kind for kind in kinds if not only or kind.__name__ in only]
        self.bitten: Counter[str] = Counter()
        """The number of injected faults of each kind."""

    def schedule_faults(self, until_ms: int) -> None:
        """Schedule faults at random times before `until_ms`, and the healing of all faults at `until_ms`."""
        self._world.after(until_ms * NS_PER_MS, self._heal)
        if not self._kinds:
            return
        if self.calm:
            at_ms = FIRST_MS
            while at_ms < until_ms - 500:
                last_ms = min(self._random.choice(LAST_MS), until_ms - at_ms)
                self._world.after(at_ms * NS_PER_MS, partial(self._inject_fault_and_check_elections, last_ms))
                at_ms += last_ms + REST_MS
            return
        for _ in range(self._random.randint(*EPISODES)):
            at_ms = self._random.randrange(FIRST_MS, until_ms - 500)
            last_ms = min(self._random.choice(LAST_MS), until_ms - at_ms)
            self._world.after(at_ms * NS_PER_MS, partial(self._inject_at_random_host, last_ms))

    def _inject_fault_and_check_elections(self, last_ms: int) -> None:
        """Inject one fault while no other is active, and later check that it did not cause too many elections."""
        host = self._choose_host()
        was_leader = self._is_leader(host)
        before = self._oracle().term_max
        others = [each for each in self._hosts if each is not host]
        running = [each.node for each in others if each.is_up]
        self._inject(host, last_ms)

        def check_term_increase() -> None:
            if len(running) < len(others) or running != [each.node for each in others]:
                # Skip the check, because another node was down too. That can happen because an earlier `power_step`
                # fault waits for a disk operation, and so may crash its node much later.
                return
            allowed = TERMS_AFTER_LEADER if was_leader else TERMS_AFTER_FOLLOWER
            if before and self._oracle().term_max - before > allowed:
                what = "the leader's" if was_leader else "one follower's"
                self._world.fail(f"terms: {what} fault raised the term from {before} to {self._oracle().term_max}")

        self._world.after((last_ms + REST_MS - 1) * NS_PER_MS, check_term_increase)

    def _inject_at_random_host(self, last_ms: int) -> None:
        self._inject(self._choose_host(), last_ms)

    def _inject(self, host: Host, last_ms: int) -> None:
        """Inject a fault of a random kind at `host`, for `last_ms`."""
        kind = self._random.choice(self._kinds)
        name = kind.__name__
        self._world.note(f"fault {name} for {last_ms} ms, at {host.name}")
        self.bitten[name] += 1
        kind(self, host, last_ms)

    def _call_after_ms(self, last_ms: int, end: Callable[[], object]) -> None:
        self._world.after(last_ms * NS_PER_MS, end)

    def _heal(self) -> None:
        self._world.note("everything is healed")
        self._network.heal()
        for host in self._hosts:
            host.heal()

    # --- choosing hosts ----------------------------------------------------------------------------------------------

    @staticmethod
    def _is_leader(host: Host) -> bool:
        return host.node is not None and host.node.role is Role.LEADER

    def _choose_host(self) -> Host:
        """Choose the leader half of the time, and otherwise a random host."""
        leaders = [host for host in self._hosts if self._is_leader(host)]
        if leaders and self._random.happens(0.5):
            return leaders[0]
        return self._random.choice(self._hosts)

    def _choose_two_or_all_hosts(self, host: Host) -> list[Host]:
        """Return `host`, followed by either one random other host or all other hosts."""
        others = [each for each in self._hosts if each is not host]
        count = self._random.choice((min(1, len(others)), len(others)))
        return [host, *self._random.sample(others, count)]

    def _restart_hosts_after(self, last_ms: int, hosts: Sequence[Host]) -> None:
        """Start each host after `last_ms` plus a random delay. Sometimes all hosts start almost simultaneously."""
        spread_ms = self._random.choice((1, 200, 2_500))
        for host in hosts:
            self._call_after_ms(last_ms + self._random.randrange(spread_ms), host.start)

    # --- on one node -------------------------------------------------------------------------------------------------

    def kill(self, host: Host, last_ms: int) -> None:
        """Kill the host's node, and restart it later."""
        host.kill()
        self._restart_hosts_after(last_ms, [host])

    def power(self, host: Host, last_ms: int) -> None:
        """Cut the host's power, and restart it later."""
        host.cut_power()
        self._restart_hosts_after(last_ms, [host])

    def power_step(self, host: Host, last_ms: int) -> None:
        """Make the host lose power, or its node die, at one of the next disk operations, even during startup."""
        host.crash_at_upcoming_disk_operation(kill_only=self._random.happens(0.3))
        self._restart_hosts_after(last_ms, [host])

    def power_at_start(self, host: Host, last_ms: int) -> None:
        """Cut the host's power, and make it lose power or die again while it restarts."""
        host.cut_power()

        def restart_and_schedule_crash() -> None:
            host.start()
            host.crash_at_upcoming_disk_operation(kill_only=self._random.happens(0.3))

        self._call_after_ms(last_ms // 2, restart_and_schedule_crash)
        self._restart_hosts_after(last_ms, [host])

    def pause(self, host: Host, last_ms: int) -> None:
        """Suspend the node's process, as SIGSTOP does."""
        host.pause()
        self._call_after_ms(last_ms, host.resume)

    def stall(self, host: Host, last_ms: int) -> None:
        """Stall the node's Raft thread."""
        host.stall(stalled=True)
        self._call_after_ms(last_ms, lambda: host.stall(stalled=False))

    def slow_disk(self, host: Host, last_ms: int) -> None:
        """Stall the host's disk."""
        host.speed.is_stalled = True
        self._call_after_ms(last_ms, host.speed.end_stall)

    def disk_error(self, host: Host, last_ms: int) -> None:
        """Make some disk operations fail, so that the node must exit. Later, repair the disk and restart the node."""
        host.fail_disk(self._random.choice(DISK_ERRORS))

        def repair_and_restart() -> None:
            host.disk.fault = lambda _operation, _path: None
            host.start()

        self._call_after_ms(last_ms, repair_and_restart)

    def cut(self, host: Host, last_ms: int) -> None:
        """Cut the host off from all other hosts."""
        self._isolate(host.name, last_ms)

    def one_way(self, host: Host, last_ms: int) -> None:
        """Drop either all messages to the host from other hosts, or all messages in the opposite direction."""
        inbound = self._random.happens(0.5)
        self._isolate(host.name, last_ms, inbound=inbound, outbound=not inbound)

    def _isolate(self, name: str, last_ms: int, others: list[str] | None = None, **directions: bool) -> None:
        before = set(self._network.conditions.cut)
        self._network.isolate(name, others or [each.name for each in self._hosts], **directions)
        self._repair_links_after(last_ms, before)

    def cut_pair(self, host: Host, last_ms: int) -> None:
        """Cut the link between the host and one other host. Both can still reach the remaining hosts."""
        other = self._random.choice([each for each in self._hosts if each is not host])
        self._isolate(host.name, last_ms, [other.name])

    def _repair_links_after(self, last_ms: int, before: set[tuple[str, str]]) -> None:
        """Schedule the repair of the links that are cut now but are not in `before`."""
        new = self._network.conditions.cut - before
        self._call_after_ms(last_ms, lambda: self._network.conditions.cut.difference_update(new))

    def reset(self, host: Host, last_ms: int) -> None:
        """Repeatedly reset the host's connections at random, some of them at one end only."""
        for end in host.ends:
            if self._random.happens(0.5):
                end.reset()
            if self._random.happens(0.7):
                end.other.reset()
        if last_ms > REST_MS // 10:
            self._call_after_ms(REST_MS // 10, lambda: self.reset(host, last_ms - REST_MS // 10))

    def hand_over(self, host: Host, last_ms: int) -> None:
        """Ask the host's node to transfer its leadership."""
        del last_ms
        if host.node is not None and not host.is_paused:
            host.node.main.loop.start(host.node.hand_over())

    # --- on several --------------------------------------------------------------------------------------------------

    def power_of_many(self, host: Host, last_ms: int) -> None:
        """Cut the power of two hosts or of all hosts."""
        many = self._choose_two_or_all_hosts(host)
        for each in many:
            each.cut_power()
        self._restart_hosts_after(last_ms, many)

    def kill_many(self, host: Host, last_ms: int) -> None:
        """Kill the nodes of two hosts or of all hosts."""
        many = self._choose_two_or_all_hosts(host)
        for each in many:
            each.kill()
        self._restart_hosts_after(last_ms, many)

    def slow_disks(self, host: Host, last_ms: int) -> None:
        """Stall the disks of several hosts."""
        many = self._choose_two_or_all_hosts(host)
        for each in many:
            each.speed.is_stalled = True
        self._call_after_ms(last_ms, _make_callback_for_hosts(many, lambda each: each.speed.end_stall()))

    def power_of_slow(self, host: Host, last_ms: int) -> None:
        """Stall several hosts' disks, and then cut the power while their writes are pending.

        Of the hosts that lose power, `host` tends to restart last.
        """
        slow = self._choose_two_or_all_hosts(host)
        powered_off = self._choose_two_or_all_hosts(host)
        slow = self._random.choice((slow, slow[1:]))
        for each in slow:
            each.speed.is_stalled = True
        self._call_after_ms(min(last_ms, 100), _make_callback_for_hosts(powered_off, Host.cut_power))
        self._call_after_ms(min(last_ms, 100), _make_callback_for_hosts(slow, lambda each: each.speed.end_stall()))
        self._restart_hosts_after(last_ms, powered_off[1:])
        self._restart_hosts_after(last_ms + self._random.choice((0, REST_MS)), powered_off[:1])

    def power_in_election(self, host: Host, last_ms: int) -> None:
        """Stall all disks, start an election, and lose power everywhere before a vote is durable."""
        del host
        hosts = [*self._hosts]
        for each in hosts:
            each.speed.is_stalled = True
            if self._is_leader(each):
                self.hand_over(each, last_ms)
        self._call_after_ms(min(last_ms, 100), _make_callback_for_hosts(hosts, Host.cut_power))
        self._call_after_ms(min(last_ms, 100), _make_callback_for_hosts(hosts, lambda each: each.speed.end_stall()))
        self._restart_hosts_after(last_ms, hosts)

    def stall_leader(self, host: Host, last_ms: int) -> None:
        """Stall the leader's Raft thread long enough for a successor to serve.

        The old leader's main loop keeps running.
        """
        if not any(each.node is not None and each.node.raft.stalled for each in self._hosts):
            self.stall(next(filter(self._is_leader, self._hosts), host), last_ms + REST_MS)

    def split(self, host: Host, last_ms: int) -> None:
        """Partition the hosts into two groups."""
        before = set(self._network.conditions.cut)
        others = [each.name for each in self._hosts if each is not host]
        part = [host.name, *self._random.sample(others, len(others) // 2)]
        for name in part:
            self._network.isolate(name, [each for each in others if each not in part])
        self._repair_links_after(last_ms, before)

    def lossy(self, host: Host, last_ms: int) -> None:
        """Make the whole network lose a share of its packets."""
        del host
        self._network.conditions.loss = self._random.choice((0.02, 0.1, 0.3))
        self._call_after_ms(last_ms, lambda: setattr(self._network.conditions, "loss", 0.0))

    def slow(self, host: Host, last_ms: int) -> None:
        """Increase the latency of the whole network."""
        del host
        calm = (0.1, 1.5)
        self._network.conditions.delay_ms = self._random.choice(((1.0, 20.0), (5.0, 80.0), (20.0, 400.0)))
        self._call_after_ms(last_ms, lambda: setattr(self._network.conditions, "delay_ms", calm))


def _make_callback_for_hosts(hosts: Sequence[Host], do: Callable[[Host], None]) -> Callable[[], None]:
    """Return a callback that applies `do` to each of the hosts."""

    def apply_to_each_host() -> None:
        for host in hosts:
            do(host)

    return apply_to_each_host


_SINGLE_NODE_KINDS: tuple[Kind, ...] = (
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
"""The faults that target a single node. Runs that have only one fault at a time use only these."""
_STORM_KINDS: tuple[Kind, ...] = (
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
KINDS = (*_SINGLE_NODE_KINDS, *_STORM_KINDS)
