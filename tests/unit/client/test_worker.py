"""The worker's side of the protocol, against scripted nodes."""

import asyncio
import threading

import grpc
import pytest

from garbagetruck import HostError, HostInUse, InvalidArgument, PermissionDenied, connect, host_id
from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.client import AbsentHost
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, worker_pb2
from tests.support.waiting import eventually
from tests.unit.client.dispatcher import OBSERVE, Dispatcher, outcome, working
from tests.unit.client.fake_cluster import hang, refusal, truck_of, unavailable, unavailable_for_long

DENIED = refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")
UPGRADING = refusal(grpc.StatusCode.FAILED_PRECONDITION, "FEATURE_NOT_ENABLED")
IN_USE = refusal(grpc.StatusCode.FAILED_PRECONDITION, "HOST_IN_USE")


@pytest.fixture(autouse=True)
def _quick_retries(monkeypatch):
    monkeypatch.setattr(
        "garbagetruck.client.connection.connection.CallBackoff.next_delay_s", lambda _, asked_s: asked_s or 0.002
    )


@pytest.fixture
def leader(node):
    return Dispatcher(node)


@pytest.fixture
def truck(node, clock):
    return truck_of([node], clock)


class Blocking:
    """A function that blocks its thread until it is let go."""

    def __init__(self):
        self.tasks = []
        self.let_go = threading.Event()

    def __call__(self, task):
        self.tasks.append(task)
        assert self.let_go.wait(60)


async def test_a_function_gets_its_task(leader, truck):
    seen, ready = [], []
    fields = {"path": "$(a) b", "namespace": "shop", "resource": "cart", "generation": 2, "fencing_token": 9}
    fields |= {"idempotency_key": "k", "attempt": 3, "cluster_id": "c"}
    async with working(truck, seen.append, concurrency=3, fences=True, on_ready=lambda: ready.append(True)):
        assert (await leader.ask(OBSERVE)).identity == "not-observed"
        assert outcome(await leader.ask(identity="not-observed", **fields)) == "done"
    (task,) = seen
    assert {name: getattr(task, name) for name in fields} == fields
    assert (task.identity, task.remaining, ready) == (None, 600.0, [True])
    assert (leader.polls[0].handler, leader.polls[0].concurrency, leader.polls[0].fences) == ("carts", 3, True)


async def test_function_gets_observed_identity(leader, truck):
    seen = []
    async with working(truck, seen.append, observe=lambda task: 7):
        await leader.ask(identity=(await leader.ask(OBSERVE)).identity)
    assert [task.identity for task in seen] == ["7"]


async def test_a_refused_task_is_dropped(leader, truck, node):
    seen, leader.remaining_ms = [], 0
    async with working(truck, seen.append):
        task_id = leader.send()
        await eventually(lambda: node.requests("Begin"))
    assert not seen
    assert task_id not in leader.answers


async def test_time_counts_from_sending_begin(leader, truck, node, clock):
    async def slow(request, context):
        clock.advance(601)
        return await leader.begin(request, context)

    seen = []
    node.answer("Begin", slow)
    async with working(truck, seen.append):
        assert outcome(await leader.ask()) == "not_started"
    assert not seen


async def test_nothing_starts_without_an_answer_to_begin(leader, truck, node):
    seen = []
    node.answer("Begin", unavailable_for_long("NO_LEADER"))
    async with working(truck, seen.append):
        assert outcome(await leader.ask()) == "not_started"
    assert not seen


async def test_overrunning_function_runs_only_once(leader, truck, clock):
    function = Blocking()
    async with working(truck, function):
        task_id = leader.send()
        await eventually(lambda: function.tasks)
        clock.advance(601)
        leader.send(id=task_id)
        assert await leader.held() == {task_id}
        assert not function.tasks[0].may_proceed()
        assert task_id not in leader.answers
        function.let_go.set()
        assert outcome(await leader.answer_to(task_id)) == "failed"
    assert len(function.tasks) == 1


async def test_slow_observe_times_out_but_keeps_slot(leader, truck):
    observe = Blocking()
    async with working(truck, print, observe=observe):
        answer = await leader.ask(OBSERVE, timeout_ms=20)
        assert (outcome(answer), answer.reason) == ("failed", "observe took longer than 0.02 s")
        (slot,) = await leader.held() - {answer.task_id}  # the leader counts no task that was answered
        observe.let_go.set()
        await leader.answer_to(slot)


async def test_an_answer_is_repeated_until_it_arrives(leader, truck, node):
    node.answer("Answer", unavailable_for_long("NO_LEADER"), DENIED, leader.answer)
    async with working(truck, lambda task: True):
        assert outcome(await leader.ask()) == "done"
    assert len(node.requests("Answer")) == 3


async def test_simultaneous_tasks_share_calls(leader, truck, node):
    async def function(task):
        return True

    async with working(truck, function):
        for task_id in [leader.send() for _ in range(8)]:
            await leader.answer_to(task_id)
    assert (len(node.requests("Begin")), len(node.requests("Answer"))) == (1, 1)


async def test_prefetched_tasks_wait_for_slot(leader, truck, node, clock, monkeypatch):
    monkeypatch.setattr("garbagetruck.client.worker.protocol.WAIT_S_MAX", 60)
    running, counts = set(), []

    async def function(task):
        running.add(task)
        counts.append(len(running))
        await asyncio.sleep(0)
        clock.advance(0.001)
        running.remove(task)

    async with working(truck, function, concurrency=3):
        answers = [await leader.answer_to(each) for each in [leader.send() for _ in range(50)]]
    assert ({outcome(each) for each in answers}, max(counts), len(node.requests("Begin"))) == ({"done"}, 3, 1)
    assert all(1_000 <= each.duration_us < 10_000 for each in answers), "the wait for the slot does not count"


async def test_answers_are_batched_only_while_tasks_wait(leader, truck, node, monkeypatch):
    ended = []

    async def function(task):
        await asyncio.sleep(0)
        ended.append(task)

    monkeypatch.setattr("garbagetruck.client.worker.protocol.GATHER_S", 600)
    monkeypatch.setattr("garbagetruck.client.worker.protocol.WAIT_S_MAX", 600)
    async with working(truck, function, concurrency=1) as worker:
        assert outcome(await leader.ask()) == "done"
        sent = {leader.send() for _ in range(5)}
        await eventually(lambda: len(ended) == 6)
        assert await leader.held() == sent
        assert len(node.requests("Answer")) == 1
        worker.cancel()
        await eventually(lambda: leader.polls[-1].concurrency == 0)
        worker.cancel()
        await asyncio.wait([worker])


async def test_hanging_function_holds_only_its_slot(leader, truck, monkeypatch):
    monkeypatch.setattr("garbagetruck.client.worker.protocol.WAIT_S_MAX", 60)
    hanging = Blocking()
    async with working(truck, lambda task: task.path == "hangs" and hanging(task), concurrency=2):
        _, *others = [leader.send(path=path) for path in ("hangs", *"abcdefgh")]
        assert [outcome(await leader.answer_to(each)) for each in others] == ["already_gone"] * 8
        hanging.let_go.set()


async def test_task_waiting_too_long_is_not_started(leader, truck, monkeypatch):
    monkeypatch.setattr("garbagetruck.client.worker.protocol.WAIT_S_MAX", 600)
    function, leader.remaining_ms = Blocking(), 100
    async with working(truck, function, concurrency=1):
        _, waiting = leader.send(), leader.send()
        assert outcome(await leader.answer_to(waiting)) == "not_started"
        function.let_go.set()
    assert len(function.tasks) == 1


async def test_simultaneous_tasks_share_root_check(leader, truck, tmp_path, monkeypatch):
    checks = []
    monkeypatch.setattr(
        "garbagetruck.client.worker.protocol.host_id", lambda root: checks.append(root) or host_id(root)
    )
    async with working(truck, lambda task: True, root=tmp_path):
        for task_id in [leader.send() for _ in range(8)]:
            assert outcome(await leader.answer_to(task_id)) == "done"
    assert len(checks) == 1


@pytest.mark.parametrize("how", ["cancel", "close"])
async def test_shutdown_waits_for_running_function(leader, truck, node, how):
    function, granted = Blocking(), asyncio.Event()

    async def late(request, context):
        await granted.wait()
        return await leader.begin(request, context)

    node.answer("Begin", leader.begin, late)
    async with working(truck, function) as worker:
        running = leader.send()
        await eventually(lambda: function.tasks)
        unbegun = leader.send()
        await eventually(lambda: len(node.requests("Begin")) == 2)
        ending = asyncio.create_task(truck.close()) if how == "close" else worker
        if how == "cancel":
            worker.cancel()
        await eventually(lambda: leader.polls[-1].concurrency == 0)
        granted.set()
        assert outcome(await leader.answer_to(unbegun)) == "not_started"
        assert not ending.done()
        function.let_go.set()
        await asyncio.wait([ending, worker])
    assert outcome(leader.answers[running]) == "done"
    assert (len(function.tasks), worker.cancelled()) == (1, how == "cancel")


async def test_a_second_cancellation_does_not_wait(leader, truck):
    function = Blocking()
    async with working(truck, function) as worker:
        leader.send()
        await eventually(lambda: function.tasks)
        worker.cancel()
        await eventually(lambda: leader.polls[-1].concurrency == 0)
        worker.cancel()
        await asyncio.wait([worker])
    function.let_go.set()
    assert not leader.answers


async def test_a_refusal_at_the_first_contact_is_raised(truck, node):
    node.answer("Poll", unavailable("STARTING"), UPGRADING, DENIED)
    async with truck:
        with pytest.raises(PermissionDenied):
            await truck.work("carts", print)


async def test_later_failures_are_retried_and_logged_once(leader, truck, node, clock, caplog):
    async def long_outage(request, context):
        clock.advance(60)
        await context.abort(grpc.StatusCode.UNAVAILABLE, "down")

    node.answer("Poll", leader.poll, *[long_outage, DENIED] * 5, leader.poll)
    async with working(truck, lambda task: True):
        assert outcome(await leader.ask()) == "done"
    assert [each.rpartition(" ")[2] for each in caplog.messages] == ["PERMISSION_DENIED", "down", "now"]


async def test_host_in_use_ends_worker_after_retries(truck, node, clock, tmp_path):
    node.answer("Poll", IN_USE)
    async with working(truck, print, root=tmp_path) as worker:
        await eventually(lambda: len(node.requests("Poll")) > 3)
        assert not worker.done()
        clock.advance(20)
        with pytest.raises(HostInUse):
            await worker
    assert node.requests("Poll")[0].host == host_id(tmp_path)
    assert node.requests("Poll")[0].machine


@pytest.mark.parametrize("now", [None, "other-0123456789abcdef"])
async def test_replaced_root_stops_worker_before_task(leader, truck, tmp_path, now):
    async with working(truck, lambda task: 0, root=tmp_path) as worker:
        assert outcome(await leader.ask()) == "already_gone"
        (tmp_path / HOST_FILE).unlink()
        if now:
            (tmp_path / HOST_FILE).write_text(now)
        assert outcome(await leader.ask()) == "not_started"
        with pytest.raises(HostError):
            await worker


async def test_frozen_node_fails_over_only_polls(three, clock, monkeypatch):
    monkeypatch.setattr("garbagetruck.client.worker.protocol.POLL_S_MAX", 0.2)
    leader = Dispatcher(*three)
    three[0].answer("Poll", leader.poll, hang)
    for each in three:
        each.answer("GetStatus", cluster_pb2.GetStatusResponse())
    truck = truck_of(three, clock)
    async with working(truck, lambda task: True):
        assert outcome(await leader.ask()) == "done"
        await truck.status()
    assert [len(each.requests("GetStatus")) for each in three] == [1, 0, 0]
    assert not three[0].requests("Begin")


@pytest.mark.parametrize(
    ("options", "field"),
    [({"function": None}, "function"), ({"observe": 1}, "observe"), ({"concurrency": 0}, "concurrency")],
)
async def test_a_wrong_argument_is_named(truck, options, field):
    async with truck:
        with pytest.raises(InvalidArgument, match=f"^{field}: "):
            await truck.work("carts", **{"function": print, **options})


async def test_work_needs_an_open_client(node):
    with pytest.raises(RuntimeError, match="not connected"):
        await connect(node.address).work("carts", print)


async def test_an_unknown_kind_of_task_fails(leader, truck):
    seen = []
    async with working(truck, seen.append):
        assert outcome(await leader.ask(worker_pb2.TASK_KIND_CLEAN + 1)) == "failed"
    assert not seen


async def test_handlers_are_typed_records(truck, node):
    listed = {"name": "scratch", "workers": [{"name": "web-3/1"}], "absent_hosts": [{"host": "h", "waiting": 2}]}
    node.answer("ListHandlers", cleanup_pb2.ListHandlersResponse(handlers=[listed]))
    async with truck:
        (handler,) = await truck.handlers()
    assert (handler.name, handler.workers[0].name, handler.absent_hosts) == (
        "scratch",
        "web-3/1",
        (AbsentHost("h", 2),),
    )


async def test_i1_function_is_cancelled_after_a_suspend(leader, truck, clock, monkeypatch):
    async def suspended(task):
        clock.advance(601)
        await asyncio.Event().wait()

    monkeypatch.setattr("garbagetruck.client.worker.tasks.CLOCK_CHECK_S_MAX", 0.01)
    async with working(truck, suspended):
        assert "cancelled at its deadline" in (await leader.ask()).reason
