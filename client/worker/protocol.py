"""Speaks worker.proto, on the loop that calls `work`: it polls for tasks, asks to begin them, and answers.

- A CLEAN task runs only after Begin has granted it, and its time counts from when that Begin was sent.
- At most `concurrency` functions run at once. A task that gets no slot soon is given back as not started.
- A task is in `held` from its Poll until its function has ended and its answer has arrived.
- One Poll is always open, on connections of the worker's own: a long Poll that fails says little about a node, and
  must not move the heartbeats of the same client.
"""

import asyncio
import os
import secrets
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

from garbagetruck.base.hosts import HostError, ensure_host_id, host_id, machine_of
from garbagetruck.base.units import NS_PER_MS, NS_PER_S, NS_PER_US
from garbagetruck.client.connection import CallBackoff, Connection
from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.connection.portal import NOT_CONNECTED
from garbagetruck.client.connection.process import refuse_if_forked
from garbagetruck.client.errors import (
    FeatureNotEnabled,
    GarbageTruckError,
    HostInUse,
    InvalidArgument,
    Refused,
    invalid,
)
from garbagetruck.client.logs import logger_of
from garbagetruck.client.worker.tasks import Function, Task, Threads, clean_with, failure, not_started, observe_with
from garbagetruck.v1 import worker_pb2
from garbagetruck.v1.worker_pb2 import TaskAnswer

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")

CONCURRENCY_DEFAULT = 8
CONCURRENCY_MAX = 100
BATCH_TASKS_MAX = 1_000
NAME_BYTES_MAX = 128
NOT_OBSERVED = "not-observed"

POLL_S_MAX = 12.0
"""A node answers a Poll within 10 s. After this long it is taken for frozen, and the next one is asked."""
FIRST_POLL_S_MAX = 3.0
"""Until the worker is accepted, a Poll is answered at once."""
LAST_POLL_S_MAX = 1.0
CALL_S_MAX = 5.0
"""For Begin and Answer, on all nodes together."""
HOST_IN_USE_S_MAX = 20.0
"""After a reboot, the host's former worker times out within this."""
QUIET_S_MAX = 3.0
"""A shorter outage, such as a failover, is not logged."""
GATHER_S = 0.02
"""Answers gather for this long while tasks wait for a slot. Each batch costs the cluster two log entries."""
WAIT_S_MAX = 0.5
WAIT_SHARE_MAX = 0.25
"""A task waits for a slot no longer than that, and no longer than this share of its time."""

logger = logger_of("worker")


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """The arguments of `Truck.work`."""

    handler: str
    function: Function
    observe: Function | None
    concurrency: int
    root: str | os.PathLike[str] | None
    fences: bool
    name: str
    on_ready: Callable[[], object] | None

    def __post_init__(self) -> None:
        if not callable(self.function):
            raise invalid("function", "cannot be called; give a function that takes a task")
        if self.observe is not None and not callable(self.observe):
            raise invalid("observe", "cannot be called; give a function that takes a task, or None")
        if self.concurrency not in range(1, CONCURRENCY_MAX + 1):
            raise invalid("concurrency", f"is {self.concurrency!r}; write a number from 1 to {CONCURRENCY_MAX}")


async def work(client: Connection, offer: Offer) -> None:
    """See `Truck.work`."""
    refuse_if_forked()
    if not client.is_open:
        raise RuntimeError(NOT_CONNECTED)
    leaving = asyncio.Event()
    with _closing_first(client, leaving), client.observer.working(offer):
        async with client.sibling() as connection:
            await _Worker(client, connection, offer, leaving).run()


@contextmanager
def _closing_first(client: Connection, leaving: asyncio.Event) -> Iterator[None]:
    """Make closing the client set `leaving`, and wait for the body."""
    loop = asyncio.get_running_loop()
    ended = Future[None]()
    ended.set_running_or_notify_cancel()

    async def close() -> None:
        with suppress(RuntimeError):  # the worker's loop was closed
            loop.call_soon_threadsafe(leaving.set)
            await asyncio.wrap_future(ended)

    client.closers.add(close)
    try:
        yield
    finally:
        client.closers.discard(close)
        ended.set_result(None)


class _Batches(Generic[ItemT, ResultT]):
    """Sends an item at once, or with all others that come while a call is under way.

    While `more_follow` is true, the first item waits `GATHER_S` for them.
    """

    def __init__(
        self, send: Callable[[list[ItemT]], Awaitable[list[ResultT]]], more_follow: Callable[[], bool] = lambda: False
    ) -> None:
        self._send = send
        self._more_follow = more_follow
        self._waiting: asyncio.Queue[tuple[ItemT, asyncio.Future[ResultT]]] = asyncio.Queue()

    async def send(self, item: ItemT) -> ResultT:
        result: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()
        self._waiting.put_nowait((item, result))
        return await result

    async def run(self) -> None:
        while True:
            batch = [await self._waiting.get()]
            if self._more_follow():
                await asyncio.sleep(GATHER_S)
            batch += [self._waiting.get_nowait() for _ in range(min(self._waiting.qsize(), BATCH_TASKS_MAX - 1))]
            for (_, waiter), result in zip(batch, await self._send([item for item, _ in batch]), strict=True):
                if not waiter.done():
                    waiter.set_result(result)


class _Slots:
    """Bounds the functions that run at once. Tasks get their slots in order.

    When the first in line has waited too long, the worker is slower than the leader thought, and all are turned away.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[tuple[float, asyncio.Future[bool]]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    async def take(self, within_s: float) -> bool:
        if self._free:
            self._free -= 1
            return True
        loop = asyncio.get_running_loop()
        taken: asyncio.Future[bool] = loop.create_future()
        self._waiting.append((loop.time() + within_s, taken))
        if self._timer is None:
            self._watch()
        return await taken

    def give_back(self) -> None:
        while self._waiting:
            if not (taken := self._waiting.popleft()[1]).done():
                taken.set_result(True)
                return
        self._free += 1

    def are_awaited(self) -> bool:
        return bool(self._waiting)

    def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = None
        if self._waiting and (until_s := self._waiting[0][0]) > loop.time():
            self._timer = loop.call_at(until_s, self._watch)
            return
        while self._waiting:
            if not (taken := self._waiting.popleft()[1]).done():
                taken.set_result(False)


class _Trouble:
    """Polls that fail in a row. It decides when they end the worker, and logs each kind of failure once."""

    def __init__(self, handler: str, now_s: Callable[[], float]) -> None:
        self._handler = handler
        self._now_s = now_s
        self._since_s: float | None = None
        self._contested_since_s: float | None = None
        self._logged: set[str] = set()

    def note(self, error: GarbageTruckError, *, was_accepted: bool) -> None:
        """Raises the error if the worker has to end. A new or upgraded cluster enables the feature soon."""
        now_s = self._now_s()
        self._since_s = now_s if self._since_s is None else self._since_s
        if isinstance(error, HostInUse):
            self._contested_since_s = now_s if self._contested_since_s is None else self._contested_since_s
            if now_s - self._contested_since_s >= HOST_IN_USE_S_MAX:
                raise error
        elif isinstance(error, Refused) and not was_accepted and not isinstance(error, FeatureNotEnabled):
            raise error
        kind = type(error).__name__ if isinstance(error, Refused) else ""
        if kind not in self._logged and (kind or now_s - self._since_s >= QUIET_S_MAX):
            self._logged.add(kind)
            logger.warning("the worker for %r gets no tasks, and keeps trying: %s", self._handler, error)

    def end(self) -> None:
        if self._logged:
            logger.warning("the worker for %r is connected now", self._handler)
        self._since_s, self._contested_since_s, self._logged = None, None, set()


class _Worker:
    def __init__(self, client: Connection, connection: Connection, offer: Offer, leaving: asyncio.Event) -> None:
        self._client = client
        self._connection = connection
        self._offer = offer
        self._leaving = leaving
        self._id = secrets.token_hex(16)
        self._root = None if offer.root is None else Path(offer.root).absolute()
        self._host = self._machine = ""
        self._threads = Threads()
        self._begins = _Batches(self._send_begins)
        self._slots = _Slots(offer.concurrency)
        self._answers = _Batches(self._send_answers, self._slots.are_awaited)
        self._root_checks = _Batches(self._check_root)
        self._held: dict[str, asyncio.Task[None]] = {}
        self._last_deadline_ns = 0
        self._error: BaseException | None = None

    async def run(self) -> None:
        polling = self._start(self._poll_for_ever())
        services = [polling, *(self._start(each.run()) for each in (self._begins, self._answers, self._root_checks))]
        try:
            try:
                await self._leaving.wait()
            finally:
                self._leaving.set()
                polling.cancel()
                await self._leave()
        finally:
            unfinished = [*services, *self._held.values()]
            for each in unfinished:
                each.cancel()
            self._threads.close()
            await asyncio.gather(*unfinished, return_exceptions=True)
        if self._error is not None:
            raise self._error

    def _start(self, part: Awaitable[None]) -> asyncio.Task[None]:
        """Start a part whose exception ends the worker."""

        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self._end_with(task.exception())

        task = asyncio.ensure_future(part)
        task.add_done_callback(ended)
        return task

    def _end_with(self, error: BaseException | None) -> None:
        self._error = self._error or error
        self._leaving.set()

    async def _leave(self) -> None:
        if self._root is None or self._machine:
            with suppress(GarbageTruckError):
                await self._poll(0, LAST_POLL_S_MAX)
        if self._held:
            await asyncio.wait(self._held.values(), timeout=max(0.0, self._left_s(self._last_deadline_ns)) + CALL_S_MAX)

    def _left_s(self, deadline_ns: int) -> float:
        return (deadline_ns - self._connection.world.boottime_ns()) / NS_PER_S

    # -- Poll ----------------------------------------------------------------------------------------------------------

    async def _poll_for_ever(self) -> None:
        if self._root is not None:
            self._host = await self._threads.run(partial(ensure_host_id, self._root))
            self._machine = await self._threads.run(partial(machine_of, self._root))
        world = self._connection.world
        accepted = False
        trouble = _Trouble(self._offer.handler, lambda: world.boottime_ns() / NS_PER_S)
        backoff = CallBackoff(world.random)
        while True:
            try:
                response = await self._poll(self._offer.concurrency, POLL_S_MAX if accepted else FIRST_POLL_S_MAX)
            except GarbageTruckError as error:
                trouble.note(error, was_accepted=accepted)
                await asyncio.sleep(backoff.next_delay_s(None))
                continue
            trouble.end()
            backoff = CallBackoff(world.random)
            self._client.works_for = response.header.cluster_id
            if not accepted and self._offer.on_ready is not None:
                self._offer.on_ready()
            accepted = True
            for sent in response.tasks:
                if sent.id not in self._held:
                    self._held[sent.id] = self._start(self._hold(sent))

    async def _poll(self, concurrency: int, within_s: float) -> worker_pb2.PollResponse:
        request = build_message(
            "",
            worker_pb2.PollRequest,
            worker_id=self._id,
            handler=self._offer.handler,
            name=self._offer.name or f"{socket.gethostname()}/{os.getpid()}"[-NAME_BYTES_MAX:],
            concurrency=concurrency,
            held=list(self._held)[-BATCH_TASKS_MAX:],
            host=self._host,
            machine=self._machine,
            fences=self._offer.fences,
            observes_nothing=self._offer.observe is None,
        )
        return await self._connection.poll(lambda stubs: stubs.worker.Poll, request, within_s=within_s)

    # -- One task ------------------------------------------------------------------------------------------------------

    async def _hold(self, sent: worker_pb2.Task) -> None:
        try:
            if sent.kind == worker_pb2.TASK_KIND_OBSERVE:
                await self._observe(sent)
            elif sent.kind == worker_pb2.TASK_KIND_CLEAN:
                await self._clean(sent)
            else:
                await self._answer(sent, failure("the worker does not know this kind of task; upgrade it"))
        finally:
            del self._held[sent.id]

    async def _observe(self, sent: worker_pb2.Task) -> None:
        deadline_ns = self._connection.world.boottime_ns() + sent.timeout_ms * NS_PER_MS
        task = self._task(sent, None, deadline_ns)
        if self._offer.observe is None:
            observed = TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_OBSERVED, identity=NOT_OBSERVED)
            await self._answer(sent, observed if await self._may_start() else not_started())
        else:
            async with asyncio.TaskGroup() as group:
                looking = group.create_task(self._in_slot(observe_with, self._offer.observe, task))
                await asyncio.wait([looking], timeout=task.remaining)
                await (self._answer(sent, looking.result()) if looking.done() else self._overrun(sent, looking))

    async def _overrun(self, sent: worker_pb2.Task, looking: Awaitable[object]) -> None:
        """Fail a slow `observe`. The call keeps its slot, so the worker holds an id of its own until it has ended."""
        slot = worker_pb2.Task(id=secrets.token_hex(16))
        self._held[slot.id] = self._held[sent.id]
        try:
            await self._answer(sent, failure(f"observe took longer than {sent.timeout_ms / 1_000:g} s"))
            await looking
            await self._answer(slot, not_started())
        finally:
            del self._held[slot.id]

    async def _clean(self, sent: worker_pb2.Task) -> None:
        deadline_ns = None if self._leaving.is_set() else await self._begins.send(sent.id)
        if deadline_ns == 0:
            return
        if deadline_ns is None:
            await self._answer(sent, not_started())
            return
        task = self._task(sent, None if self._offer.observe is None else sent.identity, deadline_ns)
        await self._answer(sent, await self._in_slot(clean_with, self._offer.function, task))

    async def _in_slot(
        self, call: Callable[[Function, Threads, Task], Awaitable[TaskAnswer]], function: Function, task: Task
    ) -> TaskAnswer:
        if not await self._slots.take(min(WAIT_S_MAX, task.remaining * WAIT_SHARE_MAX)):
            return not_started()
        now_ns = self._connection.world.boottime_ns
        taken_ns = now_ns()
        try:
            answer = await call(function, self._threads, task) if await self._may_start() else not_started()
        finally:
            self._slots.give_back()
        answer.duration_us = (now_ns() - taken_ns) // NS_PER_US + 1
        return answer

    async def _may_start(self) -> bool:
        if self._root is not None:
            await self._root_checks.send(None)
        return not self._leaving.is_set()

    async def _check_root(self, waiting: list[None]) -> list[None]:
        """In a root that was unmounted or wiped, every target would be "already gone". The worker ends instead."""
        assert self._root is not None, "only a root is checked"
        try:
            if await self._threads.run(partial(host_id, self._root)) != self._host:
                self._end_with(HostError(f"{self._root} has another host id now; start the worker again"))
        except HostError as error:
            self._end_with(error)
        return waiting

    def _task(self, sent: worker_pb2.Task, identity: str | None, deadline_ns: int) -> Task:
        self._last_deadline_ns = max(self._last_deadline_ns, deadline_ns)
        return Task(
            path=sent.path,
            namespace=sent.namespace,
            resource=sent.resource,
            generation=sent.generation,
            identity=identity,
            fencing_token=sent.fencing_token,
            idempotency_key=sent.idempotency_key,
            attempt=sent.attempt,
            cluster_id=sent.cluster_id,
            founded_ms=sent.founded_ms,
            erase=sent.erase,
            within_kept=sent.within_kept,
            clock=partial(self._left_s, deadline_ns),
            quiet_ms=sent.quiet_ms if sent.HasField("quiet_ms") else None,
            orphaned_for_ms=sent.orphaned_for_ms,
        )

    async def _answer(self, sent: worker_pb2.Task, answer: TaskAnswer) -> None:
        answer.task_id = sent.id
        backoff = CallBackoff(self._connection.world.random)
        while not await self._answers.send(answer) and not self._leaving.is_set():  # noqa: ASYNC110  # it retries
            await asyncio.sleep(backoff.next_delay_s(None))

    # -- Begin and Answer. Their failures are not logged, because a Poll meets the same. -------------------------------

    async def _send_begins(self, ids: list[str]) -> list[int | None]:
        """Return each task's deadline; 0 if it was refused, and None if no answer came."""
        request = worker_pb2.BeginRequest(worker_id=self._id, task_ids=ids)
        try:
            answer = await self._connection.call(
                lambda stubs: stubs.worker.Begin, request, timeout_s=CALL_S_MAX, mutates=False
            )
        except GarbageTruckError:
            return [None] * len(ids)
        granted = answer.message.remaining_ms
        return [answer.sent_ns + each * NS_PER_MS if each > 0 else 0 for each in granted]

    async def _send_answers(self, answers: list[TaskAnswer]) -> list[bool]:
        """Return for each whether it need not be sent again."""
        request = worker_pb2.AnswerRequest(worker_id=self._id, answers=answers)
        try:
            await self._connection.call(lambda stubs: stubs.worker.Answer, request, timeout_s=CALL_S_MAX, mutates=False)
        except InvalidArgument as error:
            logger.warning("the worker for %r drops its answers: %s", self._offer.handler, error)
        except GarbageTruckError:
            return [False] * len(answers)
        return [True] * len(answers)
