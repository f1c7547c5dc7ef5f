"""`erase` of the Node.js client: against nodes that answer by a script, and against a real one."""

import asyncio
import json
import os
import shutil

import grpc
import pytest

import garbagetruck
from garbagetruck.v1 import erasure_pb2
from tests.end_to_end.apps import Program
from tests.integration.temporary.support import contents, sent
from tests.programs import program
from tests.unit.api.callers import token
from tests.unit.client.fake_cluster import hang, nodes, refusal, unavailable, unavailable_for_long

PRELUDE = """
    import fs from "node:fs";
    import { pathToFileURL } from "node:url";
    import { connect, erase, tempFile, use } from "garbagetruck-cluster";
    const given = JSON.parse(process.argv[1]);
    const say = (each) => console.log(JSON.stringify(each));
    const outcome = (call) => call.catch((error) => ({ ...error, message: error.message }));
    const reason = "request 7";
"""
ERASE = "say(await outcome(erase(given.thing ?? 'upload', { reason, timeoutMs: given.timeoutMs })))"


@pytest.fixture
def run(node_project):
    def run(body, api, grant="", **given):
        script = ["--input-type=module", "-e", PRELUDE + body, json.dumps(given, default=str)]
        own = {"GARBAGETRUCK_ENDPOINTS": api, "GARBAGETRUCK_TOKEN": grant and token(grant)}
        with Program([program("node"), *script], cwd=node_project, env=os.environ | own) as running:
            return running.rest()

    return run


# -- Scripted nodes ----------------------------------------------------------------------------------------------------


def erasure(state, **fields):
    return {"id": 9, "resource": "upload", "state": f"ERASURE_STATE_{state}", **fields}


def marked(state="WAITING", **fields):
    return erasure_pb2.EraseResponse(erasure=erasure(state, **fields))


def polled(state, **fields):
    return erasure_pb2.GetErasureResponse(erasure=erasure(state, **fields))


@pytest.fixture
async def scripted():
    async with nodes(1) as (node,):
        node.answer("Erase", marked())
        yield node


@pytest.fixture
def ask(run, scripted):
    async def ask(body=ERASE, **given):
        return await asyncio.to_thread(run, body, scripted.address, **given)

    return ask


async def test_i20_wait_outlasts_an_outage_without_a_second_mark(ask, scripted):
    outage = (unavailable("NO_LEADER"), unavailable_for_long("NO_LEADER"))
    scripted.answer("Erase", unavailable("OUTCOME_UNKNOWN"), marked())
    scripted.answer("GetErasure", polled("WAITING"), *outage, polled("ERASED", targets=[{"target": "file:/a"}]))
    (said,) = await ask()
    assert (said["state"], said["targets"]) == (
        "erased",
        [{"target": "file:/a", "location": "", "mention": "", "keptBy": ""}],
    )
    first, retry = scripted.requests("Erase")
    assert first == retry
    assert (first.thing, first.reason) == (erasure_pb2.Thing(text="upload"), "request 7")
    assert [(each.resource, each.id) for each in scripted.requests("GetErasure")] == [("upload", 9)] * 4


async def test_longer_timeout_gives_each_node_longer_to_read_the_rows(run):
    allowed_s = []

    async def note_deadline(_request, context):
        allowed_s.append(context.time_remaining())
        return marked("ERASED")

    async with nodes(2) as both:
        for each in both:
            each.answer("Erase", note_deadline)
        await asyncio.to_thread(run, ERASE, ",".join(each.address for each in both), timeoutMs=3_600_000)
    assert allowed_s == [pytest.approx(900, rel=0.1)]


async def test_timeout_may_be_longer_than_a_deadline_of_grpc(ask, scripted):
    scripted.answer("GetErasure", polled("ERASED"))
    (said,) = await ask(timeoutMs=2**53 - 1)
    assert said["state"] == "erased"


async def test_timeout_names_the_obstacles_and_says_that_the_erasure_stands(ask, scripted):
    obstacles = [{"kind": "hold", "description": "held by law"}]
    scripted.answer("Erase", marked(obstacles=obstacles))
    scripted.answer("GetErasure", polled("WAITING", obstacles=obstacles))
    (said,) = await ask(timeoutMs=500)
    assert (said["reason"], said["erasure"]["obstacles"][0]["kind"]) == ("NOT_ERASED", "hold")
    assert "held by law. The erasure stands" in said["message"]
    assert len(scripted.requests("GetErasure")) <= 12, "a node that answers at once is not asked in a busy loop"


async def test_i1_waiting_again_marks_nothing(ask, scripted):
    scripted.answer("Erase", marked(namespace="shop"))
    denied = refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")
    scripted.answer("GetErasure", denied, polled("ERASED"))
    body = """
        const error = await outcome(erase("upload", { reason }));
        say([error.message, (await erase(error.erasure)).state]);
    """
    ((message, state),) = await ask(body)
    assert ("erase(error.erasure)" in message, state, len(scripted.requests("Erase"))) == (True, "erased", 1)
    assert [(each.namespace, each.id) for each in scripted.requests("GetErasure")] == [("shop", 9)] * 2


async def test_only_erased_is_a_success(ask, scripted):
    lost = refusal(grpc.StatusCode.NOT_FOUND, "RESOURCE_NOT_FOUND")
    denied = refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")
    ends = [polled("CANCELLED", has_begun=True), polled("NOT_FOUND"), lost, polled("UNSPECIFIED"), denied]
    scripted.answer("GetErasure", *ends)
    said = await ask(f"{ERASE};" * len(ends))
    assert [(each["kind"], each["reason"]) for each in said] == [
        ("refused", "NOT_ERASED"),
        ("refused", "RESOURCE_NOT_FOUND"),
        ("outcome-unknown", "OUTCOME_UNKNOWN"),
        ("outcome-unknown", "OUTCOME_UNKNOWN"),
        ("refused", "NOT_ERASED"),
    ]
    assert said[0]["message"].endswith("was cancelled, after a part of it may have been deleted")


async def test_bad_arguments_are_named_before_any_call(ask, scripted):
    body = """
        const calls = [["", { reason }], [7, { reason }], ["a"], ["a", { reason: " " }], ["a", { reason, timeout: 1 }]];
        for (const each of calls) say((await outcome(erase(...each))).message.split(":")[0]);
    """
    assert await ask(body) == ["thing", "thing", "reason", "reason", "timeout"]
    assert scripted.calls == []


@pytest.mark.long
async def test_silent_cluster_is_not_taken_for_an_answer(ask, scripted):
    scripted.answer("GetErasure", hang)
    (said,) = await ask(timeoutMs=2000)
    assert (said["reason"], "is not known to be erased" in said["message"]) == ("NOT_ERASED", True)
    scripted.answer("Erase", hang)
    (said,) = await ask(timeoutMs=2000)
    assert said["kind"] == "outcome-unknown"


@pytest.mark.long
async def test_closing_the_client_ends_the_wait(run, scripted, tmp_path):
    body = """
        const truck = await connect();
        const erasing = outcome(truck.erase("upload", { reason, timeoutMs: 3600000 }));
        while (!fs.existsSync(given.flag)) await new Promise((resolve) => setTimeout(resolve, 10));
        await truck.close();
        say(await erasing);
    """

    async def raise_flag(request, context):
        flag.touch()
        await hang(request, context)

    flag = tmp_path / "polled"
    scripted.answer("GetErasure", raise_flag)
    (said,) = await asyncio.to_thread(run, body, scripted.address, flag=flag)
    assert (said["reason"], "the client was closed" in said["message"]) == ("NOT_ERASED", True)


# -- A real node -------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_every_way_to_name_a_file_erases_it(run, node, folder, admin, tmp_path):
    for name in ("relative", "url", "linked", "named"):
        (folder / name).write_text("secret")
    (tmp_path / "link").symlink_to(folder)
    admin.acquire("a/name", ttl="7d", cleanup=garbagetruck.Cleanup("file", path=str(folder / "named")))
    body = """
        const kept = await tempFile(given.folder, (file) => file.keep().then(() => file));
        process.chdir(given.folder);
        for (const thing of ["relative", pathToFileURL("url"), `${given.link}/linked`, "a/name", kept, "url"]) {
            say((await erase(thing, { reason })).state);
        }
        say((await outcome(erase("misspelt", { reason }))).reason);
    """
    said = run(body, node.api, "admin", folder=folder, link=tmp_path / "link")
    assert said == [*["erased"] * 6, "RESOURCE_NOT_FOUND"]
    assert contents(folder) == []


@pytest.mark.long
def test_i1_open_block_finishes_first_and_a_ticket_does_not_delay(run, node, admin):
    ticket, path = sent(admin)
    body = """
        const truck = await connect();
        await use(given.ticket, async (file) => {
            const error = await outcome(truck.erase(file, { reason, timeoutMs: 2000 }));
            say([error.reason, error.erasure.obstacles.map((each) => each.kind), fs.readFileSync(file.path, "utf8")]);
        });
        say((await truck.erase(given.path, { reason: "again" })).reason);
    """
    (error, obstacles, text), reason = run(body, node.api, "admin", ticket=ticket, path=path)
    assert (error, "lease" in obstacles, text) == ("NOT_ERASED", True, "sent")
    assert (reason, path.exists()) == ("request 7", False)


@pytest.mark.long
def test_file_that_is_not_meant_stays(run, node, folder, tmp_path):
    """The first is in a copy of the root, two were saved by keepAs, and the caller may not erase the last."""
    (real := folder / "a").write_text("in use")
    copy = shutil.copytree(node.files, tmp_path / "copy")
    body = """
        say((await outcome(erase(given.copied, { reason }))).message);
        const renamed = await tempFile(given.folder, (file) => file.keepAs(`${given.folder}/b`).then(() => file));
        say((await outcome(erase(renamed, { reason }))).message);
        const saved = await use(`${given.folder}/a`, (file) => file.keepAs(`${given.folder}/b`).then(() => file));
        say((await outcome(erase(saved, { reason }))).message);
    """
    copied, *saved = run(body, node.api, "admin", folder=folder, copied=copy / folder.name / "a")
    assert "is only a copy of the nodes' root" in copied
    assert [each.endswith(f'to erase it, pass "{folder}/b"') for each in saved] == [True, True]
    assert run(ERASE, node.api, "app", thing=real)[0]["reason"] == "PERMISSION_DENIED"
    assert contents(folder) == [real, folder / "b"]
