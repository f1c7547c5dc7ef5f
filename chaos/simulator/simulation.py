"""Runs the simulation for one random seed.

It starts a cluster, and programs that use the real client library. It then injects faults, heals them, and checks the
result.
"""

import logging
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest import mock

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.ending import Ending
from garbagetruck.chaos.simulator.faults import CLUSTER_FAULT_NAMES, ClusterFaults
from garbagetruck.chaos.simulator.fleet import Fleet
from garbagetruck.chaos.simulator.log_check import LogCheck
from garbagetruck.chaos.simulator.member_operator import MemberOperator
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import NodeEnvironment, SimulatedNode
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.plan import (
    CORRUPT,
    ERASURES,
    FLEET,
    MEMBERS,
    OUTAGE,
    STORAGE,
    WORKERS,
    choose_random_plan,
)
from garbagetruck.chaos.simulator.programs.channels import BALANCER, Transport
from garbagetruck.chaos.simulator.programs.episodes import RESTORE, Episodes
from garbagetruck.chaos.simulator.programs.eraser import Eraser
from garbagetruck.chaos.simulator.programs.erasure_oracle import ErasureOracle
from garbagetruck.chaos.simulator.programs.faults import CANCEL, ProgramFaults
from garbagetruck.chaos.simulator.programs.jobs import JOBS
from garbagetruck.chaos.simulator.programs.operator import Operator
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle
from garbagetruck.chaos.simulator.programs.program import Application, Program
from garbagetruck.chaos.simulator.programs.restore import Disaster
from garbagetruck.chaos.simulator.programs.stores import Stores
from garbagetruck.chaos.simulator.programs.worker_oracle import WorkerOracle
from garbagetruck.chaos.simulator.programs.workers import Workers, worker_handlers
from garbagetruck.chaos.simulator.raft.host import Cluster, Host
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID
from garbagetruck.chaos.simulator.raft.operator import NAMES
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.raft.tcp import SimulatedTcp
from garbagetruck.chaos.simulator.result import Result, RunOutcome
from garbagetruck.chaos.simulator.rpc import Witness
from garbagetruck.chaos.simulator.settings import choose_random_settings
from garbagetruck.chaos.simulator.store import ObjectStore, Outage
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.config.checks import raft_settings
from garbagetruck.cluster.config.settings import AccessSection
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.raft.pysyncobj import use_simulated_time
from garbagetruck.storage.memory import MemoryStorage, Vault

PROGRAMS = ("p1", "p2", "p3", "p4")
"""The names of the simulated programs. Every second one uses `resume`, to take its leases again after they expire."""
QUIT_S = 22
"""The simulated time at which the nodes' faults are healed, and programs stop starting new jobs."""
BEHIND_BALANCER = 0.3
"""The probability that a program connects through the load balancer instead of to the nodes directly."""
GRACE_S = 0.5
LONG_GRACE_S = 7.0
SILENCE_WAIT_S = 12.0
"""How long the cluster waits for a silent program before the program's leases expire.

The wait is longer than any single simulated network failure.
"""
TICKET_TTLS_S = (1.0, 8.0)
LASTING_S = 3_600.0
HAND_OFF_MS = (0.05, 4.0)
KILL_AFTER_STEP_MS = (0, 5, 15, 50)
"""The possible delays from the deletion in one step of a multi-step cleanup until the leader is killed.

The shortest kills the leader before the step's result is reported, and the longest after the next step is claimed.
"""
FOREIGN = ("foreign", "scratch/foreign", "albums/1-not", "tmp/foreign")
"""The keys of objects that are never leased, and so must never be deleted."""


class Simulation:
    """One simulated run of a cluster with programs. Call `run` only once.

    `kinds` limits the faults and jobs (see `plan`). `grants` is the path at which the run writes the nodes' grants
    file.
    """

    def __init__(self, seed: int, kinds: Sequence[str], grants: Path) -> None:
        self._world = world = World(seed)
        self._plan = plan = choose_random_plan(world, kinds)
        self._chance = world.random("setup")
        self._network = Network(world)
        self._store = ObjectStore(world, self._on_object_removed)
        self._interrupted_list = ""
        self.oracle = Oracle(now_ns=lambda: world.now_ns, fail=world.fail, foreign={*FOREIGN})
        self._application = application = self._make_application()
        self._settings = replace(
            choose_random_settings(world.random("settings")), access=AccessSection(mode="enforce", grants=grants)
        )
        self._cluster = cluster = self._make_cluster()
        self._hosts = hosts = list(cluster.hosts.values())
        storage = MemoryStorage(Vault(), CLUSTER_ID) if STORAGE in plan.parts else None
        self._worker_oracle = WorkerOracle(application.oracle, self._store.objects) if application.by_workers else None
        self._check = LogCheck(
            cluster, storage, self.oracle, application.oracle, application.erasures, self._worker_oracle
        )
        self._context = self._make_node_environment(storage)
        self._faults = ClusterFaults(
            world=world,
            network=self._network,
            hosts=hosts,
            oracle=lambda: cluster.oracle,
            only=[each for each in plan.faults if each in CLUSTER_FAULT_NAMES],
            has_storage=storage is not None,
        )
        self._members = MemberOperator(cluster, hosts, corrupts=CORRUPT in plan.parts)
        names = NAMES if MEMBERS in plan.parts else plan.nodes
        self._transport = Transport(world, self._network, hosts, names, Witness(self.oracle))
        self._operator = Operator(application, self._transport.addresses, grants)
        self._programs: dict[str, Program] = {}
        self._program_faults = ProgramFaults(application, self._transport, self._programs, self._operator, plan.faults)
        disaster = Disaster(cluster, hosts, self._members, self._check)
        self._episodes = Episodes(
            application, self._transport, self._program_faults, self._operator, disaster, plan.faults
        )
        self._fleet = Fleet(application, self._transport) if FLEET in plan.parts else None
        self._outage = Outage(world, self._network, self._store, lambda: cluster.oracle)
        self._ending = Ending(application, hosts, self._operator, self._members, self._check)

    def run(self) -> Result:
        with self._simulated_environment():
            self._start()
            self._world.run_until(QUIT_S * NS_PER_S)
            self._finish_run()
            return self._build_result()

    @contextmanager
    def _simulated_environment(self) -> Iterator[None]:
        """Install the simulated clock, transport and logging for the block, and close all processes afterwards."""
        world = self._world
        with (
            use_simulated_time(world.current_process_clock_s, world.random("pysyncobj")),
            self._transport.installed(),
            _capture_client_logs(world),
        ):
            try:
                self._operator.write_grants(PROGRAMS, self._fleet)
                yield
            finally:
                world.close_all()

    def _start(self) -> None:
        world = self._world
        plan = self._plan
        quit_ms = QUIT_S * 1_000
        for key in FOREIGN:
            self._store.write(key, 1)
        for host in self._hosts:
            world.after(self._chance.randrange(300) * NS_PER_MS, host.start)
        self._operator.configure_namespaces(self._fleet, has_brakes=plan.has_brakes, then=self._start_workload)
        if {*plan.faults} & {*CLUSTER_FAULT_NAMES}:
            self._faults.schedule_faults(quit_ms)
        if MEMBERS in plan.parts or RESTORE in plan.faults:
            self._members.schedule_membership_changes(quit_ms if MEMBERS in plan.parts else 0)
        if OUTAGE in plan.parts and not self._application.by_workers:
            self._outage.schedule_outage()
        self._check.start()

    def _start_workload(self) -> None:
        """Start the programs, the workers and their faults.

        This is called once the operator has configured the cluster.
        """
        for position, name in enumerate(PROGRAMS):
            endpoints = [BALANCER] if self._chance.happens(BEHIND_BALANCER) else self._transport.addresses
            self._programs[name] = Program(self._application, name, endpoints, resume=bool(position % 2))
            self._programs[name].start()
        self._program_faults.start()
        self._operator.run(self._episodes.run)
        self._operator.start_reading_leases()
        if self._worker_oracle is not None:
            Workers(self._application, self._worker_oracle, self._transport, self._hosts).start()
        if self._fleet is not None:
            self._fleet.start()
        if ERASURES in self._plan.parts:
            Eraser(self._application, self._transport.addresses).start()

    def _finish_run(self) -> None:
        """Wait for the run to finish, and check the final state.

        In a run without membership changes or a restore, also check the cluster time during outages.
        """
        self._ending.finish_run(lambda: self._episodes.is_over, self._programs.values())
        if not self._world.failures and MEMBERS not in self._plan.parts and self._cluster.incarnation == 1:
            clock = self._settings.clock
            allowance_ms = 2 * clock.step_ms + clock.tick_ms + 50
            for from_ns, to_ns in self._faults.windows:
                self.oracle.check_time_without_majority(from_ns, to_ns, allowance_ms)

    # -- The parts ----------------------------------------------------------------------------------------------------

    def _make_application(self) -> Application:
        world = self._world
        plan = self._plan
        oracle = ApplicationOracle(self._store.objects, world.fail, lambda: world.now_ns, world.seed % 3 > 0)
        return Application(
            world=world,
            stores=Stores(world, self._network, self._store),
            oracle=oracle,
            leases=self.oracle,
            erasures=ErasureOracle(oracle, self.oracle, self._store),
            jobs=[JOBS[name] for name in plan.jobs],
            cancels=CANCEL in plan.faults,
            by_workers=WORKERS in plan.parts,
            grace_s=LONG_GRACE_S if plan.has_long_grace else GRACE_S,
            silence_wait_s=SILENCE_WAIT_S if plan.has_silence_wait else 0,
            ticket_ttls_s=(*TICKET_TTLS_S, LASTING_S),
            quit_ns=QUIT_S * NS_PER_S,
            bitten=Counter(),
        )

    def _make_cluster(self) -> Cluster:
        world = self._world
        names = self._plan.nodes
        cluster = Cluster(
            world=world,
            wires=SimulatedTcp(world, self._network),
            peer_wires=SimulatedTcp(world, self._network, "peer-wire"),
            make_node=self._make_node,
            oracle=RaftOracle(
                world.fail,
                lambda name: self._cluster.get_voter_view(name),  # noqa: PLW0108 - `_cluster` is not set yet
            ),
            hand_off_ms=HAND_OFF_MS,
            settings=raft_settings(self._settings.for_node(names[0], names)),
        )
        # The oracle is looked up for each message, because a restore replaces it.
        cluster.wires.tap = lambda *frame: cluster.oracle.check_message(*frame)  # noqa: PLW0108 - see above
        cluster.hosts.update({name: Host(cluster, name, founders=names) for name in names})
        return cluster

    def _make_node_environment(self, storage: MemoryStorage | None) -> NodeEnvironment:
        stores = self._application.stores
        by_workers = self._application.by_workers
        return NodeEnvironment(
            network=self._network,
            storage=storage,
            calm_from_ms=QUIT_S * 1_000,
            settings=self._settings,
            bounds=Bounds(expirations_per_batch_max=self._chance.choice((2, 1_000))),
            on_proposed=self._check.on_proposed,
            on_applied=self._check.on_applied,
            on_restored=self._check.on_snapshot_restored,
            make_handlers=(lambda _node: worker_handlers(stores.own)) if by_workers else stores.start_handlers,
        )

    def _make_node(self, host: Host, cluster: Cluster, number: int) -> SimulatedNode:
        self._world.after(0, self._faults.record_majority_change)
        return SimulatedNode(self._context, host, cluster, number)

    def _on_object_removed(self, key: str, object_token: int, token: int, asked_ns: int) -> None:
        """Report a deletion to both oracles.

        During the first cleanup that has several steps, also kill the leader after each step.
        """
        self.oracle.check_removal(key, object_token, token, asked_ns)
        self._application.oracle.check_removal(key, token)
        earlier = self.oracle.order.earlier.get(key)
        if earlier is not None and self._world.now_ns < self._application.quit_ns:
            self._interrupted_list = self._interrupted_list or key
            if self._interrupted_list in (key, *earlier):
                self._world.after(
                    self._chance.choice(KILL_AFTER_STEP_MS) * NS_PER_MS, self._faults.kill_leader_between_cleanup_steps
                )

    def _build_result(self) -> Result:
        world = self._world
        oracle = self._application.oracle
        log = self._cluster.oracle
        bitten = self._application.bitten + self._faults.bitten
        counts = {
            "nodes": len(self._plan.nodes),
            "brakes": int(self._plan.has_brakes),
            "written": len(oracle.written),
            "confirmed": sum(each.answered_ns <= world.now_ns for each in oracle.confirmations),
            "removed": len(self.oracle.removals),
            "erased": self._application.erasures.erased_count,
            "spared": self._application.erasures.cancelled_count,
            "named": len(self._operator.named),
            "denied": sum(each.lifetime.denied for each in self.oracle.model.by_lease.values()),
            "promised": self._fleet.protected_object_count if self._fleet else 0,
            "entries": log.applied_max,
            "terms": log.term_max,
            "restored": log.restored_count,
            "outside": self._check.archive.restores if self._check.archive else 0,
            "changes": log.electorate.changes,
            "corrupted": self._members.corrupted,
            "dark": sum(host.power_losses for host in self._hosts),
            "lost": self._network.lost,
            "fenced": self._store.fenced,
            "faults": dict(sorted(bitten.items())),
        }
        summary = " ".join(f"{name}={count}" for name, count in counts.items())
        world.note(f"end {summary}")
        has_effect = (
            self._application.bitten.total()
            or self._outage.tried
            or self._network.lost
            or world.deferred
            or log.term_max > 1
        )
        if world.failures:
            verdict = RunOutcome.VIOLATED
        elif has_effect and self.oracle.removals:
            verdict = RunOutcome.PASSED
        else:
            verdict = RunOutcome.UNDECIDED
        return Result(world.seed, verdict, tuple(world.failures), tuple(world.history), summary)


@contextmanager
def _capture_client_logs(world: World) -> Iterator[None]:
    """Redirect the Python client's warnings into the run's history for the duration of the block."""
    logger = logging.getLogger("garbagetruck.client")
    handler = mock.Mock(level=logging.WARNING, handle=lambda each: world.note(f"a client logs: {each.getMessage()}"))
    with mock.patch.object(logger, "handlers", [handler]), mock.patch.object(logger, "propagate", new=False):
        yield


def simulate(seed: int, kinds: Sequence[str] = ()) -> Result:
    """Run one seed, limited to `kinds` of faults and jobs if any are given. Raise `ValueError` for an unknown kind."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-simulation-") as folder:
        return Simulation(seed, kinds, Path(folder) / "grants.toml").run()
