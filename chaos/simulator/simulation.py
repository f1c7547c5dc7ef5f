"""One seed of the cluster simulator: build the world, inject faults, recover, and judge."""

from collections.abc import Sequence

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.administrator import OPERATOR, Administrator
from garbagetruck.chaos.simulator.archive_check import ArchiveCheck
from garbagetruck.chaos.simulator.clients import Reader
from garbagetruck.chaos.simulator.ending import Ending
from garbagetruck.chaos.simulator.faults import ClusterFaults
from garbagetruck.chaos.simulator.member_operator import MemberOperator
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import NodeEnvironment, SimulatedNode, node_of
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.raft.electorate import VoterView
from garbagetruck.chaos.simulator.raft.host import DRIFT_PPM_MAX, Host
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID, Cluster
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.raft.tcp import SimulatedTcp
from garbagetruck.chaos.simulator.result import Result, RunOutcome
from garbagetruck.chaos.simulator.rpc import Port
from garbagetruck.chaos.simulator.services import CLIENTS, SHARES, Services
from garbagetruck.chaos.simulator.settings import DrawnSettings, draw_settings
from garbagetruck.chaos.simulator.store import ObjectStore
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World
from garbagetruck.cluster.backup.archiving.archiver import PUT_BACK
from garbagetruck.cluster.config.checks import raft_settings
from garbagetruck.cluster.machine.codec import decode_batch
from garbagetruck.cluster.machine.machine import Applied
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, Bounds, BrakeSettings, EventType, FleetSettings
from garbagetruck.cluster.machine.operations import EnterEpoch
from garbagetruck.cluster.raft.pysyncobj import virtual_time
from garbagetruck.storage.memory import MemoryStorage, Vault

THREE, FIVE = ("n1", "n2", "n3"), ("n1", "n2", "n3", "n4", "n5")
READER = "reader"
FAULTS_MS = 16_000
"""Faults end at this time."""
QUIT_MS = 19_000
"""Clients stop at this time."""
END_WITHIN_S = 5 + 14
"""From the last client's end to the deadline: the longest TTL, and the time that cleanups may take (I4)."""
MEMBERS, CORRUPT, STORAGE = "members", "corrupt", "storage"
NO_KINDS = (MEMBERS, CORRUPT, STORAGE, *SHARES)
"""Names that are accepted as faults, but are not scheduled as episodes."""
LOOK_MS = (1_500, 4_000)
"""How often the storage is checked."""
HAND_OFF_MS = (0.05, 4.0)
KILL_AFTER_STEP_MS = (0, 5, 15, 50)
"""From before the step is reported to after the next one is claimed."""
FOREIGN = ("foreign", "d/foreign", "e-not", "kept/foreign")


class Simulation:
    """One run; call `run` once. `faults` names the kinds of faults to draw from; empty means all.

    `members` adds and removes nodes, `corrupt` damages disks, and `storage` makes nodes archive. By default, some runs
    have these.
    """

    def __init__(self, seed: int, faults: Sequence[str] = ()) -> None:
        self._world = World(seed)
        self._chance = self._world.random("setup")
        self.oracle = Oracle(now_ns=lambda: self._world.now_ns, fail=self._world.fail)
        self._store = ObjectStore(self._world, self._removed)
        self._interrupted_list = ""
        network = self._network = Network(self._world)
        self._stamped_at: dict[bytes, int] = {}
        self._heard_index = 0
        self._events_heard = 0
        self._brake = self._chance.happens(0.25)
        self._names = self._chance.choice((THREE,) * 4 + (FIVE,))
        self._log_oracle = RaftOracle(self._world.fail, self._look)
        settings = draw_settings(self._world.random("settings"))
        self._cluster = self._make_cluster(network, settings)
        has_storage = STORAGE in faults or (not faults and self._world.random("storage").happens(0.4))
        storage = MemoryStorage(Vault(), CLUSTER_ID) if has_storage else None
        self._archive_check = None if storage is None else self._make_archive_check(storage)
        self._context = NodeEnvironment(
            network=network,
            store=self._store,
            storage=storage,
            calm_from_ms=FAULTS_MS,
            settings=settings,
            bounds=Bounds(expirations_per_batch_max=self._chance.choice((2, 1_000))),
            on_proposed=self._proposed,
            on_applied=self._applied,
            on_restored=self._restored,
        )
        self._hosts = [Host(self._cluster, name, founders=self._names) for name in self._names]
        self._cluster.hosts.update({host.name: host for host in self._hosts})
        self._clocks = {name: self._clock() for name in (*CLIENTS, OPERATOR, READER)}
        self._port = Port(self._world, network, self._cluster.hosts)
        self._faults = ClusterFaults(
            world=self._world,
            network=network,
            hosts=self._hosts,
            oracle=self._log_oracle,
            clients=CLIENTS,
            only=[each for each in faults if each not in NO_KINDS],
            has_storage=has_storage,
        )
        by_chance = not faults and self._world.random("members").happens(0.4)
        self._members_change = by_chance or bool({MEMBERS, CORRUPT} & {*faults})
        corrupts = CORRUPT in faults or (by_chance and self._world.random("corrupt").happens(0.5))
        self._member_operator = MemberOperator(
            self._cluster, self._hosts, self._log_oracle.electorate, corrupts=corrupts
        )
        self._services = Services(
            world=self._world,
            network=network,
            port=self._port,
            oracle=self.oracle,
            store=self._store,
            clocks=self._clocks,
            applied=lambda: self._log_oracle.applied_max,
            term=lambda: self._log_oracle.term_max,
            faults=faults,
        )
        self._ending = self._make_ending()

    def run(self) -> Result:
        """Run and judge. Raises `ValueError` for unknown kinds of faults."""
        with virtual_time(self._world.running_s, self._world.random("pysyncobj")):
            try:
                return self._run()
            finally:
                self._world.close_all()

    def _run(self) -> Result:
        world = self._world
        for key in FOREIGN:
            self._store.write(key, 1)
            self.oracle.foreign.add(key)
        for host in self._hosts:
            world.after(self._chance.randrange(300) * NS_PER_MS, host.start)
        administrator = self._make_administrator(Process(world, OPERATOR, self._clocks[OPERATOR]))
        administrator.start(QUIT_MS)
        self._services.start(QUIT_MS)
        readers = Reader(self._world, self._port, self.oracle, Process(self._world, READER, self._clocks[READER]))
        world.after(1_200 * NS_PER_MS, readers.start)
        self._faults.schedule(FAULTS_MS)
        if self._members_change:
            self._member_operator.schedule(FAULTS_MS)
        world.after(LOOK_MS[1] * NS_PER_MS, self._look_outside)
        world.run_until(QUIT_MS * NS_PER_MS)
        self._ending.wait(self._services.clients, END_WITHIN_S)
        if not world.failures:
            self._judge_end()
        return self._result()

    # -- the parts --------------------------------------------------------------------------------------------

    def _make_cluster(self, network: Network, settings: DrawnSettings) -> Cluster:
        wires = SimulatedTcp(self._world, network)
        wires.tap = self._log_oracle.said
        return Cluster(
            world=self._world,
            wires=wires,
            peer_wires=SimulatedTcp(self._world, network, "peer-wire"),
            make_node=lambda host, cluster, number: SimulatedNode(self._context, host, cluster, number),
            oracle=self._log_oracle,
            hand_off_ms=HAND_OFF_MS,
            settings=raft_settings(settings.of(self._names[0], self._names)),
        )

    def _make_archive_check(self, storage: MemoryStorage) -> ArchiveCheck:
        log = self._log_oracle

        def digest_behind(index: int) -> int | None:
            if index > log.applied_max:
                return None
            while index and log.payload_at(index) is None:
                index -= 1
            return self.oracle.digest_at(index)

        return ArchiveCheck(
            storage,
            known=lambda: log.applied_max,
            payload_at=log.payload_at,
            digest_behind=digest_behind,
            fail=self._world.fail,
        )

    def _look_outside(self) -> None:
        if self._archive_check is None:
            return
        self._archive_check.look()
        for node in self._nodes():
            # No disk is rolled back here, so a node that reports it has mistaken its own history for another.
            storage = node.parts.storage
            if storage is not None and storage.failure.endswith(("see the log", PUT_BACK)):
                self._world.fail(f"I10: {node.name} cannot archive because of a bug: {storage.failure}")
            if storage is not None and storage.recorder and storage.recorder.progress.failure.endswith("see the log"):
                self._world.fail(f"I10: {node.name} cannot record because of a bug")
        self._world.after(self._chance.randint(*LOOK_MS) * NS_PER_MS, self._look_outside)

    def _look(self, name: str) -> tuple[int, VoterView | None]:
        host = self._cluster.hosts[name]
        return host.generation, None if host.node is None else host.node.replica.seen

    def _clock(self) -> ProcessClock:
        drift_ppm = self._chance.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX)
        return ProcessClock(self._world, offset_ns=self._chance.randrange(1_000) * NS_PER_S, drift_ppm=drift_ppm)

    def _make_ending(self) -> Ending:
        return Ending(
            world=self._world,
            hosts=self._hosts,
            store=self._store,
            oracle=self.oracle,
            log=self._log_oracle,
            member_operator=self._member_operator,
            archive_check=self._archive_check,
        )

    def _make_administrator(self, process: Process) -> Administrator:
        """Enable brakes in some runs. With a fleet, enable only its brakes, so that no other holder counts."""
        services, brake = self._services, BrakeSettings(enabled=self._brake, holders_min=2, window_ms=2_000)
        fleet = FleetSettings(holders_min=2, share=0.3) if self._brake else None
        if services.brakes:
            brake, fleet = BrakeSettings(enabled=False), services.fleet_brake
        return Administrator(
            port=self._port,
            process=process,
            chance=self._chance,
            brakes={DEFAULT_NAMESPACE: brake, **services.brakes},
            graces_ms=services.graces_ms,
            fleet=fleet,
        )

    # -- reports to the oracle -----------------------------------------------------------------------------------------

    def _removed(self, key: str, bearing: int, token: int, asked_ns: int) -> None:
        """Tell the oracle, and kill the leader at each step of the first list that is cleaned."""
        self.oracle.removed(key, bearing, token, asked_ns)
        earlier = self.oracle.order.earlier.get(key)
        if earlier is not None and self._world.now_ns < FAULTS_MS * NS_PER_MS:
            self._interrupted_list = self._interrupted_list or key
            if self._interrupted_list in (key, *earlier):
                self._world.after(self._chance.choice(KILL_AFTER_STEP_MS) * NS_PER_MS, self._faults.kill_leader_at_step)

    def _proposed(self, payload: bytes) -> None:
        self._stamped_at[payload] = self._world.now_ns

    def _applied(self, node: SimulatedNode, applied: Applied) -> None:
        machine, index = node.machine, node.applier.applied_index
        digest = machine.digest()
        self.oracle.applied(node.name, index, digest)
        if index <= self._heard_index:
            return
        self._heard_index = index
        if self._archive_check is not None:
            self._archive_check.history.applied(index, applied.endings, machine)
        payload = self._log_oracle.payload_at(index)
        assert payload is not None
        batch = decode_batch(payload)
        kinds = ",".join(type(each).__name__ for each in batch.operations)
        self._world.note(
            f"apply {index} epoch={batch.epoch} at={batch.at_ms} [{kinds}] {'refused' if applied.refused else ''}"
            f" digest={digest:016x}"
        )
        if applied.refused is None and not any(isinstance(each, EnterEpoch) for each in batch.operations):
            self.oracle.stamped(batch.at_ms, self._stamped_at[payload])
        for event in machine.events_after(self._events_heard, 1_000_000):
            self._events_heard = event.index
            if event.type is EventType.LEASE_ACQUIRED:
                self.oracle.created(event.lease_id)
            elif event.type is EventType.LEASE_EXPIRED and event.lease_id in self.oracle.model.by_lease:
                self.oracle.told_ended(event.lease_id, "by its event")

    def _restored(self, node: SimulatedNode) -> None:
        self.oracle.restored(node.name, node.applier.applied_index, node.machine.digest())

    # -- the end ----------------------------------------------------------------------------------------------

    def _judge_end(self) -> None:
        clock = self._context.settings.clock
        allowance_ms = 2 * clock.step_ms + clock.tick_ms + 50
        for from_ns, to_ns in () if self._members_change else self._faults.windows:
            self.oracle.no_majority(from_ns, to_ns, allowance_ms)
        self._ending.judge()
        gone = [key for key in FOREIGN if key not in self._store.objects]
        assert not gone, "the oracle hears of every removal"

    def _nodes(self) -> list[SimulatedNode]:
        return [node for node in map(node_of, self._hosts) if node is not None]

    def _result(self) -> Result:
        oracle, faults = self.oracle, self._faults
        granted = sum(client.granted for client in self._services.clients)
        log = self._log_oracle
        summary = (
            f"granted={granted} removed={len(oracle.removals)} checks={oracle.checks} entries={log.applied_max}"
            f" terms={log.term_max} restored={log.restored_count} outside={self._archive_check.restores if self._archive_check is not None else 0} changes={log.electorate.changes} corrupted={self._member_operator.corrupted} dark={sum(host.power_losses for host in self._hosts)} lost={self._network.lost} unanswered={self._port.unanswered} fenced={self._store.fenced} {self._services.told()}"
            f" faults={dict(sorted(faults.bitten.items()))}"
        )
        self._world.note(f"end {summary}")
        lost = self._network.lost or self._port.unanswered or self._world.deferred
        bitten = lost or log.term_max > 1 or self._store.fenced or self._services.tried
        if self._world.failures:
            verdict = RunOutcome.VIOLATED
        elif bitten and granted and oracle.removals:
            verdict = RunOutcome.PASSED
        else:
            verdict = RunOutcome.UNDECIDED
        return Result(self._world.seed, verdict, tuple(self._world.failures), tuple(self._world.history), summary)


def simulate(seed: int, faults: Sequence[str] = ()) -> Result:
    """Run one seed, with all kinds of faults or with some."""
    return Simulation(seed, faults).run()
