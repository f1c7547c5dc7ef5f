"""Tracks the workers that are connected to the leader, and their tasks. This is the leader's half of worker.proto.

A worker calls Poll to get tasks, Begin for permission to delete, and Answer to return results.

Invariants:

- A task belongs to one worker. No other worker receives it, may begin it, or can answer it.
- Begin is granted only while the attempt may proceed (I1, I8), and while the caller's grant covers the target.
- A task that ends without a Begin has deleted nothing. A task that has begun ends only with its answer or with its
  attempt, because a worker that has lost its connection may still be deleting.
- While two machines use the same host id, neither gets a task, because the one without the files would report them all
  as "already gone".
- Every message may be lost or repeated. A Poll lists the tasks that the worker holds, and gets the missing ones.

This module does not deal with claims, or with choosing the next cleanup.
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
"""How long a worker may go without a Poll before the leader considers it disconnected."""
SETTLE_MS_MAX = 30_000
"""The longest time that a leader waits for workers to reconnect before it fails or discards their cleanups."""
CONTESTED_S = 10.0
"""How long a host gets no tasks after a worker on another machine has tried to use the same host id."""
OVERTAKEN_S = 2.0
"""The time for which the leader ignores a finished task that a worker still lists as running.

A worker lists its tasks in each Poll request. Within this time after the task's result, such a Poll is assumed to have
been sent before the result. After it, the task is taken to be really still running.
"""
ENDED_MAX = 10_000

_log = structlog.get_logger(__name__)

WorkerKey = tuple[str, str]
"""A worker's key: (name of its grant, worker id).

The grant is included so that a caller with one grant cannot impersonate a worker that has another.
"""


@dataclass(slots=True, eq=False)
class WorkerTask:
    """A request to one worker to observe or to clean a target."""

    message: worker_pb2.Task
    target: str
    remaining_s: Callable[[], float] = lambda: 0.0
    """Returns for how many more seconds the worker may delete under this task."""
    begun: bool = False
    answer: asyncio.Future[worker_pb2.TaskAnswer | None] = field(default_factory=asyncio.Future)
    timer: asyncio.TimerHandle | None = None

    def is_covered_by(self, grant: Grant) -> bool:
        return grant.covers(self.message.namespace, self.message.resource) and grant.may_clean(self.target)

    def withdraw(self) -> None:
        """Finish the task with the outcome NOT_STARTED, unless the worker has already begun or answered it."""
        if not self.begun and not self.answer.done():
            self.answer.set_result(worker_pb2.TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_NOT_STARTED))

    def on_begin_timeout(self, answer_by_s: float) -> None:
        """Withdraw the task if the worker has not begun it in time.

        Otherwise wait for its answer until `answer_by_s`.
        """
        self.withdraw()
        if not self.answer.done():
            self.timer = asyncio.get_running_loop().call_at(answer_by_s, self._on_answer_timeout)

    def _on_answer_timeout(self) -> None:
        if not self.answer.done():
            self.answer.set_result(None)


@dataclass(slots=True, eq=False)
class Worker:
    """The leader's record of a connected worker, from its first Poll until it leaves or stops polling."""

    key: WorkerKey
    offer: worker_pb2.PollRequest
    """The worker's first Poll request, with its name, handler, host and capabilities.

    Each later Poll updates its `concurrency`.
    """
    grant: Grant
    attempts: int = 0
    """The number of attempts that are assigned to the worker."""
    tasks: dict[str, WorkerTask] = field(default_factory=dict)
    held: set[str] = field(default_factory=set)
    """The ids of the tasks that the worker reported holding in its latest Poll, and has not answered since."""
    strays: set[str] = field(default_factory=set)
    """The ids of the tasks that the worker still holds, but that this leader does not track in `tasks`.

    These tasks have timed out, or came from an earlier leader.
    """
    ended: OrderedDict[str, float] = field(default_factory=OrderedDict)
    """The ids of the worker's recently ended tasks.

    If the worker still lists such an id in a Poll request, the id is ignored. The value is the time until which that
    applies.
    """
    pace: Pace = field(default_factory=Pace)
    contested_until_s: float = 0.0
    busy_until_s: float = 0.0
    """The latest possible deadline of the tasks that the worker was already running when it connected."""
    poll: asyncio.Event | None = None
    """The event that ends the worker's open Poll, or None if no Poll is open."""
    absence: asyncio.TimerHandle | None = None
    """The timer that removes the worker if it does not poll again."""

    @property
    def free_capacity(self) -> int:
        """The number of further attempts that the worker could start now.

        It is negative while attempts are queued for this worker.
        """
        return self.offer.concurrency - self.attempts - len(self.strays)

    @property
    def running(self) -> int:
        return self.attempts + len(self.strays)

    @property
    def queue_limit(self) -> int:
        """The number of attempts that may be queued at the worker beyond its concurrency."""
        return self.pace.extra_attempts_allowed(self.offer.concurrency, asyncio.get_running_loop().time())

    @property
    def has_host_id_conflict(self) -> bool:
        """True if a worker on another machine has recently tried to use this worker's host id."""
        return self.contested_until_s > asyncio.get_running_loop().time()

    @property
    def is_available(self) -> bool:
        """True if the worker may get tasks.

        That requires that no other machine uses its host id, and that timed-out tasks do not fill all its capacity.
        """
        is_responsive = (
            self.attempts > 0 or self.free_capacity > 0 or self.busy_until_s > asyncio.get_running_loop().time()
        )
        return is_responsive and not self.has_host_id_conflict

    def record_held_tasks(self, task_ids: Iterable[str]) -> None:
        """Record which tasks the worker reports holding, ignoring those that have just ended."""
        self._prune_ended_tasks(asyncio.get_running_loop().time())
        self.held = {each for each in task_ids if each not in self.ended}
        self.strays = self.held.difference(self.tasks)

    def record_ended_tasks(self, task_ids: Sequence[str]) -> None:
        """Record that these tasks have ended, so that they are ignored if a delayed Poll request still lists them."""
        now_s = asyncio.get_running_loop().time()
        self.held.difference_update(task_ids)
        self.strays.difference_update(task_ids)
        for each in task_ids:
            self.ended.setdefault(each, now_s + OVERTAKEN_S)
        self._prune_ended_tasks(now_s)

    def _prune_ended_tasks(self, now_s: float) -> None:
        while self.ended and (len(self.ended) > ENDED_MAX or next(iter(self.ended.values())) < now_s):
            self.ended.popitem(last=False)

    def end_poll(self) -> None:
        if self.poll is not None:
            self.poll.set()

    def list_unsent_tasks(self) -> list[worker_pb2.Task]:
        """Return the pending tasks that the worker does not hold yet, and that its grant allows."""
        waiting = (task for task_id, task in self.tasks.items() if task_id not in self.held and not task.begun)
        return [each.message for each in waiting if not each.answer.done() and each.is_covered_by(self.grant)]


class Roster:
    """Tracks the workers that are connected to the leader, and implements their RPCs.

    It runs on the event loop of the executor, the component that runs cleanups. The API has already validated the
    requests. Each RPC raises `NotLeader` while this object is closed. `on_room` is called when a worker may have
    capacity for more tasks.
    """

    def __init__(self, registry: HandlerRegistry, on_room: Callable[[], None]) -> None:
        self._registry = registry
        self._on_room = on_room
        self._id_prefix = ""
        """The prefix of the task ids in this term as leader. It is empty while this node is not the leader."""
        self._numbers = itertools.count(1)
        self._workers: dict[WorkerKey, Worker] = {}
        self._by_host: dict[str, dict[str, list[Worker]]] = {}
        self._tasks: dict[tuple[WorkerKey, str], WorkerTask] = {}
        """All open tasks, by (worker, task id). A task that has begun stays here even after its worker is removed."""

    def open(self, id_prefix: str) -> None:
        """Start accepting workers.

        `id_prefix` starts each task id, and must be unique among all leaders of all clusters.
        """
        self._id_prefix = id_prefix

    def close(self) -> None:
        """Forget all workers, and end their Polls."""
        self._id_prefix = ""
        for worker in list(self._workers.values()):
            self._remove_worker(worker)

    def hosts(self, handler: str) -> Mapping[str, list[Worker]]:
        """Return a handler's workers by host, with the least recently served host first.

        The host is "" unless the handler is `per_host`.
        """
        return self._by_host.get(handler, {})

    def mark_host_served(self, worker: Worker) -> None:
        """Move the worker's host to the end of its handler's round-robin order."""
        hosts = self._by_host[worker.offer.handler]
        hosts[worker.offer.host] = hosts.pop(worker.offer.host)

    async def send_task(
        self, worker: Worker, task: WorkerTask, *, begin_within_s: float, answer_within_s: float
    ) -> worker_pb2.TaskAnswer | None:
        """Send a task to a worker, and wait for its answer.

        The task is withdrawn if the worker neither begins nor answers it within `begin_within_s`. Return None if the
        worker began the task, but did not answer within `answer_within_s`.
        """
        loop = asyncio.get_running_loop()
        if not task.message.id:
            task.message.id = f"{self._id_prefix}-{next(self._numbers)}"
        task_id = task.message.id
        worker.tasks[task_id] = self._tasks[worker.key, task_id] = task
        present = self._workers.get(worker.key) is worker
        delay_s = begin_within_s if present else 0
        task.timer = loop.call_later(delay_s, task.on_begin_timeout, loop.time() + answer_within_s)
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
        """Handle a Poll: register the worker if it is new, and wait up to `wait_s` for tasks to return to it.

        A concurrency of 0 means that the worker is leaving. Raises `WorkerRefused` or `Overloaded`.
        """
        self._require_accepting_workers()
        worker = self._workers.get((grant.name, request.worker_id))
        if not request.concurrency:
            if worker is not None:
                self._remove_worker(worker, "it has left")
            return worker_pb2.PollResponse()
        self._validate_handler_and_host(request)
        if worker is None:
            worker = self._register_worker(request, grant)
            wait_s = 0
        elif (request.handler, request.host) != (worker.offer.handler, worker.offer.host):
            raise WorkerRefused(
                "INVALID_ARGUMENT", "worker_id", "is in use with another handler or host; give each worker its own id"
            )
        worker.record_held_tasks(request.held)
        worker.offer.concurrency = request.concurrency
        worker.grant = grant
        self._on_room()
        await self._wait_for_tasks(worker, wait_s)
        self._require_accepting_workers()
        return worker_pb2.PollResponse(tasks=worker.list_unsent_tasks())

    def hang_up(self, request: worker_pb2.PollRequest, grant: Grant) -> None:
        """End the open Poll call of a worker that has disconnected from the node which relayed the call."""
        if (worker := self._workers.get((grant.name, request.worker_id))) is not None:
            worker.end_poll()

    def begin(self, request: worker_pb2.BeginRequest, grant: Grant) -> worker_pb2.BeginResponse:
        """Answer a worker's Begin request, by which it asks for permission to start deleting.

        For each task, return for how many milliseconds the worker may delete, or 0 if it must not.
        """
        self._require_accepting_workers()
        key = (grant.name, request.worker_id)
        worker = self._workers.get(key)
        may_begin = worker is not None and not worker.has_host_id_conflict
        remaining_ms = [
            _try_begin_task(self._find_open_task(key, each, grant), may_begin=may_begin) for each in request.task_ids
        ]
        self._record_ended_tasks(
            key, [each for each, left in zip(request.task_ids, remaining_ms, strict=True) if not left]
        )
        return worker_pb2.BeginResponse(remaining_ms=remaining_ms)

    def answer(self, request: worker_pb2.AnswerRequest, grant: Grant) -> worker_pb2.AnswerResponse:
        """Handle an Answer: pass each result to the attempt that is waiting for it."""
        self._require_accepting_workers()
        key = (grant.name, request.worker_id)
        for answer in request.answers:
            if (task := self._find_open_task(key, answer.task_id, grant)) is not None:
                task.answer.set_result(answer)
        self._record_ended_tasks(key, [each.task_id for each in request.answers])
        return worker_pb2.AnswerResponse()

    def has_task(self, worker_id: str, task_id: str, grant: Grant) -> bool:
        return ((grant.name, worker_id), task_id) in self._tasks

    def _require_accepting_workers(self) -> None:
        if not self._id_prefix:
            raise NotLeader("this node is not the leader")

    def _find_open_task(self, key: WorkerKey, task_id: str, grant: Grant) -> WorkerTask | None:
        task = self._tasks.get((key, task_id))
        return task if task is not None and not task.answer.done() and task.is_covered_by(grant) else None

    def _record_ended_tasks(self, key: WorkerKey, task_ids: Sequence[str]) -> None:
        if (worker := self._workers.get(key)) is not None:
            if not worker.strays.isdisjoint(task_ids):
                self._on_room()
            worker.record_ended_tasks(task_ids)

    # -- connecting and disconnecting -------------------------------------------------------------------------

    def _validate_handler_and_host(self, request: worker_pb2.PollRequest) -> None:
        """Raise `WorkerRefused` unless the Poll request names a handler of the kind `worker`.

        The request must also name a host if the handler is `per_host`, and must not name one otherwise.
        """
        name = request.handler
        registered = self._registry.find(request.handler)
        if registered is None:
            remedy = f'add [handlers.{name}] with kind = "worker" to the configuration of each node'
            raise WorkerRefused("UNKNOWN_HANDLER", "handler", f"the leader has no handler {name!r}; {remedy}")
        if not isinstance(registered.handler, WorkerHandler):
            problem = f'{name!r} is of the kind {registered.settings.kind!r}; specify a handler with kind = "worker"'
            raise WorkerRefused("INVALID_ARGUMENT", "handler", problem)
        if registered.handler.per_host and not request.host:
            raise WorkerRefused(
                "INVALID_ARGUMENT", "host", f"the handler {name!r} has `per_host = true`; give the worker a root folder"
            )
        if request.host and not registered.handler.per_host:
            problem = (
                f"{name!r} is not `per_host`, so its workers cannot have a root folder; "
                "use a handler with `per_host = true`"
            )
            raise WorkerRefused("INVALID_ARGUMENT", "host", problem)

    def _register_worker(self, request: worker_pb2.PollRequest, grant: Grant) -> Worker:
        """Register a new worker.

        Raise an error if another machine uses its host id, or if there are too many workers.
        """
        others = self.hosts(request.handler).get(request.host, [])
        if others and others[0].offer.machine != request.machine:
            if not others[0].has_host_id_conflict:
                _log.warning("worker_host_contested", **_worker_log_fields(others[0].offer), other=request.name)
            for each in others:
                each.contested_until_s = asyncio.get_running_loop().time() + CONTESTED_S
            problem = (
                f"{request.host} is also the id of the worker {others[0].offer.name!r}, on another machine or in "
                f"another folder; remove {HOST_FILE} from the root that is a copy"
            )
            raise WorkerRefused("HOST_IN_USE", "host", problem)
        if len(self._workers) >= WORKERS_MAX:
            raise Overloaded(
                f"the leader has {WORKERS_MAX} workers already; stop some, and raise the others' concurrency"
            )
        worker = Worker((grant.name, request.worker_id), request, grant)
        worker.contested_until_s = others[0].contested_until_s if others else 0.0
        if request.held and (registered := self._registry.find(request.handler)) is not None:
            timeout_ms = registered.settings.attempt_timeout_ms or 0
            worker.busy_until_s = asyncio.get_running_loop().time() + timeout_ms / 1_000
        self._workers[worker.key] = worker
        self._by_host.setdefault(request.handler, {}).setdefault(request.host, []).append(worker)
        _log.info("worker_connected", **_worker_log_fields(request), grant=grant.name or None)
        return worker

    async def _wait_for_tasks(self, worker: Worker, wait_s: float) -> None:
        loop = asyncio.get_running_loop()
        worker.end_poll()  # a new Poll means that the worker has abandoned any earlier one
        if worker.absence is not None:
            worker.absence.cancel()
        poll = worker.poll = asyncio.Event()
        timer = loop.call_later(wait_s, poll.set)
        try:
            if not worker.list_unsent_tasks():
                await poll.wait()
        finally:
            timer.cancel()
            if worker.poll is poll:
                worker.poll = None
                worker.absence = loop.call_later(ABSENT_AFTER_S, self._remove_worker, worker, "it has stopped polling")

    def _remove_worker(self, worker: Worker, why: str = "") -> None:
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
            _log.info("worker_absent", **_worker_log_fields(offer), because=why)


def _try_begin_task(task: WorkerTask | None, *, may_begin: bool) -> int:
    """Mark the task as begun and return its remaining milliseconds, or withdraw it and return 0 if it may not begin."""
    if task is None:
        return 0
    if may_begin and (remaining_ms := int(task.remaining_s() * 1_000)) > 0:
        task.begun = True
        return remaining_ms
    task.withdraw()
    return 0


def _worker_log_fields(offer: worker_pb2.PollRequest) -> dict[str, object]:
    return {"handler": offer.handler, "worker": offer.name, "host": offer.host or None}
