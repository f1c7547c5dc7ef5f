"""The client side of worker.proto: polls for tasks, requests permission to begin them, and reports their results.

The worker runs on the event loop that calls `work`. A *slot* is the right to run one of the program's functions.

- A CLEAN task runs only after the Begin RPC has granted it. Its time limit counts from when that request was sent.
- At most `concurrency` functions run concurrently. A task that does not get a slot soon is returned as not started.
- A task is listed in each Poll's `held` field until its function has ended and its answer has been delivered.
- One long Poll is always open. It uses the worker's own connection. A failed long poll does not prove that a node is
  down, and so must not make the same client switch its heartbeats to another node.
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

from garbagetruck.base.hosts import HostError, ensure_host_id, fingerprint_root_folder, host_id
from garbagetruck.base.units import NS_PER_MS, NS_PER_S, NS_PER_US
from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.connection.connection import CallBackoff, Connection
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
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.worker.tasks import (
    Function,
    Task,
    Threads,
    build_failed_answer,
    build_not_started_answer,
    call_clean_function,
    call_observe_function,
)
from garbagetruck.v1 import worker_pb2
from garbagetruck.v1.worker_pb2 import TaskAnswer

CONCURRENCY_DEFAULT = 8
CONCURRENCY_MAX = 100
GROUP_TASKS_MAX = 1_000
NAME_BYTES_MAX = 128
NOT_OBSERVED = "not-observed"
"""The value that a worker without an `observe` function reports as the identity (version) of every target."""

POLL_S_MAX = 12.0
"""The timeout of a Poll request.

A working node answers within 10 s. After this timeout, the node counts as frozen, and the next node is tried.
"""
FIRST_POLL_S_MAX = 3.0
"""The timeout of a Poll before the worker has been accepted. The leader answers such a Poll immediately."""
LAST_POLL_S_MAX = 1.0
"""The timeout of the final Poll, which tells the leader that the worker is stopping."""
CALL_S_MAX = 5.0
"""The timeout of a Begin or Answer call, including its retries on other nodes."""
HOST_IN_USE_S_MAX = 20.0
"""How long a worker retries after the error `HostInUse`.

After a reboot, the leader may still list the host's previous worker. That worker times out within this time.
"""
UNLOGGED_OUTAGE_S_MAX = 3.0
"""How long Polls may go unanswered before a warning is logged, so that a failover is not logged."""
GATHER_S = 0.02
"""How long the results of finished tasks are collected into one group, if further tasks are waiting to run.

Each group costs the cluster two log entries.
"""
WAIT_S_MAX = 0.5
"""The longest time that a task waits to run while the worker is already running `concurrency` functions."""
WAIT_SHARE_MAX = 0.25
"""The largest fraction of its remaining time that a task waits while `concurrency` functions are already running."""

logger = get_client_logger("worker")


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """The validated arguments of `Truck.work`, which describe what the worker offers to do."""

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
    """Run a worker until it is cancelled or the client is closed. See `Truck.work`."""
    refuse_if_forked()
    if not client.is_open:
        raise RuntimeError(NOT_CONNECTED)
    stopping = asyncio.Event()
    with _stop_before_client_closes(client, stopping), client.observer.track_worker(offer):
        async with client.create_second_connection() as connection:
            await _Worker(client, connection, offer, stopping).run()


@contextmanager
def _stop_before_client_closes(client: Connection, stopping: asyncio.Event) -> Iterator[None]:
    """While the `with` body runs, make closing the client set `stopping` and wait until the body has finished."""
    loop = asyncio.get_running_loop()
    ended = Future[None]()
    ended.set_running_or_notify_cancel()

    async def stop_worker() -> None:
        with suppress(RuntimeError):  # The worker's loop may have been closed.
            loop.call_soon_threadsafe(stopping.set)
            await asyncio.wrap_future(ended)

    client.closers.add(stop_worker)
    try:
        yield
    finally:
        client.closers.discard(stop_worker)
        ended.set_result(None)


class _GroupSender[ItemT, ResultT]:
    """Sends items in groups, one group at a time.

    An item is sent immediately if no group is in flight, and otherwise with the next group. While `expects_more`
    returns True, the first item of a group waits `GATHER_S` for further items.
    """

    def __init__(
        self, send: Callable[[list[ItemT]], Awaitable[list[ResultT]]], expects_more: Callable[[], bool] = lambda: False
    ) -> None:
        self._send = send
        self._expects_more = expects_more
        self._waiting: asyncio.Queue[tuple[ItemT, asyncio.Future[ResultT]]] = asyncio.Queue()

    async def send(self, item: ItemT) -> ResultT:
        """Queue an item for the next group, and return the item's result."""
        result: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()
        self._waiting.put_nowait((item, result))
        return await result

    async def run(self) -> None:
        """Send the queued items in groups, until this task is cancelled."""
        while True:
            group = [await self._waiting.get()]
            if self._expects_more():
                await asyncio.sleep(GATHER_S)
            more_count = min(self._waiting.qsize(), GROUP_TASKS_MAX - 1)
            group += [self._waiting.get_nowait() for _ in range(more_count)]
            results = await self._send([item for item, _ in group])
            for (_, waiter), result in zip(group, results, strict=True):
                if not waiter.done():
                    waiter.set_result(result)


class _Slots:
    """A first-in, first-out semaphore that limits how many functions run concurrently.

    When the first waiter times out, all waiters are rejected, because the timeout shows that the worker is slower than
    the leader assumed when it sent their tasks.
    """

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[tuple[float, asyncio.Future[bool]]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    async def acquire(self, within_s: float) -> bool:
        """Wait for a free slot. Return False if the wait was rejected because of a timeout."""
        if self._free:
            self._free -= 1
            return True
        loop = asyncio.get_running_loop()
        taken: asyncio.Future[bool] = loop.create_future()
        self._waiting.append((loop.time() + within_s, taken))
        if self._timer is None:
            self._expire_waiters()
        return await taken

    def release(self) -> None:
        while self._waiting:
            _, taken = self._waiting.popleft()
            if not taken.done():
                taken.set_result(True)
                return
        self._free += 1

    def has_waiters(self) -> bool:
        return bool(self._waiting)

    def _expire_waiters(self) -> None:
        """Reject all waiters if the first one has timed out. Otherwise set a timer for its deadline."""
        loop = asyncio.get_running_loop()
        self._timer = None
        if not self._waiting:
            return
        first_deadline_s, _ = self._waiting[0]
        if first_deadline_s > loop.time():
            self._timer = loop.call_at(first_deadline_s, self._expire_waiters)
            return
        while self._waiting:
            _, taken = self._waiting.popleft()
            if not taken.done():
                taken.set_result(False)


class _PollFailures:
    """Tracks consecutive failed Polls, decides when they stop the worker, and logs each kind of failure once."""

    def __init__(self, handler: str, now_s: Callable[[], float]) -> None:
        self._handler = handler
        self._now_s = now_s
        self._since_s: float | None = None
        self._contested_since_s: float | None = None
        self._logged: set[str] = set()

    def record_failure(self, error: GarbageTruckError, *, was_accepted: bool) -> None:
        """Record a failed Poll, and raise `error` if the worker must stop.

        The worker stops if the error `HostInUse` persists, or if the cluster refuses the worker before ever accepting
        it. A refusal with `FeatureNotEnabled` does not stop it, because a new cluster enables workers once each of its
        nodes has started.
        """
        now_s = self._now_s()
        if self._since_s is None:
            self._since_s = now_s
        if isinstance(error, HostInUse):
            if self._contested_since_s is None:
                self._contested_since_s = now_s
            if now_s - self._contested_since_s >= HOST_IN_USE_S_MAX:
                raise error
        elif isinstance(error, Refused) and not was_accepted and not isinstance(error, FeatureNotEnabled):
            raise error
        kind = type(error).__name__ if isinstance(error, Refused) else ""
        is_worth_logging = bool(kind) or now_s - self._since_s >= UNLOGGED_OUTAGE_S_MAX
        if kind not in self._logged and is_worth_logging:
            self._logged.add(kind)
            logger.warning("the worker for %r gets no tasks, and keeps trying: %s", self._handler, error)

    def record_success(self) -> None:
        """Reset the state after a successful Poll, and log the recovery if a failure was logged."""
        if self._logged:
            logger.warning("the worker for %r is connected now", self._handler)
        self._since_s = None
        self._contested_since_s = None
        self._logged = set()


class _Worker:
    """One running worker. `client` is the program's connection, and `connection` is the worker's own."""

    def __init__(self, client: Connection, connection: Connection, offer: Offer, stopping: asyncio.Event) -> None:
        self._client = client
        self._connection = connection
        self._offer = offer
        self._stopping = stopping
        self._id = secrets.token_hex(16)
        self._root = None if offer.root is None else Path(offer.root).absolute()
        self._host = ""
        self._machine = ""
        self._threads = Threads()
        self._begins = _GroupSender(self._request_permission_to_begin)
        self._slots = _Slots(offer.concurrency)
        self._answers = _GroupSender(self._send_task_results, self._slots.has_waiters)
        self._root_checks = _GroupSender(self._stop_if_host_id_changed)
        self._held: dict[str, asyncio.Task[None]] = {}
        self._last_deadline_ns = 0
        self._error: BaseException | None = None

    async def run(self) -> None:
        """Work until the worker is stopped or cancelled, let the running tasks finish, and raise any fatal error."""
        polling = self._start_task(self._poll_forever())
        services = [
            polling,
            *(self._start_task(each.run()) for each in (self._begins, self._answers, self._root_checks)),
        ]
        try:
            try:
                await self._stopping.wait()
            finally:
                self._stopping.set()
                polling.cancel()
                await self._shut_down()
        finally:
            unfinished = [*services, *self._held.values()]
            for each in unfinished:
                each.cancel()
            self._threads.close()
            await asyncio.gather(*unfinished, return_exceptions=True)
        if self._error is not None:
            raise self._error

    def _start_task(self, awaitable: Awaitable[None]) -> asyncio.Task[None]:
        """Start a background task whose failure stops the worker."""

        def on_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self._stop_with_error(task.exception())

        task = asyncio.ensure_future(awaitable)
        task.add_done_callback(on_done)
        return task

    def _stop_with_error(self, error: BaseException | None) -> None:
        self._error = self._error or error
        self._stopping.set()

    async def _shut_down(self) -> None:
        """Tell the leader that the worker is stopping, and wait for the tasks in progress to finish."""
        if self._root is None or self._machine:
            with suppress(GarbageTruckError):
                await self._poll(0, LAST_POLL_S_MAX)
        if self._held:
            until_last_deadline_s = max(0.0, self._seconds_until(self._last_deadline_ns))
            await asyncio.wait(self._held.values(), timeout=until_last_deadline_s + CALL_S_MAX)

    def _seconds_until(self, deadline_ns: int) -> float:
        return (deadline_ns - self._connection.world.boottime_ns()) / NS_PER_S

    # -- Poll ----------------------------------------------------------------------------------------------------------

    async def _poll_forever(self) -> None:
        if self._root is not None:
            self._host = await self._threads.run(partial(ensure_host_id, self._root))
            self._machine = await self._threads.run(partial(fingerprint_root_folder, self._root))
        world = self._connection.world
        accepted = False
        failures = _PollFailures(self._offer.handler, lambda: world.boottime_ns() / NS_PER_S)
        backoff = CallBackoff(world.random)
        while True:
            timeout_s = POLL_S_MAX if accepted else FIRST_POLL_S_MAX
            try:
                response = await self._poll(self._offer.concurrency, timeout_s)
            except GarbageTruckError as error:
                failures.record_failure(error, was_accepted=accepted)
                await asyncio.sleep(backoff.next_delay_s(None))
                continue
            failures.record_success()
            backoff = CallBackoff(world.random)
            self._client.worker_cluster_id = response.header.cluster_id
            if not accepted and self._offer.on_ready is not None:
                self._offer.on_ready()
            accepted = True
            for message in response.tasks:
                if message.id not in self._held:
                    self._held[message.id] = self._start_task(self._handle_task(message))

    async def _poll(self, concurrency: int, within_s: float) -> worker_pb2.PollResponse:
        """Send one Poll request. A `concurrency` of 0 tells the leader that the worker is stopping."""
        request = build_message(
            "",
            worker_pb2.PollRequest,
            worker_id=self._id,
            handler=self._offer.handler,
            name=self._offer.name or f"{socket.gethostname()}/{os.getpid()}"[-NAME_BYTES_MAX:],
            concurrency=concurrency,
            held=list(self._held)[-GROUP_TASKS_MAX:],
            host=self._host,
            machine=self._machine,
            fences=self._offer.fences,
            observes_nothing=self._offer.observe is None,
            knows_erasures=True,
        )
        return await self._connection.poll(lambda stubs: stubs.worker.Poll, request, within_s=within_s)

    # -- One task ------------------------------------------------------------------------------------------------------

    async def _handle_task(self, message: worker_pb2.Task) -> None:
        try:
            if message.kind == worker_pb2.TASK_KIND_OBSERVE:
                await self._observe(message)
            elif message.kind == worker_pb2.TASK_KIND_CLEAN:
                await self._clean(message)
            else:
                await self._send_task_result(
                    message, build_failed_answer("the worker does not know this kind of task; upgrade it")
                )
        finally:
            del self._held[message.id]

    async def _observe(self, message: worker_pb2.Task) -> None:
        """Run an OBSERVE task, which identifies the target before the cleanup is claimed, and report its result."""
        deadline_ns = self._connection.world.boottime_ns() + message.timeout_ms * NS_PER_MS
        task = self._build_task(message, None, deadline_ns)
        if self._offer.observe is None:
            observed = TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_OBSERVED, identity=NOT_OBSERVED)
            answer = observed if await self._may_start() else build_not_started_answer()
            await self._send_task_result(message, answer)
        else:
            async with asyncio.TaskGroup() as group:
                observation = group.create_task(
                    self._run_within_concurrency_limit(call_observe_function, self._offer.observe, task)
                )
                await asyncio.wait([observation], timeout=task.remaining)
                if observation.done():
                    await self._send_task_result(message, observation.result())
                else:
                    await self._report_observe_timeout(message, observation)

    async def _report_observe_timeout(self, message: worker_pb2.Task, observation: Awaitable[object]) -> None:
        """Report a timed-out call of the program's `observe` function as failed, and wait for that call to end.

        Until it ends, the call still counts against `concurrency`. The worker therefore tells the leader that it is
        busy with a placeholder task, so that the leader does not overload it.
        """
        placeholder = worker_pb2.Task(id=secrets.token_hex(16))
        self._held[placeholder.id] = self._held[message.id]
        try:
            await self._send_task_result(
                message, build_failed_answer(f"observe took longer than {message.timeout_ms / 1_000:g} s")
            )
            await observation
            await self._send_task_result(placeholder, build_not_started_answer())
        finally:
            del self._held[placeholder.id]

    async def _clean(self, message: worker_pb2.Task) -> None:
        """Request permission for a CLEAN task, run the program's function, and report the result."""
        deadline_ns = None if self._stopping.is_set() else await self._begins.send(message.id)
        if deadline_ns == 0:
            return  # The leader refused the task, and expects no answer.
        if deadline_ns is None:
            await self._send_task_result(message, build_not_started_answer())
            return
        identity = None if self._offer.observe is None else message.identity
        task = self._build_task(message, identity, deadline_ns)
        answer = await self._run_within_concurrency_limit(call_clean_function, self._offer.function, task)
        await self._send_task_result(message, answer)

    async def _run_within_concurrency_limit(
        self, call: Callable[[Function, Threads, Task], Awaitable[TaskAnswer]], function: Function, task: Task
    ) -> TaskAnswer:
        """Wait until fewer than `concurrency` functions are running, and then run `function` through `call`.

        Return the task's result with its duration. The result is NOT_STARTED if the wait is too long, or the worker is
        stopping.
        """
        if not await self._slots.acquire(min(WAIT_S_MAX, task.remaining * WAIT_SHARE_MAX)):
            return build_not_started_answer()
        now_ns = self._connection.world.boottime_ns
        taken_ns = now_ns()
        try:
            if await self._may_start():
                answer = await call(function, self._threads, task)
            else:
                answer = build_not_started_answer()
        finally:
            self._slots.release()
        answer.duration_us = (now_ns() - taken_ns) // NS_PER_US + 1
        return answer

    async def _may_start(self) -> bool:
        """Check the worker's root folder, if it has one, and return False if the worker is stopping."""
        if self._root is not None:
            await self._root_checks.send(None)
        return not self._stopping.is_set()

    async def _stop_if_host_id_changed(self, waiting: list[None]) -> list[None]:
        """Stop the worker if its root folder no longer has the same host id. One check serves all waiting tasks.

        In a root that was unmounted or wiped, every target would wrongly be reported as already gone.
        """
        assert self._root is not None, "the worker must have a root to check"
        try:
            if await self._threads.run(partial(host_id, self._root)) != self._host:
                self._stop_with_error(HostError(f"{self._root} has another host id now; start the worker again"))
        except HostError as error:
            self._stop_with_error(error)
        return waiting

    def _build_task(self, message: worker_pb2.Task, identity: str | None, deadline_ns: int) -> Task:
        self._last_deadline_ns = max(self._last_deadline_ns, deadline_ns)
        return Task(
            path=message.path,
            namespace=message.namespace,
            resource=message.resource,
            generation=message.generation,
            identity=identity,
            fencing_token=message.fencing_token,
            idempotency_key=message.idempotency_key,
            attempt=message.attempt,
            cluster_id=message.cluster_id,
            founded_ms=message.founded_ms,
            erase=message.erase,
            within_kept=message.within_kept,
            clock=partial(self._seconds_until, deadline_ns),
            quiet_ms=message.quiet_ms if message.HasField("quiet_ms") else None,
            orphaned_for_ms=message.orphaned_for_ms,
            is_final=message.is_final,
        )

    async def _send_task_result(self, message: worker_pb2.Task, answer: TaskAnswer) -> None:
        """Send a task's result to the leader, and retry until it is delivered or the worker is stopping."""
        answer.task_id = message.id
        backoff = CallBackoff(self._connection.world.random)
        while not await self._answers.send(answer):
            if self._stopping.is_set():
                return
            await asyncio.sleep(backoff.next_delay_s(None))

    # -- Begin and Answer. Their failures are not logged, because the open Poll fails too and logs that. ---------------

    async def _request_permission_to_begin(self, ids: list[str]) -> list[int | None]:
        """Request permission to begin these tasks, and return each task's deadline.

        The deadline is 0 if the task was refused, and None if the request failed.
        """
        request = worker_pb2.BeginRequest(worker_id=self._id, task_ids=ids)
        try:
            answer = await self._connection.call(
                lambda stubs: stubs.worker.Begin, request, timeout_s=CALL_S_MAX, mutates=False
            )
        except GarbageTruckError:
            return [None] * len(ids)
        granted = answer.message.remaining_ms
        return [answer.sent_ns + each * NS_PER_MS if each > 0 else 0 for each in granted]

    async def _send_task_results(self, answers: list[TaskAnswer]) -> list[bool]:
        """Send a group of task results to the leader.

        Return a flag for each result, which is False if it must be sent again.
        """
        request = worker_pb2.AnswerRequest(worker_id=self._id, answers=answers)
        try:
            await self._connection.call(lambda stubs: stubs.worker.Answer, request, timeout_s=CALL_S_MAX, mutates=False)
        except InvalidArgument as error:
            logger.warning(
                "the worker for %r discards task results that the cluster rejected as invalid: %s",
                self._offer.handler,
                error,
            )
        except GarbageTruckError:
            return [False] * len(answers)
        return [True] * len(answers)
