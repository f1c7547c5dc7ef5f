"""`garbagetruck erase` against a scripted node: its prompts, its output and its exit codes."""

import asyncio
import json
import re
import shlex

import grpc
import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.erasing.steps import CONCURRENT_CALLS_MAX
from garbagetruck.v1 import erasure_pb2 as pb
from tests.unit.client.fake_cluster import abort, nodes, refusal, unavailable_for_long

HOLD = {"kind": "hold", "description": "ann holds it: audit", "advice": ["resource unhold held h1"]}
NOT_FOUND = refusal(grpc.StatusCode.NOT_FOUND, "RESOURCE_NOT_FOUND")
REFUSALS = {"missing": NOT_FOUND, "denied": refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")}
RUNNING = refusal(grpc.StatusCode.FAILED_PRECONDITION, "RESOURCE_BEING_CLEANED", retry_after_ms=1)


def erasure(name, state, **fields):
    fields.setdefault("targets", [{"target": f"file:/files/{name}", "location": f"/files/{name}"}])
    obstacles = [HOLD] if "held" in name else []
    return pb.Erasure(resource=name, state=f"ERASURE_STATE_{state}", obstacles=obstacles, **fields)


def listing(*names, stays=(), **fields):
    entries = [{"label": each, "thing": {"text": each, "generation": 5}} for each in names]
    entries += [{"label": each, "stays_because": f"a row refers to {each}"} for each in stays]
    return pb.ListPrefixResponse(entries=entries, **fields)


def cancelled(**fields):
    return pb.CancelErasureResponse(erasure=erasure("a", "CANCELLED", **fields))


@pytest.fixture
async def node():
    """A node that treats each thing as its name says."""

    async def mark(request, context):
        if request.thing.text in REFUSALS:
            await abort(context, REFUSALS[request.thing.text])
        return pb.EraseResponse(erasure=erasure(request.thing.text, "PLANNED" if request.dry_run else "WAITING"))

    async def read(request, _context):
        state = "WAITING" if "held" in request.resource else "ERASED"
        return pb.GetErasureResponse(erasure=erasure(request.resource, state))

    async with nodes(1) as (running,):
        running.answer("Erase", mark)
        running.answer("GetErasure", read)
        yield running


@pytest.fixture
def _terminal(monkeypatch):
    for module in ("arguments.flags", "commands.erase", "output.advice"):
        monkeypatch.setattr(f"garbagetruck.cli.{module}.can_prompt", lambda: True)


async def erase(node, line, exits=0, typed=None):
    runner = CliRunner(env={"GARBAGETRUCK_ENDPOINTS": node.address})
    ran = await asyncio.to_thread(runner.invoke, app, ["erase", *shlex.split(line)], input=typed)
    assert ran.exit_code == exits, (ran.output, ran.exception)
    return ran


def marks(node):
    return sorted(each.thing.text for each in node.requests("Erase") if not each.dry_run)


def states(ran):
    return {each["thing"]: each["state"] for each in json.loads(ran.stdout)["erasures"]}


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--reason r --yes", "name a THING"),
        ("'' --reason r --yes", "is empty"),
        ("--prefix '' --reason r --yes", "is empty"),
        ("a --yes", "is required to erase"),
        ("a --reason r", "add --yes"),
        ("a b --reason r --yes --request-id x", "exactly one THING"),
    ],
)
async def test_a_usage_error_comes_before_any_call(node, line, words):
    assert words in (await erase(node, line, 2)).stderr
    assert node.calls == []


async def test_all_things_are_marked_before_any_is_waited_for(node):
    ran = await erase(node, "a b a --reason r --yes")
    assert ran.stdout == "a is erased: /files/a\nb is erased: /files/b\n"
    assert [name for name, _ in node.calls if "Eras" in name] == ["Erase"] * 2 + ["GetErasure"] * 2


@pytest.mark.parametrize(("things", "code"), [("missing a", 4), ("missing denied a", 6)])
async def test_a_failure_decides_the_exit_code_and_stops_nothing(node, things, code):
    ran = await erase(node, f"{things} --reason r --yes -o json", code)
    assert (states(ran)["a"], states(ran)["missing"]) == ("erased", "not_found")
    assert len({frozenset(each) for each in json.loads(ran.stdout)["erasures"]}) == 1
    assert "Error: missing: " in ran.stderr


async def test_a_timeout_says_what_it_waits_for_and_how_to_go_on(node):
    name = "-held `x` $y"
    ran = await erase(node, f"-n shop --reason 'a b' --yes --timeout 1s -- a '{name}'", 5)
    assert ran.stdout == "a is erased: /files/a\n"
    assert "hold: ann holds it: audit (in full: `garbagetruck resource unhold held h1 -n shop --yes`)" in ran.stderr
    advised = re.findall(r"To [a-z ]+: +garbagetruck (.*) -- \"\$\(printf", ran.stderr)
    assert advised == ["resource explain -n shop", "erase --cancel -n shop"]


async def test_further_targets_of_a_path_are_named_as_such(node):
    targets = [{"location": each} for each in ("/files/a", "/files/b")]
    node.answer("Erase", pb.EraseResponse(erasure=erasure("a", "ERASED", targets=targets)))
    assert (await erase(node, "/files/b --reason r --yes")).stdout == "/files/b is erased, together with /files/a\n"
    assert (await erase(node, "a --reason r --yes")).stdout == "a is erased: /files/a, /files/b\n"


@pytest.mark.long
async def test_things_that_wait_do_not_hide_one_that_is_erased(node):
    held = [f"held{each}" for each in range(CONCURRENT_CALLS_MAX)]
    node.answer("ListPrefix", listing(*held, "z"), listing(*held))
    ran = await erase(node, "--prefix p --reason r --yes --timeout 2s -o name", 5)
    assert ran.stdout == "z\n"
    assert "garbagetruck erase --cancel --prefix p\n" in ran.stderr


async def test_after_an_outage_the_remaining_things_are_not_tried(node):
    node.answer("Erase", unavailable_for_long("NO_LEADER"))
    things = " ".join(f"a{each}" for each in range(100))
    ran = await erase(node, f"{things} --reason r --yes -o json", 3)
    assert set(states(ran).values()) == {"unavailable"}
    assert len(marks(node)) == CONCURRENT_CALLS_MAX


async def test_a_dry_run_says_that_a_target_is_a_folder(node):
    target = {"location": "/files/a", "is_kept": True, "exists": True, "is_folder": True}
    node.answer("Erase", pb.EraseResponse(erasure=erasure("a", "PLANNED", targets=[target])))
    assert "  /files/a (a folder, with everything in it, kept)" in (await erase(node, "a --dry-run")).stdout


async def test_a_dry_run_lists_what_would_go_and_what_it_would_wait_for(node):
    target = {"location": "/files/a", "is_kept": True, "exists": True, "trash_copies": 2, "versions": 1}
    node.answer("Erase", pb.EraseResponse(erasure=erasure("held", "PLANNED", targets=[target])))
    assert (await erase(node, "held --dry-run")).stdout.splitlines() == [
        "held would be erased:",
        "  /files/a (kept, 2 copies in the trash, 1 older version)",
        "  It would wait for:",
        "    hold: ann holds it: audit (in full: `garbagetruck resource unhold held h1 --yes`)",
    ]
    assert marks(node) == []


@pytest.mark.usefixtures("_terminal")
@pytest.mark.parametrize(("typed", "code", "marked"), [("y\n", 0, ["a"]), ("n\n", 1, [])])
async def test_a_prompt_shows_the_targets(node, typed, code, marked):
    ran = await erase(node, "a --reason r", code, typed)
    assert re.search(r"/files/a.*1 thing will be deleted for good", ran.stderr, re.DOTALL)
    assert marks(node) == marked


@pytest.mark.usefixtures("_terminal")
async def test_a_name_that_changes_during_the_prompt_is_not_marked(node):
    node.answer("Erase", *(pb.EraseResponse(erasure=erasure(each, "PLANNED")) for each in ("old", "new")))
    assert "changed since it was shown" in (await erase(node, "a --reason r", 5, "y\n")).stderr
    assert marks(node) == []


async def test_a_dry_run_says_that_a_query_has_kept_a_file(node):
    target = {"location": "/files/a", "is_kept": True, "kept_by": "a query kept it"}
    node.answer("Erase", pb.EraseResponse(erasure=erasure("a", "PLANNED", targets=[target])))
    assert "  /files/a (a query kept it, " in (await erase(node, "a --dry-run")).stdout


@pytest.mark.usefixtures("_terminal")
async def test_i20_what_appears_after_the_prompt_is_not_marked_and_fails_the_command(node):
    node.answer("ListPrefix", listing("p/1"), listing("p/1", "p/2"), listing("p/2"))
    ran = await erase(node, "--prefix p/ --reason r", 5, "y\n")
    assert marks(node) == ["p/1"]
    assert "p/2: it has appeared" in ran.stderr


@pytest.mark.usefixtures("_terminal")
async def test_a_file_that_a_row_names_after_the_prompt_is_not_marked(node):
    node.answer("ListPrefix", listing("p/1", "p/2"), listing("p/1", stays=["p/2"]), listing(stays=["p/2"]))
    ran = await erase(node, "--prefix p/ --reason r", 5, "y\n")
    assert marks(node) == ["p/1"]
    assert re.search(r"2 targets in all.*2 things will be deleted.*a row refers to p/2", ran.stderr, re.DOTALL)


@pytest.mark.parametrize(
    ("last", "code", "state"),
    [(listing(), 0, "erased"), (listing("p/1"), 5, "refused")],
)
async def test_i20_the_last_listing_decides_whether_a_prefix_is_erased(node, last, code, state):
    node.answer("ListPrefix", listing("p/1"), last)
    assert states(await erase(node, "--prefix p/ --reason r --yes -o json", code)) == {"p/1": state}
    assert [each.thing.generation for each in node.requests("Erase")] == [5]


async def test_i20_a_prefix_is_no_success_without_its_last_listing(node):
    node.answer("ListPrefix", listing("p/1"), unavailable_for_long("NO_LEADER"))
    ran = await erase(node, "--prefix p/ --reason r --yes -o json", 3)
    assert states(ran) == {"p/1": "erased", "p/": "unavailable"}


async def test_any_refusal_below_a_prefix_has_one_exit_code(node):
    node.answer("ListPrefix", listing("denied", "missing"), listing("denied"))
    assert states(await erase(node, "--prefix p/ --reason r --yes -o json", 5)) == {"denied": "refused"}


@pytest.mark.parametrize(("was_erased", "code", "told"), [(False, 4, {"p/": "not_found"}), (True, 0, {})])
async def test_a_prefix_without_a_trace_is_not_found_unless_it_was_erased(node, was_erased, code, told):
    node.answer("ListPrefix", listing(was_erased=was_erased))
    assert states(await erase(node, "--prefix p/ --reason r --yes -o json", code)) == told


async def test_a_node_that_cannot_list_a_prefix_is_named_as_the_problem(node):
    node.answer("ListPrefix", refusal(grpc.StatusCode.UNIMPLEMENTED, "FEATURE_NOT_BUILT"))
    assert "upgrade all nodes" in (await erase(node, "--prefix p/ --reason r --yes", 1)).stderr


@pytest.mark.long
async def test_the_timeout_counts_the_time_without_progress(node):
    time_s = asyncio.get_running_loop().time
    began_s = []

    async def end_one_each_second(request, _context):
        began_s.append(time_s())
        state = "ERASED" if time_s() > began_s[0] + int(request.resource) else "WAITING"
        return pb.GetErasureResponse(erasure=erasure(request.resource, state))

    node.answer("GetErasure", end_one_each_second)
    await erase(node, "1 2 3 4 5 --reason r --yes --timeout 3s")


@pytest.mark.parametrize(
    ("answers", "code", "words"),
    [
        ([RUNNING, cancelled()], 0, "a: its erasure is cancelled."),
        ([cancelled(has_begun=True)], 5, "the deletion had begun"),
        ([RUNNING, NOT_FOUND], 5, "too late to cancel"),
        ([NOT_FOUND], 4, "RESOURCE_NOT_FOUND"),
    ],
)
async def test_a_cancellation_succeeds_only_if_nothing_was_deleted(node, answers, code, words):
    node.answer("CancelErasure", *answers)
    assert words in (await erase(node, "a --cancel", code)).output


async def test_cancelling_a_prefix_skips_what_is_not_marked(node):
    node.answer("ListPrefix", listing("p/1", "p/2"))
    node.answer("CancelErasure", cancelled(), NOT_FOUND)
    assert list(states(await erase(node, "--prefix p/ --cancel -o json")).values()) == ["cancelled"]
    assert states(await erase(node, "--prefix p/ --cancel -o json", 4)) == {"p/": "not_found"}
