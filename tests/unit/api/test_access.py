"""Who may do and see what, and that a failing check never deletes."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from garbagetruck.base.space import Space
from garbagetruck.cluster.access.grants import Mode, token_proof
from garbagetruck.cluster.access.guard import Credentials
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.api.callers import extract_call_credentials
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.errors import NoLeader
from garbagetruck.cluster.machine.records import RECENT_MAX, Cleaned, CleanupSpec, Removed
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.v1 import cleanup_pb2, lease_pb2, resource_pb2
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver
from tests.support.waiting import eventually
from tests.unit.api.callers import BY_ROLE, DENIED, Caller, check_every_method, file, grant, token
from tests.unit.api.stand import closed, refusal, stand

DAY_MS = 86_400_000
RESIZER = grant("resizer", "client", ["default"], resources=["uploads/"], cleanups=["file:/uploads/"])
OTHERS = grant("root", "admin", cleanups=["*"]) + grant("oncall", "operator", ["default"], resources=["uploads/"])


@asynccontextmanager
async def guarded(folder, mode=Mode.ENFORCE):
    clock = SimpleNamespace(ms=DAY_MS)
    access = closed(folder, RESIZER + OTHERS, mode, wall_ms=lambda: clock.ms)
    async with stand(ApiLimits(watch_idle_ms_max=50, timeout_ms=60_000), access) as api:

        def regrant(text):
            (folder / "grants.toml").write_text(text)
            access.refresh()

        api.regrant, api.clock = regrant, clock
        api.resizer, api.root, api.oncall, api.nobody = (
            Caller(api.channel, n) for n in ("resizer", "root", "oncall", "")
        )
        await api.root("Set", brake={"enabled": False})
        yield api


@pytest.fixture
async def api(tmp_path):
    async with guarded(tmp_path) as built:
        yield built


def cleaned_in_the_end(api):
    for _ in range(4):
        api.gateway.apply(at_ms=api.gateway.clock_ms + 2 * DAY_MS)
    return [each.name for each in api.gateway.machine.ready(100)]


def upload(api, name, **more):
    return api.resizer.acquire(f"uploads/{name}", cleanup=file(f"uploads/{name}"), **more)


async def test_every_role_may_call_exactly_its_methods(api):
    api.regrant(BY_ROLE)
    await check_every_method(api.channel)


async def test_batch_items_are_authorized_separately(api):
    session = (await api.root("OpenSession", holder="root", ttl_ms=60_000)).session
    good = {"resource": "uploads/1", "holder": "resizer-7", "ttl_ms": 60_000}
    bad = [
        {"resource": "uploads-private/1"},
        {"resource": "uploads"},
        {"holder": "resizers"},
        {"cleanup": file("uploads-private/1")},
        {"cleanup": file("uploads")},
        {"cleanups": [file("uploads/1"), file("backups/1")]},
        {"session_id": session.id, "holder": "", "ttl_ms": 0},
    ]
    results = (await api.resizer("BatchAcquire", items=[good, *(good | each for each in bad)])).results
    assert [each.error.code for each in results] == [0] + [DENIED] * len(bad)
    assert results[1].error.message == (
        'grant "resizer" may not lease "uploads-private/1" in namespace "default" (it may: uploads/)'
    )
    assert {await api.resizer.reason("Acquire", **good | each) for each in bad} == {"PERMISSION_DENIED"}
    items = [{"resource": "backups/1"}, {"resource": "uploads/1"}]
    settled = await api.oncall("BatchSettle", items=items, verdict="VERDICT_RETRY")
    assert [each.status.code == DENIED for each in settled.errors] == [True, False]


@pytest.mark.parametrize("method", ["BatchRenew", "KeepAlive", "BatchRelease"])
async def test_lease_id_alone_grants_no_access(api, method):
    theirs, own = await api.root.acquire("uploads/1"), await api.resizer.acquire("uploads/1")
    api.gateway.clock_ms += 1_000
    answer = await api.resizer(method, lease_ids=[theirs.id, own.id, "unknown"])
    assert [(each.index, each.status.code == DENIED) for each in answer.errors] == [(0, True), (2, False)]
    assert (await api.root("GetLease", lease_id=theirs.id)).lease.remaining_ms == 59_000


async def test_lagging_node_checks_holder_before_release(api, monkeypatch):
    read = api.gateway.read

    async def catch_up(consistency, *, timeout_s):
        api.gateway.apply(AcquireLease(1_000, "default", "", "late", "uploads/1", "root", 60_000))
        return await read(consistency, timeout_s=timeout_s)

    monkeypatch.setattr(api.gateway, "read", catch_up)
    assert await api.resizer.reason("Release", lease_id="late") == "PERMISSION_DENIED"


async def test_i12_caller_that_leaves_a_lagging_node_is_refused_only_for_others_leases(api, monkeypatch):
    read, reads, caught_up = api.gateway.read, [], asyncio.Event()

    async def lag(consistency, *, timeout_s):
        reads.append(consistency)
        await caught_up.wait()
        return await read(consistency, timeout_s=timeout_s)

    monkeypatch.setattr(api.gateway, "read", lag)
    renewing = asyncio.ensure_future(api.resizer("BatchRenew", lease_ids=["own", "theirs"]))
    await eventually(lambda: reads)
    renewing.cancel()
    await eventually(lambda: len(reads) > 1)
    for name, holder in (("own", "resizer"), ("theirs", "root")):
        api.gateway.apply(AcquireLease(1_000, "default", "", name, f"uploads/{name}", holder, 60_000))
    caught_up.set()
    assert list(await eventually(lambda: state_of(api.gateway.machine).lockouts.rows)) == ["theirs"]


async def test_only_operator_releases_others_leases(api):
    session = (await api.root("OpenSession", holder="root", ttl_ms=60_000)).session
    own, backup = await upload(api, 1), await api.root.acquire("backups/1")
    for caller in api.resizer, api.oncall:
        for method in "CloseSession", "RenewSession", "GetSession":
            assert await caller.reason(method, session_id=session.id) == "PERMISSION_DENIED"
        assert await caller.reason("BatchRelease", holder="root", reason="why") == "PERMISSION_DENIED"
        assert await caller.reason("Release", lease_id=backup.id) == "PERMISSION_DENIED"
    assert (await refusal(api.root("BatchRelease", holder="resizer"))).bad_fields == ["reason"]
    assert (await refusal(api.root("Resume", release_brake=True))).bad_fields == ["reason"]
    await api.oncall("Release", lease_id=own.id)
    api.gateway.apply(at_ms=50_000)
    assert not api.gateway.machine.ready(1)
    assert cleaned_in_the_end(api) == ["uploads/1"]


async def test_client_holds_are_limited_and_separate(api):
    await upload(api, 1)
    hold = {"resource": "uploads/1", "reason": "why"}
    assert "QUOTA_EXCEEDED" in {await api.resizer.reason("Hold", hold_id=f"h{n}", **hold) for n in range(16)}
    await api.oncall("Hold", hold_id="legal", **hold)
    assert await api.resizer.reason("Unhold", resource="uploads/1", hold_id="legal") == "PERMISSION_DENIED"
    await api.resizer("Unhold", resource="uploads/1", hold_id="h0")
    await api.oncall("Unhold", resource="uploads/1", hold_id="h1")
    assert len((await api.root("ListEvents", actor="oncall")).events) == 2


async def test_lists_are_filtered_before_a_page_is_cut(api):
    await api.root("Set", namespace="a-secret")
    await api.root("Pause", namespace="a-secret", reason="secret")
    api.regrant(RESIZER + grant("root", "admin", cleanups=["*"], holders=["*"]))
    for holder, name in ("a-secret", "secret/1"), ("a-secret", "secret/2"), ("resizer", "uploads/1"):
        await api.root("OpenSession", holder=holder, ttl_ms=60_000)
        await api.root.acquire(f"{name}/live", holder=holder)
        await api.root("Release", lease_id=(await api.root.acquire(name, holder=holder, cleanup=file(name))).id)
    pages = {name: {"page_size": 1} for name in ("ListLeases", "ListResources", "ListSessions", "ListHolders", "List")}
    for method, fields in {
        **pages,
        "ListCleanups": {"page_size": 1, "all_namespaces": True, "states": [resource_pb2.RESOURCE_STATE_ORPHANED]},
        "Preview": {"page_size": 1, "within_ms": DAY_MS},
        "ListEvents": {"all_namespaces": True},
        "Watch": {"all_namespaces": True, "from_index": 1},
        "GetStatus": {},
    }.items():
        assert "secret" in str(await api.root(method, **fields)), method
        answer = await api.resizer(method, **fields)
        assert "secret" not in str(answer), method
        assert 2 in [field.number for field, _ in answer.ListFields()], method


async def test_status_hides_resources_outside_grant(api, monkeypatch):
    found_nothing = Cleaned("default", 0, RECENT_MAX, 2**RECENT_MAX - 1, "secret/1")
    monkeypatch.setattr(type(api.gateway.machine), "cleanup_counts", lambda *_: found_nothing)
    assert "secret" in str(await api.root("GetStatus"))
    assert "secret" not in str(await api.resizer("GetStatus"))


async def test_status_hides_others_bytes_and_all_stores(api, monkeypatch):
    rows = Removed("default", "file", 1), Removed("secret", "file", 2)
    monkeypatch.setattr(type(api.gateway.machine), "removed_bytes_by_handler", lambda _: rows)
    statuses = api.peers.statuses
    statuses["n1"] = replace(statuses["n1"], spaces=(Space("file", "secret", 1, 100),))
    api.regrant(RESIZER + OTHERS + grant("tenant", "viewer", ["default"]))
    assert str(await api.root("GetStatus")).count("secret") == 5
    for caller, removed in (api.resizer, []), (Caller(api.channel, "tenant"), [1]):
        status = (await caller("GetStatus")).status
        assert "secret" not in str(status)
        assert [each.deleted_bytes for each in status.cleanup.removed] == removed


async def test_status_shows_only_own_overdue_things(api):
    api.gateway.apply(MachineDriver(at_ms=1_000).setting("secret"))
    for namespace in "default", "secret":
        cleanup = CleanupSpec("file", (), f"file:/{namespace}")
        api.gateway.apply(AcquireLease(1_000, namespace, "", namespace, "r", "h", 1_000, cleanup=cleanup))
    assert cleaned_in_the_end(api) == ["r", "r"]
    for caller, namespaces in (api.root, ["default", "secret"]), (api.resizer, ["default"]):
        assert sorted(each.namespace for each in (await caller("GetStatus")).status.cleanup.overdue) == namespaces


async def test_status_hides_advice_of_hidden_warnings(api, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.notices.warn_about_keep_retention", lambda *_: [("secret", "status")])
    assert dict((await api.root("GetStatus")).status.warning_advice) == {"secret": "status"}
    assert "secret" not in str(await api.resizer("GetStatus"))


async def test_errors_hide_resources_outside_grant(api):
    theirs = await api.root.acquire("secret", cleanup=file("uploads/1"))
    await api.root.acquire("Uploads/2")
    for name, reason in ("1", "TARGET_IN_USE"), ("1/a", "TARGET_OVERLAPS"):
        told = await refusal(upload(api, name))
        assert (told.reason, "secret" in str(told.status)) == (reason, False)
    assert not (await upload(api, 2)).similar_resource
    assert "file" not in (await refusal(api.resizer.acquire("uploads/3", cleanup={"handler": "x"}))).message
    assert await api.resizer.reason("GetLease", lease_id=theirs.id) == "PERMISSION_DENIED"
    for fields in {"resource": "secret"}, {"resource": "absent"}, {"resource": "uploads/2", "namespace": "absent"}:
        assert await api.resizer.reason("GetResource", **fields) == "PERMISSION_DENIED"
    api.regrant(RESIZER + 'handlers = ["blobs"]')
    assert (await refusal(api.resizer.acquire("uploads/3", cleanup={"handler": "file"}))).reason == "PERMISSION_DENIED"


async def test_watch_ends_only_when_its_grant_is_removed(api):
    watch = api.resizer.start("Watch")
    await watch.read()
    api.regrant(RESIZER + OTHERS + grant("new", "viewer"))
    await upload(api, 1)
    while not (await watch.read()).events:
        pass
    api.regrant(OTHERS)
    assert (await refusal(watch)).reason == "UNAUTHENTICATED"


async def test_unkeep_requires_right_to_target(api):
    await api.root("Set", namespace="secret")
    for namespace, name, path in ("", "uploads/1", "backups/1"), ("secret", "secret", "uploads/2/secret"):
        lease = await api.root.acquire(name, cleanup=file(path), namespace=namespace)
        await api.root("Release", lease_id=lease.id, keep_resource=True, namespace=namespace)
    for fields, reason in (
        ({"cleanup": file("backups/1")}, "PERMISSION_DENIED"),
        ({"cleanups": [file("uploads/1"), file("backups")]}, "PERMISSION_DENIED"),
        ({}, "INVALID_ARGUMENT"),
        ({"cleanup": file("uploads/2")}, "CLEANUP_CONFLICT"),
    ):
        told = await refusal(api.resizer.acquire("uploads/1", unkeep=True, **fields))
        assert (told.reason, "secret" in str(told.status)) == (reason, False)
    await upload(api, 1, unkeep=True)
    assert (await upload(api, 2)).contains_kept
    assert cleaned_in_the_end(api) == ["uploads/1"]
    assert api.gateway.machine.is_kept("file:/backups/1")
    assert "secret" not in str(await api.resizer("Explain", resource="uploads/2"))
    assert await api.resizer.reason("Acquire", resource="secret", existing=True) == "PERMISSION_DENIED"


async def test_only_holder_releases_by_acquire_request_id(api):
    session = (await api.root("OpenSession", holder="root", ttl_ms=60_000)).session
    resolving = {"session_id": session.id, "acquire_request_ids": ["1"], "on_behalf": True}
    api.gateway.blocked, asked = asyncio.Event(), len(api.gateway.timeouts_s)
    fields = {"resource": "a", "session_id": session.id, "request_id": "1", "unique_request_id": True}
    acquiring = api.root.start("Acquire", **fields)
    await api.gateway.asked(asked + 1)
    early = api.resizer.start("BatchRelease", **resolving)
    await eventually(lambda: early.done() or len(api.gateway.timeouts_s) > asked + 1)
    api.gateway.blocked.set()
    await acquiring
    assert not (await early).released
    assert [each.status.code for each in (await api.resizer("BatchRelease", **resolving)).errors] == [DENIED]
    assert (await api.root("BatchRelease", **resolving)).released == 1


# -- Signs of life -----------------------------------------------------------------------------------------------------

WRONG = {
    "gone": OTHERS,
    "role": grant("resizer", "viewer"),
    "namespace": grant("resizer", "client", ["other"]),
    "holders": grant("resizer", "client", holders=["other"]),
}


@pytest.mark.parametrize("wrong", WRONG)
async def test_wrong_grants_spare_resources_still_renewed(api, wrong):
    attempts = [("BatchRenew", {"holder": "resizer-all"})]
    await upload(api, "all", holder="resizer-all")
    await upload(api, "dead", holder="resizer-dead")
    for ttl_ms in 1_000, DAY_MS:
        ids = [(await upload(api, f"{ttl_ms}-{n}", holder=f"resizer-{n}", ttl_ms=ttl_ms)).id for n in range(3)]
        for _ in range(2):
            ids.append((await api.resizer("OpenSession", holder="resizer", ttl_ms=ttl_ms)).session.id)
            await upload(api, ids[-1], session_id=ids[-1])
        attempts += [
            ("Renew", {"lease_id": ids[0]}),
            ("KeepAlive", {"lease_ids": [ids[1]]}),
            ("Release", {"lease_id": ids[2], "keep_resource": True}),
            ("RenewSession", {"session_id": ids[3]}),
            ("KeepSessionAlive", {"session_ids": [ids[4]]}),
        ]
    api.regrant(WRONG[wrong])
    assert "OK" not in await asyncio.gather(*(api.resizer.reason(method, **fields) for method, fields in attempts))
    assert cleaned_in_the_end(api) == ["uploads/dead"]


AGAIN = {"resource": "uploads/1", "holder": "resizer-1", "ttl_ms": 60_000, "cleanup": file("uploads/1")}
NARROWER = {
    "resources": grant("resizer", "client", resources=["other/"], cleanups=["*"]),
    "cleanups": grant("resizer", "client"),
}


async def two_holders(api):
    await upload(api, 1, holder="resizer-1")
    await upload(api, 2, holder="resizer")
    await api.root.acquire("theirs", cleanup=file("theirs"))


@pytest.mark.parametrize("wrong", WRONG | NARROWER)
@pytest.mark.parametrize("batch", [False, True])
@pytest.mark.parametrize("expired", [False, True])
async def test_refused_acquire_protects_its_resource(api, wrong, batch, expired):
    await two_holders(api)
    if expired:
        cleaned_in_the_end(api)
    api.regrant((WRONG | NARROWER)[wrong])
    await (api.resizer.reason("BatchAcquire", items=[AGAIN]) if batch else api.resizer.reason("Acquire", **AGAIN))
    assert sorted(cleaned_in_the_end(api)) == ["theirs", "uploads/2"]


@pytest.mark.parametrize(
    ("method", "fields", "by_former_token", "by_stranger"),
    [
        ("ListLeases", {}, "12", ""),
        ("ListLeases", {"labels": {"a": "b"}}, "12", ""),
        ("ListLeases", {"holder": "resizer-1"}, "1", "1"),
        ("ListLeases", {"resource": "uploads/1"}, "12", "1"),
        ("ListLeases", {"namespace": "other"}, "", ""),
        ("ListResources", {}, "12", ""),
        ("WhoAmI", {}, "12", ""),
        ("List", {}, "12", ""),
        ("ListMembers", {}, "12", ""),
        ("GetStatus", {}, "", ""),
        ("OpenSession", {"holder": "resizer-1", "ttl_ms": 60_000}, "1", ""),
        ("OpenSession", {"holder": "root", "ttl_ms": 60_000}, "", ""),
        ("Acquire", AGAIN, "1", "1"),
        ("Acquire", AGAIN | {"resource": "uploads/new"}, "1", ""),
        ("Acquire", AGAIN | {"holder": "mallory"}, "", ""),
    ],
)
@pytest.mark.parametrize("name", ["resizer", "", "guessed"])
async def test_unauthenticated_call_protects_related_leases(api, name, method, fields, by_former_token, by_stranger):
    await two_holders(api)
    api.regrant(OTHERS)
    assert await Caller(api.channel, name).reason(method, **fields) == "UNAUTHENTICATED"
    kept = {f"uploads/{each}" for each in (by_former_token if name == "resizer" else by_stranger)}
    assert set(cleaned_in_the_end(api)) == {"uploads/1", "uploads/2", "theirs"} - kept


async def test_mistaken_call_of_valid_grant_protects_nothing(api):
    await two_holders(api)
    api.regrant(RESIZER + grant("tenant", "client", ["other"], holders=["*"]) + grant("screen", "monitor"))
    assert await api.resizer.reason("Acquire", **AGAIN | {"resource": "backups/1"}) == "PERMISSION_DENIED"
    assert await Caller(api.channel, "tenant").reason("ListLeases") == "PERMISSION_DENIED"
    assert await Caller(api.channel, "screen").reason("ListLeases", holder="resizer") == "PERMISSION_DENIED"
    assert len(cleaned_in_the_end(api)) == 3


@pytest.mark.parametrize("method", ["RenewSession", "OpenSession"])
async def test_refusal_after_session_expiry_protects_orphans(api, method):
    session = (await api.resizer("OpenSession", holder="resizer", ttl_ms=60_000)).session
    await upload(api, 1, session_id=session.id)
    assert cleaned_in_the_end(api) == ["uploads/1"]
    api.regrant(OTHERS)
    fields = {"holder": "resizer"} if method == "OpenSession" else {"session_id": session.id}
    assert await api.resizer.reason(method, **fields) != "OK"
    assert not cleaned_in_the_end(api)


def test_former_token_is_remembered_across_restarts(tmp_path):
    def known(grants, day):
        access = closed(tmp_path, grants, history=tmp_path / "history", wall_ms=lambda: day * DAY_MS)
        return [each.name for each in access.current_and_former_grants(Credentials(token_proof(token("resizer"))))]

    (tmp_path / "history").write_text("damaged")
    runs = (RESIZER, 1), ("", 100), (OTHERS, 101), (OTHERS, 131), (OTHERS, 133)
    assert [known(*each) for each in runs] == [["resizer"]] * 4 + [[]]
    assert "sha256:" not in (tmp_path / "history").read_text()


@pytest.mark.parametrize("wrong", ["gone", "holders"])
async def test_refused_keep_protects_until_keep_succeeds(api, wrong):
    session = (await api.resizer("OpenSession", holder="resizer", ttl_ms=60_000)).session
    refused, repeated, _ = [await upload(api, n, session_id=session.id) for n in ("refused", "repeated", "scratch")]
    api.regrant(WRONG[wrong])
    for each in refused, repeated:
        assert await api.resizer.reason("Release", lease_id=each.id, keep_resource=True) != "OK"
    api.regrant(RESIZER)
    await api.resizer("RenewSession", session_id=session.id)
    await api.resizer("Release", lease_id=repeated.id, keep_resource=True)
    await api.resizer("CloseSession", session_id=session.id)
    assert cleaned_in_the_end(api) == ["uploads/scratch"]
    assert api.gateway.machine.resource("default", "uploads/repeated") is None


@pytest.mark.parametrize("content", ["", "[resizer", None])
async def test_the_last_good_grants_stay_in_force(api, tmp_path, content):
    lease, access = await upload(api, 1), api.backend.access
    if content is None:
        (tmp_path / "grants.toml").unlink()
        access.refresh()
    else:
        api.regrant(content)
    await api.resizer("Renew", lease_id=lease.id)
    assert "grants.toml" in access.status().grants_problem
    api.regrant(RESIZER + OTHERS)
    assert not access.status().grants_problem


@pytest.mark.parametrize("ttl_ms", [1_000, DAY_MS])
async def test_empty_grants_refuse_renewal_but_protect_lease(tmp_path, ttl_ms):
    async with stand(ApiLimits(timeout_ms=60_000), closed(tmp_path, "")) as api:
        for name in "alive", "dead":
            cleanup = CleanupSpec("file", (), f"file:/{name}")
            api.gateway.apply(AcquireLease(1_000, "default", "", name, name, "resizer", ttl_ms, "", cleanup))
        assert await Caller(api.channel, "resizer").reason("Renew", lease_id="alive") == "PERMISSION_DENIED"
        assert cleaned_in_the_end(api) == ["dead"]


async def test_stream_renews_again_when_grant_returns(api):
    lease, stream = await upload(api, 1), api.resizer.start("KeepAlive")
    for grants, remaining_ms in (RESIZER, 60_000), (OTHERS, 0), (grant("resizer", "client", resources=["x"]), 60_000):
        api.regrant(grants)
        await stream.write(lease_pb2.KeepAliveRequest(lease_ids=[lease.id]))
        assert (await stream.read()).remaining_ms == [remaining_ms]
    stream.cancel()
    assert cleaned_in_the_end(api) == ["uploads/1"]


async def test_refused_renewal_is_recorded_after_election(api):
    lease = await upload(api, 1)
    api.gateway.failure, api.gateway.reads, api.gateway.submitted = NoLeader("none"), [], []
    call = api.nobody.start("Renew", lease_id=lease.id)
    await eventually(lambda: api.gateway.reads)
    call.cancel()
    await eventually(lambda: api.tally.finished[-1][0].endswith("/Renew"))
    api.gateway.failure = None
    await eventually(lambda: api.gateway.submitted)
    assert not cleaned_in_the_end(api)


async def test_anonymous_calls_flood_neither_log(api):
    lease, api.gateway.submitted = await upload(api, 1), []
    with capture_logs() as logs:
        for _ in range(2):
            await asyncio.gather(*(api.nobody.reason("BatchRenew", lease_ids=[lease.id, f"{n}"]) for n in range(20)))
    assert [each.lease_ids for each in api.gateway.submitted] == [(lease.id,)]
    assert [each["event"] for each in logs] == ["call_refused"]


# -- Modes, expiry and rates -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [Mode.OFF, Mode.OBSERVE])
async def test_observe_mode_counts_instead_of_refusing(tmp_path, mode):
    async with guarded(tmp_path, mode) as api:
        lease = await api.nobody.acquire("a", holder="h", cleanup=file("a"))
        await api.resizer("Renew", lease_id=lease.id)
        assert (await api.resizer("ListLeases")).leases
        counted = [("", "LeaseService.Acquire", 1), ("resizer", "LeaseService.Renew", 1)]
        assert [each[:3] for each in api.backend.access.status().refusals] == (counted if mode == "observe" else [])
        assert cleaned_in_the_end(api) == ["a"]


async def test_expired_token_may_only_renew_for_one_day(api):
    proof = repr(token_proof(token("resizer")))
    api.regrant(RESIZER.replace(proof, f"{{ proof = {proof}, expires = 1970-01-03 }}"))
    lease = await upload(api, 1)
    assert api.backend.access.status().expiries == (('a token of grant "resizer"', 2 * DAY_MS),)
    api.clock.ms = 2 * DAY_MS
    assert await api.resizer.reason("Release", lease_id=lease.id) == "UNAUTHENTICATED"
    assert (await api.resizer("Renew", lease_id=lease.id, ttl_ms=1_000)).remaining_ms == 60_000
    api.clock.ms = 3 * DAY_MS
    assert await api.resizer.reason("Renew", lease_id=lease.id) == "PERMISSION_DENIED"
    assert not cleaned_in_the_end(api)


async def test_an_expired_token_still_keeps_its_own_resources(api):
    session = (await api.root("OpenSession", holder="root", ttl_ms=60_000)).session
    own, theirs = await api.root.acquire("a", cleanup=file("a"), session_id=session.id), await upload(api, 1)
    proof = repr(token_proof(token("root")))
    api.regrant(OTHERS.replace(proof, f"{{ proof = {proof}, expires = 1970-01-02 }}"))
    reasons = [await api.root.reason("Release", lease_id=each.id, keep_resource=True) for each in (own, theirs)]
    await api.root("RenewSession", session_id=session.id)
    assert not cleaned_in_the_end(api)
    assert reasons == ["OK", "PERMISSION_DENIED"]


async def test_rate_limit_exempts_renewals_and_releases(api):
    api.regrant(RESIZER + "requests_per_second = 1\n" + OTHERS)
    lease = await upload(api, 1)
    told = await refusal(upload(api, 2))
    assert (told.reason, told.retry.retry_delay.seconds) == ("RATE_LIMITED", 1)
    await api.root.acquire("a")
    await api.resizer("Renew", lease_id=lease.id)
    await api.resizer("Release", lease_id=lease.id)
    api.clock.ms += 1_000
    await upload(api, 2)


@pytest.mark.parametrize(("peer", "name"), [("ipv6:%5B::1%5D:5", "resizer"), ("ipv4:192.0.2.1:5", "")])
def test_plaintext_token_needs_loopback(tmp_path, peer, name):
    metadata = [("authorization", f"bearer {token('resizer')}")]
    context = SimpleNamespace(auth_context=dict, peer=lambda: peer, invocation_metadata=lambda: metadata)
    assert closed(tmp_path, RESIZER).identify(extract_call_credentials(context)).grant.name == name


async def test_in_process_calls_are_authorized_too(api):
    request = cleanup_pb2.PauseRequest(all_namespaces=True, reason="why")
    for each in "", token("oncall"):
        with pytest.raises(CallError):
            await api.server.invoke("CleanupService.Pause", request, token=each)
    assert (await api.server.invoke("CleanupService.Pause", request, token=token("root"))).header.node_id == "n1"


async def test_check_reports_leases_losing_renewal(api):
    await upload(api, 1)
    await api.resizer.acquire("uploads/2", holder="resizer-2")
    cost = "2 leases of 2 holders cannot be renewed; 1 resource would be held"
    for content, changes in {
        RESIZER + OTHERS: [],
        OTHERS: [f"resizer goes: {cost}"],
        RESIZER.replace("proofs = [", "proofs = ['dns:a', ") + OTHERS: ["resizer changes its proofs"],
        RESIZER + "holders = ['x']\n" + OTHERS: [f"resizer changes its holders: {cost}"],
    }.items():
        assert (await api.root("CheckGrants", content=content.encode())).changes == changes


# -- Holder names ------------------------------------------------------------------------------------------------------


async def test_longest_grant_name_owns_default_holder(api):
    await api.root("Set", namespace="other")
    web, web_api = Caller(api.channel, "web"), Caller(api.channel, "web-api")
    grants = OTHERS + grant("web", "client", resources=["pages/"]) + grant("web-ui", "viewer")
    api.regrant(grants + grant("web-api", "client", ["default"]))
    for holder in "web-api", "web-api-1":
        theirs = await web_api.acquire("a", holder=holder)
        assert await web.reason("Release", lease_id=theirs.id) == "PERMISSION_DENIED"
        assert await web.reason("BatchRelease", holder=holder) == "PERMISSION_DENIED"
        assert 'grant "web-api"' in (await refusal(web.acquire("pages/1", holder=holder))).message
    assert not (await web("ListLeases")).leases
    for holder, namespace in ("web-apis", ""), ("web-ui-1", ""), ("web-api-1", "other"):
        own = await web.acquire("pages/1", holder=holder, namespace=namespace)
        await web("Renew", lease_id=own.id, namespace=namespace)


async def test_check_reports_holders_taken_by_new_grant(api):
    await upload(api, 1, holder="resizer-big-1")
    content = RESIZER + OTHERS + grant("resizer-big", "client")
    assert (await api.root("CheckGrants", content=content.encode())).changes == [
        "resizer changes its holders: 1 lease of 1 holder cannot be renewed; 1 resource would be held",
        "resizer-big is new",
    ]
