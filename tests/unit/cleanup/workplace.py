"""A leader with a real machine and worker handlers, and workers that a test drives call by call."""

import asyncio
import itertools
from contextlib import asynccontextmanager, suppress
from random import Random

from garbagetruck.cluster.api.rights import EVERYTHING
from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.errors import NotLeader
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.v1 import worker_pb2
from tests.integration.cleanup.one_leader import Leader
from tests.integration.clock import loop_clock
from tests.support.integrity import check
from tests.support.machine_driver import MachineDriver

HOST_A, HOST_B = "a-0123456789abcdef", "b-0123456789abcdef"
ATTEMPT_S = 20
_numbers = itertools.count(1)


class Workplace(Leader):
    """Its handlers are `carts` and, for each host, `scratch`."""

    executor: CleanupExecutor

    def orphan(self, path="p", host=""):
        """The resource is named like its path."""
        self.use(("scratch", {"path": path, "host": host}) if host else ("carts", {"path": path}), resource=path)

    def orphans(self, count, host="", prefix=""):
        for number in range(count):
            self.orphan(f"{prefix}{number}", host)

    async def join(self, host="", grant=EVERYTHING, **offer):
        worker = Hand(self.executor.roster, grant, host, offer)
        await worker.poll()
        worker.held = []  # whatever came is sent again
        return worker

    @staticmethod
    async def turns():
        """Let everything happen that needs no time."""
        for _ in range(30):
            await asyncio.sleep(0)

    async def pass_s(self, span_s, step_s=0.25):
        """On the leader's clock and in cluster time."""
        for _ in range(round(span_s / step_s)):
            asyncio.get_running_loop().advance(step_s)
            self.ledger.advance(int(step_s * 1_000))
            await self.turns()

    def facts(self, name="carts"):
        return next(each for each in self.executor.listing.build_response().handlers if each.name == name)


class Hand:
    """A worker that does only what the test says."""

    def __init__(self, roster, grant, host, offer):
        self.roster, self.grant, self.held = roster, grant, []
        self.observed = self.observe_us = 0
        self.id = f"{next(_numbers):016d}"
        place = {"handler": "scratch", "host": host, "machine": "m"} if host else {"handler": "carts"}
        self.offer = {"worker_id": self.id, "name": "w", "concurrency": 1} | place | offer

    async def poll(self, wait_s=0.2, **changes):
        request = worker_pb2.PollRequest(**self.offer | {"held": self.held} | changes)
        tasks = list((await self.roster.poll(request, self.grant, wait_s)).tasks)
        self.held += [each.id for each in tasks]
        return tasks

    def stay(self):
        """Keep a Poll open, and take no notice of its tasks."""

        async def poll():
            with suppress(NotLeader):
                while True:
                    await self.poll(10)

        self.polling = asyncio.create_task(poll())

    def begin(self, task):
        request = worker_pb2.BeginRequest(worker_id=self.id, task_ids=[task.id])
        return self.roster.begin(request, self.grant).remaining_ms[0]

    def answer(self, task, outcome, **more):
        answer = worker_pb2.TaskAnswer(task_id=task.id, outcome=f"TASK_OUTCOME_{outcome}", **more)
        self.roster.answer(worker_pb2.AnswerRequest(worker_id=self.id, answers=[answer]), self.grant)
        self.held = [each for each in self.held if each != task.id]

    async def take(self):
        (task,) = await self.poll(2)
        return task

    async def observe(self, identity="v1"):
        """Answer the next task, and return the one that follows under the claim."""
        self.answer(await self.take(), "OBSERVED", identity=identity)
        return await self.take()

    async def clean(self, outcome="DONE", **more):
        task = await self.observe()
        assert self.begin(task) > 0
        self.answer(task, outcome, **more)
        return task

    async def batch(self):
        """Observe whatever comes, and return all that comes to be cleaned."""
        cleaning = []
        while True:
            await Workplace.turns()
            if not (tasks := await self.poll(0)):
                return cleaning
            for task in tasks:
                if task.kind == worker_pb2.TASK_KIND_CLEAN:
                    cleaning.append(task)
                else:
                    self.observed += 1
                    self.answer(task, "OBSERVED", duration_us=self.observe_us)

    async def rounds(self, count, outcome="DONE", duration_us=100):
        """Clean that many batches, and return their sizes."""
        sizes = []
        for _ in range(count):
            sizes.append(len(tasks := await self.batch()))
            for task in tasks:
                assert self.begin(task) > 0
                self.answer(task, outcome, duration_us=duration_us)
        return sizes


@asynccontextmanager
async def workplace(absent_max="7d", driver=None, when_absent="dead_letter", **limits):
    options = {"carts": {}, "scratch": {"per_host": True, "when_absent": when_absent}}
    registry = HandlerRegistry(
        [
            Registered(
                HandlerSettings(name=name, kind="worker", options={}, **limits),
                WorkerHandler(options[name] | {"absent_max": absent_max}, name),
            )
            for name in ("carts", "scratch")
        ]
    )
    place, errors = Workplace(registry, driver or MachineDriver().begin()), []
    await registry.start()
    place.executor = CleanupExecutor(
        node_id="n1",
        ledger=place.ledger,
        registry=registry,
        settings=ExecutorSettings(attempt_timeout_ms=ATTEMPT_S * 1_000, slots_max=2, idle_pause_ms=0),
        monotonic_ns=loop_clock(),
        random=Random(1),
        on_fatal=errors.append,
    )
    place.executor.started_leading(1)
    try:
        yield place
    finally:
        await place.executor.stop()
        await place.turns()
    assert errors == []
    check(place.machine)
