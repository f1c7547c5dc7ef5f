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
"""The most disk operations that may pass before a scheduled power loss or kill takes effect."""


@dataclass(slots=True, kw_only=True)
class Cluster(Surroundings):
    """The environment that all hosts share. `hosts` maps each node name to the latest host with that name."""

    make_node: Callable[[Host, Cluster, int], RaftNode]
    hosts: dict[str, Host] = field(default_factory=dict)

    def get_voter_view(self, name: str) -> tuple[int, VoterView | None]:
        """Return how many machines have had this name, and the voters as the current machine's node sees them.

        The voters are None if that node is not running.
        """
        host = self.hosts[name]
        voters = None if host.node is None else host.node.replica.voter_view
        return host.generation, voters


class Host:
    """A simulated machine. `node` is the node that runs on it, or None.

    `generation` counts the machines that have had this name, because a replacement reuses the name.
    """

    def __init__(
        self, cluster: Cluster, name: str, *, generation: int = 1, founders: Sequence[str] | None = None
    ) -> None:
        self._cluster = cluster
        self.name = name
        self.generation = generation
        self.founders = founders
        self.disk_id = f"disk-{name}" if generation == 1 else f"disk-{name}-{generation}"
        self.known_members = tuple(founders or ())
        """The names of the members that this host knows. Like a real address book, the list survives restarts."""
        self.known_members_index = 0
        """The log index of `known_members`. Member lists in earlier entries are ignored during a replay."""
        self.book: object = None
        """The peers' addresses that the node has saved (see `HostBook`). Nodes that run only Raft do not use this."""
        self.is_retired = False
        self.damage: Damage | None = None
        """Damage to the disk that the node has not read yet."""
        self._damaged: list[Damage] = []
        """Every corruption that was ever injected into this host's disk."""
        self.refuses = False
        """True if the node refuses to run: its disk is damaged, or is not the disk that its peers know it to have."""
        world = cluster.world
        self._chance = world.random(f"host-{name}" if generation == 1 else f"host-{name}-{generation}")
        self.disk = self._make_empty_disk()
        self.is_low_on_memory = False
        self.speed = DiskSpeed(world.random(f"speed-{self.disk_id.removeprefix('disk-')}"))
        self.station = cluster.wires.create_network_interface(name)
        self.peer_station = cluster.peer_wires.create_network_interface(name)
        self.clock = self._make_boot_clock()
        self.wall_ahead_ms = 0
        """The error of this machine's wall clock. It is negative if the clock is behind."""
        self.node: RaftNode | None = None
        self._starts = 0
        self._kill_only = False
        self.power_losses = 0
        self.is_paused = False
        self._is_healed = False

    def _make_empty_disk(self) -> SimulatedDisk:
        world = self._cluster.world
        disk = SimulatedDisk(world.random(self.disk_id))
        disk.make_folder(FOLDER)
        disk.on_power_loss = lambda: world.after(0, self._on_scheduled_crash)
        return disk

    def replace_disk(self) -> None:
        """Give a powered-off machine an empty disk, so that it can join a restored cluster."""
        self.disk_id = f"disk-{self.name}-of-{self._cluster.incarnation}"
        self.damage = None
        self.refuses = False
        self.disk = self._make_empty_disk()
        self.book = None
        self.founders = None

    def _make_boot_clock(self) -> ProcessClock:
        """Create the monotonic clock for a new boot, with a random offset and drift."""
        drift_ppm = self._chance.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX)
        offset_ns = self._chance.randrange(100_000) * NS_PER_S
        return ProcessClock(self._cluster.world, offset_ns=offset_ns, drift_ppm=drift_ppm)

    @property
    def ends(self) -> list[End]:
        """This machine's endpoints of all its Raft and peer connections."""
        return [*self.station.ends, *self.peer_station.ends]

    @property
    def is_up(self) -> bool:
        return self.node is not None and not self.is_paused

    def is_voter(self, disks: Mapping[str, str]) -> bool:
        """Return True if this machine, and not another machine with the same name, is a Raft voter.

        `disks` maps each voter's name to the id of its disk.
        """
        known = disks.get(self.name)
        is_founder = self.founders is not None and not self.is_bootstrapped_a_second_time
        return known == self.disk_id or (known == "" and is_founder)

    @property
    def is_bootstrapped_a_second_time(self) -> bool:
        """True if this machine replaces one of the same name, but was wrongly bootstrapped as a founding member."""
        return self.founders is not None and self.generation > 1

    def start(self) -> None:
        """Restore power and start the node, unless it is running or this machine has been taken out of service."""
        if self.node is not None or self.is_retired:
            return
        if self.station.is_powered_off:
            self.station.is_powered_off = self.peer_station.is_powered_off = False
            self.clock = self._make_boot_clock()
        self._starts += 1
        self._cluster.world.note(f"{self.name} starts run {self._starts}")
        self.node = self._cluster.make_node(self, self._cluster, self._starts)

    def update_members_from_log(self, names: tuple[str, ...], index: int) -> None:
        """Adopt the member names from the log at `index`, unless the host already knows a newer list."""
        if index > self.known_members_index:
            self.known_members_index = index
            self._set_known_members(names)

    def add_known_members(self, names: tuple[str, ...]) -> None:
        """Add the member names that a peer knows to this host's members, so that the node connects to them too."""
        if not set(names) <= set(self.known_members):
            self._set_known_members((*self.known_members, *names))

    def _set_known_members(self, names: tuple[str, ...]) -> None:
        self.known_members = tuple(sorted({*names, self.name}))
        if self.node is not None:
            self.node.main.post(0, self.node.update_replica_members)

    # --- crashes -----------------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """Kill the node's process now, possibly in the middle of a write."""
        self._stop_node(lambda: self._interrupt_writes(kill_only=True))

    def cut_power(self) -> None:
        """Cut the power now, if a node is running. A random part of the unsynced writes is lost."""
        self._stop_node(lambda: self._interrupt_writes(kill_only=False))

    def power_off_permanently(self) -> None:
        """Power the machine off permanently."""
        self.is_retired = True
        self.cut_power()

    def crash_at_upcoming_disk_operation(self, *, kill_only: bool) -> None:
        """Schedule a power loss, or with `kill_only` a kill, at a random one of the next few disk operations."""
        self._kill_only = kill_only
        self.disk.lose_power_at = self.disk.steps + self._chance.randint(1, STEPS_AHEAD_MAX)

    def _interrupt_writes(self, *, kill_only: bool) -> None:
        """Run the node's pending disk writes up to a random operation, and then apply the crash to the disk."""
        node = self.node
        self.crash_at_upcoming_disk_operation(kill_only=kill_only)
        if node is not None and not self.speed.is_stalled:
            if node.writer is not None and node.writer.has_work:
                node.writer.write()
            if node.executor.has_work:
                node.executor.run_next_job()
        self._crash_disk()

    def _on_scheduled_crash(self) -> None:
        """Stop the node, because its disk has reached the operation at which the crash was scheduled."""
        self._stop_node(self._crash_disk)

    def _crash_disk(self) -> None:
        if self._kill_only:
            self.disk.kill()
        else:
            self.disk.lose_power()
            self.power_losses += 1

    def _stop_node(self, settle: Callable[[], None]) -> None:
        """Kill the node's threads, call `settle` to apply the crash to the disk, and drop the node's connections."""
        node = self.node
        if node is None:
            return
        for process in (node.main, node.raft):
            process.kill()
        settle()
        self.node = None
        self.is_paused = False
        self.speed.discard_stalled_operations()
        what = "is killed" if self._kill_only else "loses power"
        self._cluster.world.note(f"{self.name} {what}")
        cluster = self._cluster
        for wires, station in ((cluster.wires, self.station), (cluster.peer_wires, self.peer_station)):
            if self._kill_only:
                wires.on_process_killed(station, self._chance)
            else:
                station.is_powered_off = True
                wires.on_power_lost(station)

    def on_node_exited(self, error: BaseException) -> None:
        """Handle a node that exits by itself, for example after a disk error.

        If all faults have been healed, restart the node, as a supervisor would. A node that has refused to run is not
        restarted.
        """
        node = self.node
        self.refuses = self.refuses or isinstance(error, FoundedTwice)
        self._cluster.world.note(f"{self.name} ends: {type(error).__name__}")

        def stop_and_maybe_restart() -> None:
            if self.node is node and node is not None:
                self._kill_only = True
                self._stop_node(self.disk.kill)
                if self._is_healed and not self.refuses:
                    self._cluster.world.after(RESTART_MS * NS_PER_MS, self.start)

        self._cluster.world.after(0, stop_and_maybe_restart)

    def on_start_refused(self, error: StorageRefused) -> None:
        """Handle a node that refuses to start from its disk. Fail the run if the rejected file was never damaged."""
        if not any(error.path in (each.path, each.path.parent) for each in self._damaged):
            self._cluster.world.fail(
                f"I2: {self.name} refuses to start because of a file that was not damaged: {error}"
            )
        self.refuses = True
        self.on_node_exited(error)

    def on_node_started(self) -> None:
        """Handle a node that has started from its disk.

        Fail the run if the disk was deliberately corrupted in a way that should have made the node refuse to start.
        """
        done = self.damage
        self.damage = None
        if done is not None and done.must_refuse:
            self._cluster.world.fail(
                f"I2: {self.name} has started, although {done.path} is damaged at offset {done.offset}"
            )

    # --- faults ------------------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Suspend the node's threads, as SIGSTOP does."""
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
        """Stall or unstall the node's Raft thread. The threads that write to the disk keep running."""
        if self.node is not None:
            self.node.raft.stall(stalled=stalled)

    def fail_disk(self, operations: Mapping[str, int]) -> None:
        """Make disk operations fail from now on. `operations` maps each operation's name to its errno."""

        def error_for_operation(operation: str, path: Path) -> OSError | None:
            number = operations.get(operation)
            return None if number is None else OSError(number, os.strerror(number), str(path))

        self.disk.fault = error_for_operation

    def power_off_and_corrupt_disk(self) -> None:
        """Cut the power, and flip one bit on the disk."""
        self.cut_power()
        self.damage = damage(self.disk, self._chance, FOLDER)
        if self.damage is not None:
            self._damaged.append(self.damage)
        place = "nothing" if self.damage is None else f"{self.damage.path} at {self.damage.offset}"
        self._cluster.world.note(f"{self.name} has {place} damaged")

    def heal(self) -> None:
        """End this host's disk faults, resume it if it is paused or stalled, and start its node.

        If an earlier fault still makes the node exit, the node is restarted, unless it has refused to run.
        """
        self._is_healed = True
        self.disk.fault = lambda _operation, _path: None
        self.disk.lose_power_at = None
        self.speed.end_stall()
        self.resume()
        self.stall(stalled=False)
        self.start()


DISK_ERRORS: tuple[Mapping[str, int], ...] = (
    {"sync": errno.EIO},
    {"write": errno.EIO},
    {"write": errno.ENOSPC, "allocate": errno.ENOSPC, "create": errno.ENOSPC},
)
