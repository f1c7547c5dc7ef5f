"""What only the Node.js client has to get right, against scripted nodes: its files, warnings, records and watches."""

import asyncio
import contextlib
import datetime as dt
import json
import os
import subprocess
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import grpc
import pytest

from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.cluster.access.issuing import make_api, make_authority, write
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.v1 import (
    access_pb2,
    event_pb2,
    lease_pb2,
    resource_pb2,
    session_pb2,
    temporary_pb2,
    worker_pb2,
)
from tests.programs import program
from tests.support.waiting import eventually
from tests.unit.client import restorable
from tests.unit.client.fake_cluster import FILES, Node, _Scripted, abort, acquired, hang, nodes, refusal, unavailable
from tests.unit.client.restorable import Cluster

HOST = "web-1-0123456789abcdef"
PRELUDE = """
    const { connect, hostId } = require("garbagetruck-cluster");
    const given = JSON.parse(process.argv[1]);
    const LEASE = { ttlMs: 60000, holder: "tester", timeoutMs: 30000 };
    const say = (each) => console.log(JSON.stringify(each));
"""
SAVED_AS = {
    "bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
}


@pytest.fixture
def script(node_project):
    """Runs a program, which must end by itself. Returns what it said, and its standard error."""

    async def run(body, **given):
        command = [program("node"), "-e", f"{PRELUDE} (async () => {{ {body} }})()", json.dumps(given, default=str)]
        ran = await asyncio.to_thread(subprocess.run, command, cwd=node_project, capture_output=True, timeout=60)
        assert ran.returncode == 0, ran.stderr.decode()
        return [json.loads(line) for line in ran.stdout.splitlines()], ran.stderr.decode()

    return run


# -- Files -------------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_files_are_read_as_notepad_saves_them(script, tmp_path):
    now = dt.datetime.now(dt.UTC)
    authority = make_authority("tests", now=now, days=1)
    write(tmp_path, "authority", authority)
    write(tmp_path, "api", make_api(authority, ["localhost"], now=now, days=1))
    texts = {name: (tmp_path / name).read_text() for name in ("authority.pem", "api.pem", "api.key")}
    for form, encode in SAVED_AS.items():
        (tmp_path / form).mkdir()
        for name, text in (texts | {"token": "gtk_secret\nproof\n", HOST_FILE: f"{HOST}\n"}).items():
            (tmp_path / form / name).write_bytes(encode(text))

    async def echo_token(request, context):
        return acquired(holder=dict(context.invocation_metadata()).get("authorization"))

    node = Node()
    node.answer("Acquire", echo_token)
    server = grpc.aio.server(handlers=[_Scripted(node)])
    pair = (texts["api.key"].encode(), texts["api.pem"].encode())
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    await server.start()
    body = """await Promise.all(given.folders.map(async (folder) => {
        const tls = { authority: `${folder}/authority.pem`, certificate: `${folder}/api.pem`, key: `${folder}/api.key` };
        const truck = await connect(given.address, { tls, tokenFile: `${folder}/token` });
        say([(await truck.acquire("a", LEASE)).holder, hostId(folder)]);
    }))"""
    try:
        said = await script(body, address=f"127.0.0.1:{port}", folders=[tmp_path / form for form in SAVED_AS])
    finally:
        await server.stop(None)
    assert said == ([["Bearer gtk_secret", HOST]] * len(SAVED_AS), "")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["endless", "huge", "pipe", "folder", "utf-16"])
async def test_an_unusable_file_is_refused_with_its_cause(script, tmp_path, kind):
    """The limit on memory makes a reader without bounds fail, before it harms the machine."""
    file = tmp_path / HOST_FILE
    make, cause = {
        "endless": (lambda: file.symlink_to("/dev/zero"), "is larger than"),
        "huge": (lambda: (file.touch(), os.truncate(file, 2**40)), "is larger than"),
        "pipe": (lambda: os.mkfifo(file), "is empty"),
        "folder": (file.mkdir, "is a folder"),
        "utf-16": (lambda: file.write_text(HOST, "utf-16"), "is not UTF-8 text"),
    }[kind]
    make()
    body = """
        setInterval(() => process.memoryUsage.rss() > 2 ** 29 && process.kill(process.pid, "SIGKILL"), 10).unref();
        const failure = (call) => call().then(() => "accepted", (error) => `${error.reason} ${error.message}`);
        say(await failure(async () => hostId(given.root)));
        say(await failure(() => connect(given.address, { tls: { authority: given.file } })));
        const truck = await connect(given.address, { tokenFile: given.file });
        say(await failure(() => truck.acquire("a", LEASE)));
    """
    async with nodes(1) as (node,):
        node.answer("Acquire", refusal(grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED"))
        said, warnings = await script(body, address=node.address, root=tmp_path, file=file)
    starts = ("INVALID_ARGUMENT root: ", "INVALID_ARGUMENT tls.authority: ", "UNAUTHENTICATED tokenFile: ")
    for message, start in zip(said, starts, strict=True):
        assert message.startswith(start)
        assert cause in message
    assert cause in warnings


@pytest.mark.long
async def test_a_token_may_come_slowly_through_a_pipe(script, tmp_path):
    async def echo_token(request, context):
        return acquired(holder=dict(context.invocation_metadata()).get("authorization"))

    os.mkfifo(tmp_path / "token")
    body = 'say((await (await connect(given.address, { tokenFile: given.file })).acquire("a", LEASE)).holder);'
    # Opening the pipe blocks until the client opens it too, so the delay begins only then.
    writer = await asyncio.create_subprocess_shell("exec >token; sleep 3; printf gtk_secret", cwd=tmp_path)
    try:
        async with nodes(1) as (node,):
            node.answer("Acquire", echo_token)
            assert (await script(body, address=node.address, file=tmp_path / "token"))[0] == ["Bearer gtk_secret"]
    finally:
        with contextlib.suppress(ProcessLookupError):
            writer.kill()
        await writer.wait()


# -- Arguments and variables -------------------------------------------------------------------------------------------

SETTINGS = """
    const { settingsOf } = require("garbagetruck-cluster/settings.js");
    for (const [endpoints, options, variables] of given.cases) {
        for (const name in process.env) if (name.startsWith("GARBAGETRUCK_")) delete process.env[name];
        for (const [name, value] of Object.entries(variables)) process.env[`GARBAGETRUCK_${name}`] = value;
        say(await Promise.try(settingsOf, endpoints, options).catch((error) => error.message));
    }
"""


async def test_i21_endpoints_leave_the_namespace_to_its_variable(script, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", "billing")
    body = """for (const options of [undefined, { namespace: "" }, { namespace: "other" }]) {
        await (await connect(given.address, options)).acquire("a", LEASE);
    }"""
    async with nodes(1) as (node,):
        node.answer("Acquire", acquired())
        await script(body, address=node.address)
    assert [each.namespace for each in node.requests("Acquire")] == ["billing", "billing", "other"]


async def test_i21_tls_file_overrides_only_its_own_variable(script):
    variables = {"TLS_AUTHORITY": "/a", "TLS_CERTIFICATE": "/c", "TLS_KEY": "/k"}
    own = {"authority": "/a", "certificate": "/c", "key": "/k"}
    options = [{}, True, {"authority": "/x"}, {"certificate": "/x", "key": "/y"}, False]
    said, _ = await script(SETTINGS, cases=[["127.0.0.1:1", {"tls": each}, variables] for each in options])
    assert [each["tls"] for each in said] == [own, own | {"authority": ""}, own | options[2], own | options[3], False]


async def test_i21_token_leaves_loopback_only_with_tls(script):
    """Only the settings are read, so nothing is sent to these addresses."""
    local = ("LocalHost", "127.9.9.9", "[::1]", "[::ffff:127.0.0.1]")
    remote = ("192.0.2.1", "127.1", "127.999.0.1", "127.0.0.1.invalid", "0.0.0.0", "[::]", "x.localhost")
    far, token, allowed = "192.0.2.1:1", {"token": "gtk_secret"}, {"INSECURE_PLAINTEXT": "1"}
    refused = [[f"127.0.0.1:1,{host}:1", token, {}] for host in remote]
    refused += [[far, {}, {"TOKEN_FILE": "/missing"}], [far, token | {"insecurePlaintext": False}, allowed]]
    accepted = [[f"{host}:1", token, {}] for host in local]
    accepted += [[far, {}, {}], [far, token, allowed]]
    accepted += [[far, token | {name: True}, {}] for name in ("tls", "insecurePlaintext")]
    said, warnings = await script(SETTINGS, cases=refused + accepted)
    is_refused = ["GARBAGETRUCK_INSECURE_PLAINTEXT=1" in each for each in said]
    assert (is_refused, warnings) == ([True] * len(refused) + [False] * len(accepted), "")


# -- The host program --------------------------------------------------------------------------------------------------


async def test_i19_no_file_of_a_place_falls_back(script, monkeypatch, tmp_path):
    body = """
        const truck = await connect(given.address, { timeoutMs: 30000 });
        const attempt = () => truck.tempFile(given.folder, { fallback: true }, String).catch((error) => error.message);
        say(await attempt());
        say(await attempt());
    """
    monkeypatch.setattr("tests.unit.client.fake_cluster.FILES", (*FILES, temporary_pb2))
    found = temporary_pb2.FindFolderResponse(header={}, place={"root": str(tmp_path)}, is_held_by_rows=True)
    async with nodes(1) as (node,):
        node.answer("FindFolder", found, found, hang)  # the first block asks for a scratch folder, and for its file
        said, _ = await script(body, address=node.address, folder=tmp_path)
    assert ["whose files rows hold" in each for each in said] == [True, True]
    assert len(node.requests("FindFolder")) == 3


@pytest.mark.long
async def test_calls_that_start_at_once_share_their_questions(script, monkeypatch):
    body = """
        const truck = await connect(given.address, { token: "gtk_secret", timeoutMs: 30000 });
        const many = (call) => Promise.allSettled(Array.from({ length: 20 }, call));
        say((await many(() => truck.tempDir(say))).map((each) => each.reason.reason));
        say((await many(() => truck.acquire("a", { ttlMs: 60000 }))).map((each) => each.status));
    """
    monkeypatch.setattr("tests.unit.client.fake_cluster.FILES", (*FILES, temporary_pb2))
    async with nodes(1) as (node,):
        node.answer("FindFolder", refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED"))
        node.answer("WhoAmI", access_pb2.WhoAmIResponse())
        node.answer("Acquire", acquired())
        said, _ = await script(body, address=node.address)
    assert said == [["QUOTA_EXCEEDED"] * 20, ["fulfilled"] * 20]
    assert (len(node.requests("FindFolder")), len(node.requests("WhoAmI"))) == (1, 1)


@pytest.mark.long
async def test_calls_that_wait_for_their_turn_fail_in_an_outage(script):
    """One turn after another, they would take longer than `script` waits."""
    body = """
        const truck = await connect(given.address, { timeoutMs: 2000 });
        const calls = Array.from({ length: 10000 }, () => truck.getLease("a").catch((error) => error.kind));
        say([...new Set(await Promise.all(calls))]);
    """
    async with nodes(1) as (node,):
        node.answer("GetLease", hang)
        assert (await script(body, address=node.address))[0] == [["unavailable"]]
    assert len(node.calls) < 1000


@pytest.mark.long
@pytest.mark.parametrize("fault", ["throw new Error()", "process.exit()", "forbidden"])
async def test_a_thread_that_cannot_start_gives_an_error(script, tmp_path, monkeypatch, fault):
    """Node.js runs a preloaded script on every thread."""
    preloaded = tmp_path / "preloaded.js"
    preloaded.write_text(f'if (!require("worker_threads").isMainThread) {fault};')
    forbids = "--permission --allow-fs-read=*"
    monkeypatch.setenv("NODE_OPTIONS", forbids if fault == "forbidden" else f"--require {preloaded}")
    said, _ = await script('await connect("127.0.0.1:1").catch((error) => say([error.kind, error.message]))')
    ((kind, message),) = said
    assert kind in {"unavailable", "outcome-unknown"}
    assert "the client's thread" in message


# -- The stream of a session -------------------------------------------------------------------------------------------

SESSIONS = """
    const truck = await connect(given.address, { tokenFile: given.token, timeoutMs: 30000 });
    const open = () => truck.session({ holder: "tester", ...given.how });
    await Promise.all(Array.from({ length: given.count ?? 1 }, open));
    await truck.getLease("returns when the test has seen enough", { timeoutMs: 100000 });
    await truck.close();
"""


@pytest.fixture
async def attaching(script):
    """`async with attaching(ttl_ms) as node` runs SESSIONS. `node.streams` holds the open streams."""

    @asynccontextmanager
    async def run(ttl_ms, *, resume=None, answer=None, valid_for_ms=3_600_000, warning=None, **given):
        header, seen = {"feature_level": LEVEL_NEWEST}, asyncio.Event()

        async def stream(request, context):
            each = SimpleNamespace(
                peer=context.peer(), metadata=dict(context.invocation_metadata()), end=asyncio.Event()
            )
            node.streams.append(each)
            context.add_done_callback(lambda _: node.streams.remove(each))
            yield session_pb2.AttachSessionResponse(valid_for_ms=valid_for_ms)
            await each.end.wait()

        async def when_seen(request, context):
            await seen.wait()
            return lease_pb2.GetLeaseResponse(header=header)

        async with nodes(1) as (node,):
            node.streams = []
            session = {"id": "session-1", "ttl_ms": ttl_ms, "remaining_ms": ttl_ms}
            node.answer("OpenSession", session_pb2.OpenSessionResponse(header=header, session=session))
            node.answer("RenewSession", session_pb2.RenewSessionResponse(header=header, remaining_ms=ttl_ms))
            node.answer("CloseSession", session_pb2.CloseSessionResponse(header=header))
            node.answer("AttachSession", answer or stream)
            node.answer("GetLease", when_seen)
            how = {"ttlMs": ttl_ms} | ({} if resume is None else {"resume": resume})
            running = asyncio.create_task(script(SESSIONS, address=node.address, how=how, **given))
            try:
                await eventually(lambda: node.requests("GetLease"))
                yield node
            finally:
                seen.set()
                said, warnings = await running
                assert (said, warnings.count(warning) == 1 if warning else not warnings) == ([], True), warnings

    return run


@pytest.mark.long
async def test_streams_that_keep_ending_cause_one_warning(attaching):
    async def cut_short(request, context):
        yield session_pb2.AttachSessionResponse(valid_for_ms=60_000)
        await asyncio.sleep(1.1)

    async with attaching(3_600_000, answer=cut_short, warning="its streams keep ending") as node:
        await eventually(lambda: len(node.requests("AttachSession")) > 5)


@pytest.mark.long
async def test_i18_refusal_of_another_cluster_is_not_believed(script):
    body = """
        const truck = await connect(given.addresses), session = await truck.session({ ttlMs: 10000 });
        await session.acquire("a");
        await truck.close();
    """
    ours, other = restorable.Cluster(), restorable.Cluster(cluster_id="another")

    async def open_and_retire(request, context, node):
        other.serve(node)
        return await ours._OpenSession(request, context)

    async with nodes(2) as running:
        for node in running:
            ours.serve(node)
            node.answer("OpenSession", partial(open_and_retire, node=node))
        await script(body, addresses=[node.address for node in running])
        assert all(node.requests("Acquire") for node in running)
        assert len(ours.acquired) == 1


@pytest.mark.long
async def test_streams_leave_room_for_heartbeats(attaching):
    async with attaching(3_600_000, count=101) as node:
        await eventually(lambda: len(node.streams) == 101)
        assert sorted(Counter(each.peer for each in node.streams).values()) == [1, 50, 50]


async def test_i15_stream_is_replaced_when_it_is_no_longer_valid(attaching):
    async with attaching(6_000, valid_for_ms=0) as node:
        await eventually(lambda: len(node.requests("AttachSession")) > 1)


@pytest.mark.long
async def test_broken_stream_hurries_a_heartbeat_and_follows_its_token(attaching, tmp_path):
    token = tmp_path / "token"
    token.write_text("gtk_first")
    async with attaching(3_600_000, token=token) as node:
        (first,) = await eventually(lambda: node.streams)
        token.write_text("gtk_second")
        await asyncio.sleep(1.1)  # the stream must have lasted a second
        first.end.set()
        await eventually(lambda: [each.metadata["authorization"] for each in node.streams] == ["Bearer gtk_second"])
        assert len(node.requests("RenewSession")) == 1
    async with attaching(1_000, token=token) as node:
        token.write_text("gtk_third")
        await eventually(lambda: [each.metadata["authorization"] for each in node.streams] == ["Bearer gtk_third"])
        assert len(node.requests("AttachSession")) == 2


@pytest.mark.long
@pytest.mark.parametrize("case", ["refused", "silent", "without resume"])
async def test_session_works_without_a_stream(attaching, case):
    async def silent(request, context):
        yield await hang(request, context)

    how, attempts = {
        "refused": ({"answer": unavailable("OVERLOADED"), "warning": "raise api.streams_max"}, 1),
        "silent": ({"answer": silent}, 1),
        "without resume": ({"resume": False}, 0),
    }[case]
    async with attaching(3_000, **how) as node:
        await eventually(lambda: len(node.requests("RenewSession")) >= 3)
    assert len(node.requests("AttachSession")) == attempts


# -- Warnings ----------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_names_are_escaped_in_warnings_and_errors(script):
    name = "a\nFORGED\u202e\x1b\x85\u2028z"
    task = {"id": "1", "kind": worker_pb2.TASK_KIND_OBSERVE, "path": name, "timeout_ms": 60_000}
    body = """
        const truck = await connect(given.address);
        await truck.acquire(given.name, { ...LEASE, cleanup: { handler: "file", path: "a" } });
        await truck.acquire(given.name, LEASE).catch((error) => console.error(error.message));
        await truck.acquire("a", { [given.name]: 1 }).catch((error) => console.error(error.message));
        const observe = (task) => (truck.close(), require("fs").statSync(task.path));
        await truck.work("carts", () => {}, { observe });
    """
    async with nodes(1) as (node,):
        warned = acquired(resource=name, similar_resource="\u00e9", kept=True, contains_kept=True)
        node.answer("Acquire", warned, refusal(grpc.StatusCode.FAILED_PRECONDITION, name))
        node.answer("Poll", worker_pb2.PollResponse(tasks=[task]), hang)
        node.answer("Answer", worker_pb2.AnswerResponse())
        _, warnings = await script(body, address=node.address, name=name)
    assert warnings.count("FORGED") == warnings.count(r"a\nFORGED\u202e\u001b\u0085\u2028z") == 7
    assert r'does not protect "\u00e9"' in warnings, "two forms of one letter look alike"
    assert "\n    at " in warnings


# -- Records and watches -----------------------------------------------------------------------------------------------


async def test_records_decode_numbers_enums_and_nulls(script):
    largest = 2**53 - 1
    lease = {"state": 99, "fencing_token": largest, "labels": {"__proto__": "a"}}
    resource = {"state": resource_pb2.RESOURCE_STATE_DEAD_LETTER, "leases": [lease], "step_outcomes": [2, 99]}
    body = """
        const truck = await connect(given.address);
        for await (const each of truck.listResources()) say(each);
        say(await truck.explain("a"));
        for (const id of [undefined, 7, ["a"]]) await truck.release(id).catch((error) => say(error.message));
    """
    async with nodes(1) as (node,):
        pages = {"next_page_token": "after an empty page"}, {"resources": [resource]}
        node.answer("ListResources", *(resource_pb2.ListResourcesResponse(**each) for each in pages))
        node.answer("Explain", resource_pb2.ExplainResponse(header={"clock_ms": largest}))
        (found, story, *refusals), _ = await script(body, address=node.address)
    absent = dict.fromkeys(("cleanup", "claim", "outcome", "dueMs", "cleanedWallMs"))
    words = {"state": "dead_letter", "stepOutcomes": ["already_gone", "unknown"]}
    assert found.items() >= (absent | words | {"holds": [], "labels": {}, "lastError": "", "graceMs": 0}).items()
    (read,) = found["leases"]
    assert read.items() >= {"state": "unknown", "fencingToken": largest, "labels": lease["labels"]}.items()
    assert "kept" not in read, "only an acquire knows"
    assert story.items() >= {"resource": None, "embargoUntilMs": None, "clockMs": largest}.items()
    assert refusals == ["lease: must be a lease, or its id as a string"] * 3


@pytest.mark.long
async def test_ending_watch_always_closes_stream(script):
    body = """
        const truck = await connect(given.address);
        const closed = () => truck.renew("returns when no stream is open", { timeoutMs: 30000 });
        const loop = async (events, body) => {
            for await (const event of events) if (say(event.index) ?? body()) break;
        };
        await loop(truck.watch(), () => true).then(closed);
        for (const soon of [(abort) => abort(), (abort) => void setTimeout(abort)]) {
            const stopping = new AbortController();
            const abort = () => stopping.abort("aborted");
            await loop(truck.watch({ signal: stopping.signal }), () => soon(abort)).catch(say).then(closed);
        }
        await loop(truck.watch({ signal: AbortSignal.abort("early") })).catch(say);
        const waiting = truck.watch();
        await loop(waiting, () => void setTimeout(() => waiting.return())).then(closed);
        const other = await connect(given.address);
        await loop(other.watch(), () => void setTimeout(() => other.close())).then(closed);
        await truck.watch().ready;
        say("end");
    """
    none_open = asyncio.Event()

    async def stream(request, context):
        none_open.clear()
        context.add_done_callback(lambda _: none_open.set())
        yield event_pb2.WatchResponse(events=[{"index": 1}, {"index": 2}], next_index=3)
        await hang(request, context)

    async def when_closed(request, context):
        await none_open.wait()
        return lease_pb2.RenewResponse()

    async with nodes(1) as (node,):
        node.answer("Watch", stream)
        node.answer("Renew", when_closed)
        said = await script(body, address=node.address)
    assert said == ([1, 1, "aborted", 1, 2, "aborted", "early", 1, 2, 1, 2, "end"], "")


@pytest.mark.long
async def test_watch_survives_new_token_not_new_cluster(script):
    def stream(cluster_id, index):
        async def answer(request, context):
            header = {"cluster_id": cluster_id, "incarnation": 1, "feature_level": LEVEL_NEWEST}
            yield event_pb2.WatchResponse(header=header, events=[{"index": index}], next_index=index + 1)
            await abort(context, denied)

        return answer

    body = """
        const truck = await connect(given.address);
        for (const _ of "12") {
            try {
                for await (const event of truck.watch()) say(event.index);
            } catch (error) {
                say([error.name, error.reason]);
            }
        }
    """
    denied = refusal(grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED")
    async with nodes(1) as (node,):
        node.answer("Watch", stream("a", 1), stream("a", 2), stream("b", 3), stream("b", 4), denied)
        said, _ = await script(body, address=node.address)
    assert said == [1, 2, ["EventsLost", "EVENT_INDEX_TOO_OLD"], 4, ["GarbageTruckError", "UNAUTHENTICATED"]]


@pytest.mark.long
async def test_hold_is_sent_with_its_duration(script):
    body = """
        const truck = await connect(given.address);
        for (const durationMs of [5000, undefined, 0]) {
            say(await truck.hold("r", { reason: "later", durationMs }).catch((error) => error.kind));
        }
        await truck.unhold("r", "h");
    """
    asked = []

    async def hold(request, context):
        asked.append((request.resource, request.reason, request.duration_ms))
        return resource_pb2.HoldResponse(hold_id="h", timed=bool(request.duration_ms))

    async def unhold(request, context):
        asked.append((request.resource, request.hold_id))
        return resource_pb2.UnholdResponse()

    async with nodes(1) as (node,):
        node.answer("Hold", hold)
        node.answer("Unhold", unhold)
        said, _ = await script(body, address=node.address)
    assert said == ["h", "h", "refused"]
    assert asked == [("r", "later", 5000), ("r", "later", 0), ("r", "h")]


# -- Restores ----------------------------------------------------------------------------------------------------------


async def test_i12_a_refused_grace_is_dropped_after_a_restore(script):
    body = """
        const truck = await connect(given.address);
        const session = await truck.session({ ttlMs: 60000 });
        const lease = await session.acquire("held", { cleanup: { handler: "file", path: "held" }, graceMs: 7 });
        await session.acquire("after the restore");
        say(lease.lost);
        await truck.close();
    """
    cluster = Cluster(ttl_ms=60_000)
    async with nodes(1) as (node,):
        cluster.serve(node)
        grant = node.next_answer("Acquire")

        async def first(request, context):
            answer = await grant(request, context)
            cluster.restore()
            return answer

        async def without_grace(request, context):
            if request.HasField("grace_ms"):
                await abort(context, refusal(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT"))
            return await grant(request, context)

        node.answer("Acquire", first, without_grace)
        said, errors = await script(body, address=node.address)
    asked = [(each.HasField("cleanup"), each.grace_ms) for each in node.requests("Acquire") if each.resource == "held"]
    assert (said, asked) == ([False], [(True, 7), (True, 7), (False, 7), (False, 0)])
    assert "without its grace" in errors


async def restore_and_await_recovery(cluster, node):
    """Restore the cluster, and return once the client's heartbeats have registered its session again."""
    cluster.restore()

    def renewals():
        return [each for each in node.requests("RenewSession") if each.session_id in cluster.sessions]

    await eventually(lambda: len(renewals()) >= 2)


@pytest.mark.parametrize("keep", [True, False], ids=["keep", "release"])
@pytest.mark.parametrize("resume", [True, False], ids=["resumes", "plain"])
async def test_i9_release_in_flight_survives_a_restore(script, resume, keep):
    body = """
        const truck = await connect(given.address);
        const session = await truck.session({ ttlMs: 3000, resume: given.resume });
        const lease = await session.acquire("held", { cleanup: { handler: "file", path: "held" } });
        await lease.release({ keepResource: given.keep, timeoutMs: 30000 });
        await truck.close();
    """
    cluster = Cluster(ttl_ms=3_000)
    async with nodes(1) as (node,):
        cluster.serve(node)
        release = node.next_answer("Release")

        async def late(request, context):
            if cluster.incarnation == 1:
                await restore_and_await_recovery(cluster, node)
            return await release(request, context)

        node.answer("Release", late)
        await script(body, address=node.address, resume=resume, keep=keep)
    assert [each.cleanup.handler for each in cluster.acquired] == ["file", "file"]
    assert cluster.released == ["held"]
    assert node.requests("Release")[-1].keep_resource == keep


async def test_i15_lease_with_unanswered_keep_survives_a_restore(script):
    """Either the keep or the lease protected the resource, and the restore has lost both."""
    body = """
        const truck = await connect(given.address);
        const session = await truck.session({ ttlMs: 3000, resume: false });
        const restored = new Promise((resolve) => session.once("restored", resolve));
        const lease = await session.acquire("held", { cleanup: { handler: "file", path: "held" } });
        await assert.rejects(lease.release({ keepResource: true, timeoutMs: 500 }), { kind: "outcome-unknown" });
        await session.acquire("signal");
        await restored;
        await truck.close();
    """
    cluster = Cluster(ttl_ms=3_000)
    async with nodes(1) as (node,):
        cluster.serve(node)
        node.answer("Release", refusal(grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"))
        running = asyncio.create_task(script(body, address=node.address))
        await eventually(lambda: running.done() or "signal" in cluster.leases.values())
        cluster.restore()
        await running
    assert [each.resource for each in cluster.acquired].count("held") == 2
