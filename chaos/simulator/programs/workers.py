"""Simulated workers, which run the real client's worker loop with a delete function that cannot fence.

Each fault hits a worker at a randomly chosen step of a cleanup, and sometimes kills the leader at the same moment.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import override

from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import is_running_leader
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
from garbagetruck.cluster.handlers.interface import NOT_OBSERVED
from garbagetruck.cluster.handlers.settings import HandlerSettings

WORKERS = {"w1": (STORE, 1), "w2": (STORE, 2), "w3": (DATABASE, 1)}
"""The handler and concurrency of each worker. Low concurrency makes the leader send tasks before a worker is free."""
BLIND = "w2"
"""The worker that has no `observe`. The others tell a job that keeps on success whether its targets exist."""
EMBARGO_S = 5
MAY_KEEP = {"may_keep": True}
LATE_SHARE = 0.1
"""The share of delete requests that reach the store late."""
RAISES = 0.05
"""The share of calls in which the delete function raises an exception."""
KILLS_LEADER = 0.2
"""The share of worker faults that also kill the leader."""
LAST_S = (0.3, 1.2, 3.0, 2.0 * EMBARGO_S)
"""The possible durations of a worker's fault.

It is safe to freeze a worker for longer than the embargo, because the delete function sends its request to the store as
soon as it starts.
"""
BETWEEN_S = (0.2, 2.0)
LEADER_DOWN_S = 0.3
MOMENT_S = 1e-5


class BucketOfWorkers(WorkerHandler):
    """A worker handler that also offers a temporary root, so that programs can use `temp_file` in runs with workers."""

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
    """Starts all workers of a run, and injects their faults."""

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
            self._start_worker(name)
        self._call_later(self.chance.uniform(*BETWEEN_S), self._choose_fault_step)

    def schedule_fault_if_due(self, name: str, step: Step) -> bool:
        """Schedule a fault and return True if the next fault is waiting for a worker to reach this step.

        The fault is injected before the worker's event loop runs again.
        """
        if step is not self._awaited or name in self._troubled or self._world.now_ns >= self.application.quit_ns:
            return False
        self._awaited = None
        self._troubled.add(name)
        self._call_later(0, partial(self._inject_fault, name, step))
        return True

    def _start_worker(self, name: str) -> None:
        self._latest[name] = Worker(self, name)
        self._latest[name].start()

    def _choose_fault_step(self) -> None:
        """Choose the cleanup step at which the next fault hits a worker."""
        self._awaited = self.chance.choice(list(Step))
        if self._awaited is Step.IDLE:
            idle = [name for name, worker in self._latest.items() if worker.reader.holds_no_task]
            if not any(self.schedule_fault_if_due(name, Step.IDLE) for name in idle):
                self._call_later(BETWEEN_S[0], self._choose_fault_step)

    def _inject_fault(self, name: str, step: Step) -> None:
        """Inject a random fault into a worker, schedule its end, and sometimes kill the leader too."""
        mishap = self.chance.choice(list(Mishap))
        last_s = self.chance.choice(LAST_S)
        self._world.note(f"fault {name} is {mishap} for {last_s} s (this worker had reached the step {step})")
        self.application.bitten[f"{mishap}_{step}"] += 1
        self._call_later(last_s, self._begin_fault(mishap, self._latest[name].process, self.transport.network))
        self._call_later(last_s, partial(self._troubled.remove, name))
        self._call_later(self.chance.uniform(*BETWEEN_S), self._choose_fault_step)
        if self.chance.happens(KILLS_LEADER):
            for host in [each for each in self._hosts if is_running_leader(each)]:
                self.application.bitten["leader_killed_too"] += 1
                host.kill()
                self._call_later(LEADER_DOWN_S, host.start)

    def _begin_fault(self, mishap: Mishap, process: Process, network: Network) -> Callable[[], None]:
        """Kill, freeze or cut off a worker's process, and return the callback that ends this fault."""
        match mishap:
            case Mishap.KILLED:
                process.kill()
                return partial(self._start_worker, process.name)
            case Mishap.FROZEN:
                process.pause()
                return process.resume
            case Mishap.CUT_OFF:
                network.apart.add(process.name)
                return partial(network.apart.discard, process.name)

    def _call_later(self, delay_s: float, action: Callable[[], object]) -> None:
        self._world.after(int(delay_s * NS_PER_S), action)


class Worker:
    """One simulated worker process. It intercepts its own gRPC calls to know which step of a cleanup it has reached."""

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
        observe = None if self.process.name == BLIND else self._observe
        async with connect(self.process, endpoints) as truck:
            await truck.work(handler, self._delete, observe=observe, name=self.process.name, concurrency=concurrency)

    async def _observe(self, task: Task) -> str:
        """Say whether the object exists, but only before a job leases it. A cleanup gets no identity to fence with."""
        return NOT_OBSERVED if task.generation else self._workers.application.stores.own.identity(task.path)

    async def before_request(self, request: object) -> None:
        await self._allow_faults_at_reached_steps(self.reader.steps_before_request(request))

    async def after_response(self, request: object, response: object) -> None:
        await self._allow_faults_at_reached_steps(self.reader.steps_after_response(request, response))

    async def _allow_faults_at_reached_steps(self, reached: Reached) -> None:
        for step, task in list(reached):
            await self._allow_fault_at_step(step)
            if step is Step.OFFERED:
                self._workers.oracle.asked_to_begin.add(task.fencing_token)

    async def _allow_fault_at_step(self, step: Step) -> None:
        """Let a pending fault hit the worker at this cleanup step.

        If a fault is pending, sleep briefly, so that the fault hits before the worker leaves this step.
        """
        if self._workers.schedule_fault_if_due(self.process.name, step):
            await asyncio.sleep(MOMENT_S)

    async def _delete(self, task: Task) -> bool:
        """Delete a task's object without fencing. The request may arrive up to `EMBARGO_S` after the task's deadline.

        The run fails if the request finds an object that was written after the cleanup was claimed, because the request
        would then delete an object in use.
        """
        world = self._world
        chance = self._workers.chance
        store = self._workers.application.stores.own
        self._workers.oracle.on_delete_started(self.process.name, task.fencing_token, task.path)
        answer: asyncio.Future[str] = self.process.loop.create_future()
        asked_ns = world.now_ns

        def execute_at_store() -> None:
            store.requests_in_flight -= 1
            self._workers.oracle.on_delete_arrived(task.fencing_token, task.path)
            found = store.delete(task.path, task.fencing_token, asked_ns)
            self.process.deliver(lambda: None if answer.done() else answer.set_result(found))

        delay_s_max = task.remaining + EMBARGO_S if chance.happens(LATE_SHARE) else 0.003
        delay_s = chance.uniform(0, delay_s_max)
        store.requests_in_flight += 1
        world.after(int(delay_s * NS_PER_S), execute_at_store)
        await self._allow_fault_at_step(Step.DELETING)
        if chance.happens(RAISES):
            raise OSError("the store's answer was lost")
        if await answer == KEPT:
            task.keep("it is confirmed")
        return answer.result() != "absent"
