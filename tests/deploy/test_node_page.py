"""docs/guides/node.md works to the letter, with dependencies from npm."""

import json
import re
import shutil
import sys

import pytest

import garbagetruck
from garbagetruck.client import ResourceState
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.pages import blocks
from tests.deploy.files import run
from tests.deploy.npm import install_example, shell
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE = "docs/guides/node.md"
PACK, INSTALL = blocks(PAGE)[0].commands
LOADS = """node -e 'require("garbagetruck-cluster").connect("127.0.0.1:1").then((truck) => truck.close())'"""
CONNECT = 'import { connect } from "garbagetruck-cluster";\nconst truck = await connect();\n'
TYPESCRIPT = "typescript@7.1.2 @types/node@26.6.13"
TEMPORARY = """
    import { tempDir, tempFile, use } from "garbagetruck-cluster";
    const ticket: string = await tempFile("s3://media/tmp/", { suffix: ".jpg" }, (upload) => upload.handOver("7d"));
    const key: string = await use(Buffer.from(ticket), { ttlMs: 1000 }, async (upload) => upload.key);
    await tempDir({ mode: 0o750 }, (work) => use(work, (again) => again.lease?.signal.aborted));
    await truck.tempFile({ suffix: null }, (report) => report.keep());
    await use(Buffer.from(ticket), (file) => file.keepAs("a", { mode: 0o640 }).then(() => file.endTicket()));
    // @ts-expect-error: a block needs a body
    await tempDir();
"""


def program_under(heading, skipped=0):
    _, below = re.split(rf"(?m)^#+ {heading}$", (ROOT / PAGE).read_text())
    return re.findall(r"(?ms)^```js\n(.*?)^```", below)[skipped]


def new_project(folder):
    folder.mkdir()
    shell("npm init --yes", cwd=folder)
    return folder


def times_in(folder):
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


@pytest.mark.parametrize("source", ["wheel", "checkout"])
def test_install_works_without_its_source(tmp_path, source):
    project, site = new_project(tmp_path / "project"), tmp_path / "a site"
    if source == "wheel":
        run(sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={tmp_path}", cwd=ROOT)
        run(sys.executable, "-m", "pip", "install", "--no-deps", "--no-index", "-t", site, *tmp_path.glob("*.whl"))
        client, pack = site / "garbagetruck/client/node", PACK
    else:
        client = shutil.copytree(ROOT / "client/node", site / "client/node", ignore=lambda *_: ["node_modules"])
        pack = f"npm pack '{client}'"
    for release in ("first", "second"):  # the second has other content under the same version
        with (client / "index.js").open("a") as index:
            index.write(f"module.exports.release = '{release}';\n")
        before = times_in(client)
        shell(pack, INSTALL, LOADS, cwd=project, PATH=site / "bin", PYTHONPATH=str(site))
        assert times_in(client) == before, "the folder may be read-only"
    shutil.rmtree(site)
    clone = shutil.copytree(project, tmp_path / "clone", ignore=lambda *_: ["node_modules"])
    shutil.rmtree(project)
    release = """node -p 'require("garbagetruck-cluster").release'"""
    assert shell("npm ci", LOADS, "npm install", LOADS, release, cwd=clone).endswith("second\n")
    assert str(tmp_path) not in (clone / "package-lock.json").read_text()


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = new_project(tmp_path_factory.mktemp("page") / "project")
    shell(PACK, INSTALL, cwd=folder)
    return folder


@pytest.fixture(scope="module")
def cluster(project):
    with LocalCluster(project / "garbagetruck-data", nodes=1) as local:
        yield local


@pytest.fixture
def node(project, cluster):
    def output_of(text):
        (project / "draft.mjs").write_text(text)
        return shell("node draft.mjs", cwd=project, GARBAGETRUCK_ENDPOINTS=cluster.endpoints)

    return output_of


def test_the_programs_of_the_page_run(node, cluster, project):
    node(program_under("The Node.js client"))
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        until(lambda: [each.outcome for each in truck.cleanups.list(states=[ResourceState.CLEANED])] == ["deleted"])
    imports = 'import { writeFile } from "node:fs/promises";\nimport { tempFile, use } from "garbagetruck-cluster";\n'
    node(f'{imports}const picture = "new";\n{program_under("The Node.js client", skipped=1)}')
    assert (project / "avatars/7.jpg").read_text() == "new"
    (avatar := project / "garbagetruck-data/files/avatars/7.jpg").parent.mkdir()
    avatar.write_text("old")
    erasing = 'import { erase } from "garbagetruck-cluster";\nprocess.chdir("garbagetruck-data/files");\n'
    assert (node(erasing + program_under("Erase")), avatar.exists()) == ("", False)
    node(CONNECT + program_under("Leases"))
    assert node(CONNECT + program_under("Get, explain and list")).splitlines()[0].endswith(" true")
    assert node(CONNECT + program_under("Watch")) == "report already_gone\n"
    redis = """
        const redis = { del: (key) => (console.log(key), process.kill(process.pid, "SIGTERM")) };
        await truck.acquire("cart", { ttlMs: 1000, cleanup: { handler: "worker", path: "cart:42" } });
    """
    assert node(CONNECT + redis + program_under("Workers")) == "cart:42\n"


def test_documented_test_passes_without_leftovers(project):
    (project / "upload.test.mjs").write_text(program_under("Testing your application"))
    assert re.search(r"\bpass 1\n", shell("node --test", cwd=project))
    assert not list(project.glob("test-cluster-*"))


def test_the_example_is_installed_as_its_comment_says(cluster, tmp_path):
    folder = install_example("examples/node", "lease.js", tmp_path)
    output = shell("npm ci", "node lease.js", cwd=folder, GARBAGETRUCK_ENDPOINTS=cluster.endpoints)
    assert output.endswith(".txt: from Node.js\n")


def test_typescript_types_match_records_and_page(node, project):
    """TypeScript refuses a literal that lacks a field, or has one too many."""
    reading = """
        const session = await truck.session();
        const cleanups = (name) => ["a", "b"].map((each) => ({ handler: "file", path: `${name}-${each}` }));
        const lease = await session.acquire("live", { cleanup: cleanups("live"), labels: { a: "b" } });
        await truck.release(await session.acquire("orphan", { cleanup: cleanups("orphan"), graceMs: 3600000 }));
        await truck.acquire("erased", { ttlMs: 86400000, cleanup: cleanups("erased") });
        const first = async (list) => (await list.next()).value;
        console.log(JSON.stringify({
            Erasure: await truck.erase("erased", { reason: "a test" }),
            LeaseRecord: await truck.getLease(lease),
            ResourceRecord: await truck.getResource("live"),
            Story: await truck.explain("orphan"),
            CleanupRecord: await first(truck.listCleanups({ states: ["orphaned"] })),
            SessionRecord: await first(truck.listSessions()),
            HolderRecord: await first(truck.listHolders()),
            EventRecord: await first(truck.listEvents()),
            NamespaceRecord: await first(truck.listNamespaces()),
        }));
        await truck.close();
    """
    literals = {name: json.dumps(record) for name, record in json.loads(node(CONNECT + reading)).items()}
    messages = {
        name: each
        for _, types in json.loads((ROOT / "client/node/api.json").read_text())
        for name, each in types.items()
    }
    for enum in ("EventType", "ResourceState", "LeaseState", "SessionState", "CleanupOutcome"):
        unspecified, *names = messages[enum]["values"]
        prefix = unspecified.removesuffix("UNSPECIFIED")
        literals[f"{enum}[]"] = json.dumps([each.removeprefix(prefix).lower() for each in names])
    lines = [f"{{ const each: client.{name} = {literal}; }}" for name, literal in literals.items()]
    programs = map(program_under, ("Leases", "Watch"))
    text = "\n".join((CONNECT, 'import type * as client from "garbagetruck-cluster";', *lines, *programs))
    text += TEMPORARY
    (project / "typed.mts").write_text(text + program_under("Get, explain and list"))
    check = "node_modules/.bin/tsc --strict --noEmit --module nodenext --target esnext typed.mts"
    shell(f"npm install --save-dev {TYPESCRIPT}", check, cwd=project)
