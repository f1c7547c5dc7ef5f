"""`erase` against scripted nodes: what it sends, and that it returns only for a thing that is erased."""

import asyncio
import pickle
import shutil
import time
from pathlib import Path

import grpc
import pytest

import garbagetruck
from garbagetruck.base.roots import ID_FILE
from garbagetruck.client import errors, shared
from garbagetruck.v1 import erasure_pb2 as pb
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import hang, nodes, refusal, truck_of, unavailable, unavailable_for_long

HOLD = {"kind": "hold", "description": "ann holds it: audit"}


def erasure(state, **fields):
    return pb.Erasure(id=7, namespace="default", resource="a", state=f"ERASURE_STATE_{state}", **fields)


def marked(state="WAITING", **fields):
    return pb.EraseResponse(erasure=erasure(state, **fields))


def read(state, **fields):
    return pb.GetErasureResponse(erasure=erasure(state, **fields))


@pytest.fixture
def root(tmp_path):
    folder = tmp_path / "root"
    folder.mkdir()
    (folder / ID_FILE).write_text("id-1")
    return folder


@pytest.fixture
async def truck(node):
    async with truck_of([node], time.monotonic_ns) as opened:
        yield opened


async def test_i20_it_rides_out_a_failover_without_a_second_mark(three):
    for each in three:
        each.answer("Erase", marked())
        each.answer("GetErasure", unavailable("NO_LEADER"))
    three[2].answer("GetErasure", read("WAITING"), read("ERASED", reason="why"))
    async with truck_of(three, time.monotonic_ns) as truck:
        done = await truck.erase("a", reason="why")
    assert (done.state, done.reason) == ("erased", "why")
    assert sum(len(each.requests("Erase")) for each in three) == 1
    assert [(each.resource, each.id) for each in three[2].requests("GetErasure")] == [("a", 7)] * 2


async def test_a_timeout_names_the_obstacles_and_says_that_the_erasure_stands(node, clock):
    async def answer_late(_request, _context):
        clock.advance(10)
        return read("WAITING", obstacles=[HOLD])

    node.answer("Erase", marked())
    node.answer("GetErasure", answer_late)
    async with truck_of([node], clock) as truck:
        with pytest.raises(garbagetruck.NotErased, match=r"its erasure stands.*ann holds it: audit") as raised:
            await truck.erase("a", reason="why")
    assert len(node.requests("GetErasure")) == 3
    copied = pickle.loads(pickle.dumps(raised.value))
    assert (copied.erasure.state, [each.kind for each in copied.obstacles]) == ("waiting", ["hold"])


async def test_an_outage_after_the_mark_is_not_reported_as_no_change(node, clock):
    async def fail_late(_request, context):
        clock.advance(60)
        await context.abort(grpc.StatusCode.UNAVAILABLE, "down")

    node.answer("Erase", marked())
    node.answer("GetErasure", refusal(grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED"), fail_late)
    async with truck_of([node], clock) as truck:
        with pytest.raises(errors.NotErased, match=r"stands.*may be out of date"):
            await truck.erase("a", reason="why")


@pytest.mark.parametrize(
    ("answer", "kind", "words"),
    [
        (read("CANCELLED"), errors.NotErased, "was cancelled"),
        (read("CANCELLED", has_begun=True), errors.NotErased, "a part of it may be deleted"),
        (read("NOT_FOUND"), errors.ResourceNotFound, "no trace"),
        (read("UNSPECIFIED"), errors.OutcomeUnknown, "does not know"),
        (refusal(grpc.StatusCode.NOT_FOUND, "RESOURCE_NOT_FOUND"), errors.OutcomeUnknown, "erase it again"),
    ],
)
async def test_i20_no_other_end_is_a_success(node, truck, answer, kind, words):
    node.answer("Erase", marked())
    node.answer("GetErasure", answer)
    with pytest.raises(kind, match=words):
        await truck.erase("a", reason="why")
    assert len(node.requests("Erase")) == 1


@pytest.mark.parametrize(
    ("answer", "kind", "words"),
    [
        (unavailable_for_long("NO_LEADER"), errors.Unavailable, "NO_LEADER"),
        (refusal(grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"), errors.OutcomeUnknown, "OUTCOME_UNKNOWN"),
    ],
)
async def test_a_mark_that_fails_is_not_waited_for(node, truck, answer, kind, words):
    node.answer("Erase", answer)
    with pytest.raises(kind, match=words):
        await truck.erase("a", reason="why")
    assert node.requests("GetErasure") == []


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"thing": ""}, "thing"),
        ({"thing": None}, "thing"),
        ({"thing": Path()}, "thing"),
        ({"thing": Path("s3://bucket/key")}, "thing"),
        ({"thing": "a\udcff"}, "thing.text"),
        ({"reason": " "}, "reason"),
        ({"reason": None}, "reason"),
        ({"timeout": 0}, "timeout"),
        ({"timeout": float("nan")}, "timeout"),
    ],
)
async def test_a_bad_argument_is_refused_before_any_call(node, truck, arguments, field):
    with pytest.raises(errors.InvalidArgument) as raised:
        await truck.erase(**{"thing": "a", "reason": "why", **arguments})
    assert (raised.value.violations[0].field, node.requests("Erase")) == (field, [])


async def test_a_string_has_both_readings_and_a_path_object_only_one(node, truck, root, monkeypatch):
    (root / "real").mkdir()
    (root / "folder").symlink_to("real")
    (root / "real/link").symlink_to("elsewhere")
    monkeypatch.chdir(root)
    node.answer("Erase", marked("ERASED"))
    sent_for = {
        "uploads/42": ("uploads/42", "uploads/42"),
        Path("uploads/42"): ("", "uploads/42"),
        Path("folder/link"): ("", "real/link"),
        f"file://{root}/a%20b": (f"file://{root}/a%20b", "a b"),
        "s3://bucket/key": ("s3://bucket/key", ""),
        "https://example.org/a": ("https://example.org/a", ""),
        root.parent / "outside": (f"{root.parent}/outside", ""),
    }
    for given, wanted in sent_for.items():
        await truck.erase(given, reason="why")
        thing = node.requests("Erase")[-1].thing
        assert (thing.text, thing.place.path) == wanted


async def test_i1_a_path_in_a_copy_of_the_root_does_not_erase_the_original(node, truck, root):
    copy = shutil.copytree(root, root.with_name("backup"))
    node.answer("Erase", marked("ERASED", targets=[{"location": f"{root}/a"}]))
    with pytest.raises(errors.InvalidArgument, match="only a copy"):
        await truck.erase(copy / "a", reason="why")
    await truck.erase(root / "a", reason="why")
    await truck.erase(root / "a", reason="why")
    assert [each.dry_run for each in node.requests("Erase")] == [True, True, False, False]


async def test_the_module_s_client_stays_open_during_a_call(node, monkeypatch):
    may_answer = asyncio.Event()

    async def answer_later(_request, _context):
        await may_answer.wait()
        return read("ERASED")

    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", node.address)
    node.answer("Erase", marked())
    node.answer("GetErasure", answer_later)
    erasing = asyncio.create_task(asyncio.to_thread(garbagetruck.erase, "a", reason="why"))
    await eventually(lambda: node.requests("GetErasure") or erasing.done())
    await asyncio.to_thread(shared.SHARED.close_idle)
    may_answer.set()
    assert (await erasing).state == "erased"
    await asyncio.to_thread(shared.SHARED.close_idle)


async def test_a_node_that_hangs_is_left_for_another(three, monkeypatch):
    monkeypatch.setattr("garbagetruck.client.erasing.calls.POLL_S_MAX", 0.0)
    monkeypatch.setattr("garbagetruck.client.erasing.calls.ANSWER_S_MAX", 0.2)
    three[0].answer("Erase", marked())
    three[0].answer("GetErasure", hang)
    for each in three[1:]:
        each.answer("GetErasure", read("ERASED"))
    async with truck_of(three, time.monotonic_ns) as truck:
        assert (await truck.erase("a", reason="why")).state == "erased"
    assert three[0].requests("GetErasure")


async def test_i1_waiting_again_marks_nothing(node, clock):
    async def answer_late(_request, _context):
        clock.advance(60)
        return read("WAITING")

    node.answer("Erase", marked())
    node.answer("GetErasure", answer_late, read("ERASED"))
    async with truck_of([node], clock) as truck:
        with pytest.raises(errors.NotErased, match=r"erase\(error.erasure\).*whatever has the name") as raised:
            await truck.erase("a", reason="why")
        done = await truck.in_namespace("other").erase(raised.value.erasure)
        assert (done.state, await truck.erase(done)) == ("erased", done)
    assert len(node.requests("Erase")) == 1
    assert [(each.namespace, each.id) for each in node.requests("GetErasure")] == [("default", 7)] * 2


async def test_a_slow_search_gets_its_time_after_a_node_that_hangs(three, monkeypatch):
    async def search_slowly(_request, _context):
        await asyncio.sleep(0.5)  # This is longer than an ordinary attempt may take.
        return marked("ERASED")

    monkeypatch.setattr("garbagetruck.client.connection.connection.ATTEMPT_S_MAX", 0.2)
    three[0].answer("Erase", hang)
    for each in three[1:]:
        each.answer("Erase", search_slowly)
    async with truck_of(three, time.monotonic_ns) as truck:
        assert (await truck.erase("a", reason="why", timeout=4)).state == "erased"
    assert three[0].requests("Erase")


async def test_a_longer_timeout_gives_each_node_longer_to_read_the_rows():
    """The fixture `three` would hide the deadline from its nodes."""
    allowed_s = []

    async def note_deadline(_request, context):
        allowed_s.append(context.time_remaining())
        return marked("ERASED")

    async with nodes(3) as three, truck_of(three, time.monotonic_ns) as truck:
        three[0].answer("Erase", note_deadline)
        await truck.erase("a", reason="why", timeout="1h")
    assert allowed_s == [pytest.approx(900, rel=0.1)]
