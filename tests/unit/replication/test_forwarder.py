"""Forwarding to the leader: waiting calls share a message, and a break reports exactly what is known."""

import asyncio

import pytest

from garbagetruck.cluster.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.records.codec import decode_operations, encode_outcomes
from garbagetruck.cluster.machine.records.operations import ForgetResource, ForwardedOperation
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.replication.peers.forwarding import BULK_MESSAGES_MAX, Forwarder, MessageBounds
from garbagetruck.cluster.replication.peers.wire import (
    FailureResponse,
    OutcomesResponse,
    PeerResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    SubmitRequest,
)
from tests.unit.replication.rig import acquire, renew, turns


class HandLink:
    """Keeps what was sent. The test answers, breaks the connection, or makes n2 slow to read."""

    def __init__(self):
        self.sent, self.responses = [], []
        self.reachable = True
        self.flowing = asyncio.Event()
        self.flowing.set()

    def request(self, node_id, build):
        if not self.reachable:
            raise PeerUnreachable("refused")
        self.sent.append(build(len(self.sent)))
        self.responses.append(asyncio.Future())
        return self.responses[-1]

    async def drain(self, node_id):
        if node_id == "n2":
            await self.flowing.wait()

    def respond(self, response):
        self.responses[response.id].set_result(response)

    def break_off(self):
        self.reachable = False
        self.flowing.set()
        for each in self.responses:
            each.set_exception(PeerUnreachable("cut"))

    def acknowledge(self, number=-1):
        request = self.sent[number]
        outcomes = [Acknowledged(index) for index, _ in enumerate(decode_operations(request.operations))]
        self.respond(OutcomesResponse(request.id, encode_outcomes(outcomes)))


class Rig:
    def __init__(self, *, outstanding_max: int = 100, operations_max: int = 1_000) -> None:
        self.link = HandLink()
        self.fatal: list[BaseException] = []
        bounds = MessageBounds(operations_max, 1 << 20, outstanding_max)
        self.forwarder = Forwarder(link=self.link, bounds=bounds, on_fatal=self.fatal.append)

    def submit(self, *numbers: int, leader: str = "n2", timeout_s: float = 5.0) -> asyncio.Task[tuple[object, ...]]:
        async def run() -> tuple[object, ...]:
            return await self.forwarder.submit(leader, tuple(acquire(n) for n in numbers), timeout_s=timeout_s)

        return asyncio.get_running_loop().create_task(run())


async def test_waiting_calls_share_one_message() -> None:
    rig = Rig()
    first, second, third = rig.submit(1, 2), rig.submit(3), rig.submit(4, 5)
    await turns()
    assert len(rig.link.sent) == 1
    rig.link.acknowledge()
    assert await first == (Acknowledged(0), Acknowledged(1))
    assert await second == (Acknowledged(2),)
    assert await third == (Acknowledged(3), Acknowledged(4))
    await rig.forwarder.stop()
    assert not rig.fatal


async def test_calls_are_batched_while_link_is_slow() -> None:
    rig = Rig()
    tasks = [rig.submit(1)]
    await turns()
    rig.link.flowing.clear()
    tasks.append(rig.submit(2))
    await turns()
    for number in range(3, 10):
        tasks.append(rig.submit(number))
        await turns()
    rig.link.flowing.set()
    await turns()
    assert len(rig.link.sent) == 3
    for number in range(3):
        rig.link.acknowledge(number)
    await asyncio.gather(*tasks)
    await rig.forwarder.stop()


async def test_responses_in_any_order_find_their_callers() -> None:
    rig = Rig()
    first = rig.submit(1)
    await turns()
    second = rig.submit(2, 3)
    await turns()
    rig.link.acknowledge(1)
    assert len(await second) == 2
    rig.link.acknowledge(0)
    assert len(await first) == 1
    await rig.forwarder.stop()


async def test_broken_link_makes_only_sent_calls_unknown() -> None:
    rig = Rig()
    sent = rig.submit(1)
    await turns()
    rig.link.flowing.clear()
    sending = rig.submit(2)
    await turns()
    waiting = rig.submit(3)
    await turns()
    rig.link.break_off()
    with pytest.raises(OutcomeUnknown):
        await sent
    with pytest.raises(OutcomeUnknown):
        await sending
    with pytest.raises(NoLeader):
        await waiting
    rig.link.reachable = True
    again = rig.submit(4)
    await turns()
    rig.link.acknowledge()
    await again
    await rig.forwarder.stop()


async def test_unreachable_leader_raises_no_leader() -> None:
    rig = Rig()
    rig.link.reachable = False
    with pytest.raises(NoLeader):
        await rig.submit(1)
    await rig.forwarder.stop()


async def test_deadline_makes_only_sent_calls_unknown() -> None:
    rig = Rig()
    rig.link.flowing.clear()
    with pytest.raises(OutcomeUnknown):
        await rig.submit(1, timeout_s=0.01)
    with pytest.raises(NoLeader):
        await rig.submit(2, timeout_s=0.01)
    rig.link.flowing.set()
    await turns()
    assert len(rig.link.sent) == 1
    await rig.forwarder.stop()


async def test_forwarded_timeout_is_slightly_shorter() -> None:
    rig = Rig()
    task = rig.submit(1, timeout_s=20.0)
    await turns()
    request = rig.link.sent[0]
    assert isinstance(request, SubmitRequest)
    assert 19_000 <= request.timeout_ms <= 19_950
    rig.link.acknowledge()
    await task
    await rig.forwarder.stop()


async def test_outstanding_operations_are_bounded() -> None:
    rig = Rig(outstanding_max=3)
    tasks = [rig.submit(number) for number in range(3)]
    await turns()
    with pytest.raises(Overloaded):
        await rig.submit(9)
    rig.link.acknowledge()
    await asyncio.gather(*tasks)
    await rig.forwarder.stop()


async def test_some_capacity_is_reserved_for_renewals() -> None:
    rig = Rig(outstanding_max=4)
    tasks = [rig.submit(number) for number in range(3)]
    await turns()
    with pytest.raises(Overloaded):
        await rig.submit(9)
    renewal = asyncio.create_task(rig.forwarder.submit("n2", (renew(["lease-1"]),), timeout_s=5.0))
    await turns()
    assert len(rig.link.sent) == 2
    rig.link.acknowledge(0)
    rig.link.acknowledge(1)
    await asyncio.gather(renewal, *tasks)
    await rig.forwarder.stop()


async def test_batches_are_split_by_refusal_class() -> None:
    rig = Rig()
    forget = ForgetResource(0, "default", "request-1", "", "r", 0, "")
    groups: list[tuple[ForwardedOperation, ...]] = [
        (acquire(1),),
        (renew(["a"]),),
        (forget,),
        (acquire(2),),
        (renew(["b"]),),
        (forget,),
    ]
    tasks = [asyncio.create_task(rig.forwarder.submit("n2", each, timeout_s=5.0)) for each in groups]
    await turns()
    sent = [decode_operations(each.operations) for each in rig.link.sent if isinstance(each, SubmitRequest)]
    assert sent == [(renew(["a"]), renew(["b"])), (acquire(1), acquire(2)), (forget,), (forget,)]
    for number in range(len(sent)):
        rig.link.acknowledge(number)
    await asyncio.gather(*tasks)
    await rig.forwarder.stop()


async def test_concurrent_reads_share_read_index_request() -> None:
    rig = Rig()
    readers = [asyncio.create_task(rig.forwarder.read_index("n2")) for _ in range(5)]
    await turns()
    (question,) = rig.link.sent
    assert isinstance(question, ReadIndexRequest)
    late = asyncio.create_task(rig.forwarder.read_index("n2"))
    await turns()
    assert len(rig.link.sent) == 2, "one who comes later needs a question sent later"
    answer = ReadIndexResponse(question.id, 7, 1_000, 3)
    rig.link.respond(answer)
    assert await asyncio.gather(*readers) == [answer] * 5
    assert not late.done()
    rig.link.respond(ReadIndexResponse(rig.link.sent[1].id, 8, 1_000, 3))
    assert (await late).commit_index == 8
    await rig.forwarder.stop()


async def test_writes_do_not_starve_reads() -> None:
    rig = Rig()
    tasks: list[asyncio.Task[object]] = [rig.submit(1)]
    await turns()
    link = rig.link
    link.flowing.clear()
    tasks.append(rig.submit(2))
    await turns()
    tasks += [rig.submit(3), asyncio.create_task(rig.forwarder.read_index("n2"))]
    await turns()
    link.flowing.set()
    await turns()
    assert [type(each) for each in link.sent] == [SubmitRequest, SubmitRequest, ReadIndexRequest, SubmitRequest]
    await rig.forwarder.stop()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_leader_error_is_raised_unchanged() -> None:
    rig = Rig()
    task = rig.submit(1)
    await turns()
    rig.link.respond(FailureResponse(rig.link.sent[0].id, "NOT_LEADER", "no more", "127.0.0.1:9"))
    with pytest.raises(NotLeader, match="no more") as caught:
        await task
    assert caught.value.leader == "127.0.0.1:9"
    await rig.forwarder.stop()


async def test_unknown_error_reason_leaves_outcome_unknown() -> None:
    rig = Rig()
    task = rig.submit(1)
    await turns()
    rig.link.respond(FailureResponse(rig.link.sent[0].id, "NEW_REASON", "?", ""))
    with pytest.raises(OutcomeUnknown):
        await task
    await rig.forwarder.stop()


@pytest.mark.parametrize("nonsense", ["unreadable", "too_few", "wrong_kind"])
async def test_invalid_response_leaves_outcome_unknown(nonsense: str) -> None:
    rig = Rig()
    task = rig.submit(1)
    await turns()
    request_id = rig.link.sent[0].id
    responses: dict[str, PeerResponse] = {
        "unreadable": OutcomesResponse(request_id, b"\xff"),
        "too_few": OutcomesResponse(request_id, encode_outcomes(())),
        "wrong_kind": ReadIndexResponse(request_id, 1, 1, 1),
    }
    rig.link.respond(responses[nonsense])
    with pytest.raises(OutcomeUnknown):
        await task
    await rig.forwarder.stop()


async def test_oversize_group_is_split_into_messages() -> None:
    rig = Rig(operations_max=10)
    task = rig.submit(*range(25))
    for number in range(3):
        await turns()
        assert len(rig.link.sent) == number + 1
        rig.link.acknowledge()
    assert len(await task) == 25
    await rig.forwarder.stop()


async def test_partly_failed_group_has_unknown_outcome() -> None:
    rig = Rig(operations_max=10)
    task = rig.submit(*range(25))
    await turns()
    rig.link.acknowledge()
    await turns()
    rig.link.respond(FailureResponse(rig.link.sent[1].id, "NOT_LEADER", "no more", ""))
    with pytest.raises(OutcomeUnknown):
        await task
    await rig.forwarder.stop()


async def test_hung_former_leader_does_not_block_new_one():
    rig = Rig(outstanding_max=1)
    rig.link.flowing.clear()
    old, new = rig.submit(1, leader="n2"), rig.submit(2, leader="n3")
    await turns()
    rig.link.acknowledge(1)
    assert await new
    rig.link.acknowledge(0)
    assert await old
    await rig.forwarder.stop()


async def test_cancelled_call_counts_until_answered():
    rig = Rig(outstanding_max=1)
    task = rig.submit(1)
    await turns()
    task.cancel()
    await turns()
    with pytest.raises(Overloaded):
        await rig.submit(2)
    rig.link.acknowledge()
    task = rig.submit(3)
    await turns()
    rig.link.acknowledge()
    assert await task
    assert not rig.fatal


async def test_renewals_and_small_calls_overtake_bulk_work():
    rig = Rig()
    bulk = [rig.submit(*range(1_000), timeout_s=60) for _ in range(BULK_MESSAGES_MAX + 2)]
    await turns()
    urgent = [rig.submit(1), asyncio.create_task(rig.forwarder.submit("n2", (renew(["a"]),), timeout_s=60))]
    await turns()
    assert [len(decode_operations(each.operations)) for each in rig.link.sent] == [1_000] * BULK_MESSAGES_MAX + [1, 1]
    for number in range(len(bulk + urgent)):
        rig.link.acknowledge(number)
        await turns()
    await asyncio.gather(*bulk, *urgent)
