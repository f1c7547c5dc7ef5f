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
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import structlog

from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.cleanup.scheduling import Pace
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.errors import NotLeader, Overloaded
from garbagetruck.cluster.gateway import WorkerRefused
from garbagetruck.v1 import worker_pb2

WORKERS_MAX = 2_000
ABSENT_AFTER_S = 3.0
"""A worker without a Poll for this long is absent."""
SETTLE_MS_MAX = 30_000
"""How long a leader lets workers reconnect to it, before it gives up any of their cleanups."""
CONTESTED_S = 10.0
"""A host gets no tasks for this long after another machine has offered its id."""
OVERTAKEN_S = 2.0
"""An Answer can overtake a Poll that still lists its task. A task that is listed later than this really runs on."""
ENDED_MAX = 10_000

_log = structlog.get_logger(__name__)

WorkerKey = tuple[str, str]
"""The name of a worker's grant, and its own id. One grant cannot speak for the worker of another."""


@dataclass(slots=True, eq=False)
class WorkerTask:
    """One question to one worker."""

    message: worker_pb2.Task
    target: str
    remaining_s: Callable[[], float] = lambda: 0.0
    """How long it may still take effect."""
    begun: bool = False
    answer: asyncio.Future[worker_pb2.TaskAnswer | None] = field(default_factory=asyncio.Future)
    timer: asyncio.TimerHandle | None = None

    def is_covered_by(self, grant: Grant) -> bool:
        return grant.covers(self.message.namespace, self.message.resource) and grant.may_clean(self.target)

    def withdraw(self) -> None:
        """End it as not started, unless it has begun."""
        if not self.begun and not self.answer.done():
            self.answer.set_result(worker_pb2.TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_NOT_STARTED))

    def time_out(self, answer_by_s: float) -> None:
        """The time to begin is over. A task that has begun ends without an answer at `answer_by_s`."""
        self.withdraw()
        if not self.answer.done():
            self.timer = asyncio.get_running_loop().call_at(answer_by_s, self._give_up)

    def _give_up(self) -> None:
        if not self.answer.done():
            self.answer.set_result(None)


@dataclass(slots=True, eq=False)
class Worker:
    """A worker, from its first Poll until it is absent."""

    key: WorkerKey
    offer: worker_pb2.PollRequest
    """Its first Poll."""
    grant: Grant
    attempts: int = 0
    """How many attempts are assigned to it."""
    tasks: dict[str, WorkerTask] = field(default_factory=dict)
    held: set[str] = field(default_factory=set)
    """The ids that it holds."""
    strays: set[str] = field(default_factory=set)
    """Those of them that are not in `tasks`: they are overdue, or came from an earlier leader."""
    ended: OrderedDict[str, float] = field(default_factory=OrderedDict)
    """Ids that it has just answered, each with the time until which a Poll that lists it counts as overtaken."""
    pace: Pace = field(default_factory=Pace)
    contested_until_s: float = 0.0
    busy_until_s: float = 0.0
    """Until then, the tasks that it brought along may be within their deadlines."""
    poll: asyncio.Event | None = None
    """Ends its open Poll."""
    absence: asyncio.TimerHandle | None = None

    @property
    def free(self) -> int:
        """How many more attempts it could start at once. Negative while some have to wait."""
        return self.offer.concurrency - self.attempts - len(self.strays)

    @property
    def running(self) -> int:
        return self.attempts + len(self.strays)

    @property
    def ahead(self) -> int:
        """How many attempts may wait at the worker."""
        return self.pace.ahead(self.offer.concurrency, asyncio.get_running_loop().time())

    @property
    def is_contested(self) -> bool:
        return self.contested_until_s > asyncio.get_running_loop().time()

    @property
    def is_available(self) -> bool:
        """False while it is contested, or while calls that have overrun their deadlines fill it."""
        is_sound = self.attempts > 0 or self.free > 0 or self.busy_until_s > asyncio.get_running_loop().time()
        return is_sound and not self.is_contested

    def note_held(self, task_ids: Iterable[str]) -> None:
        self._forget_ended(asyncio.get_running_loop().time())
        self.held = {each for each in task_ids if each not in self.ended}
        self.strays = self.held.difference(self.tasks)

    def note_ended(self, task_ids: Sequence[str]) -> None:
        now_s = asyncio.get_running_loop().time()
        self.held.difference_update(task_ids)
        self.strays.difference_update(task_ids)
        for each in task_ids:
            self.ended.setdefault(each, now_s + OVERTAKEN_S)
        self._forget_ended(now_s)

    def _forget_ended(self, now_s: float) -> None:
        while self.ended and (len(self.ended) > ENDED_MAX or next(iter(self.ended.values())) < now_s):
            self.ended.popitem(last=False)

    def end_poll(self) -> None:
        if self.poll is not None:
            self.poll.set()

    def unsent(self) -> list[worker_pb2.Task]:
        waiting = (task for task_id, task in self.tasks.items() if task_id not in self.held and not task.begun)
        return [each.message for each in waiting if not each.answer.done() and each.is_covered_by(self.grant)]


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
        self._tasks: dict[tuple[WorkerKey, str], WorkerTask] = {}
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

    async def ask(
        self, worker: Worker, task: WorkerTask, *, begin_within_s: float, answer_within_s: float
    ) -> worker_pb2.TaskAnswer | None:
        """Send a task, and wait for its answer. It is withdrawn unless it is begun or answered in time.

        Return None if it was begun, and not answered in time.
        """
        loop = asyncio.get_running_loop()
        task_id = task.message.id = task.message.id or f"{self._id_prefix}-{next(self._numbers)}"
        worker.tasks[task_id] = self._tasks[worker.key, task_id] = task
        present = self._workers.get(worker.key) is worker
        task.timer = loop.call_later(begin_within_s if present else 0, task.time_out, loop.time() + answer_within_s)
        worker.end_poll()
        try:
            return await task.answer
        finally:
            task.timer.cancel()
            del worker.tasks[task_id], self._tasks[worker.key, task_id]
            if task_id in worker.held:
                worker.strays.add(task_id)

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
            worker = self._admit(request, grant)
            wait_s = 0
        elif (request.handler, request.host) != (worker.offer.handler, worker.offer.host):
            raise WorkerRefused(
                "INVALID_ARGUMENT", "worker_id", "has another handler or host; draw one for each worker"
            )
        worker.note_held(request.held)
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
        worker = self._workers.get(key)
        may_begin = worker is not None and not worker.is_contested
        remaining_ms = [_begin(self._find(key, each, grant), may_begin=may_begin) for each in request.task_ids]
        self._note_ended(key, [each for each, left in zip(request.task_ids, remaining_ms, strict=True) if not left])
        return worker_pb2.BeginResponse(remaining_ms=remaining_ms)

    def answer(self, request: worker_pb2.AnswerRequest, grant: Grant) -> worker_pb2.AnswerResponse:
        self._require_open()
        key = (grant.name, request.worker_id)
        for answer in request.answers:
            if (task := self._find(key, answer.task_id, grant)) is not None:
                task.answer.set_result(answer)
        self._note_ended(key, [each.task_id for each in request.answers])
        return worker_pb2.AnswerResponse()

    def has_task(self, worker_id: str, task_id: str, grant: Grant) -> bool:
        return ((grant.name, worker_id), task_id) in self._tasks

    def _require_open(self) -> None:
        if not self._id_prefix:
            raise NotLeader("this node does not lead")

    def _find(self, key: WorkerKey, task_id: str, grant: Grant) -> WorkerTask | None:
        task = self._tasks.get((key, task_id))
        return task if task is not None and not task.answer.done() and task.is_covered_by(grant) else None

    def _note_ended(self, key: WorkerKey, task_ids: Sequence[str]) -> None:
        if (worker := self._workers.get(key)) is not None:
            if not worker.strays.isdisjoint(task_ids):
                self._on_room()
            worker.note_ended(task_ids)

    # -- coming and going -------------------------------------------------------------------------------------

    def _check_handler(self, request: worker_pb2.PollRequest) -> None:
        name = request.handler
        registered = self._registry.find(request.handler)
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
        if request.held and (registered := self._registry.find(request.handler)) is not None:
            timeout_ms = registered.settings.attempt_timeout_ms or 0
            worker.busy_until_s = asyncio.get_running_loop().time() + timeout_ms / 1_000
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
        offer = worker.offer
        hosts = self._by_host[worker.offer.handler]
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


def _begin(task: WorkerTask | None, *, may_begin: bool) -> int:
    """Return the milliseconds that are granted, or 0."""
    if task is None:
        return 0
    if may_begin and (remaining_ms := int(task.remaining_s() * 1_000)) > 0:
        task.begun = True
        return remaining_ms
    task.withdraw()
    return 0


def _names(offer: worker_pb2.PollRequest) -> dict[str, object]:
    return {"handler": offer.handler, "worker": offer.name, "host": offer.host or None}
