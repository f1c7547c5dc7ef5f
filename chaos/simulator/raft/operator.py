"""Simulates an operator who adds, removes and replaces nodes while other faults occur.

The simulated operator also stands in for the membership driver, the part of a real node that carries out such changes.

To add a node, the operator starts it with an empty disk, announces it in the log, and repeats its request to the leader
until the node is a voter. To remove a node, the operator repeats its request until the node has no vote, announces
that, and may power it off. To replace a node, the operator discards its disk and starts a node with the same name on a
new disk. Nodes learn the members from the log, or from their peers while they have no leader.

Every change is driven to completion. A *hasty* operator begins a second change while the first is still pending.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.raft.electorate import Electorate
from garbagetruck.chaos.simulator.raft.host import Cluster, Host
from garbagetruck.chaos.simulator.raft.node import RaftNode
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.raft.log import AddVoter, RemoveVoter, Role, SealVoters

NAMES = ("n1", "n2", "n3", "n4", "n5", "n6", "n7")
VOTERS_MIN = 2
MEMBERS_MAX = 6
FIRST_MS = 1_200
PAUSE_MS = (1, 1, 200, 1_200)
ASK_MS = (20, 200)
REMOVED_MS = 1_500
"""The delay before a removed node is powered off. Some removed nodes are left running."""


@dataclass(slots=True)
class MemberChange:
    """A pending membership change, which makes `host` a voter if `wanted` is True, and removes its vote otherwise."""

    host: Host
    wanted: bool
    number: int
    is_sealed: bool = False
    """True once the change is final, so that no node counts votes by the previous configuration."""


class Operator:
    """Makes random membership changes, from outside all simulated processes. It updates the list `hosts` in place."""

    def __init__(self, cluster: Cluster, hosts: list[Host], *, corrupts: bool = False) -> None:
        """Create the operator. If `corrupts` is set, the operator also corrupts disks from time to time."""
        self._corrupts = corrupts
        self._suspects: list[Host] = []
        """The hosts that may need replacing, because their disk is damaged or they were bootstrapped a second time."""
        self.corrupted = 0
        self._lost_founder: Host | None = None
        self._cluster = cluster
        self._world = cluster.world
        self._hosts = hosts
        self._chance = cluster.world.random("operator")
        self._is_hasty = self._chance.happens(0.5)
        self._tasks: list[MemberChange] = []
        self._script: list[Callable[[], None]] = []
        """Scripted steps, which run one at a time whenever no membership change is pending."""
        self._resting_until_ns = 0
        self._until_ns = 0
        self._number = 0
        self.done = 0

    @property
    def is_busy(self) -> bool:
        """True if a membership change is pending, or a host with a damaged disk has not been dealt with."""
        return bool(self._tasks or self._suspects)

    @property
    def _electorate(self) -> Electorate:
        return self._cluster.oracle.electorate

    def schedule_membership_changes(self, until_ms: int) -> None:
        """Start making random changes until `until_ms`. Changes that are pending by then are still completed."""
        self._until_ns = until_ms * NS_PER_MS
        self._world.after(FIRST_MS * NS_PER_MS, self._advance_membership_changes)

    def _advance_membership_changes(self) -> None:
        """Advance the pending membership changes, perhaps begin a new one, and schedule the next call."""
        for host in [*self._suspects]:
            self._replace_damaged_host_if_needed(host)
        for task in [*self._tasks]:
            self._advance_change(task)
        now_ns = self._world.now_ns
        pending = len(self._tasks) + len(self._suspects)
        concurrent_max = 2 if self._is_hasty else 1
        if self._script and not pending and now_ns < self._until_ns:
            self._script.pop(0)()
        elif pending < concurrent_max and self._resting_until_ns <= now_ns < self._until_ns:
            self._begin_random_change()
            self._resting_until_ns = now_ns + self._chance.choice(PAUSE_MS) * NS_PER_MS
        self._update_nodes_member_lists()
        self._world.after(self._chance.randint(*ASK_MS) * NS_PER_MS, self._advance_membership_changes)

    # --- what is wanted ----------------------------------------------------------------------------------------------

    def _begin_random_change(self) -> None:
        """Begin a random change among those that are currently safe: add, remove, replace or corrupt a node."""
        busy = {*(task.host.name for task in self._tasks), *(host.name for host in self._suspects)}
        idle = [host for host in self._hosts if host.name not in busy]
        # Hosts with damaged disks count as leaving, because they may have to be removed. If only two voters were left
        # and one was damaged, the other would have no majority with which to remove it.
        going = len(self._tasks) + len(self._suspects)
        removable = idle if len(self._hosts) - going > VOTERS_MIN else []
        kinds: list[Callable[[], None]] = []
        if len(self._hosts) < MEMBERS_MAX:
            kinds.append(self._add_node)
        if removable:
            host = self._chance.choice(removable)
            kinds.append(partial(self._queue_removal, host))
            if self._has_majority_without_disk(host):
                kinds.append(partial(self._replace_host, host))
                if self._corrupts:
                    kinds += [partial(self._corrupt_disk, host)] * 3
        if kinds:
            self._chance.choice(kinds)()

    def _has_majority_without_disk(self, lost: Host) -> bool:
        """Return True if the voters keep a majority without this host's disk, despite pending changes and damage."""
        voters = self._electorate.newest.disks
        sound = [
            host for host in self._hosts if not host.is_retired and host is not lost and host not in self._suspects
        ]
        left = [host for host in sound if host.is_voter(voters)]
        return len(left) * 2 > len(voters) + len(self._tasks)

    def _add_node(self, name: str | None = None) -> None:
        taken = {host.name for host in self._hosts}
        name = name or self._chance.choice([each for each in NAMES if each not in taken])
        self._queue_promotion(self._start_new_host(name))

    def _start_new_host(self, name: str) -> Host:
        """Start a node on a new host with an empty disk, and retire any earlier host with that name."""
        former = self._cluster.hosts.get(name)
        if former is not None:
            former.power_off_permanently()
        host = Host(self._cluster, name, generation=1 if former is None else former.generation + 1)
        self._register_and_start(host)
        return host

    def _register_and_start(self, host: Host) -> None:
        """Register a new host in place of any other with its name, give it the current members, and start it."""
        name = host.name
        self._hosts[:] = [*(each for each in self._hosts if each.name != name), host]
        host.known_members = tuple(each.name for each in self._hosts)
        host.known_members_index = self._cluster.oracle.applied_max
        self._cluster.hosts[name] = host
        self._world.note(f"operator starts {name} with the disk {host.disk_id}")
        host.start()

    def _queue_promotion(self, host: Host) -> None:
        """Queue the change that makes `host` a voter."""
        self._tasks.append(MemberChange(host, wanted=True, number=self._next_number()))

    def _queue_removal(self, host: Host) -> None:
        self._world.note(f"operator removes {host.name}")
        self._tasks.append(MemberChange(host, wanted=False, number=self._next_number()))

    def _replace_host(self, host: Host) -> None:
        """Treat the host's disk as lost, and remove its node. Sometimes the replacement starts before the removal."""
        self._lose_disk(host)
        if self._chance.happens(0.5):
            self._start_new_host(host.name)

    def pause_until(self, at_ms: int) -> None:
        """Begin no random change before the time `at_ms`."""
        self._resting_until_ns = at_ms * NS_PER_MS

    def replace_all_hosts_but_last(self) -> None:
        """Replace all other hosts while the last host is down, using node names that the last host has never seen."""
        *others, away = self._hosts
        added = [partial(self._add_node, name) for name in NAMES[: len(others)]]
        self._script = [away.kill, *added, *(partial(self._queue_removal, host) for host in others), away.start]

    def restart_on_new_disk_before_removal(self, host: Host) -> None:
        """Restart a node on a new disk before its removal is requested."""
        self._lose_disk(host)
        self._start_new_host(host.name)

    def _corrupt_disk(self, host: Host) -> None:
        """Corrupt a host's disk, and restart its node so that the node encounters the damage."""
        host.power_off_and_corrupt_disk()
        if host.damage is not None:
            self.corrupted += 1
            self._suspects.append(host)
        host.start()

    def _replace_damaged_host_if_needed(self, host: Host) -> None:
        """Replace a host whose disk was corrupted if its node refuses to run.

        Stop watching the host if its node recovers.
        """
        if host.refuses and host.is_bootstrapped_a_second_time:
            self._suspects.remove(host)
            assert self._lost_founder is not None
            self._start_new_host(host.name)
            self._tasks.append(MemberChange(self._lost_founder, wanted=False, number=self._next_number()))
        elif host.refuses:
            self._suspects.remove(host)
            self._replace_host(host)
        elif host.is_bootstrapped_a_second_time:
            host.start()
        elif host.damage is None:
            self._suspects.remove(host)  # The node has started without needing the damaged data.
        elif host.node is None:
            host.start()

    def bootstrap_founder_on_new_disk(self, lost: Host) -> None:
        """Simulate an operator's mistake: bootstrap a founding member a second time, on a new disk.

        Once that node has exited, it is replaced in the proper way.
        """
        self._world.note(f"operator bootstraps {lost.name} again: its disk {lost.disk_id} is lost")
        lost.power_off_permanently()
        host = Host(self._cluster, lost.name, generation=lost.generation + 1, founders=lost.founders)
        self._register_and_start(host)
        self._lost_founder = lost
        self._suspects.append(host)

    def _lose_disk(self, host: Host) -> None:
        """Retire a host whose disk is lost, and queue the removal of its vote."""
        self._world.note(f"operator replaces {host.name}: its disk {host.disk_id} is lost")
        host.power_off_permanently()
        self._tasks.append(MemberChange(host, wanted=False, number=self._next_number()))

    # --- driving changes to completion -------------------------------------------------------------------------------

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    def _advance_change(self, task: MemberChange) -> None:
        """Request a pending change again, or, if it is complete, start whatever must follow it."""
        host = task.host
        votes = host.is_voter(self._electorate.newest.disks)
        if votes is not task.wanted or not self._is_change_final(task):
            self._request_change(task)
            return
        self._world.note(f"operator has {host.name} {'vote' if votes else 'gone'}")
        self._tasks.remove(task)
        self.done += 1
        if task.wanted:
            return
        successor = self._cluster.hosts[host.name]
        if successor is not host:
            self._queue_promotion(successor)
            return
        self._hosts.remove(host)
        if host.is_retired:
            if self._chance.happens(0.8):
                self._add_node(host.name)
        elif self._chance.happens(0.5):
            self._world.after(REMOVED_MS * NS_PER_MS, host.power_off_permanently)

    def _is_change_final(self, task: MemberChange) -> bool:
        """Return True if a membership change is final, meaning that no node uses the previous set of voters any more.

        The caller must already have checked that the change was applied.
        """
        return task.is_sealed

    def _request_change(self, task: MemberChange) -> None:
        """Request the change from every running node that believes that it is the leader."""
        for leader in self._hosts:
            node = leader.node
            if node is None or leader.is_paused or node.role is not Role.LEADER:
                continue
            self._request_change_at(leader, node, task)

    def _request_change_at(self, leader: Host, node: RaftNode, task: MemberChange) -> None:
        """Ask one leader to carry out the next step of a membership change.

        If the change removes that leader itself, the leader first hands over its leadership.
        """
        host = task.host
        if host.is_voter(self._electorate.newest.disks) is task.wanted:
            node.main.loop.start(node.request_voter_change(SealVoters(), partial(setattr, task, "is_sealed", True)))
        elif task.wanted:
            node.main.loop.start(node.request_voter_change(AddVoter(host.name, host.disk_id)))
        elif leader is host:
            node.main.loop.start(node.hand_over())
        else:
            node.main.loop.start(node.request_voter_change(RemoveVoter(host.name)))

    def _update_nodes_member_lists(self) -> None:
        """Bring the nodes' lists of members up to date.

        A leader whose list is outdated proposes the current list. A node without a leader copies the members that its
        peers know.
        """
        names = tuple(sorted(host.name for host in self._hosts))
        for host in self._hosts:
            node = host.node
            if node is None or host.is_paused:
                continue
            if node.role is Role.LEADER and node.checksums.members != names:
                node.main.post(0, partial(node.main.loop.call_soon, node.propose_members, names))
            elif node.replica.status.leader is None:
                self._copy_members_from_peers(host, node.replica.status.connected)

    def _copy_members_from_peers(self, host: Host, connected: frozenset[str]) -> None:
        """Add the members that the host's connected peers know to the host's own list."""
        for other in self._hosts:
            if other.name in connected and other.is_up:
                host.add_known_members(other.known_members)


LOST_MS = (1_300, 2_500)
"""The earliest and the latest simulated time at which one of the cluster's initial nodes loses its disk.

By then, some entries have usually been committed.
"""
STARTS_AFTER_MS = (20, 600)
BACK_AFTER_MS = (1_500, 5_000)
"""The range of times for which the simulation takes down the only node that has all log entries.

The time is long enough for the other nodes to hold an election without that node.
"""


class Latecomer:
    """A scenario in which one of the three initial nodes starts late, after another has lost its disk.

    Two nodes start and acknowledge entries. One of them loses its disk while the other is down, and comes back with an
    empty disk to rejoin. Only then does the third node start. Just one disk was lost, so the acknowledged entries must
    survive, and the two empty nodes must not overwrite them.

    The caller must not start the host `late`, because this class does.
    """

    def __init__(self, world: World, hosts: Sequence[Host], operator: Operator) -> None:
        self._world = world
        self._operator = operator
        self._chance = world.random("latecomer")
        self.late, self._lost, self._away = self._chance.sample(list(hosts), 3)

    def schedule_disk_loss(self) -> None:
        """Schedule the disk loss, and pause the operator meanwhile, since three nodes cannot survive a second loss."""
        self._operator.pause_until(LOST_MS[1] + STARTS_AFTER_MS[1] + BACK_AFTER_MS[1])
        self._world.after(self._chance.randint(*LOST_MS) * NS_PER_MS, self._lose_disk)

    def _lose_disk(self) -> None:
        self._away.kill()
        self._operator.restart_on_new_disk_before_removal(self._lost)
        starts_ms = self._chance.randint(*STARTS_AFTER_MS)
        self._world.after(starts_ms * NS_PER_MS, self.late.start)
        self._world.after((starts_ms + self._chance.randint(*BACK_AFTER_MS)) * NS_PER_MS, self._away.start)
