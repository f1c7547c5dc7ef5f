"""A cluster whose log is one machine, and whose leaders are processes that can be killed and frozen."""

import asyncio

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.world import Process, ProcessClock
from garbagetruck.cluster.cleanup.adapters import NodeLedger
from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.references import jobs
from garbagetruck.cluster.cleanup.references.child import run_here
from garbagetruck.cluster.cleanup.references.service import NodeReferences
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import CleanupSettings
from garbagetruck.cluster.machine.records.operations import NoteSurvey, OrphanDropped
from garbagetruck.cluster.machine.records.outcomes import Refused
from tests.simulation.places.site import HANDLERS, TARGET, BucketHandler, Job, RowsHandler
from tests.support.machine_driver import MachineDriver

GRACE_S = 2
TICK_S = 0.5
COMMIT_S = 0.01
SURVEY_S_MAX = 0.4


class Cluster:
    def __init__(self, world, site, databases, oracle, name):
        self.world = world
        self.site = site
        self.databases = databases
        self.oracle = oracle
        self.name = name
        self.log = MachineDriver().begin(cleanup=CleanupSettings(grace_ms_min=GRACE_S * 1_000))
        self.machine = self.log.machine
        self.leader = None
        self._founded_ms = self.log.at_ms
        self._tick()

    def now_ms(self):
        return self._founded_ms + self.world.now_ns // NS_PER_MS

    def elect(self, handlers=HANDLERS):
        """`handlers` are those whose declarations the new leader has."""
        self.log.at_ms = self.now_ms()
        self.log.enter_epoch()
        self.leader = Node(self, handlers)

    def write(self, *operations):
        self.log.at_ms = self.now_ms()
        applied = self.log.write(*operations)
        if self.leader is not None:
            self.leader.on_applied(applied)
        return applied.outcomes

    def is_claimed(self, path):
        owner = self.machine.find_ownership(f"{TARGET}/{path}").owner
        return owner is not None and owner.claim is not None

    def _tick(self):
        self.write()
        self.world.after(round(TICK_S * NS_PER_S), self._tick)


class Node:
    """One term of a leader. It stands in for the commit queue, the leadership and the clock of its `NodeLedger`."""

    called_ms = 0

    def __init__(self, cluster, handlers):
        self.cluster = cluster
        self.site = cluster.site
        self.databases = cluster.databases
        self.oracle = cluster.oracle
        self.now_ms = cluster.now_ms
        self.leading = True
        """What this node believes. After a freeze, that is wrong for a moment."""
        self.job = Job()
        self._survey = None
        self._epoch = cluster.log.epoch
        world = cluster.world
        name = f"{cluster.name} {self._epoch}"
        self._chance = world.random(name)
        self.process = Process(world, name, ProcessClock(world, offset_ns=0, drift_ppm=0))
        self._registry = HandlerRegistry(
            [_register("blobs", BucketHandler(self)), *(_register(each, RowsHandler(self, each)) for each in handlers)]
        )
        self._ledger = NodeLedger(machine=cluster.machine, queue=self, leadership=self, clock=self)
        self._references = NodeReferences(
            registry=self._registry,
            machine=cluster.machine,
            ledger=self._ledger,
            submit=lambda operation: self.submit([operation]),
            leads=lambda: self.leading,
            has_caught_up=lambda: True,
            run_blocking=run_directly,
            boottime_ns=self.process.clock.monotonic_ns,
            run_job=self._run_job,
        )
        self._executor = CleanupExecutor(
            node_id="n1",
            ledger=self._ledger,
            registry=self._registry,
            settings=ExecutorSettings(),
            monotonic_ns=self.process.clock.monotonic_ns,
            random=self._chance,
            on_fatal=lambda error: world.fail(f"{name} has met a bug: {error!r}"),
            surveyors=self._references.surveyors,
        )
        self.process.loop.start(self._serve())

    async def _serve(self):
        await self._registry.start()
        self._executor.started_leading(self._epoch)
        await self._references.run()

    def step_down(self):
        self.leading = False
        self._executor.stopped_leading(self._epoch)

    def on_applied(self, applied):
        self._ledger.on_progress()

    def time_since_last_probe_ms(self):
        return 0 if self.cluster.leader is self else 1 << 30

    async def submit(self, operations, **_timeout):
        await asyncio.sleep(COMMIT_S)
        if self.cluster.leader is not self:
            raise OperatingError("this node does not lead")
        outcomes = self.cluster.write(*operations)
        for operation, outcome in zip(operations, outcomes, strict=True):
            if isinstance(operation, NoteSurvey) and not isinstance(outcome, Refused):
                self.oracle.count_survey(self._survey)
            elif isinstance(operation, OrphanDropped):
                self.site.reach(("orphaned", dict(operation.cleanup.parameters)["key"]))
        await asyncio.sleep(COMMIT_S)
        return outcomes

    async def _run_job(self, work):
        """The job reads at once, and writes when it ends. A frozen node's job does that even after a new election."""
        job = self.job = Job()
        is_round = work.func is jobs.take_round
        with self.oracle.watch(self, is_round=is_round) as survey:
            result = run_here(work)
        if is_round:
            self._survey = survey
            self.site.reach("surveying")
        ended = asyncio.Event()

        def end():
            if job.mark or job.record:
                self.oracle.check_write(self)
            self.site.mark = job.mark or self.site.mark
            self.site.record = job.record or self.site.record
            ended.set()

        self.process.post(round(self._chance.uniform(0, SURVEY_S_MAX) * NS_PER_S), end)
        await ended.wait()
        return result


def _register(name, handler):
    return Registered(HandlerSettings(name=name, kind=handler.scheme, options={}), handler, built_in=True)
