"""Adds, removes and replaces nodes during other faults, in the roles of operator and membership driver.

To add a node, it starts it empty, announces it in the log, and asks the leader until the node votes. To remove one, it
asks until the node has no vote, announces that, and may turn it off. To replace one, it drops the disk and starts the
same name on a new one. Nodes learn the members from the log, or from their peers while they have no leader.

Every change is finished. A hasty operator begins a second change during the first.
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
"""After this a node that was removed is turned off, if it is at all."""


@dataclass(slots=True)
class MemberChange:
    """`host` is to vote, or not to."""

    host: Host
    wanted: bool
    number: int
    is_sealed: bool = False
    """Whether the change is final: no node counts votes by the previous configuration."""


class Operator:
    """Runs outside all processes. It adds to and removes from `hosts`, the cluster's machines."""

    def __init__(self, cluster: Cluster, hosts: list[Host], *, corrupts: bool = False) -> None:
        """With `corrupts`, it also damages disks now and then."""
        self._corrupts = corrupts
        self._suspects: list[Host] = []
        """Hosts with damaged disks, which may have to be replaced."""
        self.corrupted = 0
        self._lost_founder: Host | None = None
        self._cluster = cluster
        self._world = cluster.world
        self._hosts = hosts
        self._chance = cluster.world.random("operator")
        self._is_hasty = self._chance.happens(0.5)
        self._tasks: list[MemberChange] = []
        self._script: list[Callable[[], None]] = []
        """Steps that are taken one by one, each when no change is running."""
        self._resting_until_ns = 0
        self._until_ns = 0
        self._number = 0
        self.done = 0

    @property
    def is_busy(self) -> bool:
        """Whether a change is unfinished."""
        return bool(self._tasks or self._suspects)

    @property
    def _electorate(self) -> Electorate:
        return self._cluster.oracle.electorate

    def schedule(self, until_ms: int) -> None:
        """Begin changes until then; what is begun is ended later."""
        self._until_ns = until_ms * NS_PER_MS
        self._world.after(FIRST_MS * NS_PER_MS, self._turn)

    def _turn(self) -> None:
        for host in [*self._suspects]:
            self._look_after(host)
        for task in [*self._tasks]:
            self._advance(task)
        now_ns = self._world.now_ns
        under_way = len(self._tasks) + len(self._suspects)
        if self._script and not under_way and now_ns < self._until_ns:
            self._script.pop(0)()
        elif under_way < (2 if self._is_hasty else 1) and self._resting_until_ns <= now_ns < self._until_ns:
            self._begin()
            self._resting_until_ns = now_ns + self._chance.choice(PAUSE_MS) * NS_PER_MS
        self._tell()
        self._world.after(self._chance.randint(*ASK_MS) * NS_PER_MS, self._turn)

    # --- what is wanted ---------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        busy = {*(task.host.name for task in self._tasks), *(host.name for host in self._suspects)}
        idle = [host for host in self._hosts if host.name not in busy]
        going = len(self._tasks) + len(self._suspects)  # a suspect may have to go, and one of two cannot do that alone
        removable = idle if len(self._hosts) - going > VOTERS_MIN else []
        kinds: list[Callable[[], None]] = []
        if len(self._hosts) < MEMBERS_MAX:
            kinds.append(self._add)
        if removable:
            host = self._chance.choice(removable)
            kinds.append(partial(self._remove, host))
            if self._can_lose(host):
                kinds.append(partial(self._replace, host))
                kinds += [partial(self._corrupt, host)] * 3 * self._corrupts
        if kinds:
            self._chance.choice(kinds)()

    def _can_lose(self, lost: Host) -> bool:
        """Whether the voters keep a majority without this disk, despite running changes and damaged disks."""
        voters = self._electorate.newest.disks
        sound = [
            host for host in self._hosts if not host.is_retired and host is not lost and host not in self._suspects
        ]
        left = [host for host in sound if host.is_voter(voters)]
        return len(left) * 2 > len(voters) + len(self._tasks)

    def _add(self, name: str | None = None) -> None:
        taken = {host.name for host in self._hosts}
        self._await_vote(self._start(name or self._chance.choice([each for each in NAMES if each not in taken])))

    def _start(self, name: str) -> Host:
        """Start a node with an empty folder, replacing any host of that name."""
        former = self._cluster.hosts.get(name)
        if former is not None:
            former.retire()
        host = Host(self._cluster, name, generation=1 if former is None else former.generation + 1)
        self._put_in_place(host)
        return host

    def _put_in_place(self, host: Host) -> None:
        name = host.name
        self._hosts[:] = [*(each for each in self._hosts if each.name != name), host]
        host.told = tuple(each.name for each in self._hosts)
        host.told_index = self._cluster.oracle.applied_max
        self._cluster.hosts[name] = host
        self._world.note(f"operator starts {name} with the disk {host.disk_id}")
        host.start()

    def _await_vote(self, host: Host) -> None:
        self._tasks.append(MemberChange(host, wanted=True, number=self._next_number()))

    def _remove(self, host: Host) -> None:
        self._world.note(f"operator removes {host.name}")
        self._tasks.append(MemberChange(host, wanted=False, number=self._next_number()))

    def _replace(self, host: Host) -> None:
        """Replace a lost disk. Sometimes the new node starts before the old one is removed."""
        self._lose(host)
        if self._chance.happens(0.5):
            self._start(host.name)

    def rest_until(self, at_ms: int) -> None:
        """Begin no change before that time."""
        self._resting_until_ns = at_ms * NS_PER_MS

    def replace_all_but_last(self) -> None:
        """While the last host is down, replace all others by nodes with the first names, which it has never heard."""
        *others, away = self._hosts
        added = [partial(self._add, name) for name in NAMES[: len(others)]]
        self._script = [away.kill, *added, *(partial(self._remove, host) for host in others), away.start]

    def replace_at_once(self, host: Host) -> None:
        """Restart a node on a new disk before its removal is requested."""
        self._lose(host)
        self._start(host.name)

    def _corrupt(self, host: Host) -> None:
        """Damage a host's disk. The node finds that at its next start."""
        host.corrupt()
        if host.damage is not None:
            self.corrupted += 1
            self._suspects.append(host)
        host.start()

    def _look_after(self, host: Host) -> None:
        if host.refuses and host.is_founded_again:
            self._suspects.remove(host)
            assert self._lost_founder is not None
            self._start(host.name)
            self._tasks.append(MemberChange(self._lost_founder, wanted=False, number=self._next_number()))
        elif host.refuses:
            self._suspects.remove(host)
            self._replace(host)
        elif host.is_founded_again:
            host.start()
        elif host.damage is None:
            self._suspects.remove(host)  # it did without what was damaged
        elif host.node is None:
            host.start()

    def bootstrap_again(self, lost: Host) -> None:
        """Bootstrap a founder again on a new disk. It is replaced properly once it has exited."""
        self._world.note(f"operator bootstraps {lost.name} again: its disk {lost.disk_id} is lost")
        lost.retire()
        host = Host(self._cluster, lost.name, generation=lost.generation + 1, founders=lost.founders)
        self._put_in_place(host)
        self._lost_founder = lost
        self._suspects.append(host)

    def _lose(self, host: Host) -> None:
        self._world.note(f"operator replaces {host.name}: its disk {host.disk_id} is lost")
        host.retire()
        self._tasks.append(MemberChange(host, wanted=False, number=self._next_number()))

    # --- driving changes to completion --------------------------------------------------------------------------------

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    def _advance(self, task: MemberChange) -> None:
        host = task.host
        votes = host.is_voter(self._electorate.newest.disks)
        if votes is not task.wanted or not self._is_settled(task):
            self._ask(task)
            return
        self._world.note(f"operator has {host.name} {'vote' if votes else 'gone'}")
        self._tasks.remove(task)
        self.done += 1
        if task.wanted:
            return
        successor = self._cluster.hosts[host.name]
        if successor is not host:
            self._await_vote(successor)
            return
        self._hosts.remove(host)
        if host.is_retired:
            if self._chance.happens(0.8):
                self._add(host.name)
        elif self._chance.happens(0.5):
            self._world.after(REMOVED_MS * NS_PER_MS, host.retire)

    def _is_settled(self, task: MemberChange) -> bool:
        """Whether the change is final, given that the voters are as wanted."""
        return task.is_sealed

    def _ask(self, task: MemberChange) -> None:
        """Request the change at a node that believes that it leads."""
        for leader in self._hosts:
            node = leader.node
            if node is None or leader.is_paused or node.role is not Role.LEADER:
                continue
            self._ask_at(leader, node, task)

    def _ask_at(self, leader: Host, node: RaftNode, task: MemberChange) -> None:
        host = task.host
        if host.is_voter(self._electorate.newest.disks) is task.wanted:
            node.main.loop.start(node.change(SealVoters(), partial(setattr, task, "is_sealed", True)))
        elif task.wanted:
            node.main.loop.start(node.change(AddVoter(host.name, host.disk_id)))
        elif leader is host:
            node.main.loop.start(node.hand_over())
        else:
            node.main.loop.start(node.change(RemoveVoter(host.name)))

    def _tell(self) -> None:
        """Propose the members if the leader's list is outdated. Give leaderless nodes the members their peers know."""
        names = tuple(sorted(host.name for host in self._hosts))
        for host in self._hosts:
            node = host.node
            if node is None or host.is_paused:
                continue
            if node.role is Role.LEADER and node.checksums.members != names:
                node.main.post(0, partial(node.main.loop.call_soon, node.propose_members, names))
            elif node.replica.status.leader is None:
                self._help(host, node.replica.status.connected)

    def _help(self, host: Host, connected: frozenset[str]) -> None:
        for other in self._hosts:
            if other.name in connected and other.is_up:
                host.hear(other.told)


# A founder starts late, and another loses its disk before the two have met.
#
# Two of three founders start and acknowledge entries. One loses its disk while the other is down, and comes back empty
# to join. Only then does the third start. Just one disk was lost, so the acknowledged entries must survive, and the two
# empty nodes must not overwrite them.

LOST_MS = (1_300, 2_500)
"""By then the two have a leader and have acknowledged, as a rule."""
STARTS_AFTER_MS = (20, 600)
BACK_AFTER_MS = (1_500, 5_000)
"""How long the node with all entries stays down: long enough for an election without it."""


class Latecomer:
    """Runs outside all processes. Only this class may start the late one of the three `hosts`."""

    def __init__(self, world: World, hosts: Sequence[Host], operator: Operator) -> None:
        self._world = world
        self._operator = operator
        self._chance = world.random("latecomer")
        self.late, self._lost, self._away = self._chance.sample(list(hosts), 3)

    def schedule(self) -> None:
        """The operator loses no disk meanwhile: of three, another would be one too many."""
        self._operator.rest_until(LOST_MS[1] + STARTS_AFTER_MS[1] + BACK_AFTER_MS[1])
        self._world.after(self._chance.randint(*LOST_MS) * NS_PER_MS, self._lose)

    def _lose(self) -> None:
        self._away.kill()
        self._operator.replace_at_once(self._lost)
        starts_ms = self._chance.randint(*STARTS_AFTER_MS)
        self._world.after(starts_ms * NS_PER_MS, self.late.start)
        self._world.after((starts_ms + self._chance.randint(*BACK_AFTER_MS)) * NS_PER_MS, self._away.start)
