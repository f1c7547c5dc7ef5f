"""What only the blocks of the Node.js client have to get right: promises, aborts, and the module's own client."""

import asyncio
import os
import signal

import pytest

import garbagetruck
from garbagetruck.base.addresses import split_address
from garbagetruck.chaos.processes.proxy import Direction, Wire
from tests.end_to_end.node_scripts import start_script
from tests.integration.temporary.support import TICKETS, goes, holders, sent, standing
from tests.support.waiting import eventually, until
from tests.unit.api.callers import token


@pytest.fixture
def started(node_project, variables):
    def start(body, grant="app", api=None, **given):
        own = {"GARBAGETRUCK_TOKEN": token(grant)} | ({"GARBAGETRUCK_ENDPOINTS": api} if api else {})
        return start_script(node_project, body, given, os.environ | own)

    return start


@pytest.fixture
def run(started):
    def run(*arguments, **given):
        with started(*arguments, **given) as running:
            return running.rest()

    return run


@pytest.fixture
async def wire(node):
    way = Wire(split_address(node.api))
    await way.open("127.0.0.1", 0)
    yield way
    await way.close()


def reasons(said):
    return [each.split()[0] for each in said]


# -- Bodies and arguments ----------------------------------------------------------------------------------------------


@pytest.mark.long
def test_i15_stream_protects_the_folder_of_a_stalled_process(started, admin):
    """The canary is a lease of several TTLs that nobody renews."""
    body = "await tempDir({ ttlMs: 1000, graceMs: 0 }, (work) => new Promise(() => say([work, work.lease.sessionId])))"
    with started(body) as running:
        path, session = running.said()
        running.send_signal(signal.SIGSTOP)
        canary = admin.acquire("canary", ttl="4s")
        until(lambda: admin.get_lease(canary.id).state == "expired")
        assert (admin.sessions.get(session).state, len(holders(admin, path))) == ("active", 1)
        assert running.poll() is None, "a block keeps the process alive"
    goes(path)


@pytest.mark.long
def test_refusal_names_the_caller_and_the_argument(run, tmp_path):
    body = """
        function render() { return tempDir(given.outside, say); }
        await render().catch((error) => say(error.stack.split("\\n")[1].trim()));
        const calls = [tempDir(), tempDir("", say), tempFile({ sufix: "" }, say), use(undefined, say)];
        for (const call of calls.map(failure)) say((await call).split(":")[0]);
        await tempFile(async (file) => say((await failure(file.keepAs("a", () => {}))).split(":")[0]));
    """
    frame, *fields = run(body, outside=tmp_path)
    assert frame.startswith("at render ")
    assert fields == [f"INVALID_ARGUMENT {each}" for each in ("body", "dir", "sufix", "path", "options")]


@pytest.mark.long
def test_small_slips_are_read_or_named(run, admin):
    body = """
        say(await use(Buffer.from(`${given.ticket}\\n`), { ttlMs: undefined }, async (file) => {
            for (const ttl of ["1w3d", "2w"]) await file.handOver(ttl);
            return file;
        }));
        await tempFile(undefined, (file) => { file.keep({ [given.ticket]: 1 }); throw 7; }).catch(say);
        say(warnings);
    """
    ticket, _ = sent()
    handed, thrown, (unawaited,) = run(body, ticket=ticket)
    assert {each.ttl for each in admin.list_leases(resource=handed)} >= {10 * 86_400, 14 * 86_400}
    assert (thrown, f"{ticket[:8]}[hidden]" in unawaited, ticket[:12] in unawaited) == (7, True, False)


@pytest.mark.long
def test_a_generator_is_no_body(run, admin):
    ticket, path = sent()
    body = """
        const truck = await connect();
        const session = await truck.session();
        const calls = [
            tempDir, tempFile, (body) => use(given.ticket, body),
            (body) => session.withLease(given.path, { existing: true, keepResource: true }, body),
        ];
        for (const body of [function* () {}, async function* () {}, async () => (function* () {})()]) {
            for (const call of calls) say((await failure(call(body))).split(":")[0]);
        }
        await truck.close();
    """
    assert run(body, ticket=ticket, path=path) == ["INVALID_ARGUMENT body"] * 12
    assert (holders(admin, path), admin.resources.explain(str(path)).kept) == ([TICKETS], False)


def test_i1_block_waits_for_the_promises_that_its_body_returns(started):
    body = """
        const session = await (await connect()).session();
        const blocks = [tempDir, (body) => use(given.ticket, body), (body) => session.withLease("a", {}, body)];
        const shapes = [(a) => [1, a], (a) => [[a]], (a) => new Set([a]), (a) => new Map([[1, a]]), (a) => [lazy(a)]];
        const lazy = (promise) => ({ then: (...handlers) => promise.then(...handlers) });
        const later = () => new Promise((resolve) => setTimeout(resolve, 200));
        const play = async (block, shape, end) => {
            let returned, isOver;
            const result = await block(() => (returned = shape(later().then(() => ((isOver = true), end())))));
            return isOver && result === returned;
        };
        for (const end of [() => Promise.reject(new Error("no disk")), () => {}]) {
            say(await Promise.all(blocks.flatMap((block) => shapes.map((shape) => play(block, shape, end)))));
            await told();
            say(warnings.splice(0));
        }
        await tempDir(() => ({ endless: new Promise(() => {}) }));
        await session.close();
    """
    with started(body, ticket=sent()[0]) as running:
        for failures in (15, 0):
            assert running.said() == [True] * 15
            running.tell()
            assert str(running.said()).count("returned failed: no disk") == failures
        running.rest()


def test_i21_ticket_needs_a_unit(run):
    """A number that was meant as seconds would give the file up after a thousandth of the time."""
    (refusal,) = run("await tempFile((file) => failure(file.handOver(3600)).then(say))")
    assert refusal.startswith("INVALID_ARGUMENT ttl: must be a text with its unit")


def test_i21_failed_job_deletes_only_what_it_has_made(run, admin, folder):
    body = """
        const session = await (await connect()).session();
        for (const path of given.paths) {
            const render = () => Promise.reject(void fs.appendFileSync(path, ""));
            const options = { cleanup: { handler: "file", path }, keepResource: true };
            await session.withLease(path, options, render).catch(() => say("failed"));
        }
        await session.close();
        say(warnings);
    """
    (old := folder / "old invoice").write_text("paid")
    assert run(body, paths=[old, folder / "new invoice"]) == ["failed", "failed", []]
    goes(folder / "new invoice")
    assert (old.read_text(), standing(admin, old)) == ("paid", "kept")


def test_i21_block_keeps_nothing_if_a_promise_that_it_returns_fails(run, folder):
    body = """
        const session = await (await connect()).session();
        const options = { cleanup: { handler: "file", path: given.path }, keepResource: true };
        const render = async (page) => (page ? fs.writeFileSync(given.path, "page 1") : Promise.reject("no page 0"));
        await session.withLease(given.path, options, () => [0, 1].map(render)).catch(say);
        await session.close();
    """
    assert run(body, path=folder / "report") == ["no page 0"]
    goes(folder / "report")


# -- keepAs and endTicket ----------------------------------------------------------------------------------------------


def test_i14_calls_take_effect_only_under_the_lease(run, folder):
    body = """await tempFile(async (file) => {
        await file.lease.release();
        for (const call of [file.keep(), file.keepAs(given.name)].map(failure)) say(await call);
    })"""
    assert ["was released before" in each for each in run(body, name=folder / "a")] == [True, True]


def test_i1_ticket_ends_only_at_the_programs_word(run, folder):
    ticket, path = sent()
    body = """
        const { ticket, folder } = given;
        const stop = new AbortController();
        say(await failure(use(ticket, (file) => JSON.stringify({ ticket: file.handOver("1ms") }))));
        await new Promise((resolve) => use(ticket, { signal: stop.signal }, (file) => {
            stop.abort();
            return failure(file.endTicket()).then(say).then(resolve);
        }).catch(() => {}));
        const truck = await connect();
        await truck.use(ticket, async (file) => {
            await file.keepAs("/proc/a").catch(() => { file.keepAs(`${folder}/result`); file.endTicket(); });
        });
        await truck[Symbol.asyncDispose]();
        say(warnings.filter((each) => each.includes("was used before")));
    """
    unawaited, *refused, used_before = run(body, ticket=ticket, folder=folder)
    assert ("write `await`" in unawaited, reasons(refused), used_before) == (True, ["INVALID_ARGUMENT"], [])
    assert (folder / "result").read_text() == "sent"
    goes(path)


@pytest.mark.long
def test_heartbeat_tells_a_block_of_its_loss_and_the_ticket_stays(started, admin):
    ticket, path = sent()
    body = """say(await failure(use(given.ticket, { ttlMs: 3000 }, async (file) => {
        say(file.lease.id);
        await once(file.lease, "lost");
        say(await failure(file.endTicket()));
    })))"""
    with started(body, "receiver", ticket=ticket) as running:
        admin.release(running.said(), on_behalf=True, reason="a test")
        assert (reasons(running.rest()), holders(admin, path)) == (["lost"] * 2, [TICKETS])


async def test_i14_keep_goes_on_when_its_caller_stops_waiting(started, admin, wire, folder):
    body = """
        const session = await (await connect()).session();
        const [keep, begun] = [{ keepResource: true, timeoutMs: 200 }, []];
        let go;
        const cut = new Promise((resolve) => (go = resolve));
        const block = (name, options, step) => {
            const [path, cleanup] = [`${given.folder}/${name}`, { handler: "file", path: `${given.folder}/${name}` }];
            const body = async (lease) => {
                fs.writeFileSync(path, "");
                if (begun.push(name) > 2) say(0);
                await cut;
                return step(lease);
            };
            return failure(session.withLease(path, { cleanup, ...options }, body));
        };
        const blocks = [
            block("body", {}, (lease) => lease.release(keep)),
            block("block", { ...keep, timeoutMs: 3000 }, () => {}), // this also limits the block's acquire
            block("raced", {}, (lease) => void lease.release({ keepResource: true })),
        ];
        void Promise.race(blocks).then((ended) => begun.length < 3 && say(ended));
        await told().then(go);
        say(await Promise.all(blocks));
        await told();
        await session.close();
    """
    with started(body, folder=folder, api=wire.address) as running:
        assert await asyncio.to_thread(running.said) == 0
        wire.block(Direction.OUT)
        running.tell()
        assert reasons(await asyncio.to_thread(running.said)) == ["OUTCOME_UNKNOWN", "OUTCOME_UNKNOWN", "accepted"]
        wire.cut()
        wire.unblock()
        targets = [garbagetruck.Cleanup("file", path=each) for each in folder.iterdir()]
        await eventually(lambda: [each.standing.value for each in admin.inspect_targets(targets)] == ["kept"] * 3)
        running.tell()
        await asyncio.to_thread(running.rest)


@pytest.mark.long
async def test_block_whose_keep_is_acknowledged_does_not_fail(started, wire):
    body = """
        const closed = await connect();
        say(await failure(closed.tempFile((file) => Promise.all([file.keep(), closed.close()]))));
        const session = await (await connect()).session();
        say(await failure(session.withLease("kept before an outage", { timeoutMs: 3000 }, async (lease) => {
            say(await lease.release({ keepResource: true }).then(() => "kept"));
            await told();
        })));
        process.exit();
    """
    with started(body, api=wire.address) as running:
        assert [await asyncio.to_thread(running.said), await asyncio.to_thread(running.said)] == ["accepted", "kept"]
        wire.block(Direction.OUT)
        running.tell()
        assert await asyncio.to_thread(running.said) == "accepted"


@pytest.mark.long
def test_only_a_name_that_went_within_its_block_raises_no_alarm(run, admin, folder):
    """Each case fills more than half of the 50 cleanups that the alarm looks at."""

    def is_alarmed_after(step):
        body = f"await Promise.all(Array.from({{ length: 30 }}, async (_, n) => {{ {step} }}));"
        run("const { folder } = given;" + body, folder=folder)
        until(lambda: not any(str(folder) in each.target for each in admin.resources.list()))
        return bool(admin.status().cleanup.finds_nothing)

    (folder / "source").touch()
    assert not is_alarmed_after("""
        await tempFile(folder, { graceMs: 0 }, (file) => fs.renameSync(file.path, `${folder}/renamed${n}`));
        await use(`${folder}/source`, (file) => file.keepAs(`${folder}/copied${n}`));
    """)
    assert is_alarmed_after("fs.rmSync(await tempFile(folder, { graceMs: 2000 }, (file) => file.path));")


def test_aborted_hand_over_leaves_no_ticket(run):
    body = """
        const stop = new AbortController();
        await tempFile({ signal: stop.signal, graceMs: 0 }, (file) => {
            const ticket = file.handOver("7d");
            stop.abort(file.path);
            return ticket;
        }).catch(say);
    """
    goes(*run(body))


# -- Aborted blocks ----------------------------------------------------------------------------------------------------


def test_i15_aborted_block_ends_when_its_body_cannot_go_on(started, admin):
    """The bodies are aborted before they begin, while they write, and while they wait for what never comes."""
    ticket, taken = sent()
    body = """
        const aborted = (call, body) => {
            const stop = new AbortController();
            const running = call({ signal: stop.signal, graceMs: 0 }, (thing) => {
                setImmediate(() => stop.abort(thing.path));
                return body(thing, stop);
            });
            if (!body) setImmediate(() => stop.abort("early"));
            return running.then(() => "completed", (reason) => reason);
        };
        const going = told();
        const collecting = setInterval(gc, 100);
        const writing = await aborted(tempDir, (work) => going.then(() => fs.writeFileSync(`${work}/a`, "")));
        say([
            await aborted(tempDir),
            writing,
            await aborted((...others) => use(given.ticket, ...others), () => going),
            await aborted(tempFile, (file) => (file.keep(), new Promise(() => {}))),
            await aborted(tempDir, (_, stop) => new Promise((resolve) => (stop.signal.neverCalled = resolve))),
        ]);
        await going;
        clearInterval(collecting);
        await aborted(tempDir, () => (globalThis.endless = new Promise(() => {})));
    """
    with started(body, ticket=ticket) as running:
        early, writing, taking, kept, stuck = running.said()
        assert (early, taking) == ("early", str(taken))
        goes(stuck)
        assert (len(holders(admin, writing)), len(holders(admin, taken))) == (1, 2)
        running.tell()
        running.rest()
    goes(writing)
    assert (holders(admin, taken), standing(admin, kept)) == ([TICKETS], "kept"), "the ticket and the keep stay"


# -- Many blocks at once -----------------------------------------------------------------------------------------------


@pytest.mark.long
def test_more_blocks_than_descriptors_start_at_once(started):
    body = """
        (await import("node:child_process")).execSync(`prlimit --pid ${process.pid} --nofile=400`);
        const made = await Promise.all(Array.from({ length: 600 }, () => {
            return tempFile({ graceMs: 0 }, async (file) => [file.path, await file.handOver("1h")]);
        }));
        say("made");
        await Promise.all(made.map(([path]) => use(path, () => {})));
        say("used");
        say(await Promise.all(made.map(([, ticket]) => use(ticket, (file) => file.endTicket().then(() => file.path)))));
    """
    with started(body) as running:
        assert [running.said(), running.said()] == ["made", "used"]
        (paths,) = running.rest()
    goes(*paths)


# -- The module's own client -------------------------------------------------------------------------------------------


@pytest.mark.long
def test_own_client_follows_threads_variables_and_an_operator(started, admin):
    body = """
        const { Worker } = await import("node:worker_threads");
        const session = () => tempFile((file) => file.lease.sessionId);
        say([...new Set(await Promise.all([session(), session(), session()]))]);
        await told();
        say(await session());
        const code = `require("garbagetruck-cluster").tempFile((file) => file.lease.sessionId)
            .then((id) => require("worker_threads").parentPort.postMessage(id))`;
        say((await once(new Worker(code, { eval: true, execArgv: [] }), "message"))[0]);
        process.env.GARBAGETRUCK_TOKEN = given.token;
        say(await session());
    """
    with started(body, token=token("sender")) as running:
        (first,) = running.said()
        admin.sessions.close(first)
        running.tell()
        later = running.rest()
    sessions = list(map(admin.sessions.get, later))
    assert len({first, *later}) == 4
    assert [each.holder.split("-")[0] for each in sessions] == ["app", "app", "sender"]
    assert {each.state for each in sessions} == {"closed"}


@pytest.mark.long
def test_own_client_is_replaced_after_its_thread_ended(run):
    body = """
        process.on("worker", (thread) => (globalThis.thread = thread));
        say(await failure(tempFile((file) => (thread.terminate(), once(file.lease, "lost")))));
        say(await failure(tempFile(() => {})));
    """
    lost, again = run(body)
    assert (lost.split()[0], again) == ("lost", "accepted")


@pytest.mark.long
def test_exit_in_a_block_leaves_no_folder(run):
    goes(*run("await tempDir({ ttlMs: 1000, graceMs: 0 }, (work) => (say(work), process.exit()))"))
