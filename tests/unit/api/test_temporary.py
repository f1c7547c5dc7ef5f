"""What a node tells the real client about objects: to tenants, without a handler, and after a restore (I17)."""

import re
from collections import OrderedDict
from contextlib import AsyncExitStack, nullcontext
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

import garbagetruck
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.client.calls import keeps
from garbagetruck.cluster.api import tickets
from garbagetruck.cluster.machine.records import HandlerStores, ReportResult, StoreRecord
from garbagetruck.cluster.machine.records.operations import CancelErasure, EraseResource, RecordStores, ReportCleanup
from garbagetruck.v1.cleanup_spec_pb2 import CleanupSpec as CleanupMessage
from garbagetruck.v1.temporary_pb2 import KeepRequest, Place
from tests.support.orphans import claim
from tests.support.waiting import eventually
from tests.unit.api.buckets import DRAWN, Bucket, backup_of, outcome, restore
from tests.unit.api.callers import Caller, grant, token
from tests.unit.api.stand import closed, stand

GRANTS = (
    grant("admin", "admin", holders=["*"], cleanups=["*"])
    + grant("tenant", "client", ["default"], resources=["s3://media/ours/"], cleanups=["s3:/media/media/ours/"])
    + grant("prefixed", "client", ["default"], resources=["app/"], cleanups=["s3:/media/media/ours/"])
    + grant("named", "client", ["default"], cleanups=["s3:/media/media/ours/"], handlers=["media"])
)


@pytest.fixture
async def api(tmp_path):
    async with stand(access=closed(tmp_path, GRANTS)) as built, AsyncExitStack() as trucks:
        built.backend.cleanups = built.bucket = Bucket()
        for name in ("admin", "tenant", "named"):
            truck = garbagetruck.connect(f"127.0.0.1:{built.port}", token=token(name), timeout=10)
            setattr(built, name, await trucks.enter_async_context(truck))
        truck = garbagetruck.connect(f"127.0.0.1:{built.port}", token=token("tenant"), timeout=10)
        built.second_tenant = await trucks.enter_async_context(truck)
        yield built


def is_kept(api, thing):
    return api.gateway.machine.is_kept(f"s3:/media/media/{thing.key}")


async def test_i16_object_is_made_where_its_cleanup_points(api):
    async with api.admin.temp_file("s3://media/ours//") as file:
        assert file.key == (await api.admin.resources.get(file.lease.resource)).cleanup.parameters["key"]
        assert "//" not in file.key


@pytest.mark.parametrize("spelling", ["/ours/{}", "./ours/{}", "x/../ours/{}", "ours%2F{}", "ours\\{}"])
async def test_i17_other_spelling_of_a_key_is_refused(api, spelling):
    for name in (DRAWN, "named"):
        assert "refers to the same object" in await outcome(api.admin.use(f"s3://media/{spelling.format(name)}"))


@pytest.mark.parametrize("bucket", ["key@media", "host:9000/media", "media.s3.amazonaws.com", "/media", "MEDIA"])
async def test_i17_drawn_name_in_no_bucket_is_refused(api, bucket):
    assert "is not a bucket name" in await outcome(api.admin.use(f"s3://{bucket}/ours/{DRAWN}"))


async def test_i17_object_that_went_meanwhile_is_not_kept(api):
    api.bucket.objects.add("ours/named")
    async with api.admin.use("s3://media/ours/named") as untracked:
        api.bucket.objects.clear()
        with pytest.raises(garbagetruck.Gone):
            await untracked.keep()
        assert not is_kept(api, untracked)


@pytest.mark.parametrize("folder", ["s3://other/ours", "s3://media/other"])
async def test_i21_object_of_another_cluster_is_not_called_permanent(api, folder):
    assert await outcome(api.admin.use(f"{folder}/named")) == "entered"
    assert re.match("NOT_PROTECTED: .*another cluster", await outcome(api.admin.use(f"{folder}/{DRAWN}")))


@pytest.mark.parametrize("root", [{"root": "s3://media"}, {"root": "/srv/other", "root_id": "0" * 32}])
async def test_i17_ticket_of_a_cluster_with_the_same_id_is_not_gone(api, root):
    other = SimpleNamespace(node=SimpleNamespace(machine=api.gateway.machine), namespace="default")
    ticket = tickets.encode_ticket(other, bytes(16), Place(**root, path=f"other/{DRAWN}", handler="media"))
    answer = await outcome(api.admin.use(ticket))
    assert answer.startswith("INVALID_ARGUMENT")
    assert "another cluster" in answer


@pytest.mark.parametrize("url", ["s3://archive/ours/copy", "s3://media/archive/ours/copy"])
async def test_copy_in_an_archive_stays_usable(api, url):
    async with api.admin.use(url) as copy:
        assert copy.lease is None
        await copy.keep()


@pytest.mark.parametrize("prefixes", [[], ["theirs/"]], ids=["handler", "prefix"])
async def test_i17_node_that_lacks_a_place_sends_the_client_on(api, prefixes):
    async with api.admin.temp_file("s3://media/ours/") as file:
        ticket = await file.hand_over("1h")
    api.bucket.prefixes = prefixes
    for named in ({"ticket": ticket}, {"place": {"root": "s3://media", "path": file.key}}):
        assert await Caller(api.channel, "admin").reason("FindOwner", **named) == "HANDLER_DISABLED"


@pytest.mark.parametrize(("root_id", "reason"), [("", "HANDLER_DISABLED"), ("1" * 32, "INVALID_ARGUMENT")])
async def test_i16_node_that_has_not_read_a_roots_id_sends_the_client_on(api, root_id, reason):
    """After an operator has confirmed a new root, the nodes find its marker one after another."""
    root = TemporaryRoot(location="/srv/scratch", parameters={"bucket": "media"}, id=root_id)
    api.bucket.temporary_roots = lambda: [("media", root)]
    cleanup = {"handler": "media", "parameters": {"bucket": "media", "key": f"ours/{DRAWN}"}}
    seen = {"path": "/srv/scratch", "id": "2" * 32}
    asked = {"resource": "new", "holder": "admin", "ttl_ms": 10_000, "cleanup": cleanup, "root": seen}
    assert await Caller(api.channel, "admin").reason("Acquire", **asked) == reason


async def test_i17_bucket_is_nobodys_only_if_no_node_has_its_handler(api):
    await outcome(api.admin.temp_file("s3://media/ours/"))
    api.bucket.prefixes, statuses = [], api.peers.statuses
    asked = partial(Caller(api.channel, "admin").reason, place={"root": "s3://media", "path": "ours/named"})
    assert [await asked("FindOwner"), await asked("Keep")] == ["OK"] * 2
    statuses["n2"] = replace(statuses["n2"], stores=(("media", ()),))
    assert [await asked("FindOwner"), await asked("Keep")] == ["HANDLER_DISABLED"] * 2


async def test_i14_keep_in_a_recorded_bucket_needs_its_handler(api):
    row = HandlerStores("media", (StoreRecord("media", "here", "s3:/media/media", ""),), 1)
    api.gateway.apply(RecordStores(api.gateway.clock_ms, "", "", (row,)))
    api.bucket.prefixes = []
    asked = partial(Caller(api.channel, "admin").reason, place={"root": "s3://media", "path": "ours/named"})
    assert [await asked("FindOwner"), await asked("Keep")] == ["OK", "HANDLER_DISABLED"]


@pytest.mark.parametrize("name", ["named", DRAWN])
async def test_tenant_does_not_learn_whether_an_object_exists(api, name):
    url, answers = f"s3://media/theirs/{name}", {}
    for api.bucket.objects in (set(), {f"theirs/{name}"}):
        for truck in ("tenant", "admin"):
            answers.setdefault(truck, set()).add(await outcome(getattr(api, truck).use(url)))
    assert [len(answers["tenant"]), len(answers["admin"])] == [1, 2]
    assert (answers["tenant"] == {"entered"}) == (name != DRAWN)


@pytest.mark.parametrize("caught", [garbagetruck.PermissionDenied, garbagetruck.TargetInUse])
async def test_what_another_tenant_leases_raises_the_errors_of_both_releases(api, caught):
    await api.admin.namespaces.set("team")
    async with api.admin.in_namespace("team").temp_file("s3://media/theirs/") as thing:
        with pytest.raises(caught) as raised:
            async with api.tenant.use(thing):
                pass
    assert raised.value.reason == "PERMISSION_DENIED"
    assert "team" not in f"{raised.value} {raised.value.metadata}"


@pytest.mark.parametrize("name", ["named", DRAWN])
async def test_what_another_tenant_keeps_is_used_like_an_untracked_thing(api, name):
    async def answer(grant, name):
        place = {"root": "s3://media", "path": f"theirs/{name}"}
        found = await Caller(api.channel, grant)("FindOwner", place=place)
        return found.resource, found.is_kept, found.doubt

    await api.admin.namespaces.set("team")
    api.bucket.objects = {f"theirs/{name}"}
    async with api.admin.in_namespace("team").use(f"s3://media/theirs/{name}") as thing:
        await thing.keep()
    assert await answer("tenant", name) == await answer("tenant", "untracked")
    assert await answer("admin", name) == ("", True, "")
    async with api.tenant.use(f"s3://media/theirs/{name}") as thing:
        await thing.keep()


async def test_i21_keep_that_the_grant_forbids_raises(api):
    async with api.tenant.use("s3://media/theirs/named") as thing:
        with pytest.raises(garbagetruck.PermissionDenied):
            await thing.keep()


@pytest.mark.parametrize("name", ["tenant", "named"])
async def test_no_error_lists_the_prefixes_of_others(api, name):
    truck = getattr(api, name)
    for block in (truck.use("s3://media/theirs/"), truck.use("s3://media/theirs"), truck.temp_file("s3://media/x")):
        assert "secret" not in (said := await outcome(block))
        assert said.startswith("INVALID_ARGUMENT")


async def test_i14_client_repeats_the_keeps_that_a_backup_lacks(api):
    async with api.tenant.temp_file("s3://media/ours/", ttl=0.5) as erased:
        await erased.keep()
    await api.admin.acquire(str(erased), ttl=600, cleanup=garbagetruck.Cleanup("media", key=erased.key), unkeep=True)
    async with api.admin.temp_file("s3://media/theirs/", ttl=0.5) as upload:
        ticket = await upload.hand_over("7d")
    backup = backup_of(api)
    async with api.tenant.use(ticket, ttl=0.5) as got:
        await got.keep()
        await got.end_ticket()
    restore(api, backup)
    assert not is_kept(api, upload)
    await eventually(lambda: api.tally.finished.count(("garbagetruck.v1.TemporaryService/Keep", "OK")) > 1)
    assert (is_kept(api, upload), is_kept(api, erased)) == (True, False)


async def test_i1_thing_in_a_kept_folder_is_not_permanent_when_its_lease_is_lost(api):
    async with api.admin.temp_dir("s3://media/ours/", ttl=600) as folder:
        await folder.keep()
    backup = backup_of(api)
    async with api.admin.temp_file(str(folder), ttl=600) as file:
        api.bucket.objects.add(file.key)
        lost = await file.hand_over("1h")
        restore(api, backup)
        assert (await outcome(api.tenant.use(lost))).startswith("TICKET_LOST")
        async with garbagetruck.connect(f"127.0.0.1:{api.port}", token=token("admin"), timeout=1) as hasty:
            assert (await outcome(hasty.use(str(file)))).startswith("OWNER_UNKNOWN")
        ticket = await file.hand_over("1h")
    assert api.gateway.machine.lease(tickets.ticket_to_lease_id(ticket), 0).resource == str(file)


async def test_i12_restored_owner_that_the_keeper_may_not_lease_is_held(api):
    api.bucket.objects.add("ours/named")
    await api.admin.acquire("foreign", ttl=600, cleanup=garbagetruck.Cleanup("media", key="ours/named"))
    backup = backup_of(api)
    await api.admin.resources.forget("foreign", force=True, reason="as if it had been cleaned")
    async with api.tenant.temp_file("s3://media/ours/", ttl=0.5), api.tenant.use("s3://media/ours/named") as thing:
        await thing.keep()
        restore(api, backup)
        await eventually(lambda: api.gateway.machine.resource("default", "foreign").holds)


async def test_i14_later_client_repeats_a_keep_behind_newer_ones(api):
    """The shared client hands its keeps to its successor, as after a fork."""
    api.bucket.objects = {f"ours/{number}" for number in range(20)}
    first, *others = sorted(api.bucket.objects)
    backup = backup_of(api)
    async with AsyncExitStack() as blocks:
        for thing in [await blocks.enter_async_context(api.admin.use(f"s3://media/{key}")) for key in (first, *others)]:
            await thing.keep()
            if thing.key == first:
                restore(api, backup)
    api.tenant.keeps.latest = api.admin.keeps.latest.copy()
    api.admin.keeps.latest.clear()
    await api.tenant.leasing.caller.connection.run(api.tenant.keeps.resume())
    async with api.tenant.temp_file("s3://media/ours/"):
        await eventually(lambda: api.gateway.machine.is_kept(f"s3:/media/media/{first}"))


async def settled(truck):
    """Wait until the client has met the restored cluster, and has repeated its keeps."""
    await truck.members()
    await eventually(lambda: all(each.incarnation == 2 for each in truck.keeps.latest.values()))


def holds(api, name):
    return [each.id for each in api.gateway.machine.resource("default", str(name)).holds]


@pytest.mark.parametrize("lost", ["lease", "resource", "reader's lease", "lease without a session", "other's lease"])
async def test_i14_keep_of_any_lease_is_repeated_by_target(api, lost, monkeypatch):
    """The session is closed, and the program makes no further call."""
    monkeypatch.setattr(keeps, "POLL_INTERVAL_S", 0.05)
    name, cleanup = "s3://media/ours/upload", garbagetruck.Cleanup("media", key="ours/upload")
    if lost != "resource":
        await api.admin.acquire(name, ttl=600, cleanup=cleanup)
    backup = backup_of(api)
    if lost == "other's lease":
        await api.tenant.release((await api.second_tenant.acquire(name, ttl=600)).id, keep_resource=True)
        await eventually(lambda: all(each.token for each in api.tenant.keeps.latest.values()))
    elif lost == "lease without a session":
        await api.tenant.release(await api.tenant.acquire(name, ttl=600, existing=True), keep_resource=True)
    else:
        asked = {"existing": True} if lost == "reader's lease" else {"cleanup": cleanup}
        async with api.tenant.session() as session, session.lease(name, keep_resource=True, **asked):
            pass
    restore(api, backup)
    await eventually(lambda: api.gateway.machine.is_kept("s3:/media/media/ours/upload"))


async def test_i14_keep_that_its_program_took_back_is_not_repeated(api):
    backup = backup_of(api)
    async with api.admin.temp_file("s3://media/ours/") as thing:
        await thing.keep()
    await api.admin.acquire(str(thing), ttl=600, cleanup=garbagetruck.Cleanup("media", key=thing.key), unkeep=True)
    restore(api, backup)
    await settled(api.admin)
    assert not is_kept(api, thing)


async def test_new_temporary_thing_skips_the_wait_and_one_registered_anew_does_not(api):
    backup = backup_of(api)
    async with api.admin.temp_file("s3://media/ours/", ttl=0.5) as early:
        restore(api, backup)
        await eventually(lambda: early.lease.fencing_token >> 40 == 2)
        async with api.admin.temp_file("s3://media/ours/") as late:
            assert [api.gateway.machine.resource("default", str(each)).drawn_in for each in (early, late)] == [0, 2]


@pytest.mark.parametrize("is_tracked", [True, False])
async def test_i17_lost_ticket_is_gone_only_if_its_thing_is_gone_or_kept(api, is_tracked):
    backup = backup_of(api)
    async with api.admin.temp_file("s3://media/theirs/") as upload:
        backup = backup_of(api) if is_tracked else backup
        ticket = await upload.hand_over("7d")
    restore(api, backup)
    assert (await outcome(api.tenant.use(ticket))).startswith("GONE")
    api.bucket.objects.add(upload.key)
    with pytest.raises(garbagetruck.PreconditionFailed, match="hand it over again") as raised:
        await api.tenant.use(ticket).__aenter__()
    assert (raised.value.reason, raised.value.metadata["location"]) == ("TICKET_LOST", str(upload))
    await api.admin.cleanups.resume(all_namespaces=True)
    api.gateway.apply(at_ms=api.gateway.clock_ms + (0 if is_tracked else 600_001))
    async with api.admin.use(str(upload)) as again:
        assert await outcome(api.tenant.use(await again.hand_over("7d"))) == ("leased" if is_tracked else "entered")
        await again.keep()
    assert (await outcome(api.tenant.use(ticket))).startswith("GONE")


@pytest.mark.parametrize("is_restored", [False, True])
async def test_i17_unknown_ticket_is_called_lost_and_its_thing_is_not_called_gone(api, is_restored):
    """A cluster that was founded again has the same id, and knows no ticket. A restore counts only for 30 days."""
    call = SimpleNamespace(node=SimpleNamespace(machine=api.gateway.machine), namespace="default")
    ticket = tickets.encode_ticket(call, bytes(16), Place(root="s3://media", path=f"ours/{DRAWN}", handler="media"))
    api.bucket.objects.add(f"ours/{DRAWN}")
    if is_restored:
        restore(api, backup_of(api))
        api.gateway.apply(at_ms=api.gateway.clock_ms + 31 * 86_400_000)
    answer = await outcome(api.admin.use(ticket))
    assert answer.startswith(f"GONE: the ticket is lost, and s3://media/ours/{DRAWN} may still exist")
    assert "gone" not in answer


async def test_i17_thing_that_was_forgotten_is_not_called_gone(api):
    name = "s3://media/ours/named"
    api.bucket.objects.add("ours/named")
    await api.admin.acquire(name, ttl=600, cleanup=garbagetruck.Cleanup("media", key="ours/named"))
    async with api.admin.use(name) as thing:
        ticket = await thing.hand_over("7d")
    await api.admin.resources.forget(name, force=True, reason="by hand")
    assert (await outcome(api.admin.use(ticket))).startswith(f"GONE: {name} may still exist")


async def test_unknown_ticket_is_gone_without_a_restore_that_could_have_lost_it(api):
    def forged(key):
        call = SimpleNamespace(node=SimpleNamespace(machine=api.gateway.machine), namespace="default")
        return tickets.encode_ticket(call, bytes(16), Place(root="s3://media", path=key, handler="media"))

    api.bucket.objects |= {"secret/there", f"ours/{DRAWN}"}
    assert (await outcome(api.admin.use(forged(f"ours/{DRAWN}")))).startswith("GONE")
    restore(api, backup_of(api))
    async with api.admin.temp_file("s3://media/ours/") as new:
        api.bucket.objects.add(new.key)
        assert (await outcome(api.admin.use(forged(new.key)))).startswith("GONE")
    answers = [await outcome(api.tenant.use(forged(f"secret/{each}"))) for each in ("there", "other")]
    assert answers[0].replace("there", "other") == answers[1], "a tenant learns nothing of another's objects"
    api.gateway.apply(at_ms=api.gateway.clock_ms + 31 * 86_400_000)
    assert (await outcome(api.admin.use(forged(f"ours/{DRAWN}")))).startswith("GONE")


@pytest.mark.parametrize("is_tracked", [True, False])
@pytest.mark.parametrize("has_kept", [True, False])
async def test_i12_consumer_whose_ticket_is_lost_gets_a_hold(api, is_tracked, has_kept):
    backup = backup_of(api)
    async with AsyncExitStack() as blocks:
        upload = await blocks.enter_async_context(api.admin.temp_file("s3://media/theirs/", ttl=600))
        backup = backup_of(api) if is_tracked else backup
        ticket = await upload.hand_over("7d")
        with nullcontext() if has_kept else pytest.raises(garbagetruck.LeaseLost):
            async with api.tenant.use(ticket, ttl=0.5) as got:
                if has_kept:
                    await got.keep()
                restore(api, backup)
                await (settled(api.tenant) if has_kept else eventually(got.lease.lost.is_set))
    assert holds(api, upload) == ["keep-refused" if has_kept else "holder-refused"]
    assert not is_kept(api, upload), "an unknown ticket grants nothing"


async def test_i14_keep_without_a_session_names_its_target(api):
    cleanup = garbagetruck.Cleanup("media", key="ours/named")
    await api.admin.acquire("earlier", ttl=600, cleanup=cleanup)
    backup = backup_of(api)
    await api.admin.resources.forget("earlier", force=True, reason="as if it had been cleaned")
    await api.admin.release(await api.admin.acquire("later", ttl=600, cleanup=cleanup), keep_resource=True)
    restore(api, backup)
    await settled(api.admin)
    assert holds(api, "earlier") == ["holder-refused"]


async def test_i14_keep_waits_for_its_lost_namespace(api):
    backup = backup_of(api)
    await api.admin.namespaces.set("team")
    team = api.admin.in_namespace("team")
    async with team.temp_file("s3://media/ours/") as thing:
        await thing.keep()
    restore(api, backup)
    await api.admin.members()
    await eventually(lambda: ("garbagetruck.v1.TemporaryService/Keep", "NOT_FOUND") in api.tally.finished)
    await api.admin.namespaces.set("team")
    await eventually(lambda: is_kept(api, thing))


async def test_i17_untracked_temporary_thing_is_not_permanent_while_its_maker_may_return(api):
    api.bucket.objects.add(f"ours/{DRAWN}")
    await api.admin.sessions.open(holder="maker", ttl=600)
    restore(api, backup_of(api))
    await api.admin.cleanups.resume(all_namespaces=True)
    async with garbagetruck.connect(f"127.0.0.1:{api.port}", token=token("admin"), timeout=1) as hasty:
        assert (await outcome(hasty.use(f"s3://media/ours/{DRAWN}"))).startswith("OWNER_UNKNOWN")
    api.gateway.apply(at_ms=api.gateway.clock_ms + 600_002)
    assert await outcome(api.admin.use(f"s3://media/ours/{DRAWN}")) == "entered"


async def test_i13_keep_that_comes_after_the_deletion_is_refused(api, caplog):
    lease = await api.admin.acquire("late", ttl=600, cleanup=garbagetruck.Cleanup("media", key="ours/late"))
    backup = backup_of(api)
    await api.admin.release(lease, keep_resource=True)
    late, api.admin.keeps.latest = api.admin.keeps.latest, OrderedDict()
    restore(api, backup)
    await api.admin.cleanups.resume(all_namespaces=True)
    await api.admin.cleanups.resume(end_wait=True, reason="a test")
    for _ in range(2):
        api.gateway.apply(at_ms=api.gateway.clock_ms + 700_000)
    api.gateway.apply(ReportCleanup("default", "late", claim(api, "late").token, ReportResult.DONE))
    truck = garbagetruck.connect(f"127.0.0.1:{api.port}", token=token("admin"), timeout=10)
    truck.keeps.latest = late
    async with truck:
        await settled(truck)
    assert "the resource was cleaned after the restore" in caplog.text
    assert not api.gateway.machine.is_kept("s3:/media/media/ours/late")


@pytest.mark.parametrize("is_by_place", [False, True])
async def test_i14_lost_keep_holds_a_resource_whose_cancelled_erasure_was_restored(api, caplog, is_by_place):
    async with api.admin.temp_file("s3://media/ours/") as thing:
        name = thing.lease.resource
        asked = (api.gateway.clock_ms, "default", "", "admin", name, "a test", name)
        api.gateway.apply(EraseResource(*asked, thing.lease.generation))
        backup = backup_of(api)
        api.gateway.apply(CancelErasure(*asked, api.gateway.machine.resource("default", name).erasure_id))
        await thing.keep()
    late, api.admin.keeps.latest = api.admin.keeps.latest, OrderedDict()
    if not is_by_place:
        next(iter(late.values())).place = None
    restore(api, backup)
    truck = garbagetruck.connect(f"127.0.0.1:{api.port}", token=token("admin"), timeout=10)
    truck.keeps.latest = late
    async with truck:
        await settled(truck)
    assert "is being erased" in caplog.text
    assert api.gateway.machine.resource("default", name).holds


@pytest.mark.parametrize("earlier_token", [0, (1 << 40) + 99])
async def test_cleanups_of_a_keep_are_checked(api, earlier_token):
    restore(api, backup_of(api))
    cleanups = [CleanupMessage(handler="media", parameters={"key": "ours/\x00"})]
    asked = {"resource": "r", "cleanups": cleanups, "earlier_token": earlier_token}
    with pytest.raises(garbagetruck.InvalidArgument, match="cleanup"):
        await api.admin.leasing.caller.mutate(lambda stubs: stubs.temporary.Keep, None, KeepRequest, **asked)


async def test_i14_client_that_is_opened_again_repeats_its_keeps(api):
    backup = backup_of(api)
    truck = garbagetruck.connect(f"127.0.0.1:{api.port}", token=token("admin"), timeout=10)
    async with truck, truck.temp_file("s3://media/ours/") as thing:
        await thing.keep()
    async with truck:
        restore(api, backup)
        await settled(truck)
    assert is_kept(api, thing)
