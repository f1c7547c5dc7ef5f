"""One seed of the simulator of programs: start a cluster and an application, inject faults, and judge."""

import logging
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest import mock

from typing_extensions import override

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import NodeEnvironment, SimulatedNode
from garbagetruck.chaos.simulator.programs.channels import BALANCER, Transport
from garbagetruck.chaos.simulator.programs.episodes import EPISODES, OF_STORES, PRESSURES, RESTORE, Episodes
from garbagetruck.chaos.simulator.programs.faults import CANCEL, FAULTS, ProgramFaults
from garbagetruck.chaos.simulator.programs.jobs import JOBS, USUAL
from garbagetruck.chaos.simulator.programs.operator import OPERATOR, Operator
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, Intent
from garbagetruck.chaos.simulator.programs.program import Application, Program
from garbagetruck.chaos.simulator.programs.restore import Backup
from garbagetruck.chaos.simulator.programs.stores import Stores, thing_at
from garbagetruck.chaos.simulator.programs.worker_oracle import WorkerOracle
from garbagetruck.chaos.simulator.programs.workers import WORKERS, Workers, worker_handlers
from garbagetruck.chaos.simulator.raft.electorate import VoterView
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.node import Cluster
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.raft.tcp import SimulatedTcp
from garbagetruck.chaos.simulator.result import Result, RunOutcome
from garbagetruck.chaos.simulator.settings import draw_settings
from garbagetruck.chaos.simulator.store import ObjectStore
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World
from garbagetruck.cluster.config.checks import raft_settings
from garbagetruck.cluster.config.settings import AccessSection
from garbagetruck.cluster.machine.endings import End
from garbagetruck.cluster.machine.machine import Applied
from garbagetruck.cluster.machine.model import TICKET_HOLDER, Bounds
from garbagetruck.cluster.raft.pysyncobj import virtual_time

ONE, THREE = ("n1",), ("n1", "n2", "n3")
PROGRAMS = ("p1", "p2", "p3", "p4")
"""Every second one resumes its session."""
QUIT_S = 30
"""Faults end at this time, and programs begin no more jobs."""
SETTLE_S_MAX = 40
"""Longer than the longest job, and than a TTL with the time that cleanups may take."""
BEHIND_BALANCER = 0.3
BY_WORKERS, BY_WORKERS_SHARE = "workers", 0.4
"""The kind with which workers delete in place of the nodes, and its share of the runs for which no kinds are named."""
GRACE_S, LONG_GRACE_S, LONG_GRACE_SHARE = 0.5, 7.0, 0.3
"""With the long one, a program that resumes survives a cut. Runs that name an alarm or quota have it."""
TICKET_TTLS_S, LASTING_S = (1.0, 8.0), 3_600.0
"""A restored cluster waits for the longest TTL, so only runs without a restore have lasting tickets."""
KINDS = (*FAULTS, *EPISODES, *JOBS, BY_WORKERS)


class ProgramSimulation:
    """One run; call `run` once. `kinds` names the faults and the jobs to draw from; none of a sort means all of it."""

    def __init__(self, seed: int, kinds: Sequence[str], grants: Path) -> None:
        if not {*kinds} <= {*KINDS}:
            raise ValueError(f"unknown kinds of faults in {', '.join(kinds)}; known are {', '.join(KINDS)}")
        self._world = world = World(seed)
        self._chance = world.random("setup")
        self._store = ObjectStore(world, lambda thing, _, token, _asked: self._oracle.removed(thing, token))
        self._oracle = ApplicationOracle(self._store.objects, world.fail, lambda: world.now_ns)
        by_workers = BY_WORKERS in kinds or (not kinds and world.random(BY_WORKERS).happens(BY_WORKERS_SHARE))
        self._worker_oracle = WorkerOracle(self._store.objects, world.fail, self._kept) if by_workers else None
        network = Network(world)
        self._stores = Stores(world, network, self._store)
        names = THREE if "cut_node" in kinds else self._chance.choice((ONE, THREE))
        cluster = self._make_cluster(names, network, grants)
        self._hosts = list(cluster.hosts.values())
        self._backup = Backup(cluster, self._oracle)
        self._heard = (0, 0)
        """The incarnation and index of the last entry that any node has applied."""
        self._transport = Transport(world, network, self._hosts)
        process = Process(world, OPERATOR, ProcessClock(world, offset_ns=0, drift_ppm=0))
        self._operator = Operator(process, self._transport.addresses, grants)
        named = [each for each in (*FAULTS, *EPISODES) if each in kinds]
        faults = [each for each in named or KINDS if not (by_workers and each in (*OF_STORES, RESTORE))]
        has_long_grace = bool({*named} & {*PRESSURES}) if named else self._chance.happens(LONG_GRACE_SHARE)
        self._application = Application(
            world=world,
            stores=self._stores,
            oracle=self._oracle,
            jobs=[job for name, job in JOBS.items() if name in kinds] or USUAL,
            cancels=CANCEL in faults,
            grace_s=LONG_GRACE_S if has_long_grace else GRACE_S,
            ticket_ttls_s=TICKET_TTLS_S if RESTORE in faults else (*TICKET_TTLS_S, LASTING_S),
            quit_ns=QUIT_S * NS_PER_S,
            bitten=Counter(),
        )
        self._programs: dict[str, Program] = {}
        self._faults = ProgramFaults(
            application=self._application,
            network=network,
            hosts=self._hosts,
            programs=self._programs,
            operator=self._operator,
            kinds=faults,
        )
        self._episodes = Episodes(
            self._application, self._transport, self._faults, self._operator, self._backup, faults
        )

    def run(self) -> Result:
        world = self._world
        with virtual_time(world.running_s, world.random("pysyncobj")), self._transport.installed(), _logging_to(world):
            try:
                for role, names in (("admin", [OPERATOR]), ("client", PROGRAMS), ("worker", WORKERS)):
                    for name in names:
                        self._operator.grant(name, role)
                for host in self._hosts:
                    host.start()
                self._operator.set_up(self._application.grace_s, then=self._begin)
                world.run_until(QUIT_S * NS_PER_S)
                self._settle()
                return self._result()
            finally:
                world.close_all()

    def _make_cluster(self, names: Sequence[str], network: Network, grants: Path) -> Cluster:
        world = self._world
        settings = replace(draw_settings(world.random("settings")), access=AccessSection(mode="enforce", grants=grants))
        context = NodeEnvironment(
            network=network,
            store=self._store,
            storage=None,
            calm_from_ms=0,
            settings=settings,
            bounds=Bounds(),
            on_proposed=lambda _payload: None,
            on_applied=self._applied,
            on_restored=lambda _node: None,
            make_handlers=(
                (lambda _node: worker_handlers(self._store)) if self._worker_oracle else self._stores.start_handlers
            ),
        )

        def look(name: str) -> tuple[int, VoterView | None]:
            host = cluster.hosts[name]
            return host.generation, None if host.node is None else host.node.replica.seen

        cluster: Cluster = Cluster(
            world=world,
            wires=SimulatedTcp(world, network),
            peer_wires=SimulatedTcp(world, network, "peer-wire"),
            make_node=lambda host, shared, number: SimulatedNode(context, host, shared, number),
            oracle=RaftOracle(world.fail, look),
            settings=raft_settings(settings.of(names[0], names)),
        )
        cluster.hosts.update({name: Host(cluster, name, founders=names) for name in names})
        return cluster

    def _applied(self, node: SimulatedNode, applied: Applied) -> None:
        """Hear each entry once, from the first node that has it."""
        place = (node.parts.identity.incarnation, node.applier.applied_index)
        if place <= self._heard:
            return
        self._heard = place
        self._backup.applied(node)
        if self._worker_oracle is not None:
            self._worker_oracle.applied(node)
        if any(TICKET_HOLDER in each for each in node.machine._state.expired_holders.values()):  # noqa: SLF001
            self._world.fail(
                "I4: a ticket that expired counts towards the brake"
            )  # which is off, so only this shows it
        for ending in applied.endings:
            self._world.note(f"the cleanup of {ending.target} ends: {ending.outcome}")
            if ending.outcome in (End.DELETED, End.ALREADY_GONE):
                self._oracle.called_cleaned(thing_at(ending.target))
            if ending.outcome is End.ALREADY_GONE:
                self._oracle.called_already_gone(thing_at(ending.target), ending.generation)

    def _kept(self, name: str) -> None:
        """A worker's answer has kept this name, so that readers must get it from now on."""
        self._oracle.confirmations.append(Intent(name, (), self._world.now_ns, self._world.now_ns))

    def _begin(self) -> None:
        for position, name in enumerate(PROGRAMS):
            endpoints = [BALANCER] if self._chance.happens(BEHIND_BALANCER) else self._transport.addresses
            self._programs[name] = Program(self._application, name, endpoints, resume=bool(position % 2))
            self._programs[name].start()
        self._faults.start()
        self._operator.run(self._episodes.run)
        if self._worker_oracle is not None:
            Workers(self._application, self._worker_oracle, self._transport, self._hosts).start()

    def _settle(self) -> None:
        """Judge rule 3 while the programs idle, since a forgotten lease would end with them. Then end them, too."""
        world, operator, programs = self._world, self._operator, self._programs.values()
        if not self._wait(lambda: self._episodes.is_over):
            world.fail("I4: the operator cannot finish, long after the last fault")
        if not self._wait(lambda: all(each.is_idle for each in programs)):
            world.fail("I15: a job hangs, long after the last fault")
        if not self._wait(lambda: not self._oracle.left_over(operator.named)):
            world.fail(f"I4: {', '.join(self._oracle.left_over(operator.named))} should be gone, or named by status")
        self._terminate()
        operator.is_settled = False
        self._wait(lambda: operator.is_settled and not self._store.under_way)

    def _terminate(self) -> None:
        for each in self._programs.values():
            each.terminate()

    def _wait(self, is_over: Callable[[], bool]) -> bool:
        """Let time pass until `is_over`, or until a violation. Returns False after `SETTLE_S_MAX`."""
        for _ in range(SETTLE_S_MAX):
            if self._world.failures or is_over():
                return True
            self._operator.look()
            self._world.run_until(self._world.now_ns + NS_PER_S)
        return False

    def _result(self) -> Result:
        world, oracle, bitten = self._world, self._oracle, +self._application.bitten
        confirmed = sum(each.answered_ns <= world.now_ns for each in oracle.confirmations)
        summary = (
            f"nodes={len(self._hosts)} written={len(oracle.written)} confirmed={confirmed} removed={oracle.removals}"
            f" named={len(self._operator.named)} faults={dict(sorted(bitten.items()))}"
        )
        world.note(f"end {summary}")
        passed = RunOutcome.PASSED if bitten and oracle.removals else RunOutcome.UNDECIDED
        verdict = RunOutcome.VIOLATED if world.failures else passed
        return Result(world.seed, verdict, tuple(world.failures), tuple(world.history), summary)


class _History(logging.Handler):
    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    @override
    def emit(self, record: logging.LogRecord) -> None:
        self._world.note(f"a client logs: {record.getMessage()}")


@contextmanager
def _logging_to(world: World) -> Iterator[None]:
    """Write the clients' warnings into the history."""
    logger = logging.getLogger("garbagetruck.client")
    handler = _History(world)
    handler.setLevel(logging.WARNING)
    with mock.patch.object(logger, "handlers", [handler]), mock.patch.object(logger, "propagate", new=False):
        yield


def simulate_programs(seed: int, kinds: Sequence[str] = ()) -> Result:
    """Run one seed. Raises `ValueError` for unknown kinds."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-programs-") as folder:
        return ProgramSimulation(seed, kinds, Path(folder) / "grants.toml").run()
