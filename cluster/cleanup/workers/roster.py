"""The workers that are connected to the leader, and their tasks: the leader's half of worker.proto.

Invariants:

- A task belongs to one worker. Nobody else is sent it, may begin it, or can answer it.
- Begin is granted only while the attempt may proceed (I1, I8), and while the caller's grant covers the target.
- A task that ends without a Begin has had no effect. A begun one ends only by its answer or its attempt's end: a worker
  that has lost its connection may still be at work.
- While two machines use one host id, neither is given a task. One of them would find everything "already gone".
- Every message may be lost or repeated. A Poll lists what the worker holds, and is sent whatever is missing.

Must not know: claims, which cleanup comes next.
"""

import asyncio
import itertools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import structlog

from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.errors import NotLeader, Overloaded
from garbagetruck.cluster.gateway import WorkerRefused
from garbagetruck.hosts import HOST_FILE
from garbagetruck.v1 import worker_pb2

WORKERS_MAX = 2_000
ABSENT_AFTER_S = 3.0
"""A worker without a Poll for this long is absent."""
CONTESTED_S = 10.0
"""A host gets no tasks for this long after another machine has offered its id."""
OVERTAKEN_S = 2.0
"""An Answer can overtake a Poll that still lists its task. A task that is listed later than this really runs on."""
ENDED_MAX = 10_000

_log = structlog.get_logger(__name__)

WorkerKey = tuple[str, str]
"""The name of a worker's grant, and its own id. One grant cannot speak for the worker of another."""


@dataclass(slots=True, eq=False)
class Task:
    """One question to one worker."""

    message: worker_pb2.Task
    target: str
    remaining_s: Callable[[], float] = lambda: 0.0
    """How long it may still take effect."""
    begun: bool = False
    answer: asyncio.Future[worker_pb2.TaskAnswer] = field(default_factory=asyncio.Future)

    def is_covered_by(self, grant: Grant) -> bool:
        return grant.covers(self.message.namespace, self.message.resource) and grant.may_clean(self.target)

    def withdraw(self) -> None:
        """End it as not started, unless it has begun."""
        if not self.begun and not self.answer.done():
            self.answer.set_result(worker_pb2.TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_NOT_STARTED))


@dataclass(slots=True, eq=False)
class Worker:
    """A worker, from its first Poll until it is absent."""

    key: WorkerKey
    offer: worker_pb2.PollRequest
    """Its first Poll."""
    grant: Grant
    attempts: int = 0
    """How many attempts are assigned to it."""
    tasks: dict[str, Task] = field(default_factory=dict)
    held: set[str] = field(default_factory=set)
    """The ids that it holds. Those that are not in `tasks` are overdue, or came from an earlier leader."""
    ended: dict[str, float] = field(default_factory=dict)
    """Ids that it has just answered, each with the time until which a Poll that lists it counts as overtaken."""
    contested_until_s: float = 0.0
    poll: asyncio.Event | None = None
    """Ends its open Poll."""
    absence: asyncio.TimerHandle | None = None

    @property
    def running(self) -> int:
        return self.attempts + len(self.held.difference(self.tasks))

    @property
    def is_contested(self) -> bool:
        return self.contested_until_s > asyncio.get_running_loop().time()

    @property
    def room(self) -> int:
        """How many more attempts it can take."""
        return 0 if self.is_contested else max(0, self.offer.concurrency - self.running)

    @property
    def is_available(self) -> bool:
        """False while it is contested, or while calls that have overrun their deadlines fill it."""
        return not self.is_contested and bool(self.attempts or self.room)

    def just_ended(self) -> dict[str, float]:
        now_s = asyncio.get_running_loop().time()
        while self.ended and self.ended[oldest := next(iter(self.ended))] < now_s:
            del self.ended[oldest]
        return self.ended

    def end_poll(self) -> None:
        if self.poll is not None:
            self.poll.set()

    def unsent(self) -> list[worker_pb2.Task]:
        waiting = (each for each in self.tasks.values() if not each.begun and not each.answer.done())
        return [each.message for each in waiting if each.message.id not in self.held and each.is_covered_by(self.grant)]


class Roster:
    """Runs on the executor's loop. The API has checked the requests. Each call raises `NotLeader` while closed.

    `on_room` is called when a worker may be able to take more.
    """

    def __init__(self, registry: HandlerRegistry, on_room: Callable[[], None]) -> None:
        self._registry = registry
        self._on_room = on_room
        self._id_prefix = ""
        """Empty while this node does not lead."""
        self._numbers = itertools.count(1)
        self._workers: dict[WorkerKey, Worker] = {}
        self._by_host: dict[str, dict[str, list[Worker]]] = {}
        self._tasks: dict[tuple[WorkerKey, str], Task] = {}
        """Begun tasks outlast their worker's place on the roster."""

    def open(self, id_prefix: str) -> None:
        """Accept workers. No other leadership of any cluster may have used `id_prefix`."""
        self._id_prefix = id_prefix

    def close(self) -> None:
        """Forget all workers, and end their Polls."""
        self._id_prefix = ""
        for worker in list(self._workers.values()):
            self._remove(worker)

    def hosts(self, handler: str) -> Mapping[str, list[Worker]]:
        """A handler's workers by host, which is empty unless it is `per_host`. The host served longest ago is first."""
        return self._by_host.get(handler, {})

    def note_served(self, worker: Worker) -> None:
        hosts = self._by_host[worker.offer.handler]
        hosts[worker.offer.host] = hosts.pop(worker.offer.host)

    async def ask(self, worker: Worker, task: Task, *, begin_within_s: float) -> worker_pb2.TaskAnswer:
        """Send a task, and wait for its answer. It is withdrawn unless it is begun or answered in time."""
        task_id = task.message.id = f"{self._id_prefix}-{next(self._numbers)}"
        worker.tasks[task_id] = self._tasks[worker.key, task_id] = task
        present = self._workers.get(worker.key) is worker
        timer = asyncio.get_running_loop().call_later(begin_within_s if present else 0, task.withdraw)
        worker.end_poll()
        try:
            return await task.answer
        finally:
            timer.cancel()
            del worker.tasks[task_id], self._tasks[worker.key, task_id]

    # -- the workers' calls -----------------------------------------------------------------------------------

    async def poll(self, request: worker_pb2.PollRequest, grant: Grant, wait_s: float) -> worker_pb2.PollResponse:
        """Raises `WorkerRefused`, `Overloaded`."""
        self._require_open()
        worker = self._workers.get((grant.name, request.worker_id))
        if not request.concurrency:
            if worker is not None:
                self._remove(worker, "it has left")
            return worker_pb2.PollResponse()
        self._check_handler(request)
        if worker is None:
            worker, wait_s = self._admit(request, grant), 0
        elif (request.handler, request.host) != (worker.offer.handler, worker.offer.host):
            raise WorkerRefused(
                "INVALID_ARGUMENT", "worker_id", "has another handler or host; draw one for each worker"
            )
        worker.held = set(request.held).difference(worker.just_ended())
        worker.offer.concurrency, worker.grant = request.concurrency, grant
        self._on_room()
        await self._wait_for_tasks(worker, wait_s)
        self._require_open()
        return worker_pb2.PollResponse(tasks=worker.unsent())

    def hang_up(self, request: worker_pb2.PollRequest, grant: Grant) -> None:
        """End a Poll that another node has relayed, and whose caller is gone."""
        if (worker := self._workers.get((grant.name, request.worker_id))) is not None:
            worker.end_poll()

    def begin(self, request: worker_pb2.BeginRequest, grant: Grant) -> worker_pb2.BeginResponse:
        self._require_open()
        key = (grant.name, request.worker_id)
        return worker_pb2.BeginResponse(remaining_ms=[self._begin(key, each, grant) for each in request.task_ids])

    def answer(self, request: worker_pb2.AnswerRequest, grant: Grant) -> worker_pb2.AnswerResponse:
        self._require_open()
        key = (grant.name, request.worker_id)
        for answer in request.answers:
            if (task := self._find(key, answer.task_id, grant)) is not None:
                task.answer.set_result(answer)
            self._note_ended(key, answer.task_id)
        return worker_pb2.AnswerResponse()

    def _require_open(self) -> None:
        if not self._id_prefix:
            raise NotLeader("this node does not lead")

    def _find(self, key: WorkerKey, task_id: str, grant: Grant) -> Task | None:
        task = self._tasks.get((key, task_id))
        return task if task is not None and not task.answer.done() and task.is_covered_by(grant) else None

    def _begin(self, key: WorkerKey, task_id: str, grant: Grant) -> int:
        task, worker = self._find(key, task_id, grant), self._workers.get(key)
        if task is not None:
            remaining_ms = int(task.remaining_s() * 1_000)
            if remaining_ms > 0 and worker is not None and not worker.is_contested:
                task.begun = True
                return remaining_ms
            task.withdraw()
        self._note_ended(key, task_id)
        return 0

    def _note_ended(self, key: WorkerKey, task_id: str) -> None:
        if (worker := self._workers.get(key)) is not None:
            worker.held.discard(task_id)
            if len(worker.just_ended()) < ENDED_MAX:
                worker.ended.setdefault(task_id, asyncio.get_running_loop().time() + OVERTAKEN_S)
            if task_id not in worker.tasks:
                self._on_room()

    # -- coming and going -------------------------------------------------------------------------------------

    def _check_handler(self, request: worker_pb2.PollRequest) -> None:
        name, registered = request.handler, self._registry.find(request.handler)
        if registered is None:
            remedy = f'add [handlers.{name}] with kind = "worker" to the configuration of each node'
            raise WorkerRefused("UNKNOWN_HANDLER", "handler", f"the leader has no handler {name!r}; {remedy}")
        if not isinstance(registered.handler, WorkerHandler):
            problem = f'{name!r} is of the kind {registered.settings.kind!r}; name one with kind = "worker"'
            raise WorkerRefused("INVALID_ARGUMENT", "handler", problem)
        if registered.handler.per_host and not request.host:
            raise WorkerRefused("INVALID_ARGUMENT", "host", f"{name!r} is `per_host`; give the worker a root folder")
        if request.host and not registered.handler.per_host:
            problem = f"{name!r} is not `per_host`, so its leases name no root; use a handler with `per_host = true`"
            raise WorkerRefused("INVALID_ARGUMENT", "host", problem)

    def _admit(self, request: worker_pb2.PollRequest, grant: Grant) -> Worker:
        others = self.hosts(request.handler).get(request.host, [])
        if others and others[0].offer.machine != request.machine:
            if not others[0].is_contested:
                _log.warning("worker_host_contested", **_names(others[0].offer), other=request.name)
            for each in others:
                each.contested_until_s = asyncio.get_running_loop().time() + CONTESTED_S
            problem = (
                f"{request.host} is also the id of the worker {others[0].offer.name!r}, on another machine or in "
                f"another folder; remove {HOST_FILE} from the root that is a copy"
            )
            raise WorkerRefused("HOST_IN_USE", "host", problem)
        if len(self._workers) >= WORKERS_MAX:
            raise Overloaded(f"the leader has {WORKERS_MAX} workers already; stop some, and raise their concurrency")
        worker = Worker((grant.name, request.worker_id), request, grant)
        worker.contested_until_s = others[0].contested_until_s if others else 0.0
        self._workers[worker.key] = worker
        self._by_host.setdefault(request.handler, {}).setdefault(request.host, []).append(worker)
        _log.info("worker_connected", **_names(request), grant=grant.name or None)
        return worker

    async def _wait_for_tasks(self, worker: Worker, wait_s: float) -> None:
        loop = asyncio.get_running_loop()
        worker.end_poll()  # an earlier one, which the worker has given up
        if worker.absence is not None:
            worker.absence.cancel()
        poll = worker.poll = asyncio.Event()
        timer = loop.call_later(wait_s, poll.set)
        try:
            if not worker.unsent():
                await poll.wait()
        finally:
            timer.cancel()
            if worker.poll is poll:
                worker.poll = None
                worker.absence = loop.call_later(ABSENT_AFTER_S, self._remove, worker, "it has stopped polling")

    def _remove(self, worker: Worker, why: str = "") -> None:
        offer, hosts = worker.offer, self._by_host[worker.offer.handler]
        del self._workers[worker.key]
        hosts[offer.host].remove(worker)
        if not hosts[offer.host]:
            del hosts[offer.host]
        if worker.absence is not None:
            worker.absence.cancel()
        worker.end_poll()
        worker.poll = None
        for task in worker.tasks.values():
            task.withdraw()
        if why:
            _log.info("worker_absent", **_names(offer), because=why)


def _names(offer: worker_pb2.PollRequest) -> dict[str, object]:
    return {"handler": offer.handler, "worker": offer.name, "host": offer.host or None}
