"""`tempDir`, `tempFile`, `use` and `takeOver` of the Node.js client, against a real node that enforces grants.

The grants `maker` and `taker` cover different names, so only a ticket lets one lease what the other made.
"""

import asyncio
import json
import os
import re
import shlex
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
from garbagetruck.base.hosts import holder_host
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
OWN_MOUNTS = ("unshare", "--mount", "--propagation", "private")
PRELUDE = """
    import fs from "node:fs";
    import { once } from "node:events";
    import { connect, takeOver, tempDir, tempFile, use } from "garbagetruck-cluster";
    const given = JSON.parse(process.argv[1]);
    const say = (each) => console.log(JSON.stringify(each));
    const failure = (call) => call.then(() => "accepted", (error) => `${error.reason || error.kind} ${error.message}`);
    const read = (file) => fs.readFileSync(`${file}`, "utf8");
    const warnings = [];
    process.on("warning", ({ message }) => warnings.push(message));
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
                    self.operator.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=0))  # so a cut ends a session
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

    def is_kept_by_target(self, path):
        return bool(self.operator.resources.explain(str(path)).kept)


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

    async def killed(self):
        _, errors = await asyncio.wait_for(self.process.communicate(b""), 60)
        assert self.process.returncode == -signal.SIGKILL, errors.decode()


@pytest.fixture
def started(node_project, cluster):
    @asynccontextmanager
    async def start(body, grant="maker", *, variables=None, under=(), **given):
        script = ["--input-type=module", "-e", PRELUDE + body, json.dumps(given, default=str)]
        command = [*under, program("node"), *script]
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


@pytest.fixture
def folder(cluster):
    """A new folder in the root."""
    return Path(tempfile.mkdtemp(dir=cluster.files))


def reasons(said):
    return [each.split()[0] for each in said]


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
    assert (set(holders), thrown, result) == ({f"maker-temp@{holder_host()}"}, 7, "result")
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


@pytest.mark.long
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
    """The owner of a worker's mark is its cleaner. The owner of new files is observed."""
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
        process.seteuid(1234);
        process.geteuid = () => 4321; // as if the storage assigned the owner
        await tempDir(`${given.root}/shared`, () => {});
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


@pytest.mark.long
async def test_small_slips_are_read_or_named(run, cluster):
    body = """
        say(await tempFile({ prefix: null, suffix: undefined }, (file) => file.path));
        say(await failure(tempFile({ mode: 644 }, say)));
        say(await tempFile({ suffix: null }, async (file) => {
            for (const ttl of ["1w3d", "2w", 3600, 7200]) await file.handOver(ttl);
            return file;
        }));
        say(warnings);
    """
    plain, mode, handed, (warning,) = await run(body)
    assert re.fullmatch(r"gt0\w{13}", Path(plain).name)
    assert mode.startswith("INVALID_ARGUMENT mode: ")
    ttls = {each.ttl for each in cluster.operator.list_leases(resource=f"made/{Path(handed).name}")}
    assert ttls >= {10 * 86_400, 14 * 86_400}
    assert warning.startswith("handOver(3600) means 3.6 s")


@pytest.mark.long
async def test_a_generator_is_no_body(run, cluster):
    ticket, path = ticket_of_python(cluster)
    body = """
        const truck = await connect();
        const session = await truck.session();
        const calls = [
            tempDir, tempFile, (body) => use(given.ticket, body), (body) => takeOver(given.ticket, body),
            (body) => session.withLease(`made/${given.name}`, { existing: true, keepResource: true }, body),
        ];
        for (const body of [function* () {}, async function* () {}, async () => (function* () {})()]) {
            for (const call of calls) say((await failure(call(body))).split(":")[0]);
        }
        await truck.close();
    """
    assert await run(body, ticket=ticket, name=path.name) == ["INVALID_ARGUMENT body"] * 15
    assert (len(cluster.holders(path)), cluster.is_kept(path)) == (1, False)


# -- Know, or refuse ---------------------------------------------------------------------------------------------------


async def test_i17_use_protects_the_folders_on_its_way(run, cluster, tmp_path):
    (tmp_path / "outside").write_text("permanent")
    body = """
        await tempDir(async (work) => {
            fs.symlinkSync(given.outside, `${work}/input`);
            fs.symlinkSync(`${work}/input`, `${given.outside}-link`);
            const owner = (path) => use(path, (thing) => say([read(thing), thing.lease?.resource]));
            fs.writeFileSync(`${work}/../beside`, "beside");
            say(work.lease.resource);
            for (const each of [`${work}/input`, `${given.outside}-link`, `${work}/../beside`]) await owner(each);
            await owner(given.outside);
            say(await failure(use(`${work}/input`, (input) => input.keep())));
        });
    """
    work, *used, refused = await run(body, outside=tmp_path / "outside")
    assert used == [["permanent", work], ["permanent", work], ["beside", work], ["permanent", None]]
    assert refused == "accepted"
    await eventually(lambda: not cluster.holders(work))


@pytest.mark.long
async def test_a_damaged_ticket_is_named_and_never_shown(run, cluster, tmp_path):
    ticket, _ = ticket_of_python(cluster)
    (tmp_path / "gtt_notes").write_text("a file")
    body = """
        const { ticket } = given;
        for (const text of [`"${ticket}"`, ticket.slice(0, 35), `/no/${ticket}`]) say(await failure(use(text, say)));
        await tempFile((file) => { file.keep({ [ticket]: 1 }); throw 7; }).catch(() => {});
        process.chdir(given.folder);
        say(await use("gtt_notes", read));
        say(warnings);
    """
    *refused, notes, (warning,) = await run(body, ticket=ticket, folder=tmp_path)
    assert [each.split(":")[0] for each in refused[:2]] == ["INVALID_ARGUMENT ticket"] * 2
    assert all(f"{ticket[:8]}[hidden]" in each for each in (refused[2], warning))
    assert (notes, ticket[:12] in str([refused, warning])) == ("a file", False)


@pytest.mark.skipif(os.geteuid() != 0, reason="it changes its user")
async def test_i17_what_cannot_be_read_is_not_missing(run, cluster):
    closed, marked = cluster.folder / "closed", cluster.folder / "marked"
    for each, mode in ((closed, 0o700), (marked, 0o755)):
        each.mkdir(mode)
        (each / "file").touch()
    (marked / ".garbagetruck-fence-id").touch(0o600)
    body = """
        await tempFile(() => {});
        process.seteuid(1234);
        for (const each of given.folders) say(await use(`${each}/file`, say).catch((it) => it.code ?? it.message));
    """
    denied, unknown = await run(body, folders=[closed, marked])
    assert denied == "EACCES"
    assert "says whether that folder is a root, but cannot be read" in unknown


async def test_i17_a_link_below_the_root_is_refused(run, folder, tmp_path):
    """The default folder of a grant comes from the node, and so may lead through a link."""
    body = """
        const { cleanerProblem } = (await import("garbagetruck-cluster/places.js")).default;
        fs.symlinkSync(given.outside, `${given.folder}/link`);
        say(await cleanerProblem({ place: { root: given.folder, path: "link/new" }, choices: "a" }, false));
    """
    assert await run(body, folder=folder, outside=tmp_path) == [
        f"{folder}/link leads through a link, and cleanups follow none; your roots are: a"
    ]


@pytest.fixture
def mounted():
    """Gives `under` for a program that has these bind mounts, each as source and point, in a namespace of its own."""
    if subprocess.run([*OWN_MOUNTS, "true"], check=False, capture_output=True).returncode:
        pytest.skip("mounting is not allowed here")

    def under(*binds):
        for _, point in binds:
            point.mkdir(exist_ok=True)
        commands = [shlex.join(["mount", "--bind", str(source), str(point)]) for source, point in binds]
        return (*OWN_MOUNTS, "sh", "-c", " && ".join([*commands, 'exec "$@"']), "-")

    return under


async def test_i17_bind_mounts_are_followed(run, cluster, folder, mounted, tmp_path):
    (folder / "untracked").touch()
    (tmp_path / "other").mkdir()
    with cluster.client("maker") as truck, truck.temp_dir() as work:
        (work / "input").touch()
        under = mounted((work, tmp_path / "my work"), (folder, tmp_path / "data"), (tmp_path / "other", folder / "in"))
        body = """
            const { at, folder } = given;
            say(await use(`${at}/my work/input`, (input) => input.lease.resource));
            await use(`${at}/data/untracked`, (file) => file.keep());
            await tempFile(`${at}/data`, (file) => (say(file), file.keepAs(`${at}/data/result`)));
            say(await failure(tempFile(`${folder}/in`, say)));
            say(await failure(tempFile((file) => file.keepAs(`${folder}/in/result`))));
            say(warnings);
        """
        owner, made, within, other, warnings = await run(body, under=under, at=tmp_path, folder=folder)
        assert (owner, Path(made).parent, warnings) == (work.lease.resource, folder, [])
    assert [cluster.is_kept_by_target(folder / each) for each in ("untracked", "result")] == [True, True]
    assert "another folder is mounted at" in within
    assert "is on another mount than" in other


async def test_i17_container_that_sees_no_root_is_told(run, cluster, folder, mounted, tmp_path):
    """The last mount hides the root, as a container does."""
    (folder / "untracked").touch()
    (tmp_path / "empty").mkdir()
    with cluster.client("maker") as truck, truck.temp_dir() as work:
        under = mounted((work, tmp_path / "job"), (folder, tmp_path / "data"), (tmp_path / "empty", cluster.files))
        body = """
            const file = `${given.at}/data/untracked`;
            say(await failure(use(`${given.at}/job`, say)));
            say(await failure(use(file, (thing) => thing.keep())));
            say(await use(file, (thing) => thing.lease));
            say(warnings);
        """
        drawn, unkept, lease, (warning,) = await run(body, under=under, at=tmp_path)
    assert "is a temporary thing, or lies in one" in drawn
    assert "cannot be kept" in unkept
    assert (lease, warning.startswith("`use` protects nothing at ")) == (None, True)


@pytest.mark.long
async def test_i17_running_program_follows_a_copied_root(started, store_port, tmp_path):
    own = Cluster(tmp_path, store_port)
    with ExitStack() as stack:
        stack.enter_context(own.running())
        root = tmp_path / "worker"
        root.mkdir()

        def work(at):
            command = [GARBAGETRUCK, "worker", "host", "--root", at]
            worker = stack.enter_context(subprocess.Popen(command, env=own.variables("operator")))
            stack.callback(worker.terminate)
            until((at / HANDLER_FILE).exists)
            return worker

        first = work(root)
        body = "await tempFile(say); await told(); say(await failure(tempFile(() => {})));"
        async with started(body, variables=own.variables("maker") | {"GARBAGETRUCK_DIR": str(root)}) as running:
            await until_gone(await running.said())
            first.terminate()
            first.wait()
            work(shutil.copytree(root, tmp_path / "copy", ignore=lambda *_: [HANDLER_FILE]))
            with own.client("maker") as truck, truck.temp_file(tmp_path / "copy"):
                running.tell()
            (refused,) = await running.rest()
    assert "is only a copy of the root" in refused


# -- keepAs and endTicket ----------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_keep_as_renames_what_the_block_alone_holds(run, cluster, folder):
    (folder / "old").touch(0o604)
    body = """
        process.umask(0o027);
        process.chdir(given.folder);
        for (const [name, options] of [["old"], ["new/er"], ["given", { mode: 0o400 }]]) {
            await tempFile((file) => {
                fs.writeFileSync(file.path, name);
                say(fs.statSync(file.path).ino);
                file.keepAs(name, options);
            });
        }
        await tempDir(async (work) => {
            fs.writeFileSync(Buffer.from(`${work}/\\xff`, "latin1"), "");
            const calls = [work.keepAs("tree/"), work.keepAs("tree"), work.keep(), work.handOver("1h")];
            say(await Promise.all(calls.map(failure)));
        });
    """
    *inodes, calls = await run(body, folder=folder)
    names = ("old", "new/er", "given")
    assert [((folder / each).read_text(), (folder / each).stat().st_ino) for each in names] == [
        *zip(names, inodes, strict=True)
    ]
    assert [stat.S_IMODE((folder / each).stat().st_mode) for each in (*names, "tree")] == [0o604, 0o640, 0o400, 0o750]
    assert all(cluster.is_kept_by_target(folder / each) for each in (*names, "tree"))
    assert reasons(calls) == ["accepted", "accepted", "INVALID_ARGUMENT", "INVALID_ARGUMENT"]


async def test_thing_that_is_not_whole_is_not_kept_or_passed_on_in_silence(run, folder):
    body = """
        await tempDir(async (work) => {
            fs.mkdirSync(`${work}/deep`);
            const writing = fs.openSync(`${work}/deep/log`, "w");
            say(await failure(work.keepAs(`${given.folder}/result`)));
            await tempFile(async (file) => (fs.openSync(file.path, "w"), file.handOver("1s")));
            fs.closeSync(writing);
            fs.symlinkSync(`${work}/deep/log`, `${work}/deep/link`);
            say(await failure(work.keepAs(`${given.folder}/result`)));
            fs.rmSync(`${work}/deep/link`);
            fs.symlinkSync("../deep/log", `${work}/deep/link`);
            await work.keepAs(`${given.folder}/result`);
        });
        say(warnings);
    """
    written, linked, (warning,) = await run(body, folder=folder)
    assert "deep/log is still open" in written
    assert "deep/link is a link to" in linked
    assert "close it before handOver" in warning
    assert (folder / "result/deep/link").exists()


async def test_keep_as_loses_no_content(run, cluster, folder):
    body = """
        const at = (name) => `${given.folder}/${name}`;
        const made = await tempFile({ graceMs: 3600000 }, async (file) => {
            fs.writeFileSync(file.path, "head");
            await file.keepAs(at("log"));
            fs.writeFileSync(file.path, "retained");
            say(await failure(file.keepAs(at("log"))));
            return file.path;
        });
        await use(made, async (file) => {
            const writing = fs.openSync(made, "a");
            say(await failure(file.keepAs(at("export"))));
            fs.closeSync(writing);
            await file.keepAs(at("export"));
        });
        say(read(made));
    """
    renamed, refused, left = await run(body, folder=folder)
    assert ("make a new one" in renamed, "close it first" in refused, left) == (True, True, "retained")
    assert {each.name: each.read_text() for each in folder.iterdir()} == {"log": "head", "export": "retained"}


async def test_i15_rest_of_a_lost_folder_is_not_used(started, cluster):
    body = """await failure(tempDir({ ttlMs: 600000 }, async (work) => {
        say(work.lease.resource);
        await told();
        say(await failure(use(work, () => {})));
    }))"""
    async with started(body) as running:
        cluster.operator.resources.forget(await running.said(), force=True, reason="as if it had been cleaned")
        running.tell()
        assert "is lost" in await running.said()


async def test_i1_keep_as_renames_nothing_under_another_reader(started, cluster, folder):
    """An operator has ended the block's lease, and its next heartbeat is far away."""
    body = """await failure(tempFile({ ttlMs: 600000 }, async (file) => {
        say([file, file.lease.id]);
        await told();
        await file.keepAs(`${given.folder}/result`);
    }))"""
    async with started(body, folder=folder) as running:
        path, lease = await running.said()
        with cluster.client("maker") as truck, truck.use(path) as read:
            cluster.operator.release(lease, reason="a test")
            running.tell()
            await running.rest()
            assert (read.path.exists(), (folder / "result").exists()) == (True, True)


@pytest.mark.long
async def test_keep_as_refuses_and_changes_nothing(run, folder):
    (folder / "taken").mkdir()
    (folder / "link").symlink_to("taken")
    os.mkfifo(folder / "pipe")
    body = """
        const at = (name) => `${given.folder}/${name}`;
        const tried = (call, path, options) => call((thing) => thing.keepAs(path, options)).then(
            () => say("accepted"), (error) => say(error.code ?? error.reason));
        await tempFile((other) => tried(tempFile, other));
        await tempDir((other) => tried(tempFile, `${other}/part`));
        for (const call of [tempDir, tempFile]) await tried(call, at("taken"));
        await tried(tempFile, at("link"));
        await tried((body) => use(at("pipe"), body), at("new"));
        for (const path of ["s3://media/tmp/a", "/proc/a", at("new/"), undefined]) await tried(tempFile, path);
        for (const options of [{ mode: 644 }, () => {}]) await tried(tempFile, at("new"), options);
        await tried((body) => tempFile("s3://media/tmp/", body), at("new"));
        await tried((body) => tempDir((work) => (work.handOver("1h"), body(work))), at("new"));
        await tried((body) => tempFile(async (file) => (await file.lease.release(), body(file))), at("new"));
    """
    said = await run(body, folder=folder)
    assert said == ["TARGET_IN_USE", "TARGET_OVERLAPS", "EEXIST", "EISDIR", "EISDIR", *["INVALID_ARGUMENT"] * 10]
    assert {each.name for each in folder.rglob("*")} == {"taken", "link", "pipe"}


async def test_ticket_ends_only_at_the_programs_word(run, cluster, folder):
    ticket, path = ticket_of_python(cluster, grace=0)
    body = """
        const { ticket, folder } = given;
        const stop = new AbortController();
        say(await failure(tempFile((file) => file.endTicket())));
        await use(ticket, () => "retry later");
        say(await failure(use(ticket, (file) => { file.keepAs("/proc/a"); file.endTicket(); })));
        say(await failure(use(ticket, (file) => Promise.all([file.handOver("31d"), file.endTicket()]))));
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
    *refused, used_before = await run(body, ticket=ticket, folder=folder)
    assert (reasons(refused), used_before) == (["INVALID_ARGUMENT"] * 4, [])
    assert (folder / "result").read_text() == "from Python"
    await until_gone(path)


async def test_i1_take_over_spares_the_ticket_of_unfinished_work(run, cluster):
    ticket, path = ticket_of_python(cluster, grace=0)
    body = """
        await takeOver(given.ticket, (file) => void file.keepAs("/proc/a").catch(() => {}));
        await takeOver(given.ticket, (file) => Promise.allSettled([file.keepAs("/proc/a")]));
        say(await failure(takeOver(given.ticket, (file) => JSON.stringify({ ticket: file.handOver("1ms") }))));
        await takeOver(given.ticket, () => [Promise.reject(7)]);
        await use(given.ticket, () => {});
        say(warnings);
    """
    unawaited, warnings = await run(body, ticket=ticket)
    assert "write `await`" in unawaited
    assert any("stays open" in each for each in warnings)
    assert "garbagetruck/ticket" in cluster.holders(str(path))


async def test_i14_keep_goes_on_when_its_caller_stops_waiting(started, cluster, wire, folder):
    body = """
        const session = await (await connect()).session({ resume: true });
        const [keep, begun] = [{ keepResource: true, timeoutMs: 200 }, []];
        let go;
        const cut = new Promise((resolve) => (go = resolve));
        const block = (name, options, step) => {
            const [path, cleanup] = [`${given.folder}/${name}`, { handler: "file", path: `${given.folder}/${name}` }];
            fs.writeFileSync(path, "");
            const body = async (lease) => (begun.push(name) > 2 && say(0), await cut, step(lease));
            return failure(session.withLease(`made/${path}`, { cleanup, ...options }, body));
        };
        const blocks = [
            block("body", {}, (lease) => lease.release(keep)),
            block("block", keep, () => {}),
            block("raced", {}, (lease) => void lease.release({ keepResource: true })),
        ];
        await told().then(go);
        say(await Promise.all(blocks));
        await told();
        await session.close();
    """
    async with started(body, folder=folder, variables={"GARBAGETRUCK_ENDPOINTS": wire.address}) as running:
        await running.said()
        wire.block(Direction.OUT)
        running.tell()
        assert reasons(await running.said()) == ["OUTCOME_UNKNOWN", "OUTCOME_UNKNOWN", "accepted"]
        wire.cut()
        wire.unblock()
        targets = [garbagetruck.Cleanup("file", path=each) for each in folder.iterdir()]
        await eventually(
            lambda: [each.standing.value for each in cluster.operator.inspect_targets(targets)] == ["kept"] * 3
        )
        running.tell()
        await running.rest()


@pytest.mark.long
async def test_block_whose_keep_is_acknowledged_does_not_fail(started, wire):
    body = """
        const closed = await connect();
        say(await failure(closed.tempFile((file) => Promise.all([file.keep(), closed.close()]))));
        const session = await (await connect()).session({ resume: true });
        say(await failure(session.withLease("made/kept before an outage", { timeoutMs: 500 }, async (lease) => {
            say(await lease.release({ keepResource: true }).then(() => "kept"));
            await told();
        })));
        process.exit();
    """
    async with started(body, variables={"GARBAGETRUCK_ENDPOINTS": wire.address}) as running:
        assert [await running.said(), await running.said()] == ["accepted", "kept"]
        wire.block(Direction.OUT)
        running.tell()
        assert await running.said() == "accepted"


@pytest.mark.long
async def test_only_a_name_that_went_within_its_block_raises_no_alarm(run, cluster, folder):
    """Each case fills more than half of the 50 cleanups that the alarm looks at."""

    async def is_alarmed_after(step):
        body = f"await Promise.all(Array.from({{ length: 30 }}, async (_, n) => {{ {step} }}));"
        await run("const { folder } = given;" + body, folder=folder)
        await eventually(lambda: not any(str(folder) in each.target for each in cluster.operator.resources.list()))
        return bool(cluster.operator.status().cleanup.finds_nothing)

    (folder / "source").touch()
    assert not await is_alarmed_after("""
        await tempFile(folder, { graceMs: 0 }, (file) => fs.renameSync(file.path, `${folder}/renamed${n}`));
        await use(`${folder}/source`, (file) => file.keepAs(`${folder}/copied${n}`));
    """)
    assert await is_alarmed_after("fs.rmSync(await tempFile(folder, { graceMs: 2000 }, (file) => file.path));")


async def test_aborted_hand_over_leaves_no_ticket(run):
    body = """
        const stop = new AbortController();
        await tempFile({ signal: stop.signal, graceMs: 0 }, (file) => {
            const ticket = file.handOver("7d");
            stop.abort(file.path);
            return ticket;
        }).catch(say);
    """
    await until_gone(*await run(body))


KILLED = """
    const { Thread } = (await import("garbagetruck-cluster/bridge.js")).default;
    const handle = await fs.promises.open("/dev/null");
    const steps = [];
    let isCounting = false;
    const step = (name) => isCounting && steps.push(name) === given.kill && process.kill(process.pid, "SIGKILL");
    const watch = (owner, ...names) => names.forEach((name) => {
        const original = owner[name];
        owner[name] = async function (...parameters) {
            step(`before ${name}`);
            const result = await original.apply(this, parameters);
            step(`after ${name}`);
            return result;
        };
    });
    watch(Thread.prototype, "run");
    watch(fs.promises, "writeFile", "mkdir", "chown", "rename");
    watch(Object.getPrototypeOf(handle), "chmod", "sync");
    const { write } = fs;
    fs.write = (...parameters) => (step("before write"), write(...parameters));
    const keep = async (thing) => {
        isCounting = true;
        await thing.keepAs(`${given.at}/result`);
        if (given.ticket) await thing.endTicket();
    };
    const terms = { ttlMs: 1000, graceMs: 0 };
    const fill = (name) => fs.writeFileSync(name, given.content);
    if (given.ticket) await use(given.ticket, terms, keep).catch((error) => error.reason === "GONE" || process.exit(1));
    else if (given.isFolder) await tempDir(given.at, terms, (work) => (fill(`${work}/part`), keep(work)));
    else await tempFile(given.at, terms, (file) => (fill(file.path), keep(file)));
    await handle.close();
    say(steps);
"""
NEW = "new " * 20_000
"""It is copied in two pieces."""


@pytest.mark.long
@pytest.mark.parametrize(
    ("thing", "only"),
    [
        ("ticket", ("before write", "after rename")),
        *(pytest.param(each, (), marks=pytest.mark.long) for each in ("ticket", "file", "folder")),
    ],
)
async def test_i14_killed_keep_as_leaves_the_old_or_the_new(started, run, cluster, folder, thing, only):
    """A message is delivered to a program that is killed, and then twice more."""
    is_folder, turns = thing == "folder", asyncio.Semaphore(3)

    async def attempt(kill):
        (at := folder / str(kill)).mkdir()
        result, given = at / ("result/part" if is_folder else "result"), {"at": at, "isFolder": is_folder}
        if not is_folder:
            result.write_text("old")
        if thing == "ticket":
            with cluster.client("maker") as truck, truck.temp_file(at, grace=0) as made:
                made.path.write_text(NEW)
                given["ticket"] = made.hand_over("1h")
        async with turns, started(KILLED, kill=kill, content=NEW, **given) as running:
            steps = await (running.killed() if kill else running.rest())
            found = result.read_text() if (at / "result").exists() else None
            assert found in (None if is_folder else "old", NEW)
            for _ in range(2 if kill and thing == "ticket" else 0):
                await run(KILLED, **given)
                assert result.read_text() == NEW
        await eventually(lambda: {each.name for each in at.iterdir()} <= {"result"})
        assert found != NEW or (result.read_text(), cluster.is_kept_by_target(at / "result")) == (NEW, True)
        return found if kill else steps[0]

    steps = await attempt(0)
    last = {name: number for number, name in enumerate(steps, 1)}
    kills = [last[each] for each in only] or range(1, len(steps) + 1)
    assert len(set(await asyncio.gather(*map(attempt, kills)))) == 2, "some kills come before the rename, some after"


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
        const calls = [file.keep(), file.handOver("1h"), file.keepAs(`${file}-result`)];
        for (const call of calls.map(failure)) say(await call);
        say(await failure(file.endTicket()));
    })))"""
    async with started(body, "taker", ticket=ticket) as running:
        cluster.operator.release(await running.said(), on_behalf=True, reason="a test")
        assert [each.split()[0] for each in await running.rest()] == ["lost"] * 5
    assert (len(cluster.holders(path)), cluster.is_kept(path)) == (1, False)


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
