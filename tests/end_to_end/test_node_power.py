"""The power fails just after a call of the Node.js client has made something permanent, or has handed it over."""

import os
from uuid import uuid4

import pytest

from tests.end_to_end.node_scripts import start_script
from tests.integration.temporary.support import node_of
from tests.programs import program
from tests.support.power import Disk
from tests.support.waiting import until

SETUP = """
    const truck = await connect(undefined, { timeoutMs: 30000 });
    const session = await truck.session();
    const KEEP = { keepResource: true };
    let folder, path, cleanup;
    const goTo = (name) => {
        folder = `${given.folder}/${name}`;
        path = `${folder}/new/result`;
        cleanup = { handler: "disk", path };
    };
    goTo("first");
    const write = (file) => {
        fs.mkdirSync(`${file}`.replace(/[^/]*$/, ""), { recursive: true });
        fs.writeFileSync(`${file}`, "content");
        return `${file}`;
    };
    const inFile = (step) => truck.tempFile(folder, async (file) => (write(file), await step(file), file));
    const inTree = (step) => truck.tempDir(folder, async (work) => {
        const file = write(`${work}/a/b/c`);
        await step(work);
        return file;
    });
    const written = async (acquiring) => [await acquiring, write(path)][0];
    const lone = (options) => written(truck.acquire(path, { ttlMs: 60000, cleanup, ...options }));
    const asPlace = async () => {
        const { prototype } = (await import("garbagetruck-cluster/leasing.js")).default.Leasing;
        const { call } = prototype;
        prototype.call = async function (...sent) {
            return { ...(await call.apply(this, sent)), isHeldByRows: true };
        };
    };
"""
CALLS = {
    "keep": "inFile((file) => file.keep())",
    "keep of a tree": "inTree((work) => work.keep())",
    "keep of a large tree": "inTree((work) => ([...Array(150).keys()].map((n) => write(`${work}/${n}`)), work.keep()))",
    "keep without await": "inFile((file) => void file.keep())",
    "second keep": "inTree((work) => work.keep().then(() => (fs.rmSync(`${work}/a/b/c`), write(`${work}/a/b/c`)))"
    ".then(() => work.keep()))",
    "keep of an open file": "inFile((file) => (fs.openSync(file.path), file.keep()))",
    "keep of an untracked file": "truck.use(write(path), (file) => file.keep()).then(() => path)",
    "keep of two cleanups": "lone({ cleanup: [cleanup, { ...cleanup, path: `${path}.json` }] })"
    ".then(() => truck.use(path, (file) => [write(`${path}.json`), file.keep()][0]))",
    "handOver": "inFile((file) => file.handOver('1h'))",
    "handOver of a tree": "inTree((work) => work.handOver('1h'))",
    "keepAs": "inFile((file) => file.keepAs(path)).then(() => path)",
    "keepAs of a tree": "inTree((work) => work.keepAs(path)).then(() => `${path}/a/b/c`)",
    "withLease": "session.withLease(path, { cleanup, ...KEEP }, () => write(path))",
    "release": "written(session.acquire(path, { cleanup })).then((lease) => lease.release(KEEP)).then(() => path)",
    "release by id": "lone().then(({ id }) => truck.release(id, KEEP)).then(() => path)",
    "file for a row": "asPlace().then(() => inFile(() => {}))",
}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A disk that is a node's root, and the variables that lead to that node."""
    folder = tmp_path_factory.mktemp("power").resolve()
    with Disk.mounted(folder) as disk, pytest.MonkeyPatch.context() as patch:
        patch.setenv("GARBAGETRUCK_TOKEN", "")
        with node_of(folder, patch, f'[handlers.disk]\nkind = "file"\nroots = ["{disk.path}"]\ndirectories = true'):
            yield disk, dict(os.environ)


def test_i21_power_cut_loses_nothing(node_project, site):
    """The control is a file that nobody syncs. It is repeated, because another test may sync all disks."""
    disk, variables = site
    body = """
        const { createInterface } = await import("node:readline");
        for await (const line of createInterface(process.stdin)) {
            const [name, call] = JSON.parse(line);
            goTo(name);
            say(await eval(call));
        }
    """
    with start_script(node_project, SETUP + body, {"folder": disk.path}, variables) as running:

        def survives(name, call):
            running.tell([name, call])
            return disk.read_after_power_cut(running.said()) == b"content"

        until(lambda: not survives(str(uuid4()), "write(path)"))
        assert [name for name, call in CALLS.items() if not survives(name, call)] == []


def test_i21_keep_through_another_path_syncs_the_machine(node_project, site, tmp_path):
    """As in a container, the program sees the root at another path than the node."""
    disk, variables = site
    shell = f'mount --bind {disk.path} {tmp_path}; umount {disk.path}; exec "$@"'
    under = (program("unshare"), "--mount", "--propagation", "private", "sh", "-ec", shell, "-")
    call = (
        "session.withLease('a', { cleanup: { ...cleanup, path: 'seen/first/new/result' }, ...KEEP }, () => write(path))"
    )
    body = f"{SETUP} await {call}; await truck.close();"
    with start_script(node_project, body, {"folder": tmp_path / "seen"}, variables, under) as running:
        running.rest()
    assert disk.read_after_power_cut(disk.path / "seen/first/new/result") == b"content"


def test_i21_failed_sync_keeps_nothing(node_project, site, tmp_path):
    """Node.js runs a preloaded script on every thread."""
    disk, variables = site
    (preloaded := tmp_path / "failing.cjs").write_text("""
        const fs = require("node:fs/promises"), { open } = fs;
        const sync = () => Promise.reject(Object.assign(new Error("EIO"), { code: "EIO", syscall: "fsync" }));
        fs.open = async (...given) => Object.assign(await open(...given), { sync });
    """)
    body = """
        const steps = [(file) => file.keep(), (file) => file.handOver("1h"), (file) => file.lease.release(KEEP)];
        for (const step of steps) await inFile(step).catch((error) => say(error.code));
        await truck.close();
    """
    folder, failing = disk.path / "failing", variables | {"NODE_OPTIONS": f"--require {preloaded}"}
    with start_script(node_project, SETUP + body, {"folder": folder}, failing) as running:
        assert running.rest() == ["EIO"] * 3
    until(lambda: not list(folder.glob("*/gt0*")))


@pytest.mark.long
def test_sync_spares_the_locks_of_a_database(node_project, site):
    disk, variables = site
    body = """
        const { DatabaseSync } = await import("node:sqlite");
        await inTree(async (work) => {
            new DatabaseSync(`${work}/database`).exec("CREATE TABLE t (a); BEGIN EXCLUSIVE");
            await work.keep();
            say(fs.readFileSync("/proc/locks", "utf8").includes(` ${process.pid} `));
        });
        await truck.close();
    """
    with start_script(node_project, SETUP + body, {"folder": disk.path / "locks"}, variables) as running:
        assert running.rest() == [True]
