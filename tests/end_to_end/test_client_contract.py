"""What every client promises. The tests run with the Python and the Node.js client; the cluster enforces access."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import uuid
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
import tomlkit

import garbagetruck
from garbagetruck.base.addresses import split_address
from garbagetruck.base.files import replace_file
from garbagetruck.base.hosts import HOST_FILE, fingerprint_root_folder
from garbagetruck.chaos.processes.proxy import Direction, Wire
from garbagetruck.client import Brake, CleanupSettings
from garbagetruck.client.errors import ResourceNotFound
from garbagetruck.cluster.access.grants import new_token, token_proof
from garbagetruck.v1 import event_pb2, lease_pb2, worker_pb2
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.client_drivers import Failed, ProcessDriver, plain
from tests.programs import program
from tests.support.silent_proxy import Between, behind
from tests.support.waiting import eventually, until
from tests.unit.client.fake_cluster import Node, acquired, hang, nodes, refusal, unavailable
from tests.unit.client.restorable import Cluster

ROOT = Path(__file__).parents[2]
PACKAGE = "node_modules/garbagetruck-cluster"
TOKEN, WORKER_TOKEN = new_token(), new_token()
HANDLERS = {
    f"{purpose}-{language}": {"kind": "worker", **options}
    for language in ("python", "node")
    for purpose, options in {
        "plain": {},
        "failing": {"attempts": 1},
        "observing": {"attempts": 1},
        "brief": {"attempts": 1, "attempt_timeout": "2s"},
        "hosted": {"per_host": True},
    }.items()
}
GRANTS = f"""
[tester]
role = "admin"
proofs = ["{token_proof(TOKEN)}", "spiffe://garbagetruck.local/clients/tester"]
namespaces = ["*"]
cleanups = ["*"]

[janitor]
role = "worker"
proofs = ["{token_proof(WORKER_TOKEN)}"]
namespaces = ["*"]
handlers = {json.dumps(list(HANDLERS))}
"""
PATIENT = {"timeoutMs": 30_000}
HOUR_MS = 3_600_000
ONLY_NODE = pytest.mark.parametrize("driver", ["node"], indirect=True)
"""For a rule that takes time, and that tests/unit/client checks for Python."""


@pytest.fixture(scope="module")
def closed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("closed")
    (folder / "grants.toml").write_text(GRANTS)
    (folder / "handlers.toml").write_text(tomlkit.dumps({"handlers": HANDLERS}))
    data = folder / "data"
    command = [Path(sys.executable).with_name("garbagetruck"), "up", "--nodes=1", f"--base-port={free_base_port(1)}"]
    flags = [
        f"--data-dir={data}",
        f"--grants={folder}/grants.toml",
        f"--handlers={folder}/handlers.toml",
        "--tls",
        "--tls-client=tester",
        "--tls-client=stranger",
    ]
    with subprocess.Popen([*command, *flags], stdout=subprocess.PIPE, text=True) as up:
        try:
            assert up.stdout.readline().startswith("ready")
            (node,) = json.loads((data / "cluster.json").read_text())["nodes"]
            with garbagetruck.connect_sync(node["api"], token=TOKEN, timeout=30) as operator:
                operator.namespaces.set(brake=Brake(enabled=False), cleanup=CleanupSettings(grace_ms_min=0))
                operator.cleanups.set_fleet_brake(enabled=False)
                yield SimpleNamespace(**node, data=data, operator=operator, tls={"authority": data / "tls/api-ca.pem"})
        finally:
            up.terminate()


@pytest.fixture
async def client(driver, closed, closed_port):
    """One of its endpoints is dead."""
    await driver("connect", f"127.0.0.1:{closed_port},{closed.api_tls}", token=TOKEN, tls=closed.tls, **PATIENT)
    return driver


@pytest.fixture
async def wire(driver, closed):
    """The driver's only way to the cluster, which a test can block."""
    way = Wire(split_address(closed.api))
    await way.open("127.0.0.1", 0)
    try:
        await driver("connect", way.address, token=TOKEN, **PATIENT)
        yield way
        way.unblock()
        await driver("disconnect")
    finally:
        await way.close()


@pytest.fixture
async def node(driver):
    """A scripted node, to which the driver is connected."""
    async with nodes(1) as (scripted,):
        await driver("connect", scripted.address, **PATIENT)
        yield scripted
        await driver("disconnect")


def names(count):
    return [uuid.uuid4().hex for _ in range(count)]


def file_cleanup(closed, name):
    (closed.data / "files" / name).touch()
    return {"handler": "file", "path": name}


async def begin_job(client, closed, name, **options):
    """Enter a block that keeps on success, and write its file only then. A file from before would be kept at once."""
    options = {"keepResource": True} | options
    lease = await client.enter(name, cleanup={"handler": "file", "path": name}, **options)
    (closed.data / "files" / name).touch()
    return lease


def exists(closed, name):
    return (closed.data / "files" / name).exists()


def state_of(closed, name):
    """None if the cluster does not track the name."""
    try:
        return closed.operator.resources.get(name).state
    except ResourceNotFound:
        return None


def wait_ms(closed, name):
    """How long the cleanup of an orphan waits."""
    resource = closed.operator.resources.get(name)
    assert resource.state == "orphaned"
    return resource.due_ms - resource.orphaned_ms


async def until_state(closed, name, state):
    await eventually(lambda: state_of(closed, name) == state)


async def until_shown(client, name, field, *, value=True):
    async def is_shown():
        return (await client("show", name))[field] == value

    await eventually(is_shown)


async def cut_off_until_expiry(wire, closed, session):
    wire.block(*Direction)
    wire.cut()  # or the node would renew the session until its ping on the stream times out
    await eventually(lambda: closed.operator.sessions.get(session["id"]).state == "expired")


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


async def test_release_deletes_file_unless_kept(client, closed):
    lone, second, kept, failed, left = made = names(5)
    cleanups = {name: file_cleanup(closed, name) for name in (lone, second, left)}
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
        await begin_job(client, closed, name, graceMs=HOUR_MS)
        await client.leave(name, "failed" if name == failed else "completed")
    await client("acquire", left, cleanup=cleanups[left], graceMs=HOUR_MS)
    with pytest.raises(Failed, match="refused RESOURCE_NOT_FOUND"):
        await client("acquire", second, existing=True)
    await client("close")
    assert not (await client("show", left))["lost"]
    await eventually(lambda: closed.operator.resources.get(left).state == "orphaned")
    for name in (lone, failed, left):
        await client("now", name)
    await eventually(lambda: [name for name in made if (closed.data / "files" / name).exists()] == [kept])


async def test_i1_heartbeat_reports_revoked_lease(client, closed):
    ended, other = names(2)
    await client("open", 6_000)
    await client("acquire", other)
    closed.operator.release((await client("acquire", ended))["id"], on_behalf=True)
    assert "released" in await client("loss", ended)
    assert not (await client("show", other))["lost"]


async def test_i11_error_says_if_outcome_is_unknown(driver, closed, closed_port):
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
async def test_node_certificate_must_match_ca_and_host(driver, closed):
    async with Between(Node(closed.api_tls)).running("127.0.0.2") as alias:
        for address, tls in (
            (alias.address, closed.tls),
            (closed.api_tls, {"authority": certificate_of(closed, "stranger")["certificate"]}),
        ):
            await driver("connect", address, token=TOKEN, tls=tls, timeoutMs=2_000)
            with pytest.raises(Failed, match=r"^unavailable .*cannot connect.*(?i:verif|match|issuer)"):
                await driver("open", HOUR_MS)


async def test_i11_refused_retry_leaves_outcome_unknown(driver, node):
    for code, reason in (("RESOURCE_EXHAUSTED", "MEMORY_LOW"), ("INVALID_ARGUMENT", "UNKNOWN_HANDLER")):
        node.answer("Acquire", unavailable("OUTCOME_UNKNOWN"), refusal(grpc.StatusCode[code], reason))
        for kind in ("outcome-unknown", "refused"):
            with pytest.raises(Failed, match=rf"^{kind} .*{reason}"):
                await driver("acquire", "a", ttlMs=HOUR_MS)


@pytest.mark.long
async def test_replaced_certificate_is_reloaded(driver, closed, tmp_path):
    files = {name: shutil.copy(path, tmp_path / name) for name, path in certificate_of(closed, "stranger").items()}
    await driver("connect", closed.api_certificates, tls=files, **PATIENT)
    with pytest.raises(Failed, match="refused UNAUTHENTICATED"):
        await driver("acquire", "a", ttlMs=HOUR_MS)
    for name, path in certificate_of(closed, "tester").items():
        shutil.copy(path, files[name])
    await asyncio.sleep(1.01)  # the files are read at most once a second
    assert (await driver("acquire", "a", ttlMs=HOUR_MS))["holder"].startswith("tester-")


async def test_i9_session_reacquires_leases_after_restore(driver, node):
    """A scripted node, because a real restore cannot be told what to lose."""
    cluster = Cluster(ttl_ms=HOUR_MS)
    cluster.serve(node)
    await driver("open", HOUR_MS, resume=False)
    before = await driver("acquire", "held", cleanup={"handler": "file", "path": "held"}, unkeep=True)
    for name in ("cleaned", "released"):
        await driver("acquire", name)
    cluster.restore()
    cluster.cleaned.add("cleaned")
    await driver("release", "released")
    assert (list(cluster.leases.values()), cluster.released) == (["held"], ["released"])
    assert [each.cleanup.handler for each in cluster.acquired if each.resource == "held"] == ["file", "file"]
    sent = [*node.requests("Acquire"), *(item for each in node.requests("BatchAcquire") for item in each.items)]
    assert [each.unkeep for each in sent if each.resource == "held"] == [True, False]
    assert (await driver("show", "held"))["fencingToken"] > before["fencingToken"]
    assert "was cleaned" in await driver("loss", "cleaned")


@pytest.mark.long
@ONLY_NODE
async def test_i1_session_survives_blocking_not_close(client, closed):
    session = await client("open", 4_000, resume=False)
    await client("acquire", "a")
    await client("acquire", "lone", ttlMs=1_000)
    assert not (await client("block", 5_000))["lost"]
    assert "before a renewal was acknowledged" in await client("loss", "lone")
    closed.operator.sessions.close(session["id"])
    assert "its session is lost" in await client("loss", "a")


@pytest.mark.long
@ONLY_NODE
async def test_i12_refused_heartbeat_retries_until_ttl(driver, closed, tmp_path):
    def refusals():
        access = closed.operator.status().nodes[0].access
        return sum(each.count for each in access.refusals if each.method == "SessionService.RenewSession")

    file, before = tmp_path / "token", refusals()
    file.write_text(f"{TOKEN}\n")
    await driver("connect", closed.api_tls, tokenFile=file, tls=closed.tls, **PATIENT)
    await driver("open", 9_000, resume=False)
    file.write_text(new_token())
    await eventually(lambda: refusals() > before + 1)
    file.write_text(TOKEN)
    await until_heartbeat(driver)
    file.write_text(new_token())
    assert "before a renewal was acknowledged" in await driver("loss", "session")


# -- Keeps -------------------------------------------------------------------------------------------------------------


async def test_i14_shared_file_stays_until_unkeep_all(client, closed):
    first, second = names(2)
    cleanup = file_cleanup(closed, first)
    await client("open", HOUR_MS)
    for name in first, second:
        await client.job(name, cleanup=cleanup, keepResource=True)
    with pytest.raises(Failed, match="refused KEPT_BY_OTHERS"):
        await client("acquire", first, cleanup=cleanup, unkeep=True)
    with pytest.raises(Failed, match=r"^refused .*unkeep"):
        await client("acquire", first, cleanup=cleanup, unkeep="every")
    await client.job(first, cleanup=cleanup, unkeep="all")
    await eventually(lambda: not exists(closed, first))
    assert not (await client("explain", second))["kept"]


async def test_i14_kept_file_stays_until_unkeep(client, closed):
    upload, duplicate, row = names(3)
    cleanup = {"handler": "file", "path": upload}
    await client("open", HOUR_MS)
    assert not (await begin_job(client, closed, upload))["kept"]
    await client.leave(upload)
    for name, how, options in (
        (upload, "failed", {"cleanup": cleanup, "keepResource": True}),
        (duplicate, "completed", {"cleanup": [file_cleanup(closed, row), cleanup]}),
        (upload, "completed", {"existing": True}),
    ):
        assert (await client.job(name, how, **options))["kept"]
        await until_state(closed, name, None)
        assert exists(closed, upload)
    assert not exists(closed, row)
    assert not (await client.job(upload, cleanup=cleanup, unkeep=True))["kept"]
    await eventually(lambda: not exists(closed, upload))


async def test_i14_folder_lease_reports_kept_content(client, closed):
    (folder,) = names(1)
    (closed.data / "files" / folder).mkdir()
    await client("open", HOUR_MS)
    await client.job(f"{folder}/a", cleanup=file_cleanup(closed, f"{folder}/a"), keepResource=True)
    lease = await client.job(folder, cleanup={"handler": "file", "path": folder}, graceMs=HOUR_MS)
    assert (lease["kept"], lease["containsKept"]) == (False, True)


# -- Acquires that fail, and closes ------------------------------------------------------------------------------------


async def test_i15_cancelled_block_delays_cleanup_by_ttl(driver, wire, closed):
    name, *others = names(31)
    session = await driver("open", 15_000)
    wire.block(Direction.BACK)
    await driver("begin", name, cleanup=file_cleanup(closed, name))
    await until_state(closed, name, "live")
    await driver("end", name, "cancelled")
    wire.unblock()
    assert await driver("outcome", name) == "cancelled"
    await until_state(closed, name, "orphaned")
    assert wait_ms(closed, name) > 5_000
    for each, earlier in zip(others, [name, *others], strict=False):  # each is cancelled while the next one begins
        await driver("begin", each)
        await driver("end", earlier, "cancelled")
    await driver.leave(others[-1], "cancelled")
    assert {await driver("outcome", each) for each in others} == {"cancelled"}
    await eventually(lambda: closed.operator.sessions.get(session["id"]).lease_count == 0)
    assert not (await driver("show", "session"))["lost"]


@pytest.mark.long
async def test_i15_unknown_outcome_acquire_is_released(driver, wire, closed):
    unknown, repeated, unsent = names(3)
    await driver("open", 15_000)
    for name, direction, options in (
        (repeated, Direction.BACK, {"requestId": repeated}),
        (unsent, Direction.OUT, {}),
        (unknown, Direction.BACK, {}),
    ):
        await driver.job("connects")
        wire.block(direction)
        with pytest.raises(Failed, match=r"^outcome-unknown"):
            await driver("acquire", name, cleanup=file_cleanup(closed, name), timeoutMs=1_000, **options)
        assert state_of(closed, name) == (None if name == unsent else "live")
        wire.cut()
        wire.unblock()
    await until_state(closed, unknown, "orphaned")
    assert wait_ms(closed, unknown) > 5_000
    assert state_of(closed, unsent) is None
    (lease,) = closed.operator.resources.get(repeated).leases
    again = await driver("acquire", repeated, cleanup=file_cleanup(closed, repeated), requestId=repeated)
    assert again["id"] == lease.id


@pytest.mark.parametrize("resume", [False, True])
async def test_i15_close_marks_open_block_lost(client, closed, resume):
    (name,) = names(1)
    await client("open", HOUR_MS, resume=resume)
    await begin_job(client, closed, name)
    await client("close")
    assert (await client("show", name))["lost"]
    with pytest.raises(Failed, match=r"^lost"):
        await client.leave(name)
    await until_state(closed, name, "orphaned")
    assert wait_ms(closed, name) > HOUR_MS / 2


async def test_i15_close_waits_for_pending_keep(driver, wire, closed):
    (name,) = names(1)
    await driver("open", HOUR_MS)
    await begin_job(driver, closed, name)
    wire.block(Direction.OUT)
    await driver("end", name, "completed")
    await eventually(lambda: wire.conditions[Direction.OUT].held_bytes > len(name))
    wire.cut()  # so the keep waits for its retry
    wire.unblock()
    await driver("close")
    assert await driver("outcome", name) == "completed"
    assert (state_of(closed, name), exists(closed, name)) == (None, True)


# -- Doubt -------------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_i15_outage_protects_only_open_block(client, closed):
    running, dropped, late = names(3)
    session = await client("open", 4_000, resume=False)
    await begin_job(client, closed, running)
    await client("acquire", dropped, cleanup=file_cleanup(closed, dropped))
    os.kill(closed.pid, signal.SIGSTOP)
    try:
        assert "before a renewal was acknowledged" in await client("loss", running)
    finally:
        os.kill(closed.pid, signal.SIGCONT)
    back_ms = closed.operator.status().clock_ms
    with pytest.raises(Failed, match=r"^lost"):
        await client("acquire", late)
    await eventually(lambda: not exists(closed, dropped))
    cleaned_ms = await eventually(lambda: closed.operator.resources.get(dropped).cleaned_ms)
    assert cleaned_ms > back_ms + 2_000  # the rest of its TTL
    assert (state_of(closed, running), state_of(closed, late)) == ("live", None)
    with pytest.raises(Failed, match=r"^lost"):
        await client.leave(running)
    await eventually(lambda: not exists(closed, running))
    await eventually(lambda: closed.operator.sessions.get(session["id"]).state != "active")


@pytest.mark.long
async def test_i15_resume_reacquires_remaining_leases(driver, wire, closed):
    running, confirmed, finished, loose, cleaned, reborn, revoked, later = names(8)
    session = await driver("open", 4_000, resume=True)
    before = {}
    for name in (running, confirmed, finished, cleaned, reborn, revoked):
        options = {"graceMs": 0 if name in (cleaned, reborn) else HOUR_MS, "keepResource": name != finished}
        before[name] = await begin_job(driver, closed, name, **options)
    await driver("acquire", loose, cleanup=file_cleanup(closed, loose), graceMs=HOUR_MS)
    wire.block(*Direction)
    closed.operator.release(before[revoked]["id"], on_behalf=True)
    await cut_off_until_expiry(wire, closed, session)
    for name in (cleaned, reborn):
        await until_state(closed, name, "cleaned")
    closed.operator.acquire(reborn, ttl="1h")
    for name in ("session", running, cleaned):
        shown = await driver("show", name)
        assert (shown["inDoubt"], shown["lost"]) == (True, False)
    for name in (confirmed, finished):
        await driver("end", name, "completed")
    wire.cut()
    wire.unblock()

    assert [await driver("outcome", name) for name in (confirmed, finished)] == ["completed"] * 2
    await driver.job(later)
    await until_shown(driver, running, "inDoubt", value=False)
    assert (await driver("show", running))["fencingToken"] > before[running]["fencingToken"]
    for name in (cleaned, reborn, revoked):
        await driver("loss", name)
        with pytest.raises(Failed, match=r"^lost"):
            await driver.leave(name)
    await until_state(closed, finished, "orphaned")
    expected = {running: "live", loose: "live", confirmed: None, cleaned: "cleaned", revoked: "orphaned"}
    assert {name: state_of(closed, name) for name in expected} == expected
    assert closed.operator.resources.get(reborn).lease_count == 1
    await driver.leave(running)
    assert (state_of(closed, running), exists(closed, running), exists(closed, confirmed)) == (None, True, True)


@pytest.mark.long
@ONLY_NODE
async def test_i15_operator_close_is_final_despite_resume(client, closed):
    name, later = names(2)
    session = await client("open", 4_000, resume=True)
    await client.enter(name, cleanup=file_cleanup(closed, name), graceMs=HOUR_MS)
    closed.operator.sessions.close(session["id"])
    assert "its session is lost" in await client("loss", name)
    with pytest.raises(Failed, match=r"^lost"):
        await client("acquire", later)
    assert (state_of(closed, name), state_of(closed, later)) == ("orphaned", None)


@pytest.mark.long
async def test_i15_resume_asks_for_the_same_generation(driver, node):
    cluster = Cluster(ttl_ms=1_000)
    cluster.serve(node)
    as_a_restorable_cluster = node.script["Acquire"]
    node.answer("Acquire", acquired(id="first", resource="a", session_id="session-1", generation=5))
    await driver("open", 1_000, resume=True)
    await driver("acquire", "a", cleanup={"handler": "file", "path": "a"}, unkeep=True)
    node.answer("Acquire", *as_a_restorable_cluster)
    ended = grpc.StatusCode.FAILED_PRECONDITION
    over = refusal(ended, "LEASE_ENDED", metadata={"end_reason": "session_expired"})
    node.answer("BatchRenew", lease_pb2.BatchRenewResponse(remaining_ms=[0], errors=[{"status": over}]))
    expired = refusal(ended, "SESSION_ENDED", metadata={"end_reason": "expired", **cluster.of_incarnation()})
    node.answer("RenewSession", expired, *node.script["RenewSession"])

    def returns():
        return [*node.requests("Acquire")[1:], *(it for each in node.requests("BatchAcquire") for it in each.items)]

    await eventually(returns)
    (back,) = returns()
    assert (back.generation, back.existing, back.unkeep, back.HasField("cleanup")) == (5, True, False, False)
    assert not (await driver("show", "session"))["lost"]


async def test_i15_unavailable_address_is_redialled(driver):
    """The first connection leads to a node without a leader, and stays open."""
    async with nodes(2) as (cut_off, serving):
        cut_off.answer("Acquire", unavailable("NO_LEADER"))
        serving.answer("Acquire", acquired())
        front = Node(cut_off.address)
        async with behind([front]) as (way,):
            await driver("connect", way.address, **PATIENT)
            acquiring = asyncio.create_task(driver("acquire", "a", ttlMs=HOUR_MS))
            await eventually(lambda: cut_off.calls)
            front.address = serving.address
            assert (await acquiring)["id"] == "lease-1"
            await driver("disconnect")


@pytest.mark.long
@pytest.mark.parametrize("resume", [False, True])
async def test_i15_crash_cleans_only_unkept_file(command_of, closed, resume):
    for language in ("python", "node"):
        kept, running = names(2)
        async with ProcessDriver.running(*command_of(language)) as crashing:
            await crashing("connect", closed.api, token=TOKEN, **PATIENT)
            await crashing("open", 3_000, resume=resume)
            await crashing.job(kept, cleanup=file_cleanup(closed, kept), keepResource=True)
            for name in (kept, running):
                await begin_job(crashing, closed, name)
            await crashing.kill()
        await until_state(closed, running, "cleaned")
        await until_state(closed, kept, None)
        assert (exists(closed, kept), exists(closed, running)) == (True, False)


# -- Refused credentials -----------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_i12_resuming_session_survives_wrong_token(driver, closed, tmp_path):
    (name,), file = names(1), tmp_path / "token"
    file.write_text(TOKEN)
    await driver("connect", closed.api, tokenFile=file, **PATIENT)
    await driver("open", 4_000, resume=True)
    await begin_job(driver, closed, name)
    file.write_text(new_token())
    await until_shown(driver, name, "inDoubt", value=True)
    assert closed.operator.resources.get(name).lease_count == 1, "its stream still has the right token"
    file.write_text(TOKEN)
    await until_shown(driver, name, "inDoubt", value=False)
    await driver.leave(name)
    assert closed.operator.resources.explain(name).kept
    assert exists(closed, name)


@pytest.mark.long
@pytest.mark.parametrize("content", ["", None])
async def test_i12_bad_token_file_acquire_holds_cleanup(driver, closed, tmp_path, content):
    (name,), file = names(1), tmp_path / "token"
    if content is not None:
        file.write_text(content)
    await driver("connect", closed.api, tokenFile=file, **PATIENT)
    cleanup = file_cleanup(closed, name)
    closed.operator.acquire(name, holder="tester-1", ttl="4s", cleanup=garbagetruck.Cleanup("file", path=name))
    with pytest.raises(Failed, match=r"^refused UNAUTHENTICATED"):
        await driver("acquire", name, holder="tester-1", ttlMs=4_000, cleanup=cleanup)
    await eventually(lambda: closed.operator.resources.get(name).lease_count == 0)
    assert closed.operator.resources.get(name).holds
    assert exists(closed, name)


# -- Leases by id ------------------------------------------------------------------------------------------------------


async def test_foreign_lease_is_renewed_and_released_by_id(client, closed):
    released, kept, revoked = made = names(3)
    ids = {
        name: closed.operator.acquire(name, ttl="1h", grace="1m", cleanup=file_cleanup(closed, name)).id
        for name in made
    }
    assert HOUR_MS / 2 < await client("renew_id", ids[revoked]) < HOUR_MS
    assert HOUR_MS < await client("renew_id", ids[revoked], ttlMs=2 * HOUR_MS) < 2 * HOUR_MS
    for _ in range(2):
        await client("release_id", ids[released])
    await client("release_id", ids[kept], keepResource=True)
    await client("release_id", ids[revoked], onBehalf=True, reason="its job was cancelled")
    assert wait_ms(closed, released) < 2 * 60_000
    assert wait_ms(closed, revoked) > HOUR_MS
    assert "its job was cancelled" in str(closed.operator.resources.explain(revoked).history)
    assert closed.operator.resources.explain(kept).kept
    with pytest.raises(Failed, match="refused LEASE_ENDED"):
        await client("renew_id", ids[released])
    for command, options in (("renew_id", {}), ("release_id", {}), ("release_id", {"reason": "why"})):
        with pytest.raises(Failed, match="refused LEASE_NOT_FOUND"):
            await client(command, "unknown", **options)


async def test_i1_call_by_id_updates_local_lease(client, closed):
    lone, ended, member, revoked = names(4)
    await client("open", HOUR_MS)
    ids = {name: (await client("acquire", name, ttlMs=HOUR_MS))["id"] for name in (lone, ended)}
    ids |= {name: (await client("acquire", name))["id"] for name in (member, revoked)}
    await client("renew_id", ids[lone], ttlMs=60_000)
    assert 0 < (await client("show", lone))["remainingMs"] < 60_000
    for name in (lone, member):
        await client("release_id", ids[name])
        assert not (await client("show", name))["lost"]
        assert state_of(closed, name) is None
    await client("release_id", ids[revoked], onBehalf=True)
    assert "on behalf" in await client("loss", revoked)
    closed.operator.release(ids[ended])
    with pytest.raises(Failed, match="refused LEASE_ENDED"):
        await client("renew_id", ids[ended])
    assert (await client("show", ended))["lost"]


@pytest.mark.long
async def test_i6_call_by_id_retries_with_same_request_id(driver, node):
    node.answer("Renew", unavailable("OUTCOME_UNKNOWN"), lease_pb2.RenewResponse(remaining_ms=HOUR_MS))
    node.answer("Release", unavailable("OUTCOME_UNKNOWN"), lease_pb2.ReleaseResponse())
    await driver("renew_id", "lease-1")
    await driver("release_id", "lease-1", keepResource=True)
    for method in ("Renew", "Release"):
        first, second = node.requests(method)
        assert first.request_id
        assert first == second


@pytest.mark.long
async def test_i1_unconfirmed_shorter_ttl_cuts_deadline(driver, node):
    node.answer("Acquire", acquired(remaining_ms=HOUR_MS))
    node.answer("Renew", unavailable("OUTCOME_UNKNOWN", retry_after_ms=HOUR_MS), hang)
    await driver("acquire", "a", ttlMs=HOUR_MS)
    with pytest.raises(Failed, match=r"^outcome-unknown"):
        await driver("renew_id", "lease-1", ttlMs=60_000, timeoutMs=500)
    assert (await driver("show", "a"))["remainingMs"] < 60_000


# -- Reads -------------------------------------------------------------------------------------------------------------


def picked(record, *fields):
    return [record[each] for each in fields]


async def test_get_and_explain_follow_resource_lifecycle(client, closed):
    name, second = names(2)
    cleanups, labels = [file_cleanup(closed, name), file_cleanup(closed, second)], {"größe": "1"}
    lease = closed.operator.acquire(name, ttl="1h", grace="1h", cleanup=cleanups, labels=labels)
    read = await client("get_lease", lease.id)
    assert picked(read, "state", "fencingToken", "labels") == ["active", lease.fencing_token, labels]
    live = await client("get_resource", name)
    assert picked(live, "state", "cleanup", "claim", "outcome") == ["live", cleanups[0], None, None]
    assert [each["cleanup"] for each in live["steps"]] == cleanups
    assert [each["id"] for each in live["leases"]] == [lease.id]
    closed.operator.release(lease)
    assert picked(await client("get_lease", lease.id, stale=True), "state", "endReason") == ["released", "released"]
    story = await client("explain", name)
    assert [each["kind"] for each in story["obstacles"]] == ["grace"]
    assert 0 < story["resource"]["dueMs"] - story["clockMs"] <= HOUR_MS
    assert [each["type"] for each in story["history"]] == ["lease_acquired", "lease_released", "resource_orphaned"]
    await client("now", name)
    await until_state(closed, name, "cleaned")
    assert picked(await client("get_resource", name), "outcome", "stepOutcomes") == ["deleted", ["deleted"] * 2]
    deletions = await client("listed", "cleanups", states=["cleaned"], resource=name)
    assert [picked(each, "resource", "state", "outcome") for each in deletions] == [[name, "cleaned", "deleted"]] * 2
    for command, reason in (("get_lease", "LEASE"), ("get_resource", "RESOURCE"), ("explain", "RESOURCE")):
        with pytest.raises(Failed, match=f"refused {reason}_NOT_FOUND"):
            await client(command, second)


async def test_list_returns_matches_from_all_pages(client, closed):
    async def listed(items, field, **filters):
        return [each[field] for each in await client("listed", items, pageSize=2, **filters)]

    holder = f"tester-{uuid.uuid4().hex}"
    made = [f"{holder}/{number}" for number in range(5)]
    session = closed.operator.sessions.open(holder=holder, ttl="1h")
    for name in made:
        closed.operator.acquire(name, session_id=session.id, labels={"last": str(name == made[-1])})
    assert await listed("leases", "resource", holder=holder) == made
    assert await listed("leases", "resource", sessionId=session.id, labels={"last": "False"}) == made[:-1]
    assert await listed("resources", "name", namePrefix=holder, states=["live"]) == made
    assert await listed("resources", "name", namePrefix=holder, states=["dead_letter"]) == []
    assert await listed("events", "resource", actor=holder, types=["lease_acquired"], allNamespaces=True) == made[::-1]
    assert await listed("sessions", "leaseCount", holder=holder) == [5]
    assert await listed("holders", "leases", holder=holder) == [5]
    assert "default" in await listed("namespaces", "name")
    with pytest.raises(Failed, match=r"^refused .*'?expird.*lease_expired"):
        await listed("events", "type", types=["expird"])


# -- Watches -----------------------------------------------------------------------------------------------------------


def next_index(operator):
    return next(iter(operator.list_events(all_namespaces=True))).index + 1


async def until_seen(driver, count):
    async def has_enough():
        return len(await driver("seen")) >= count

    await eventually(has_enough)
    return await driver("seen")


def responses(*batches, then=None):
    """A scripted stream of events by index. It stays open, or is aborted with the code `then`."""

    async def stream(request, context):
        for header, indexes in batches:
            events = [{"index": index, "type": event_pb2.EVENT_TYPE_LEASE_ACQUIRED} for index in indexes]
            yield event_pb2.WatchResponse(header=header, events=events, next_index=indexes[-1] + 1)
        await (context.abort(then) if then else hang(request, context))

    return stream


@pytest.mark.long
async def test_a_watch_yields_the_events_that_match(client, closed):
    name, other = names(2)
    first = next_index(closed.operator)
    lease = closed.operator.acquire(name, ttl="1h")
    await client("watch", fromIndex=first, resource=name, types=["lease_acquired", "lease_released"])
    await until_seen(client, 1)
    closed.operator.acquire(other, ttl="1h")
    closed.operator.release(lease)
    seen = [picked(each, "type", "leaseId", "outcome") for each in await until_seen(client, 2)]
    assert seen == [["lease_acquired", lease.id, None], ["lease_released", lease.id, None]]


@pytest.mark.long
@ONLY_NODE
async def test_watch_sees_each_event_once_despite_kills(driver, shared):
    prefix = uuid.uuid4().hex
    async with garbagetruck.connect(shared.endpoints, timeout=30) as operator:
        lease = await operator.acquire(prefix, ttl="1h")
        first = (await operator.resources.explain(prefix)).history[0].index
        await driver("connect", shared.endpoints)
        await driver("watch", fromIndex=first, allNamespaces=True)

        async def write():
            while True:
                await operator.release(await operator.acquire(prefix, ttl="1h"))
                await asyncio.sleep(0.02)

        writing = asyncio.create_task(write())
        for node_id in shared.nodes:  # one of them serves the watch
            await until_seen(driver, len(await driver("seen")) + 10)
            shared.signal(node_id, signal.SIGKILL)
            await until_seen(driver, len(await driver("seen")) + 10)
            await asyncio.to_thread(shared.mend)
        writing.cancel()
        await asyncio.wait([writing])
        await operator.release(lease)
        happened = [plain(each) async for each in operator.list_events(all_namespaces=True) if each.index >= first]
    seen = (await until_seen(driver, len(happened)))[: len(happened)]
    assert [each["index"] for each in seen] == list(range(first, first + len(happened)))
    assert [picked(each, "type", "leaseId") for each in seen] == [
        picked(each, "type", "leaseId") for each in reversed(happened)
    ]


@pytest.mark.long
@ONLY_NODE
async def test_watch_from_old_index_raises_events_lost(client, closed):
    first = next_index(closed.operator)
    for _ in range(4):  # three events each, and the cluster remembers 10,000
        made = [garbagetruck.LeaseRequest(resource=name, ttl="1h") for name in names(1_000)]
        closed.operator.release(closed.operator.acquire_many(made))
    await client("watch", fromIndex=first)
    with pytest.raises(Failed, match=r"^refused EventsLost"):
        await client("watch_ended")
    assert await client("seen") == []


@pytest.mark.long
async def test_i9_a_watch_resumes_until_the_cluster_is_restored(driver, node):
    before, after = ({"cluster_id": "c", "feature_level": 13, "incarnation": number} for number in (1, 2))
    broken = grpc.StatusCode.UNAVAILABLE
    streams = responses((before, [7]), then=broken), responses((before, [8]), (after, [9]))
    node.answer("Watch", *streams)
    await driver("watch", fromIndex=7)
    with pytest.raises(Failed, match=r"^refused EventsLost.*restored"):
        await driver("watch_ended")
    assert [each["index"] for each in await driver("seen")] == [7, 8]


@pytest.mark.long
async def test_watch_leaves_leaderless_node(driver, node):
    alone = {"node_id": "n1"}
    node.answer("Watch", responses((alone, [1]), (alone, [2])), responses((alone, [3])))
    await driver("watch")
    await until_seen(driver, 3)
    assert [each.from_index for each in node.requests("Watch")] == [0, 3]


@pytest.mark.long
@ONLY_NODE
async def test_watch_retries_silent_node_until_timeout(driver, node):
    async def silent(request, context):
        yield await hang(request, context)

    node.answer("Watch", silent, responses(({}, [1])))
    await driver("watch", patienceMs=2_000)
    await until_seen(driver, 1)
    await node.stop()
    with pytest.raises(Failed, match=r"^unavailable"):
        await driver("watch_ended")


# -- Workers -----------------------------------------------------------------------------------------------------------


@pytest.fixture
async def janitor(driver, closed, closed_port, request):
    """A client with TLS and a worker's grant. `handler(purpose)` names a handler for its language alone."""
    await driver("connect", f"127.0.0.1:{closed_port},{closed.api_tls}", token=WORKER_TOKEN, tls=closed.tls)
    driver.handler = lambda purpose: f"{purpose}-{request.node.callspec.params['driver']}"
    return driver


def orphans(operator, handler, *kinds, **parameters):
    """Make one for each kind of function. Its name is also its path."""
    made = [f"{kind}/{uuid.uuid4().hex} $(x) 'ö'" for kind in kinds]
    for name in made:
        cleanup = garbagetruck.Cleanup(handler, path=name, **parameters)
        operator.release(operator.acquire(name, holder="tester-1", ttl="1h", cleanup=cleanup, grace=0))
    return made


async def ends_of(operator, made):
    """Wait for the end of each: its outcome, "kept", or the error of its dead letter."""

    def end(name):
        try:
            found = operator.resources.get(name)
        except ResourceNotFound:
            return "kept"
        if found.kept_by:
            return "kept"
        return {"cleaned": found.outcome, "dead_letter": found.last_error}.get(found.state)

    return [await eventually(lambda name=name: end(name)) for name in made]


async def until_called(driver, count):
    async def called():
        return calls if len(calls := await driver("calls")) >= count else None

    return await eventually(called)


async def test_i13_function_result_sets_cleanup_outcome(janitor, closed):
    expected = dict.fromkeys(("deleted", "one", "goes_on"), "deleted") | {"keep": "kept"}
    expected |= dict.fromkeys(("zero", "false", "gone"), "already_gone")
    made = orphans(closed.operator, janitor.handler("plain"), *expected)
    await janitor("work", janitor.handler("plain"), concurrency=2)
    assert await ends_of(closed.operator, made) == list(expected.values())
    calls = await janitor("calls")
    assert sorted(each["path"] for each in calls) == sorted([*made, made[2]])
    for each in calls:
        assert (each["resource"], each["namespace"], each["identity"]) == (each["path"], "default", None)
        assert len(each["idempotencyKey"]) == 32
        assert min(each["fencingToken"], each["attempt"], each["remainingMs"]) > 0
    await janitor("disconnect")
    await janitor("ended")


async def test_i13_function_reports_trash_unless_erasing(janitor, closed):
    operator, handler = closed.operator, janitor.handler("plain")
    (trashed,), erased = orphans(operator, handler, "trashed"), f"trashed/{uuid.uuid4().hex}"
    cleanup = garbagetruck.Cleanup(handler, path=erased)
    operator.release(operator.acquire(erased, holder="tester-1", ttl="1h", cleanup=cleanup, grace="1h"))
    operator.cleanups.now(erased, reason="erasure")
    await janitor("work", handler)
    assert await ends_of(operator, [trashed, erased]) == ["deleted"] * 2
    assert [operator.resources.get(each).trash_until_wall_ms for each in (trashed, erased)] == [1_800_000_000_500, 0]


@pytest.mark.long
async def test_i13_deferring_function_is_called_again(janitor, closed):
    made = orphans(closed.operator, janitor.handler("plain"), "accepted", "not_yet")
    await janitor("work", janitor.handler("plain"))
    assert await ends_of(closed.operator, made) == ["deleted"] * 2
    assert sorted(each["path"] for each in await janitor("calls")) == sorted(made * 2)


async def test_i13_function_failure_is_not_a_deletion(janitor, closed):
    reasons = {"raises": "no connection", "permanent": "it is locked"}
    reasons |= dict.fromkeys(("generator", "response", "process", "parts"), "the function returned a")
    reasons |= dict.fromkeys(("row", "text"), "the function returned a value of the type")
    reasons |= {"code": "returned 1, which may be an exit code", "accepted_response": "the status 202"}
    reasons |= {"within_kept": "it lies in ''", "killed": "the function returned (null|-9)"}
    made = orphans(closed.operator, janitor.handler("failing"), *reasons)
    await janitor("work", janitor.handler("failing"), name="janitor-7")
    for reason, end in zip(reasons.values(), await ends_of(closed.operator, made), strict=True):
        assert re.search(f"janitor-7.*{reason}", end)
    succeeding = orphans(closed.operator, janitor.handler("failing"), "successes", "count", "count_then_gone")
    assert await ends_of(closed.operator, succeeding) == ["deleted"] * 3


@pytest.mark.long
@ONLY_NODE
async def test_function_receives_observed_identity(janitor, closed):
    made = orphans(closed.operator, janitor.handler("observing"), "deleted", "one", "gone", "keep", "raises")
    await janitor("work", janitor.handler("observing"), observe=True)
    *ends, error = await ends_of(closed.operator, made)
    assert ends == ["deleted", "deleted", "already_gone", "kept"]
    assert re.search("observe returned|observe's result must be", error)  # Python's words, or those of Node.js
    identities = {each["path"]: each["identity"] for each in await janitor("calls")}
    assert identities == {made[0]: f"id of {made[0]}", made[1]: "1", made[2]: ""}


@pytest.mark.long
@ONLY_NODE
async def test_i13_function_timeout_is_not_a_deletion(janitor, closed):
    """Each of these frees its slot for the next. One that hangs keeps it, but does not keep the worker from leaving."""
    handler = janitor.handler("brief")
    await janitor("work", handler, concurrency=1)
    for kind in ("sleeps", "stops", "hangs"):
        (end,) = await ends_of(closed.operator, orphans(closed.operator, handler, kind))
        assert re.search("no answer|deadline|aborted", end)
    waiting = orphans(closed.operator, handler, "deleted")
    (listed,) = (each for each in closed.operator.handlers() if each.name == handler)
    assert (listed.workers[0].running, listed.waiting, len(await janitor("calls"))) == (1, 1, 3)
    await janitor("finish")
    assert await ends_of(closed.operator, waiting) == ["deleted"]

    await janitor("disconnect")
    await janitor("connect", closed.api, token=WORKER_TOKEN)
    await janitor("work", handler)
    orphans(closed.operator, handler, "hangs")
    await until_called(janitor, 1)
    await janitor("stop")
    await janitor("ended")
    await janitor("finish")


@pytest.mark.long
@ONLY_NODE
async def test_stopping_worker_finishes_only_begun_tasks(janitor, closed):
    handler = janitor.handler("plain")
    begun = orphans(closed.operator, handler, "hangs")
    await janitor("work", handler)
    await until_called(janitor, 1)
    await janitor("stop")
    await eventually(lambda: not any(each.workers for each in closed.operator.handlers() if each.name == handler))
    (later,) = orphans(closed.operator, handler, "deleted")
    assert await janitor("working")
    await janitor("finish")
    await janitor("ended")
    assert await ends_of(closed.operator, begun) == ["deleted"]
    assert closed.operator.cleanups.get(later).blocked_by == "no_worker"
    await janitor("work", handler)
    assert await ends_of(closed.operator, [later]) == ["deleted"]


@pytest.mark.long
async def test_worker_exits_if_first_poll_is_refused(janitor, closed, tmp_path):
    for handler, options, expected in (
        ("file", {}, "PERMISSION_DENIED"),
        (janitor.handler("hosted"), {}, "INVALID_ARGUMENT.*root"),
        (janitor.handler("plain"), {"root": tmp_path}, "INVALID_ARGUMENT.*per_host"),
        (janitor.handler("hosted"), {"root": tmp_path / "missing"}, "INVALID_ARGUMENT.*create the folder"),
        (janitor.handler("plain"), {"concurrency": 0}, ".*concurrency.*1 to 100"),
    ):
        await janitor("work", handler, **options)
        with pytest.raises(Failed, match=f"^refused {expected}"):
            await janitor("ready")
    await janitor("connect", closed.api, token=TOKEN)
    await janitor("work", "misspelt")
    with pytest.raises(Failed, match=r"^refused UNKNOWN_HANDLER"):
        await janitor("ready")


@pytest.mark.long
async def test_i13_worker_cleans_only_its_own_host_root(janitor, closed, tmp_path):
    handler = janitor.handler("hosted")
    with pytest.raises(Failed, match="has no host id"):
        await janitor("host", tmp_path)
    await janitor("work", handler, root=tmp_path)
    await janitor("ready")
    host = await janitor("host", tmp_path)
    assert host == garbagetruck.host_id(tmp_path)
    (elsewhere,) = orphans(closed.operator, handler, "deleted", host="other-0123456789abcdef")
    assert await ends_of(closed.operator, orphans(closed.operator, handler, "deleted", host=host)) == ["deleted"]
    (tmp_path / HOST_FILE).unlink()
    (wiped,) = orphans(closed.operator, handler, "gone", host=host)
    with pytest.raises(Failed, match="has no host id"):
        await janitor("ended")
    assert len(await janitor("calls")) == 1
    assert [state_of(closed, name) for name in (elsewhere, wiped)] == ["due"] * 2


@pytest.mark.long
@ONLY_NODE
async def test_worker_exits_if_host_id_stays_in_use(driver, node, tmp_path):
    node.answer("Poll", refusal(grpc.StatusCode.FAILED_PRECONDITION, "HOST_IN_USE"))
    began_s = time.monotonic()
    await driver("work", "scratch", root=tmp_path)
    with pytest.raises(Failed, match=r"^refused HOST_IN_USE"):
        await driver("ended")
    assert time.monotonic() - began_s >= 20
    offers = {(each.host, each.machine) for each in node.requests("Poll")}
    assert offers == {(garbagetruck.host_id(tmp_path), fingerprint_root_folder(tmp_path))}


async def test_i1_function_starts_only_after_timely_begin(driver, node):
    granted_ms = {"refused": 0, "late": 50, "granted": HOUR_MS}

    async def begin(request, context):
        await asyncio.sleep(0.1)  # the answer takes longer than the time that it grants
        return worker_pb2.BeginResponse(remaining_ms=[granted_ms[each] for each in request.task_ids])

    tasks = [{"id": each, "kind": "TASK_KIND_CLEAN", "path": f"deleted/{each}"} for each in granted_ms]
    node.answer("Poll", worker_pb2.PollResponse(tasks=tasks * 2), hang)
    node.answer("Begin", begin)
    node.answer("Answer", refusal(grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED"), worker_pb2.AnswerResponse())
    await driver("work", "carts")

    def arrived():
        return {each.task_id: each.outcome for request in node.requests("Answer")[1:] for each in request.answers}

    await eventually(lambda: len(arrived()) == 2)
    assert arrived() == {"late": worker_pb2.TASK_OUTCOME_NOT_STARTED, "granted": worker_pb2.TASK_OUTCOME_DONE}
    assert [each["path"] for each in await driver("calls")] == ["deleted/granted"]
    assert sorted(node.requests("Poll")[1].held) == sorted(granted_ms)
    node.answer("Poll", worker_pb2.PollResponse())
    await driver("disconnect")
    assert [each.concurrency for each in node.requests("Poll")] == [8, 8, 0]


async def test_i13_tasks_without_slot_return_unstarted(driver, node):
    kinds = ("deleted", "one", "hangs", "zero", "gone")
    tasks = [{"id": each, "kind": "TASK_KIND_CLEAN", "path": f"{each}/1"} for each in kinds]

    async def begin(request, context):
        return worker_pb2.BeginResponse(remaining_ms=[HOUR_MS] * len(request.task_ids))

    node.answer("Poll", worker_pb2.PollResponse(tasks=tasks), hang)
    node.answer("Begin", begin)
    node.answer("Answer", worker_pb2.AnswerResponse())
    await driver("work", "carts", concurrency=1)

    def arrived():
        answers = (each for request in node.requests("Answer") for each in request.answers)
        return {each.task_id: (each.outcome, each.duration_us > 0) for each in answers}

    await eventually(lambda: len(arrived()) == 4)
    done, given_back = (worker_pb2.TASK_OUTCOME_DONE, True), (worker_pb2.TASK_OUTCOME_NOT_STARTED, False)
    assert arrived() == {"deleted": done, "one": done, "zero": given_back, "gone": given_back}
    await driver("finish")
    await eventually(lambda: len(arrived()) == 5)
    assert [each["path"] for each in await driver("calls")] == ["deleted/1", "one/1", "hangs/1"]
    assert node.requests("Poll")[0].observes_nothing
    node.answer("Poll", worker_pb2.PollResponse())


@pytest.mark.long
@ONLY_NODE
async def test_a_worker_outlasts_a_wrong_token(janitor, closed, tmp_path):
    handler, file = janitor.handler("plain"), tmp_path / "token"
    file.write_text(WORKER_TOKEN)
    await janitor("connect", closed.api_tls, tokenFile=file, tls=closed.tls)
    await janitor("work", handler)
    await janitor("ready")
    file.write_text(new_token())
    await eventually(lambda: not any(each.workers for each in closed.operator.handlers() if each.name == handler))
    made = orphans(closed.operator, handler, "deleted")
    file.write_text(WORKER_TOKEN)
    assert await ends_of(closed.operator, made) == ["deleted"]


@pytest.fixture
def three_nodes(tmp_path):
    (tmp_path / "handlers.toml").write_text('[handlers.carts]\nkind = "worker"\nattempt_timeout = "5s"\n')
    with (
        LocalCluster(tmp_path / "cluster", handlers=tmp_path / "handlers.toml") as local,
        garbagetruck.connect_sync(local.endpoints, timeout=30) as local.operator,
    ):
        local.operator.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        yield local


@pytest.mark.long
@pytest.mark.parametrize(
    ("driver", "fault"), [("python", signal.SIGKILL), ("node", signal.SIGSTOP)], indirect=["driver"]
)
async def test_i4_worker_survives_outage_and_failover(three_nodes, driver, fault):
    operator = three_nodes.operator
    begun = orphans(operator, "carts", "hangs")
    for node_id in three_nodes.nodes:
        three_nodes.signal(node_id, signal.SIGKILL)
    await driver("connect", three_nodes.endpoints)
    await driver("work", "carts")
    await asyncio.to_thread(three_nodes.mend)
    await until_called(driver, 1)
    three_nodes.signal(await three_nodes.leader(), fault)
    await driver("finish")
    made = orphans(operator, "carts", *["deleted"] * 20)
    assert await ends_of(operator, begun + made) == ["deleted"] * 21
    await driver("stop")
    await driver("ended")


# -- The Node.js package -----------------------------------------------------------------------------------------------


@pytest.mark.long
def test_i15_node_js_double_close_exits_cleanly(node_project, closed):
    """As a handler of SIGTERM does, and then the `finally` of the block that it has stopped."""
    (name,) = names(1)
    script = f"""
        const truck = await require("garbagetruck-cluster").connect("{closed.api}", {{ token: "{TOKEN}" }});
        const session = await truck.session({{ ttlMs: {HOUR_MS}, resume: true }});
        let closing;
        const body = () => void (closing = truck.close());
        const options = {{ cleanup: {json.dumps(file_cleanup(closed, name))} }};
        await session.withLease("{name}", options, body).catch((error) => console.log(error.kind));
        await Promise.all([truck.close(), closing]);
    """
    command = [program("node"), "-e", f"(async () => {{ {script} }})()"]
    assert subprocess.check_output(command, cwd=node_project, text=True) == "lost\n"
    until(lambda: state_of(closed, name) == "orphaned")
    assert wait_ms(closed, name) > HOUR_MS / 2


@pytest.mark.long
async def test_i15_the_node_client_resolves_a_name_again(command_of, tmp_path):
    """A preloaded script resolves every name to the address in a file. The old address still answers."""
    host, resolver = tmp_path / "host", tmp_path / "resolver.js"
    answer = f"[{{ address: require('fs').readFileSync('{host}', 'utf8'), family: 4 }}]"
    resolver.write_text(f"require('dns').promises.lookup = async () => {answer};")
    async with nodes(2) as (former, present), AsyncExitStack() as stack:
        former.answer("Acquire", unavailable("DRAINING"))
        present.answer("Acquire", acquired())
        port = 0
        for node, address in ((former, "127.0.0.2"), (present, "127.0.0.3")):
            way = Wire(split_address(node.address))
            await way.open(address, port)
            stack.push_async_callback(way.close)
            port = split_address(way.address)[1]
        host.write_text("127.0.0.2")
        command = ("env", f"NODE_OPTIONS=--require={resolver}", *command_of("node"))
        driver = await stack.enter_async_context(ProcessDriver.running(*command))
        await driver("connect", f"localhost:{port}", **PATIENT)
        acquiring = asyncio.create_task(driver("acquire", "a", ttlMs=HOUR_MS))
        await eventually(lambda: former.calls)
        replace_file(host, "127.0.0.3")
        assert (await acquiring)["id"] == "lease-1"


@pytest.mark.long
def test_node_js_example_runs_with_tls_and_token(node_project, closed, tmp_path):
    (tmp_path / "token").write_text(TOKEN)
    script = shutil.copy(ROOT / "examples/node/lease.js", node_project)
    given = {"ENDPOINTS": closed.api_tls, "TOKEN_FILE": tmp_path / "token", "TLS_AUTHORITY": closed.tls["authority"]}
    variables = os.environ | {f"GARBAGETRUCK_{name}": str(value) for name, value in given.items()}
    ran = subprocess.run([program("node"), script], env=variables, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert ran.stdout.endswith(".txt: from Node.js\n")


def test_node_js_messages_match_proto(node_project):
    script = shutil.copy(ROOT / "client/node/generate.js", node_project / PACKAGE)
    is_fresh = (
        subprocess.check_output([program("node"), script, ROOT / "proto"])
        == (node_project / PACKAGE / "api.json").read_bytes()
    )
    assert is_fresh, "run `npm ci && npm run generate` in client/node"
