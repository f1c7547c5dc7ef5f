"""Forwarding to the leader: waiting calls share a message, and a break reports exactly what is known."""

import asyncio

import pytest

from garbagetruck.cluster.errors import NoLeader, NotLeader, OutcomeUnknown, Overloaded
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.codec import decode_operations, encode_outcomes
from garbagetruck.cluster.machine.operations import ForgetResource, ForwardedOperation
from garbagetruck.cluster.machine.outcomes import Acknowledged
from garbagetruck.cluster.replication.peers.forwarding import BULK_MESSAGES_MAX, Forwarder, MessageBounds
from garbagetruck.cluster.replication.peers.wire import (
    FailureResponse,
    OutcomesResponse,
    PeerResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    SubmitRequest,
)
from tests.unit.node.rig import acquire, renew, turns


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

    def submit(self, *numbers: int, leader: str = "n2", timeout_s: float = 5.0) -> "asyncio.Task[tuple[object, ...]]":
        async def run() -> tuple[object, ...]:
            return await self.forwarder.submit(leader, tuple(acquire(n) for n in numbers), timeout_s=timeout_s)

        return asyncio.get_running_loop().create_task(run())


async def test_what_waits_together_goes_in_one_message_and_each_gets_its_own_outcomes() -> None:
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


async def test_while_the_link_is_slow_the_next_message_gathers() -> None:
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


async def test_a_broken_link_leaves_what_was_sent_unknown_and_what_was_not_unapplied() -> None:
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


async def test_a_peer_that_is_not_there_was_sent_nothing() -> None:
    rig = Rig()
    rig.link.reachable = False
    with pytest.raises(NoLeader):
        await rig.submit(1)
    await rig.forwarder.stop()


async def test_at_the_deadline_what_was_sent_is_unknown_and_what_was_not_is_unapplied() -> None:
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


async def test_the_leader_gets_a_little_less_time_than_the_caller_has() -> None:
    rig = Rig()
    task = rig.submit(1, timeout_s=20.0)
    await turns()
    request = rig.link.sent[0]
    assert isinstance(request, SubmitRequest)
    assert 19_000 <= request.timeout_ms <= 19_950
    rig.link.acknowledge()
    await task
    await rig.forwarder.stop()


async def test_what_is_outstanding_is_bounded() -> None:
    rig = Rig(outstanding_max=3)
    tasks = [rig.submit(number) for number in range(3)]
    await turns()
    with pytest.raises(Overloaded):
        await rig.submit(9)
    rig.link.acknowledge()
    await asyncio.gather(*tasks)
    await rig.forwarder.stop()


async def test_a_part_of_what_may_be_outstanding_is_for_renewals_only() -> None:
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


async def test_only_what_the_leader_refuses_for_the_same_reasons_shares_a_message() -> None:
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


async def test_readers_that_wait_together_share_one_question() -> None:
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


async def test_a_reader_does_not_wait_until_nobody_writes() -> None:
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


async def test_the_leaders_errors_are_raised_as_they_were() -> None:
    rig = Rig()
    task = rig.submit(1)
    await turns()
    rig.link.respond(FailureResponse(rig.link.sent[0].id, "NOT_LEADER", "no more", "127.0.0.1:9"))
    with pytest.raises(NotLeader, match="no more") as caught:
        await task
    assert caught.value.leader == "127.0.0.1:9"
    await rig.forwarder.stop()


async def test_an_error_that_this_version_does_not_know_leaves_the_outcome_unknown() -> None:
    rig = Rig()
    task = rig.submit(1)
    await turns()
    rig.link.respond(FailureResponse(rig.link.sent[0].id, "NEW_REASON", "?", ""))
    with pytest.raises(OutcomeUnknown):
        await task
    await rig.forwarder.stop()


@pytest.mark.parametrize("nonsense", ["unreadable", "too_few", "wrong_kind"])
async def test_nonsense_from_the_peer_leaves_the_outcome_unknown(nonsense: str) -> None:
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


async def test_a_group_too_large_for_one_message_goes_in_several() -> None:
    rig = Rig(operations_max=10)
    task = rig.submit(*range(25))
    for number in range(3):
        await turns()
        assert len(rig.link.sent) == number + 1
        rig.link.acknowledge()
    assert len(await task) == 25
    await rig.forwarder.stop()


async def test_a_group_whose_later_part_failed_is_unknown_as_a_whole() -> None:
    rig = Rig(operations_max=10)
    task = rig.submit(*range(25))
    await turns()
    rig.link.acknowledge()
    await turns()
    rig.link.respond(FailureResponse(rig.link.sent[1].id, "NOT_LEADER", "no more", ""))
    with pytest.raises(OutcomeUnknown):
        await task
    await rig.forwarder.stop()


async def test_a_former_leader_that_hangs_delays_nothing_and_may_still_answer():
    rig = Rig(outstanding_max=1)
    rig.link.flowing.clear()
    old, new = rig.submit(1, leader="n2"), rig.submit(2, leader="n3")
    await turns()
    rig.link.acknowledge(1)
    assert await new
    rig.link.acknowledge(0)
    assert await old
    await rig.forwarder.stop()


async def test_a_message_whose_caller_gave_up_counts_until_it_is_answered():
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


async def test_renewals_and_small_calls_pass_the_bulk_work_that_waits():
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
