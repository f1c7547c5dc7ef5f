"""A follower relays a worker's calls to the leader."""

import asyncio
from types import SimpleNamespace

import pytest

from garbagetruck.cluster.api.rights import EVERYTHING
from garbagetruck.cluster.cleanup.workers.calls import NodeWorkerCalls
from garbagetruck.cluster.errors import NoLeader
from garbagetruck.cluster.gateway import WorkerRefused
from garbagetruck.cluster.replication.peers.wire import PEER
from garbagetruck.v1 import worker_pb2
from tests.support.waiting import eventually
from tests.unit.cleanup.workplace import workplace

POLL = worker_pb2.PollRequest(worker_id="0123456789abcdef", handler="carts", name="w", concurrency=1)


class Follower:
    """Plays leadership, gateway and mesh. Its messages pass through the peers' encoding."""

    def __init__(self, place):
        self.place, self.leader_id, self.sent = place, "n1", []
        self.changed = asyncio.Event()
        parts = {"machine": self, "executor": place.executor, "gateway": self, "mesh": self}
        self.leader = NodeWorkerCalls(node_id="n1", leadership=SimpleNamespace(leading=True), **parts)
        self.calls = NodeWorkerCalls(node_id="n2", leadership=self, **parts)

    def poll(self, request=POLL):
        return asyncio.create_task(self.calls.call(request, EVERYTHING, timeout_s=60))

    async def wait_changed(self):
        await self.changed.wait()

    async def call_at_leader(self, ask, *, timeout_s):
        return await ask(self.leader_id, timeout_s)

    def request(self, _node_id, build):
        serving = asyncio.create_task(self.leader.serve_relayed(PEER.decode(PEER.encode(build(1)))))
        self.sent.append(serving)
        return asyncio.shield(serving)


@pytest.fixture
async def follower():
    async with workplace() as place:
        yield (built := Follower(place))
        for each in built.sent:
            each.cancel()


async def test_relayed_poll_brings_tasks_and_refusals(follower):
    await follower.poll()
    follower.place.orphan()
    assert [each.path for each in (await follower.poll()).tasks] == ["p"]
    with pytest.raises(WorkerRefused) as caught:
        await follower.poll(worker_pb2.PollRequest(handler="crats", concurrency=1))
    assert (caught.value.reason, caught.value.field) == ("UNKNOWN_HANDLER", "handler")


@pytest.mark.parametrize(
    ("seen", "said", "counted"),
    [
        ({}, {"removed_bytes": 7}, (7, 0)),
        ({"size_bytes": 9}, {}, (9, 0)),
        ({}, {"removed_bytes": 0}, (0, 0)),
        ({}, {}, (0, 1)),
    ],
)
async def test_relayed_answer_brings_its_size(follower, seen, said, counted):
    async def relay(task, outcome, more):
        answer = worker_pb2.TaskAnswer(task_id=task.id, outcome=f"TASK_OUTCOME_{outcome}", identity="v1", **more)
        await follower.poll(worker_pb2.AnswerRequest(worker_id=worker.id, answers=[answer]))

    follower.place.orphan()
    worker = await follower.place.join()
    await relay(await worker.take(), "OBSERVED", seen)
    task = await worker.take()
    assert worker.begin(task)
    await relay(task, "DONE", said)
    await follower.place.until_over("p")
    assert [(each.deleted_bytes, each.unknown_sizes) for each in follower.place.machine.removed_bytes_by_handler()] == [
        counted
    ]


async def test_poll_ends_at_the_leader_when_its_caller_hangs_up(follower):
    await follower.poll()
    polling = follower.poll()
    await follower.place.turns()
    assert not follower.sent[1].done()
    polling.cancel()
    await eventually(follower.sent[1].done, 1)


async def test_poll_does_not_wait_for_a_deposed_leader(follower):
    await follower.poll()
    polling = follower.poll()
    await follower.place.turns()
    follower.leader_id = "n3"
    follower.changed.set()
    with pytest.raises(NoLeader, match="that node is no longer the leader"):
        await polling
