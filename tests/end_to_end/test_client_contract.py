"""What every client promises. Each test runs with the Python and the Node.js client; the cluster enforces access."""

import asyncio
import json
import shutil
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

import garbagetruck
from garbagetruck.client import Brake
from garbagetruck.cluster.access.grants import new_token, token_proof
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.client_drivers import Failed, NodeDriver, PythonDriver
from tests.programs import program
from tests.support.silent_proxy import Between, behind
from tests.support.waiting import eventually, until
from tests.unit.client.fake_cluster import Node, nodes, refusal, unavailable
from tests.unit.client.restorable import Cluster

ROOT = Path(__file__).parents[2]
PACKAGE = "node_modules/garbagetruck-cluster"
TOKEN = new_token()
GRANTS = f"""
[tester]
role = "admin"
proofs = ["{token_proof(TOKEN)}", "spiffe://garbagetruck.local/clients/tester"]
namespaces = ["*"]
cleanups = ["*"]
"""
PATIENT = {"timeoutMs": 30_000}
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A user's folder, with the published files of the package and its pinned dependencies."""
    folder, source = tmp_path_factory.mktemp("node"), ROOT / "client/node"
    (folder / PACKAGE).mkdir(parents=True)
    for name in (*json.loads((source / "package.json").read_text())["files"], "package.json", "package-lock.json"):
        shutil.copy(source / name, folder / PACKAGE)
    flags = ("--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier")
    subprocess.run([program("npm"), "ci", *flags], cwd=folder / PACKAGE, check=True)
    return folder


@pytest.fixture(scope="module")
def closed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("closed")
    (folder / "grants.toml").write_text(GRANTS)
    data = folder / "data"
    command = [Path(sys.executable).with_name("garbagetruck"), "up", "--nodes=1", f"--base-port={free_base_port(1)}"]
    flags = [
        f"--data-dir={data}",
        f"--grants={folder}/grants.toml",
        "--tls",
        "--tls-client=tester",
        "--tls-client=stranger",
    ]
    with subprocess.Popen([*command, *flags], stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout.readline().startswith("ready")
            (node,) = json.loads((data / "cluster.json").read_text())["nodes"]
            with garbagetruck.connect_sync(node["api"], token=TOKEN, timeout=30) as operator:
                operator.namespaces.set(brake=Brake(enabled=False))
                until(lambda: operator.status().feature_level == LEVEL_NEWEST)
                yield SimpleNamespace(**node, data=data, operator=operator, tls={"authority": data / "tls/api-ca.pem"})
        finally:
            up.terminate()


@pytest.fixture(params=["python", "node"])
async def driver(request):
    if request.param == "python":
        python = PythonDriver()
        yield python
        await python("disconnect")
        return
    script = shutil.copy(Path(__file__).with_name("client_driver.js"), request.getfixturevalue("project"))
    process = await asyncio.create_subprocess_exec(
        program("node"), script, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        yield NodeDriver(process)
        await NodeDriver(process)("disconnect")
        process.stdin.close()
        await asyncio.wait_for(process.communicate(), 30)
        assert process.returncode == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.fixture
async def client(driver, closed, closed_port):
    """One of its endpoints is dead."""
    await driver("connect", f"127.0.0.1:{closed_port},{closed.api_tls}", token=TOKEN, tls=closed.tls, **PATIENT)
    return driver


def names(count):
    return [uuid.uuid4().hex for _ in range(count)]


def file_cleanup(closed, name):
    (closed.data / "files" / name).touch()
    return {"handler": "file", "path": name}


def certificate_of(closed, name):
    files = {"certificate": closed.data / f"tls/client-{name}.pem", "key": closed.data / f"tls/client-{name}.key"}
    return closed.tls | files


async def until_heartbeat(client):
    """Wait until the session's deadline has moved by more than rounding explains."""
    until_s = (await client("show", "session"))["remainingMs"] / 1_000 + time.monotonic() + 0.1

    async def moved():
        now_s, session = time.monotonic(), await client("show", "session")
        assert not session["lost"]
        return now_s + session["remainingMs"] / 1_000 > until_s

    await eventually(moved)


async def test_what_is_released_is_cleaned_and_what_is_kept_stays(client, closed):
    lone, second, kept, failed, left = made = names(5)
    cleanups = {name: file_cleanup(closed, name) for name in made}
    asked = {"cleanup": [cleanups[lone], cleanups[second]], "graceMs": HOUR_MS, "labels": {"größe": "1"}}
    lease = await client("acquire", lone, ttlMs=HOUR_MS, requestId=lone, **asked)
    assert (await client("acquire", lone, ttlMs=HOUR_MS, requestId=lone, **asked))["id"] == lease["id"]
    known = closed.operator.get_lease(lease["id"])
    assert (known.fencing_token, known.labels) == (lease["fencingToken"], {"größe": "1"})
    assert 0 < await client("renew", lone) < HOUR_MS
    with pytest.raises(Failed, match="refused RESOURCE_IN_USE"):
        await client("now", lone)
    await client("release", lone)

    assert (await client("open", HOUR_MS))["holder"].startswith("tester-")
    for name in (kept, failed):
        await client("hold", name, name == failed, cleanup=cleanups[name], graceMs=HOUR_MS, keepResource=True)
    await client("acquire", left, cleanup=cleanups[left], graceMs=HOUR_MS)
    with pytest.raises(Failed, match="refused RESOURCE_NOT_FOUND"):
        await client("acquire", kept, existing=True)
    await client("close")
    assert not (await client("show", left))["lost"]
    await eventually(lambda: closed.operator.resources.get(left).state == "orphaned")
    for name in (lone, failed, left):
        await client("now", name)
    await eventually(lambda: [name for name in made if (closed.data / "files" / name).exists()] == [kept])


async def test_i1_a_heartbeat_reports_a_lease_that_an_operator_ended(client, closed):
    ended, other = names(2)
    await client("open", 12_000)
    await client("acquire", other)
    closed.operator.release((await client("acquire", ended))["id"], on_behalf=True)
    assert "released" in await client("loss", ended)
    assert not (await client("show", other))["lost"]


async def test_i11_an_error_says_whether_the_call_may_have_been_applied(driver, closed, closed_port):
    await driver("connect", f"127.0.0.1:{closed_port}")
    with pytest.raises(Failed, match=r"^unavailable .*cannot connect.*is the cluster up"):
        await driver("acquire", "a", ttlMs=HOUR_MS, timeoutMs=100)
    async with behind([Node(closed.api)]) as (way,):
        await driver("connect", way.address, token=TOKEN, **PATIENT)
        with pytest.raises(Failed, match=r"^refused INVALID_ARGUMENT.*ttl"):
            await driver("acquire", "a", ttlMs=1)
        with pytest.raises(Failed, match=r"^refused .*labels.*strings"):
            await driver("acquire", "a", ttlMs=HOUR_MS, labels={"size": 1})
        way.forget()
        with pytest.raises(Failed, match=r"^outcome-unknown"):
            await driver("acquire", "a", ttlMs=HOUR_MS, timeoutMs=100)
        await driver("acquire", "a", ttlMs=HOUR_MS)
        await driver("disconnect")


@pytest.mark.long
async def test_a_node_needs_a_certificate_of_the_authority_for_the_address_that_was_called(driver, closed):
    async with Between(Node(closed.api_tls)).running("127.0.0.2") as alias:
        for address, tls in (
            (alias.address, closed.tls),
            (closed.api_tls, {"authority": certificate_of(closed, "stranger")["certificate"]}),
        ):
            await driver("connect", address, token=TOKEN, tls=tls, timeoutMs=2_000)
            with pytest.raises(Failed, match=r"^unavailable .*cannot connect.*(?i:verif|match)"):
                await driver("open", HOUR_MS)


async def test_i11_a_retry_that_one_node_refuses_by_itself_leaves_the_outcome_unknown(driver):
    async with nodes(1) as (node,):
        await driver("connect", node.address, **PATIENT)
        for code, reason in (("RESOURCE_EXHAUSTED", "MEMORY_LOW"), ("INVALID_ARGUMENT", "UNKNOWN_HANDLER")):
            node.answer("Acquire", unavailable("OUTCOME_UNKNOWN"), refusal(grpc.StatusCode[code], reason))
            for kind in ("outcome-unknown", "refused"):
                with pytest.raises(Failed, match=rf"^{kind} .*{reason}"):
                    await driver("acquire", "a", ttlMs=HOUR_MS)
        await driver("disconnect")


async def test_a_replaced_certificate_counts_from_the_next_call(driver, closed, tmp_path):
    files = {name: shutil.copy(path, tmp_path / name) for name, path in certificate_of(closed, "stranger").items()}
    await driver("connect", closed.api_certificates, tls=files, **PATIENT)
    with pytest.raises(Failed, match="refused UNAUTHENTICATED"):
        await driver("acquire", "a", ttlMs=HOUR_MS)
    for name, path in certificate_of(closed, "tester").items():
        shutil.copy(path, files[name])
    await asyncio.sleep(1.01)  # the files are read at most once a second
    assert (await driver("acquire", "a", ttlMs=HOUR_MS))["holder"].startswith("tester-")


async def test_i9_leases_follow_their_session_into_a_restored_cluster(driver):
    """A scripted node, because a real restore cannot be told what to lose."""
    cluster = Cluster(ttl_ms=HOUR_MS)
    async with nodes(1) as (node,):
        cluster.serve(node)
        await driver("connect", node.address, **PATIENT)
        await driver("open", HOUR_MS)
        before = await driver("acquire", "held", cleanup={"handler": "file", "path": "held"})
        for name in ("cleaned", "released"):
            await driver("acquire", name)
        cluster.restore()
        cluster.cleaned.add("cleaned")
        await driver("release", "released")
        assert (list(cluster.leases.values()), cluster.released) == (["held"], ["released"])
        assert [each.cleanup.handler for each in cluster.acquired if each.resource == "held"] == ["file", "file"]
        assert (await driver("show", "held"))["fencingToken"] > before["fencingToken"]
        assert "was cleaned" in await driver("loss", "cleaned")
        await driver("disconnect")


@pytest.mark.long
async def test_i1_a_blocked_program_keeps_its_session_and_a_closed_session_takes_its_leases(client, closed):
    session = await client("open", 4_000)
    await client("acquire", "a")
    await client("acquire", "lone", ttlMs=1_000)
    assert not (await client("block", 5_000))["lost"]
    assert "no renewal was acknowledged" in await client("loss", "lone")
    closed.operator.sessions.close(session["id"])
    assert "its session is lost" in await client("loss", "a")


@pytest.mark.long
async def test_i12_a_refused_heartbeat_is_repeated_until_the_token_is_right_or_the_ttl_is_over(
    driver, closed, tmp_path
):
    def refusals():
        access = closed.operator.status().nodes[0].access
        return sum(each.count for each in access.refusals if each.method == "SessionService.RenewSession")

    file, before = tmp_path / "token", refusals()
    file.write_text(f"{TOKEN}\n")
    await driver("connect", closed.api_tls, tokenFile=file, tls=closed.tls, **PATIENT)
    await driver("open", 9_000)
    file.write_text(new_token())
    await eventually(lambda: refusals() > before + 1)
    file.write_text(TOKEN)
    await until_heartbeat(driver)
    file.write_text(new_token())
    assert "no renewal was acknowledged" in await driver("loss", "session")


@pytest.mark.long
async def test_i1_a_session_outlives_the_leader(driver, shared):
    await driver("connect", shared.endpoints, **PATIENT)
    await driver("open", 15_000)
    await driver("acquire", "outlives-the-leader")
    shared.signal(await shared.leader(), signal.SIGKILL)
    await until_heartbeat(driver)
    await driver("release", "outlives-the-leader")


@pytest.mark.long
def test_the_javascript_example_runs_with_tls_and_a_token(project, closed, tmp_path):
    (tmp_path / "token").write_text(TOKEN)
    script = shutil.copy(ROOT / "examples/node/lease.js", project)
    flags = ["--token-file", tmp_path / "token", "--tls-authority", closed.tls["authority"]]
    ran = subprocess.run([program("node"), script, closed.api_tls, *flags], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert ran.stdout.endswith("released\n")


def test_the_node_clients_messages_are_those_of_the_api(project):
    script = shutil.copy(ROOT / "client/node/generate.js", project / PACKAGE)
    is_fresh = (
        subprocess.check_output([program("node"), script, ROOT / "proto"])
        == (project / PACKAGE / "api.json").read_bytes()
    )
    assert is_fresh, "run `npm ci && npm run generate` in client/node"
