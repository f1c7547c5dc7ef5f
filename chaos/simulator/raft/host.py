"""A simulated machine with a disk and a clock. Its node can be paused, killed or lose power at any disk operation."""

import errno
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.disk import SimulatedDisk
from garbagetruck.chaos.simulator.raft.damage import Damage, damage
from garbagetruck.chaos.simulator.raft.electorate import VoterView
from garbagetruck.chaos.simulator.raft.node import FOLDER, RaftNode, Surroundings
from garbagetruck.chaos.simulator.raft.tcp import End
from garbagetruck.chaos.simulator.raft.threads import DiskSpeed
from garbagetruck.chaos.simulator.world import ProcessClock
from garbagetruck.cluster.raft.errors import FoundedTwice, StorageRefused

DRIFT_PPM_MAX = 500
RESTART_MS = 100
"""The delay after which a supervisor restarts a node that exited."""
STEPS_AHEAD_MAX = 12
"""Power is lost, or a process killed, at one of so many operations of the disk from now on."""


@dataclass(slots=True, kw_only=True)
class Cluster(Surroundings):
    """What all hosts share. `hosts` has the latest one of each name."""

    make_node: "Callable[[Host, Cluster, int], RaftNode]"
    hosts: "dict[str, Host]" = field(default_factory=dict)

    def look(self, name: str) -> tuple[int, VoterView | None]:
        host = self.hosts[name]
        return host.generation, None if host.node is None else host.node.replica.seen


class Host:
    """One machine. `node` is its running node, if any. `generation` distinguishes machines of one name."""

    def __init__(
        self, cluster: Cluster, name: str, *, generation: int = 1, founders: Sequence[str] | None = None
    ) -> None:
        self._cluster = cluster
        self.name = name
        self.generation = generation
        self.founders = founders
        self.disk_id = f"disk-{name}" if generation == 1 else f"disk-{name}-{generation}"
        self.told = tuple(founders or ())
        """The members as this node knows them. This address book survives restarts."""
        self.told_index = 0
        """The log index of `told`. Earlier entries are outdated when they are replayed."""
        self.book: object = None
        """The address book of a whole node."""
        self.is_retired = False
        self.damage: Damage | None = None
        """Damage to the disk that the node has not read yet."""
        self._damaged: list[Damage] = []
        """All damage that the disk ever had."""
        self.refuses = False
        """Whether the node exited because of its disk's content, or because peers know it with another disk."""
        world = cluster.world
        self._chance = world.random(f"host-{name}" if generation == 1 else f"host-{name}-{generation}")
        self.disk = self._empty_disk()
        self.is_low_on_memory = False
        self.speed = DiskSpeed(world.random(f"speed-{self.disk_id.removeprefix('disk-')}"))
        self.station = cluster.wires.station(name)
        self.peer_station = cluster.peer_wires.station(name)
        self.clock = self._boot()
        self.wall_ahead_ms = 0
        """By how much this machine's date is wrong."""
        self.node: RaftNode | None = None
        self._starts = 0
        self._kill_only = False
        self.power_losses = 0
        self.is_paused = False
        self._is_mended = False

    def _empty_disk(self) -> SimulatedDisk:
        world = self._cluster.world
        disk = SimulatedDisk(world.random(self.disk_id))
        disk.make_folder(FOLDER)
        disk.on_dark = lambda: world.after(0, self._fall_dark)
        return disk

    def replace_disk(self) -> None:
        """Give a machine that is off an empty disk, with which it joins a restored cluster."""
        self.disk_id = f"disk-{self.name}-of-{self._cluster.incarnation}"
        self.damage = None
        self.refuses = False
        self.disk = self._empty_disk()
        self.book = None
        self.founders = None

    def _boot(self) -> ProcessClock:
        drift_ppm = self._chance.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX)
        offset_ns = self._chance.randrange(100_000) * NS_PER_S
        return ProcessClock(self._cluster.world, offset_ns=offset_ns, drift_ppm=drift_ppm)

    @property
    def ends(self) -> list[End]:
        """This machine's ends of all connections."""
        return [*self.station.ends, *self.peer_station.ends]

    @property
    def is_up(self) -> bool:
        return self.node is not None and not self.is_paused

    def is_voter(self, disks: Mapping[str, str]) -> bool:
        """Whether this machine, and not another of its name, is among these voters."""
        known = disks.get(self.name)
        is_founder = self.founders is not None and not self.is_founded_again
        return known == self.disk_id or (known == "" and is_founder)

    @property
    def is_founded_again(self) -> bool:
        """Whether it claims to be a founder although another machine founded under its name."""
        return self.founders is not None and self.generation > 1

    def start(self) -> None:
        """Restore power and start the node, unless it runs."""
        if self.node is not None or self.is_retired:
            return
        if self.station.is_dark:
            self.station.is_dark = self.peer_station.is_dark = False
            self.clock = self._boot()
        self._starts += 1
        self._cluster.world.note(f"{self.name} starts run {self._starts}")
        self.node = self._cluster.make_node(self, self._cluster, self._starts)

    def note_members(self, names: tuple[str, ...], index: int) -> None:
        """The log, up to `index`, says that the members are these."""
        if index > self.told_index:
            self.told_index = index
            self._follow(names)

    def hear(self, names: tuple[str, ...]) -> None:
        """Also connect to these members, which a peer named."""
        if not set(names) <= set(self.told):
            self._follow((*self.told, *names))

    def _follow(self, names: tuple[str, ...]) -> None:
        self.told = tuple(sorted({*names, self.name}))
        if self.node is not None:
            self.node.main.post(0, self.node.tell)

    # --- ends -------------------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """End the process now, and what it was writing halfway."""
        self._end(lambda: self._interrupt(kill_only=True))

    def pull_plug(self) -> None:
        """Lose power now, and of what was being written any part."""
        self._end(lambda: self._interrupt(kill_only=False))

    def retire(self) -> None:
        """Turn it off for good."""
        self.is_retired = True
        self.pull_plug()

    def end_at_next_step(self, *, kill_only: bool) -> None:
        """Lose power, or die, at one of the next operations of the disk, whatever that is for."""
        self._kill_only = kill_only
        self.disk.lose_power_at = self.disk.steps + self._chance.randint(1, STEPS_AHEAD_MAX)

    def _interrupt(self, *, kill_only: bool) -> None:
        node = self.node
        self.end_at_next_step(kill_only=kill_only)
        if node is not None and not self.speed.is_stalled:
            if node.writer is not None and node.writer.has_work:
                node.writer.write()
            if node.executor.has_work:
                node.executor.work()
        self._settle_disk()

    def _fall_dark(self) -> None:
        """The disk has reached the operation at which it was to fail."""
        self._end(self._settle_disk)

    def _settle_disk(self) -> None:
        if self._kill_only:
            self.disk.kill()
        else:
            self.disk.lose_power()
            self.power_losses += 1

    def _end(self, settle: Callable[[], None]) -> None:
        node = self.node
        if node is None:
            return
        for process in (node.main, node.raft):
            process.kill()
        settle()
        self.node = None
        self.is_paused = False
        self.speed.forget()
        what = "is killed" if self._kill_only else "loses power"
        self._cluster.world.note(f"{self.name} {what}")
        cluster = self._cluster
        for wires, station in ((cluster.wires, self.station), (cluster.peer_wires, self.peer_station)):
            if self._kill_only:
                wires.killed(station, self._chance)
            else:
                station.is_dark = True
                wires.went_dark(station)

    def exited(self, error: BaseException) -> None:
        """The node ends itself, as it does when its disk fails."""
        node = self.node
        self.refuses = self.refuses or isinstance(error, FoundedTwice)
        self._cluster.world.note(f"{self.name} ends: {type(error).__name__}")

        def end() -> None:
            if self.node is node and node is not None:
                self._kill_only = True
                self._end(self.disk.kill)
                if self._is_mended and not self.refuses:
                    self._cluster.world.after(RESTART_MS * NS_PER_MS, self.start)

        self._cluster.world.after(0, end)

    def refused(self, error: StorageRefused) -> None:
        """The node does not start on what it finds on the disk."""
        if not any(error.path in (each.path, each.path.parent) for each in self._damaged):
            self._cluster.world.fail(f"I2: {self.name} refuses what nobody damaged: {error}")
        self.refuses = True
        self.exited(error)

    def opened(self) -> None:
        """The node has read its disk, and goes on."""
        done = self.damage
        self.damage = None
        if done is not None and done.must_refuse:
            self._cluster.world.fail(f"I2: {self.name} starts, and {done.path} is damaged at {done.offset}")

    # --- troubles ---------------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """SIGSTOP."""
        if self.node is not None:
            self.is_paused = True
            self.node.main.pause()
            self.node.raft.pause()

    def resume(self) -> None:
        if self.node is not None and self.is_paused:
            self.node.main.resume()
            self.node.raft.resume()
        self.is_paused = False

    def stall(self, *, stalled: bool) -> None:
        """The Raft loop hangs; the disk's threads go on."""
        if self.node is not None:
            self.node.raft.stall(stalled=stalled)

    def fail_disk(self, operations: Mapping[str, int]) -> None:
        """From now on these operations of the disk fail, each with its error number."""

        def fault(operation: str, path: Path) -> OSError | None:
            number = operations.get(operation)
            return None if number is None else OSError(number, os.strerror(number), str(path))

        self.disk.fault = fault

    def corrupt(self) -> None:
        """Lose power, and flip one bit on the disk."""
        self.pull_plug()
        self.damage = damage(self.disk, self._chance, FOLDER)
        if self.damage is not None:
            self._damaged.append(self.damage)
        told = "nothing" if self.damage is None else f"{self.damage.path} at {self.damage.offset}"
        self._cluster.world.note(f"{self.name} has {told} damaged")

    def mend(self) -> None:
        """Heal all faults and start the node, even if it is about to exit because of an earlier fault."""
        self._is_mended = True
        self.disk.fault = lambda _operation, _path: None
        self.disk.lose_power_at = None
        self.speed.go_on()
        self.resume()
        self.stall(stalled=False)
        self.start()


DISK_ERRORS: tuple[Mapping[str, int], ...] = (
    {"sync": errno.EIO},
    {"write": errno.EIO},
    {"write": errno.ENOSPC, "allocate": errno.ENOSPC, "create": errno.ENOSPC},
)
