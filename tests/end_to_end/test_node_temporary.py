"""`tempDir`, `tempFile`, `use` and `takeOver` of the Node.js client, against a real node that enforces grants.

The grants `maker` and `taker` cover different names, so only a ticket lets one lease what the other made.
"""

import asyncio
import json
import os
import re
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path

import pytest
import tomlkit

import garbagetruck
from garbagetruck.base.addresses import split_address
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.chaos.processes.proxy import Direction, Wire
from garbagetruck.client import Brake, CleanupSettings
from garbagetruck.cluster.access.grants import new_token, token_proof
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from tests.cluster_fixtures.ports import free_base_port
from tests.programs import program
from tests.support.waiting import eventually, until
from tests.unit.client.fake_cluster import nodes

GARBAGETRUCK = Path(sys.executable).with_name("garbagetruck")
TOKENS = {name: new_token() for name in ("operator", "maker", "taker")}
RIGHTS = {
    "operator": {"role": "admin", "namespaces": ["*"]},
    "maker": {"role": "client", "namespaces": ["default"], "resources": ["made/"]},
    "taker": {"role": "client", "namespaces": ["default"], "resources": ["taken/"]},
}
PRELUDE = """
    import fs from "node:fs";
    import { once } from "node:events";
    import { connect, takeOver, tempDir, tempFile, use } from "garbagetruck-cluster";
    const given = JSON.parse(process.argv[1]);
    const say = (each) => console.log(JSON.stringify(each));
    const failure = (call) => call.then(() => "accepted", (error) => `${error.reason || error.kind} ${error.message}`);
    const told = () => once(process.stdin.resume(), "data").then(() => process.stdin.pause());
"""


class Cluster:
    """One node. Its bucket is in a store that never answers, so keys can be leased and are never deleted."""

    def __init__(self, folder, store_port):
        self.folder, self.data, self.files = folder, folder / "data", folder / "data/files"
        self._base_port = free_base_port(1)
        grants = {
            name: {**each, "proofs": [token_proof(TOKENS[name])], "cleanups": ["*"]} for name, each in RIGHTS.items()
        }
        secret = {"file": str(folder / "secret")}
        blobs = {"kind": "s3", "endpoint_url": f"http://127.0.0.1:{store_port}", "region": "here", "fence": "version"}
        blobs |= {"buckets": {"media": ["tmp/"]}, "credentials": {"access_key_id": secret, "secret_access_key": secret}}
        (folder / "secret").write_text("unused")
        (folder / "grants.toml").write_text(tomlkit.dumps(grants))
        (folder / "handlers.toml").write_text(tomlkit.dumps({"handlers": {"blobs": blobs}}))

    @contextmanager
    def running(self):
        flags = [f"--{name}={self.folder}/{name}.toml" for name in ("grants", "handlers")]
        command = [GARBAGETRUCK, "up", "--nodes=1", f"--base-port={self._base_port}", f"--data-dir={self.data}", *flags]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as up:
            try:
                assert up.stdout.readline().startswith("ready")
                self.api = json.loads((self.data / "cluster.json").read_text())["nodes"][0]["api"]
                with self.client("operator") as self.operator:
                    self.operator.namespaces.set(brake=Brake(enabled=False), cleanup=CleanupSettings(grace_ms_min=0))
                    self.operator.cleanups.set_fleet_brake(enabled=False)
                    until(lambda: self.operator.status().feature_level == LEVEL_NEWEST)
                    yield self
            finally:
                up.terminate()

    def client(self, grant):
        return garbagetruck.connect_sync(self.api, token=TOKENS[grant], timeout=30)

    def variables(self, grant):
        return os.environ | {"GARBAGETRUCK_ENDPOINTS": self.api, "GARBAGETRUCK_TOKEN": TOKENS[grant]}

    def command(self, *arguments):
        subprocess.run([GARBAGETRUCK, *arguments], env=self.variables("operator"), check=True)

    def holders(self, thing):
        return [each.holder for each in self.operator.list_leases(resource=f"made/{Path(thing).name}")]

    def is_kept(self, thing):
        return bool(self.operator.resources.explain(f"made/{Path(thing).name}").kept)


@pytest.fixture(scope="module")
def store_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture(scope="module")
def cluster(store_port):
    """Not in pytest's folder, which other users cannot enter."""
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder).resolve(), store_port).running() as running:
        running.folder.chmod(0o755)
        yield running


class Program:
    def __init__(self, process):
        self.process = process

    async def said(self):
        line = await asyncio.wait_for(self.process.stdout.readline(), 60)
        assert line, (await self.process.stderr.read()).decode()
        return json.loads(line)

    def tell(self):
        self.process.stdin.write(b"go on\n")

    async def rest(self):
        """What it says until it ends by itself."""
        said, errors = await asyncio.wait_for(self.process.communicate(b""), 60)
        assert self.process.returncode == 0, errors.decode()
        return [json.loads(line) for line in said.splitlines()]


@pytest.fixture
def started(node_project, cluster):
    @asynccontextmanager
    async def start(body, grant="maker", *, variables=None, **given):
        command = [program("node"), "--input-type=module", "-e", PRELUDE + body, json.dumps(given, default=str)]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        environment = cluster.variables(grant) | (variables or {})
        process = await asyncio.create_subprocess_exec(*command, cwd=node_project, env=environment, **pipes)
        try:
            yield Program(process)
        finally:
            if process.returncode is None:
                process.kill()
                await process.communicate()

    return start


@pytest.fixture
def run(started):
    async def run(*arguments, **given):
        async with started(*arguments, **given) as running:
            return await running.rest()

    return run


@pytest.fixture
async def wire(cluster):
    way = Wire(split_address(cluster.api))
    await way.open("127.0.0.1", 0)
    yield way
    await way.close()


async def until_gone(*paths):
    await eventually(lambda: not any(map(os.path.exists, paths)))


def ticket_of_python(cluster, **terms):
    with cluster.client("maker") as truck, truck.temp_file(**terms) as made:
        made.path.write_text("from Python")
        return made.hand_over("1h"), made.path


# -- New things --------------------------------------------------------------------------------------------------------


async def test_things_are_private_and_go_after_their_block(run, cluster):
    body = """
        const show = (thing) => say([thing, fs.statSync(thing.path).mode, thing.lease.holder, thing.lease.sessionId]);
        await tempDir({ graceMs: 0 }, (work) => (fs.writeFileSync(`${work}/a`, ""), show(work)));
        await tempFile(`${given.files}/new/er`, { prefix: "a-", suffix: ".pdf", mode: 0o666, graceMs: 0 }, show);
        await tempFile({ graceMs: 0 }, (file) => (show(file), Promise.reject(7))).catch(say);
        say(await tempFile(undefined, () => "result"));
    """
    *things, thrown, result = await run(body, files=cluster.files)
    paths, modes, holders, sessions = zip(*things, strict=True)
    assert re.fullmatch(rf"{cluster.files}/new/er/a-gt0[a-z2-7]{{13}}\.pdf", paths[1])
    assert modes == (stat.S_IFDIR | 0o700, stat.S_IFREG | 0o666, stat.S_IFREG | 0o600)
    assert (set(holders), thrown, result) == ({f"maker-temp@{socket.gethostname()}"}, 7, "result")
    (session,) = set(sessions)
    assert cluster.operator.sessions.get(session).state == "closed"
    await until_gone(*paths)


async def test_folder_goes_after_kill(started):
    body = "await tempDir({ ttlMs: 1000, graceMs: 0 }, (work) => new Promise(() => say(work)))"
    async with started(body) as running:
        path = await running.said()
        assert os.listdir(path) == []  # noqa: PTH208
        assert running.process.returncode is None, "a block keeps the process alive"
    await until_gone(path)


@pytest.mark.long
async def test_i15_stream_protects_the_folder_of_a_stalled_process(started, cluster):
    """The canary is a lease of several TTLs that nobody renews."""
    body = "await tempDir({ ttlMs: 1000, graceMs: 0 }, (work) => new Promise(() => say([work, work.lease.sessionId])))"
    async with started(body) as running:
        path, session = await running.said()
        running.process.send_signal(signal.SIGSTOP)
        canary = cluster.operator.acquire("canary", ttl="4s")
        await eventually(lambda: cluster.operator.get_lease(canary.id).state == "expired")
        assert (cluster.operator.sessions.get(session).state, len(cluster.holders(path))) == ("active", 1)
    await until_gone(path)


async def test_refusal_names_the_choices_and_the_caller(run, cluster, tmp_path):
    body = """
        function render() { return tempDir(given.outside, say); }
        await render().catch((error) => say(error.stack));
        await tempDir(async (work) => say(await failure(tempFile(work, say))));
        for (const call of [tempDir(), tempDir("", say), tempFile({ sufix: "" }, say), tempFile({ prefix: "a/" }, say),
                            tempDir("s3:/media", say), takeOver(undefined, say), takeOver("gtt_", say)].map(failure)) {
            say((await call).split(":")[0]);
        }
    """
    stack, within, *fields = await run(body, outside=tmp_path)
    message, frame, *_ = stack.splitlines()
    assert f"lies in no root that GarbageTruck cleans; you may use: {cluster.files}" in message
    assert frame.strip().startswith("at render ")
    assert (list(tmp_path.iterdir()), within.split()[0]) == ([], "TARGET_OVERLAPS")
    expected = ("body", "dir", "sufix", "prefix", "dir", "ticket", "ticket")
    assert fields == [f"INVALID_ARGUMENT {each}" for each in expected]


async def test_i14_keep_holds_whatever_the_body_does(run, cluster):
    body = """
        await tempFile(async (file) => { await file.keep(); await file.keep(); say(file); throw 7; }).catch(() => {});
        await tempFile((file) => { file.keep(); say(file); });
        await tempFile((file) => { file.keep(); say(file); throw 7; }).catch(() => {});
        const late = await tempDir(async (work) => {
            say(await failure(use(`${work}/part`, (part) => { part.keep(); })));
            await use(`${work}/part`, async (part) => { try { await part.keep(); } catch { say("caught"); } });
            return work;
        });
        say(await failure(late.keep()));
        await tempFile(async (file) => { await file.lease.release(); say(await failure(file.keep())); });
        say(late);
    """
    *kept, forgotten, caught, late, released, folder = await run(body)
    assert [cluster.is_kept(each) for each in (*kept, folder)] == [True, True, True, False]
    assert "is a part of a leased folder" in forgotten
    assert caught == "caught"
    assert "only within the block" in late
    assert "was released before" in released


async def test_tickets_pass_between_languages_and_grants(run, cluster):
    ticket, path = ticket_of_python(cluster, grace=0)
    body = """
        say(await failure(use(given.path, say)));
        await takeOver(given.ticket, () => { throw 7; }).catch(say);
        await use(given.ticket, () => {});
        say(await takeOver(Buffer.from(`${given.ticket}\\n`), (file) => {
            fs.appendFileSync(file.path, " and Node.js");
            return file.handOver("1h30m");
        }));
    """
    denied, thrown, onward = await run(body, "taker", ticket=ticket, path=path)
    assert (denied.split()[0], thrown) == ("PERMISSION_DENIED", 7)
    assert [each.ttl for each in cluster.operator.list_leases(resource=f"made/{path.name}")] == [90 * 60]
    with cluster.client("taker") as truck, truck.take_over(onward) as taken:
        assert taken.path.read_text() == "from Python and Node.js"
    await until_gone(path)
    (again,) = await run("say(await failure(takeOver(given.ticket, say)))", "taker", ticket=ticket)
    assert again.startswith("GONE ")


async def test_i12_ticket_admits_its_receiver_past_quotas(run, cluster):
    ticket, path = ticket_of_python(cluster, grace=0)
    body = """
        const truck = await connect();
        say(await failure(truck.acquire("taken/a", { ttlMs: 1000 })));
        say(await takeOver(given.ticket, async (file) => (await truck.getLease(file.lease)).kind));
    """
    with cluster.operator.session():
        cluster.command("namespace", "set", "--leases-max=1", "--sessions-max=1")
        try:
            refused, kind = await run(body, "taker", ticket=ticket)
        finally:
            cluster.command("namespace", "set", "--leases-max=2000000", "--sessions-max=200000")
    assert (refused.split()[0], kind) == ("QUOTA_EXCEEDED", "heartbeat")
    await until_gone(path)


@pytest.mark.long
async def test_i1_use_of_a_part_protects_the_folder(started, cluster):
    body = """
        const truck = await connect();
        await truck.use(new URL(`file://${given.part}`), async (part) => (say(part), told()));
        say(await truck.use(given.untracked, (file) => file.lease));
        say(await failure(truck.use(`${given.untracked}-not`, say)));
    """
    (cluster.files / "untracked").touch()
    with cluster.client("maker") as truck:
        block = truck.temp_dir(grace=0)
        part = block.__enter__().path / "part"
        part.touch()
        async with started(body, part=part, untracked=cluster.files / "untracked") as running:
            assert await running.said() == str(part)
            block.__exit__(None, None, None)
            assert (len(cluster.holders(part.parent)), part.exists()) == (1, True)
            running.tell()
            lease, missing = await running.rest()
    assert (lease, missing.split()[0]) == (None, "GONE")
    await until_gone(part.parent)


@pytest.mark.long
async def test_names_in_a_bucket(run, cluster):
    body = """
        const ticket = await tempFile("s3://media/tmp/", { suffix: ".jpg" }, (upload) => upload.handOver(60000));
        await takeOver(ticket, async (upload) => say([upload, upload.bucket, upload.key, upload.lease.resource]));
        await tempDir("s3://media/tmp", (work) => use(`${work}a`, (part) => say([work.key, part.lease.resource])));
        say(await failure(tempFile("s3://media/tmp/", (upload) => upload.path)));
        say(await failure(tempFile("s3://media/other/", say)));
    """
    (url, bucket, key, resource), (prefix, owner), no_path, outside = await run(body)
    assert re.fullmatch(r"tmp/gt0\w{13}\.jpg", key)
    assert (url, bucket) == (f"s3://media/{key}", "media")
    assert cluster.operator.resources.get(resource).cleanup.parameters["key"] == key
    assert prefix.endswith("/")
    assert cluster.operator.resources.get(owner).cleanup.parameters["prefix"] == prefix
    assert "use its `bucket` and `key`" in no_path
    assert "s3://media/tmp/" in outside


@pytest.mark.long
async def test_folder_goes_from_a_workers_root(run, cluster, tmp_path):
    command = [GARBAGETRUCK, "worker", "host", "--root", tmp_path]
    with subprocess.Popen(command, env=cluster.variables("operator")) as worker:  # noqa: ASYNC220
        try:
            await eventually((tmp_path / HANDLER_FILE).exists)
            body = "await tempDir({ graceMs: 0 }, (work) => use(work, () => say([work, fs.existsSync(work.path)])))"
            ((path, existed),) = await run(body, variables={"GARBAGETRUCK_DIR": str(tmp_path)})
            assert (Path(path).parent, existed) == (tmp_path, True)
            await until_gone(path)
        finally:
            worker.terminate()


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="it changes its user")
async def test_another_user_than_the_cleaner_is_refused(run, cluster, tmp_path):
    """The owner of a worker's mark is its cleaner."""
    root = cluster.folder / "scratch"
    (root / "shared").mkdir(parents=True)
    (root / "closed").mkdir(0o750)
    (root / ".garbagetruck-host").write_text("web-0123456789abcdef")
    (root / HANDLER_FILE).write_text("host")
    for each in (root / HANDLER_FILE, root / "shared"):
        os.chown(each, 1234, 1234)
    (root / "shared").chmod(0o2770)
    body = """
        for (const call of [tempDir, tempFile]) say(await failure(call(`${given.root}/closed`, () => {})));
        await tempFile(`${given.root}/shared/new`, say);
    """
    folder, file, shared = await run(body, root=root)
    assert "could not delete the private folders of user 0" in folder
    assert f"could not delete files in {root}/closed" in file
    made = Path(shared).parent.stat()
    assert (made.st_gid, stat.S_IMODE(made.st_mode), list((root / "closed").iterdir())) == (1234, 0o2770, [])


@pytest.mark.long
async def test_a_copy_of_the_root_is_refused(run, cluster, tmp_path):
    shutil.copy(cluster.files / ".garbagetruck-fence-id", tmp_path)
    (refused,) = await run("say(await failure(tempFile(given.copy, say)))", copy=tmp_path)
    assert "is only a copy of the nodes' root" in refused


@pytest.mark.long
async def test_an_older_node_is_named(run):
    async with nodes(1) as (node,):
        said = await run("say(await failure(tempDir(say)))", variables={"GARBAGETRUCK_ENDPOINTS": node.address})
    assert said[0].startswith("FEATURE_NOT_BUILT tempDir, tempFile, use and takeOver need version 0.4")


# -- Aborted blocks ----------------------------------------------------------------------------------------------------


async def test_i15_aborted_block_ends_when_its_body_cannot_go_on(started, cluster):
    """The bodies are aborted before they begin, while they write, and while they wait for what never comes."""
    ticket, taken = ticket_of_python(cluster)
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
            await aborted((...others) => takeOver(given.ticket, ...others), () => going),
            await aborted(tempFile, (file) => (file.keep(), new Promise(() => {}))),
            await aborted(tempDir, (_, stop) => new Promise((resolve) => (stop.signal.neverCalled = resolve))),
        ]);
        await going;
        clearInterval(collecting);
        await aborted(tempDir, () => (globalThis.endless = new Promise(() => {})));
    """
    async with started(body, variables={"NODE_OPTIONS": "--expose-gc"}, ticket=ticket) as running:
        early, writing, taking, kept, stuck = await running.said()
        assert (early, taking) == ("early", str(taken))
        await until_gone(stuck)
        assert (len(cluster.holders(writing)), len(cluster.holders(taken))) == (1, 2)
        running.tell()
        await running.rest()
    await until_gone(writing)
    assert (len(cluster.holders(taken)), cluster.is_kept(kept)) == (1, True), "the ticket and the keep stay"


# -- Many blocks at once -----------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_thousands_of_blocks_start_at_once(started):
    body = """
        (await import("node:child_process")).execSync(`prlimit --pid ${process.pid} --nofile=1024`);
        const made = await Promise.all(Array.from({ length: 2000 }, () => {
            return tempFile({ graceMs: 0 }, async (file) => [file.path, await file.handOver("1h")]);
        }));
        say("made");
        await Promise.all(made.map(([path]) => use(path, () => {})));
        say("used");
        say(await Promise.all(made.map(([, ticket]) => takeOver(ticket, (file) => file.path))));
    """
    async with started(body) as running:
        assert [await running.said(), await running.said()] == ["made", "used"]
        (paths,) = await running.rest()
    await until_gone(*paths)


# -- The module's own client -------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_own_client_follows_threads_variables_and_an_operator(started, cluster):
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
    async with started(body, token=TOKENS["taker"]) as running:
        (first,) = await running.said()
        cluster.operator.sessions.close(first)
        running.tell()
        later = await running.rest()
    sessions = list(map(cluster.operator.sessions.get, later))
    assert len({first, *later}) == 4
    assert [each.holder.split("-")[0] for each in sessions] == ["maker", "maker", "taker"]
    assert {each.state for each in sessions} == {"closed"}


@pytest.mark.long
async def test_own_client_is_replaced_after_its_thread_ended(run):
    body = """
        process.on("worker", (thread) => (globalThis.thread = thread));
        say(await failure(tempFile((file) => (thread.terminate(), once(file.lease, "lost")))));
        say(await failure(tempFile(() => {})));
    """
    lost, again = await run(body)
    assert (lost.split()[0], again) == ("lost", "accepted")


@pytest.mark.long
async def test_exit_in_a_block_leaves_no_folder(run):
    await until_gone(*await run("await tempDir({ ttlMs: 1000, graceMs: 0 }, (work) => (say(work), process.exit()))"))


@pytest.mark.long
async def test_a_lost_lease_fails_the_block_and_spares_its_ticket(started, cluster):
    ticket, path = ticket_of_python(cluster)
    body = """say(await failure(takeOver(given.ticket, { ttlMs: 3000 }, async (file) => {
        say(file.lease.id);
        await once(file.lease, "lost");
        for (const call of [file.keep(), file.handOver("1h")].map(failure)) say(await call);
    })))"""
    async with started(body, "taker", ticket=ticket) as running:
        cluster.operator.release(await running.said(), on_behalf=True, reason="a test")
        assert [each.split()[0] for each in await running.rest()] == ["lost"] * 3
    assert (len(cluster.holders(path)), cluster.is_kept(path)) == (1, False)


@pytest.mark.long
async def test_i15_keep_goes_on_after_its_timeout_and_its_block(started, cluster, wire):
    body = """
        say(await failure(tempFile(async (file) => { say(file); await told(); await file.keep({ timeoutMs: 50 }); })));
    """
    async with started(body, variables={"GARBAGETRUCK_ENDPOINTS": wire.address}) as running:
        path = await running.said()
        wire.block(*Direction)
        running.tell()
        assert (await running.said()).startswith("OUTCOME_UNKNOWN ")
        wire.cut()
        wire.unblock()
        await running.rest()
    assert cluster.is_kept(path)


# -- Recovery ----------------------------------------------------------------------------------------------------------

RECOVERS = """await takeOver(given.ticket, { ttlMs: 2000 }, async (file) => {
    const { id, sessionId } = file.lease;
    say(sessionId);
    while (file.lease.id === id && !file.lease.lost) await new Promise((resolve) => setTimeout(resolve, 20));
    await file.keep();
})"""


@pytest.mark.long
async def test_i12_ticket_takes_a_resource_back_after_an_expiry(started, cluster, wire):
    ticket, path = ticket_of_python(cluster)
    async with started(RECOVERS, "taker", variables={"GARBAGETRUCK_ENDPOINTS": wire.address}, ticket=ticket) as running:
        session = await running.said()
        wire.block(*Direction)
        await eventually(lambda: cluster.operator.sessions.get(session).state == "expired")
        wire.unblock()
        await running.rest()
    assert (cluster.is_kept(path), cluster.holders(path)) == (True, [])


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_i9_ticket_registers_a_lease_that_a_restore_lost(started, store_port, tmp_path):
    own = Cluster(tmp_path, store_port)
    with ExitStack() as stack:
        stack.enter_context(own.running())
        ticket, path = ticket_of_python(own)
        own.command("snapshot", "save", tmp_path / "copy")
        async with started(RECOVERS, variables=own.variables("taker"), ticket=ticket) as running:
            await running.said()
            stack.close()
            shutil.rmtree(own.data / "n1")
            own.command("snapshot", "restore", "--config", own.data / "n1.toml", "--yes", "--from", tmp_path / "copy")
            stack.enter_context(own.running())
            await running.rest()
        assert own.is_kept(path)
