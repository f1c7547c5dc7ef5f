"""Runs in which workers delete: the real client's worker, with a function that cannot fence.

A fault meets a worker at a step that was drawn before, and sometimes kills the leader in the same moment.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from typing_extensions import override

from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import leads
from garbagetruck.chaos.simulator.programs.channels import BALANCER, Transport
from garbagetruck.chaos.simulator.programs.program import Application, connect
from garbagetruck.chaos.simulator.programs.stores import DATABASE, ROOTS, BucketRegistry
from garbagetruck.chaos.simulator.programs.worker_oracle import WorkerOracle
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.store import KEPT, STORE, ObjectStore
from garbagetruck.chaos.simulator.world import Process, ProcessClock
from garbagetruck.chaos.worker_steps import Mishap, Reached, Step, StepReader
from garbagetruck.client import Task
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.handlers.settings import HandlerSettings

WORKERS = {"w1": (STORE, 1), "w2": (STORE, 2), "w3": (DATABASE, 1)}
"""The handler and the concurrency of each. That is so low that they are sent tasks ahead."""
EMBARGO_S = 5
MAY_KEEP = {"may_keep": True}
LATE, RAISES, KILLS_LEADER = 0.1, 0.05, 0.2
"""The shares of deletes that arrive late, of functions that raise, and of faults that kill the leader, too."""
LAST_S = (0.3, 1.2, 3.0, 2.0 * EMBARGO_S)
"""A freeze may outlast the embargo, because the function sends its delete in the moment in which it starts."""
BETWEEN_S = (0.2, 2.0)
LEADER_DOWN_S = 0.3
MOMENT_S = 1e-5


class BucketOfWorkers(WorkerHandler):
    """Lets programs have temporary things in the store, although workers delete them."""

    def __init__(self, store: ObjectStore) -> None:
        super().__init__({}, STORE)
        self._store = store

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return super().canonical_target({"path": parameters["path"]})

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return ROOTS

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        return self._store.identity(parameters["path"])


def worker_handlers(store: ObjectStore) -> HandlerRegistry:
    settings = partial(HandlerSettings, kind="worker", embargo_ms=EMBARGO_S * 1_000)
    database = Registered(settings(name=DATABASE, options=MAY_KEEP), WorkerHandler(MAY_KEEP, DATABASE))
    return BucketRegistry([Registered(settings(name=STORE, options={}), BucketOfWorkers(store)), database])


class Workers:
    """All workers of a run, and their faults."""

    def __init__(
        self, application: Application, oracle: WorkerOracle, transport: Transport, hosts: Sequence[Host]
    ) -> None:
        self.application = application
        self.oracle = oracle
        self.transport = transport
        self._world = application.world
        self._hosts = hosts
        self.chance = self._world.random("workers")
        self._latest: dict[str, Worker] = {}
        self._troubled: set[str] = set()
        self._awaited: Step | None = None

    def start(self) -> None:
        for name in WORKERS:
            self._start(name)
        self._after(self.chance.uniform(*BETWEEN_S), self._draw_step)

    def is_hit(self, name: str, step: Step) -> bool:
        """Whether a fault meets the worker here. It then happens before the worker's next turn."""
        if step is not self._awaited or name in self._troubled or self._world.now_ns >= self.application.quit_ns:
            return False
        self._awaited = None
        self._troubled.add(name)
        self._after(0, partial(self._hit, name, step))
        return True

    def _start(self, name: str) -> None:
        self._latest[name] = Worker(self, name)
        self._latest[name].start()

    def _draw_step(self) -> None:
        self._awaited = self.chance.choice(list(Step))
        if self._awaited is Step.IDLE:
            idle = [name for name, worker in self._latest.items() if worker.reader.holds_nothing]
            if not any(self.is_hit(name, Step.IDLE) for name in idle):
                self._after(BETWEEN_S[0], self._draw_step)

    def _hit(self, name: str, step: Step) -> None:
        mishap = self.chance.choice(list(Mishap))
        last_s = self.chance.choice(LAST_S)
        self._world.note(f"fault {name} is {mishap} for {last_s} s at the step {step}")
        self.application.bitten[f"{mishap}_{step}"] += 1
        self._after(last_s, self._begin(mishap, self._latest[name].process, self.transport.network))
        self._after(last_s, partial(self._troubled.remove, name))
        self._after(self.chance.uniform(*BETWEEN_S), self._draw_step)
        if self.chance.happens(KILLS_LEADER):
            for host in [each for each in self._hosts if leads(each)]:
                self.application.bitten["leader_killed_too"] += 1
                host.kill()
                self._after(LEADER_DOWN_S, host.start)

    def _begin(self, mishap: Mishap, process: Process, network: Network) -> Callable[[], None]:
        """Begin a fault, and return what ends it."""
        match mishap:
            case Mishap.KILLED:
                process.kill()
                return partial(self._start, process.name)
            case Mishap.FROZEN:
                process.pause()
                return process.resume
            case Mishap.CUT_OFF:
                network.apart.add(process.name)
                return partial(network.apart.discard, process.name)

    def _after(self, delay_s: float, action: Callable[[], object]) -> None:
        self._world.after(int(delay_s * NS_PER_S), action)


class Worker:
    """One run of a worker. It sees its own calls, as a `Tap` of the transport."""

    def __init__(self, workers: Workers, name: str) -> None:
        self._workers = workers
        self._world = world = workers.application.world
        self.process = Process(world, name, ProcessClock(world, offset_ns=NS_PER_S, drift_ppm=0))
        self.reader = StepReader()

    def start(self) -> None:
        self._workers.transport.taps[self.process.name] = self
        self.process.loop.start(self._run())

    async def _run(self) -> None:
        endpoints = self._workers.chance.choice(([BALANCER], self._workers.transport.addresses))
        handler, concurrency = WORKERS[self.process.name]
        async with connect(self.process, endpoints) as truck:
            await truck.work(handler, self._delete, name=self.process.name, concurrency=concurrency)

    async def sending(self, request: object) -> None:
        await self._reach_all(self.reader.sending(request))

    async def received(self, request: object, response: object) -> None:
        await self._reach_all(self.reader.received(request, response))

    async def _reach_all(self, reached: Reached) -> None:
        for step, task in list(reached):
            await self._reach(step)
            if step is Step.OFFERED:
                self._workers.oracle.asked_to_begin.add(task.fencing_token)

    async def _reach(self, step: Step) -> None:
        if self._workers.is_hit(self.process.name, step):
            await asyncio.sleep(MOMENT_S)

    async def _delete(self, task: Task) -> bool:
        """Send a delete that arrives before the embargo is over. If the store has to fence it, that is a violation."""
        world = self._world
        chance = self._workers.chance
        store = self._workers.application.stores.own
        self._workers.oracle.function_starts(self.process.name, task.fencing_token, task.path)
        answer: asyncio.Future[str] = self.process.loop.create_future()
        asked_ns = world.now_ns

        def arrive() -> None:
            store.under_way -= 1
            self._workers.oracle.delete_arrives(task.fencing_token, task.path)
            found = store.delete(task.path, task.fencing_token, asked_ns)
            self.process.deliver(lambda: None if answer.done() else answer.set_result(found))

        delay_s = chance.uniform(0, task.remaining + EMBARGO_S if chance.happens(LATE) else 0.003)
        store.under_way += 1
        world.after(int(delay_s * NS_PER_S), arrive)
        await self._reach(Step.DELETING)
        if chance.happens(RAISES):
            raise OSError("the store's answer was lost")
        if await answer == KEPT:
            task.keep("it is confirmed")
        return answer.result() != "absent"
