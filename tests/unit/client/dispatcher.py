"""A leader's side of worker.proto, which sends the tasks that a test gives it."""

import asyncio
import contextlib
import itertools

from garbagetruck.v1 import worker_pb2
from tests.support.waiting import eventually

OBSERVE, CLEAN = worker_pb2.TASK_KIND_OBSERVE, worker_pb2.TASK_KIND_CLEAN


def outcome(answer):
    return worker_pb2.TaskOutcome.Name(answer.outcome).removeprefix("TASK_OUTCOME_").lower()


class Dispatcher:
    def __init__(self, *nodes):
        self.remaining_ms = 600_000
        self.answers = {}
        self.polls = []
        self._tasks = []
        self._ids = itertools.count(1)
        self._changed = asyncio.Event()
        for node in nodes:
            node.answer("Poll", self.poll)
            node.answer("Begin", self.begin)
            node.answer("Answer", self.answer)

    def send(self, kind=CLEAN, **fields):
        task = worker_pb2.Task(
            **{"id": f"t{next(self._ids)}", "kind": kind, "path": "carts/1", "timeout_ms": 600_000, **fields}
        )
        self._tasks.append(task)
        self._changed.set()
        return task.id

    async def answer_to(self, task_id):
        return await eventually(lambda: self.answers.get(task_id), period_s=0.001)

    async def ask(self, kind=CLEAN, **fields):
        return await self.answer_to(self.send(kind, **fields))

    async def held(self):
        """Make the worker poll again, and return what it holds besides the task that did so."""
        probe = self.send(worker_pb2.TASK_KIND_UNSPECIFIED)
        poll = await eventually(lambda: next((each for each in self.polls if probe in each.held), None))
        return set(poll.held) - {probe}

    async def poll(self, request, context):
        self.polls.append(request)
        if request.concurrency == 0 or len(self.polls) == 1:
            return worker_pb2.PollResponse()
        while not self._tasks:
            self._changed.clear()
            await self._changed.wait()
        tasks, self._tasks = self._tasks, []
        return worker_pb2.PollResponse(tasks=tasks)

    async def begin(self, request, context):
        return worker_pb2.BeginResponse(remaining_ms=[self.remaining_ms] * len(request.task_ids))

    async def answer(self, request, context):
        self.answers.update({each.task_id: each for each in request.answers})
        return worker_pb2.AnswerResponse()


@contextlib.asynccontextmanager
async def working(truck, function, **options):
    """Open the client, and run a worker on it until the client is closed."""
    async with truck:
        worker = asyncio.create_task(truck.work("carts", function, **options))
        yield worker
    if not worker.done():
        await worker
