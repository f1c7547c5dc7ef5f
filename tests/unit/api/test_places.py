"""What the real client meets in a place whose files rows hold: readers, holds, tickets and refusals (I19)."""

import asyncio
import re
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import permutations

import msgspec
import pytest

import garbagetruck
from garbagetruck.base.references import Holding, PlaceFacts, Standing
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.client.errors import FeatureNotEnabled
from garbagetruck.client.records.overview import Limits
from garbagetruck.cluster.api.references import reader_limits, readers, row_files
from garbagetruck.cluster.errors import NoLeader, StorageLow
from garbagetruck.cluster.gateway import StoreUnavailable
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    ForgetResource,
    OrphanDropped,
    RecordPlace,
    ReleaseLeases,
)
from garbagetruck.cluster.machine.records.outcomes import DroppedKept, DroppedOrphaned, Refused
from garbagetruck.cluster.machine.snapshots import loading
from garbagetruck.cluster.references import NoReferences, RowsUnavailable
from tests.support.orphans import claim
from tests.support.waiting import eventually
from tests.unit.api.buckets import DRAWN, Bucket, backup_of, outcome, restore
from tests.unit.api.callers import Caller, grant, token
from tests.unit.api.declared import SURVEYED
from tests.unit.api.stand import OnlyFiles, closed, stand
from tests.unit.cli.running import output_of

PLACE = "s3://media/ours/photos/"
TARGET = "s3:/media/media/ours/photos"
KEY = f"ours/photos/{DRAWN}.jpg"
URL = f"s3://media/{KEY}"
GRANTS = (
    grant("admin", "admin", holders=["*"], cleanups=["*"])
    + grant("reader", "client", ["default"])
    + grant("prefixed", "client", ["default"], resources=["app/"], cleanups=[f"{TARGET}/"])
    + grant("narrow", "client", ["default"], resources=["narrow/"])
    + grant("guest", "client", ["team"])
    + grant("partner", "client", ["team"], cleanups=[f"{TARGET}/"])
)


class Photos(NoReferences):
    """Declares one place, and knows from the machine whether it is recorded."""

    def __init__(self, machine):
        self.machine = machine
        self.holding = Holding()
        self.summary = SURVEYED

    def list_places(self):
        is_recorded = bool(self.machine.recorded_places())
        facts = {"handler": "app", "name": "photos", "location": PLACE, "target": TARGET, "namespace": "default"}
        return [PlaceFacts(**facts, is_declared=True, is_recorded=is_recorded, summary=self.summary)]

    def find_place_of(self, target):
        return self.list_places()[0] if target.startswith(f"{TARGET}/") else None

    def find_place_within(self, target):
        return self.list_places()[0] if f"{TARGET}/".startswith(f"{target}/") else None

    async def look_up(self, targets):
        if self.holding is None:
            raise RowsUnavailable("app", "it is down")
        return dict.fromkeys(targets, self.holding)


@pytest.fixture
async def unrecorded(tmp_path):
    async with stand(access=closed(tmp_path, GRANTS)) as api, AsyncExitStack() as trucks:
        api.backend.cleanups = api.bucket = Bucket()
        api.backend.references = api.rows = Photos(api.gateway.machine)
        api.bucket.objects.add(KEY)
        for name in ("admin", "reader", "prefixed", "narrow", "guest", "partner"):
            namespace = "team" if name in ("guest", "partner") else "default"
            truck = garbagetruck.connect(f"127.0.0.1:{api.port}", token=token(name), namespace=namespace, timeout=10)
            setattr(api, name, await trucks.enter_async_context(truck))
        await api.admin.namespaces.set("team")
        yield api


@pytest.fixture
async def api(unrecorded):
    record(unrecorded)
    return unrecorded


def record(api):
    api.gateway.apply(RecordPlace(TARGET, "app", "photos", PLACE))


def cleanup(api, key=KEY):
    return api.bucket.resolve_cleanup("media", {"bucket": "media", "key": key})


def drop(api, key=KEY):
    """Hand over a file that has lost its row, as the leader does."""
    (result,) = api.gateway.apply(OrphanDropped("default", f"s3://media/{key}", cleanup(api, key)))
    return result


def owner(api, key=KEY):
    return api.gateway.machine.find_ownership(cleanup(api, key).target).owner


def forget(api, name):
    """Forget an orphan, as the leader does if a row holds its file."""
    api.gateway.apply(ForgetResource(api.gateway.clock_ms, "default", "", "leader", name, 0, "a row holds it", False))
    assert not isinstance(api.gateway.machine.resource("default", name), Resource)


def logged_by_product(caplog):
    """Old gRPC logs errors of its own if two event loops use it."""
    return [each.getMessage() for each in caplog.records if each.name.startswith("garbagetruck")]


def before_each_acquire(api, act):
    submit = api.gateway.submit

    async def act_and_submit(operations, *, timeout_s):
        if any(isinstance(each, AcquireLease) for each in operations):
            act()
        return await submit(operations, timeout_s=timeout_s)

    api.gateway.submit = act_and_submit


# -- Readers -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["admin", "reader", "prefixed", "partner"])
@pytest.mark.parametrize("key", [KEY, "ours/photos/100% #1 (ü).jpg"])
async def test_i19_reader_outlasts_the_row_and_deletes_nothing(api, caplog, name, key):
    api.bucket.objects.add(key)
    async with getattr(api, name).use(f"s3://media/{key}") as photo:
        assert not photo.lease.kept
        assert owner(api, key).only_protects
        assert isinstance(drop(api, key), Refused)
    assert owner(api, key) is None
    assert isinstance(drop(api, key), DroppedOrphaned)
    assert not logged_by_product(caplog)


async def test_readers_of_several_tenants_come_and_go_without_an_error(api):
    async def read(truck):
        return [(await outcome(truck.use(URL))).partition(":")[0] for _ in range(8)]

    trucks = [api.admin, api.reader, api.prefixed, api.partner, api.guest] * 2
    results = await asyncio.gather(*map(read, trucks))
    expected = [{"NOT_PROTECTED" if each is api.guest else "leased"} for each in trucks]
    assert list(map(set, results)) == expected
    assert owner(api) is None


async def test_readers_of_one_namespace_always_get_a_lease(api):
    async def read():
        return [await outcome(api.reader.use(URL)) for _ in range(8)]

    results = await asyncio.gather(*(read() for _ in range(6)))
    assert {each for result in results for each in result} == {"leased"}


async def test_reader_adopts_the_orphan_that_a_handover_has_just_made(api):
    before_each_acquire(api, lambda: drop(api))
    async with api.reader.use(URL):
        assert owner(api).leases
    assert api.gateway.machine.will_be_cleaned(owner(api))


@pytest.mark.parametrize("name", ["admin", "reader"])
async def test_i17_object_that_goes_before_the_lease_is_gone(api, name):
    before_each_acquire(api, api.bucket.objects.clear)
    assert (await outcome(getattr(api, name).use(URL))).startswith("GONE")
    assert owner(api) is None


@pytest.mark.parametrize(
    ("holding", "expected"),
    [
        (Holding(standing=Standing.NAMED), "OK"),
        (Holding(standing=Standing.WANTED_BACK), "OK"),
        (Holding(standing=Standing.DUE), "GONE"),
        (None, "OWNER_UNKNOWN"),
    ],
)
async def test_i17_claimed_file_is_not_gone_if_a_row_holds_it(api, monkeypatch, holding, expected):
    monkeypatch.setattr(readers, "DECISION_WAIT_S_MAX", 0.05)
    drop(api)
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)
    claim(api, URL)
    api.rows.holding = holding
    reason = await Caller(api.channel, "reader").reason("FindOwner", place={"root": "s3://media", "path": KEY})
    assert reason == expected


async def test_i17_claimed_file_is_not_gone_before_the_first_survey(api):
    """A leader of the previous release claims a file before it asks the rows."""
    drop(api)
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)
    claim(api, URL)
    api.rows.summary = None
    reason = await Caller(api.channel, "reader").reason("FindOwner", place={"root": "s3://media", "path": KEY})
    assert reason == "OWNER_UNKNOWN"


async def test_i17_file_that_is_claimed_while_its_store_is_asked_is_gone(api):
    drop(api)
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)
    inspect_target = api.bucket.inspect_target

    async def inspect_and_claim(*arguments):
        presence = await inspect_target(*arguments)
        api.bucket.inspect_target = inspect_target
        claim(api, URL)
        return presence

    api.bucket.inspect_target = inspect_and_claim
    assert (await outcome(api.reader.use(URL))).startswith("GONE")


def miss_next_inspection(api, monkeypatch):
    """The store's next answer comes too late, as it does for a node that was frozen."""
    store = api.backend.cleanups
    inspect_target = store.inspect_target

    async def hang_once(*_arguments):
        store.inspect_target = inspect_target
        await asyncio.Event().wait()

    monkeypatch.setattr(row_files, "INSPECT_SHARE", 0.01)
    store.inspect_target = hang_once


async def test_i18_late_attempt_does_not_release_the_lease_that_its_retry_has_delivered(api, monkeypatch):
    caller = Caller(api.channel, "reader")
    asked = {"resource": URL, "holder": "reader", "ttl_ms": 10_000, "existing": True, "request_id": "the only one"}
    lease = (await caller("Acquire", **asked)).lease
    miss_next_inspection(api, monkeypatch)
    assert await caller.reason("Acquire", **asked) == "OUTCOME_UNKNOWN"
    assert owner(api).leases == (lease.id,)


async def test_i18_reader_gets_its_lease_although_the_store_misses_an_answer(api, monkeypatch):
    missed = []

    def miss_once():
        if not missed:
            missed.append(miss_next_inspection(api, monkeypatch))

    before_each_acquire(api, miss_once)
    assert await outcome(api.reader.use(URL)) == "leased"
    assert missed
    assert owner(api) is None


async def test_reader_in_a_batch_tries_again_if_the_store_misses_an_answer(api, monkeypatch):
    api.bucket.objects.add("ours/photos/other")
    commits = []
    before_each_acquire(api, lambda: commits.append(len(api.gateway.submitted)))
    async with api.reader.session(ttl=10) as session:
        miss_next_inspection(api, monkeypatch)
        await asyncio.gather(*(session.acquire(each, existing=True) for each in (URL, f"{PLACE}other")))
        assert commits[1] - commits[0] == 2, "the two were not sent as a batch, and then one of them again"
        assert len(owner(api).leases) == len(owner(api, "ours/photos/other").leases) == 1


async def test_batch_that_only_waits_for_this_nodes_store_fails_so_that_the_client_tries_another(api, monkeypatch):
    item = {"resource": URL, "holder": "reader", "ttl_ms": 10_000, "existing": True, "request_id": "the only one"}
    miss_next_inspection(api, monkeypatch)
    assert await Caller(api.channel, "reader").reason("BatchAcquire", items=[item]) == "OUTCOME_UNKNOWN"


def fail_next_inspection(api, _monkeypatch):
    store = api.backend.cleanups
    inspect_target = store.inspect_target

    async def fail_once(*_arguments):
        store.inspect_target = inspect_target
        raise StoreUnavailable("the handler is disabled on this node")

    store.inspect_target = fail_once


@pytest.mark.parametrize("disturb", [miss_next_inspection, fail_next_inspection])
async def test_i18_reader_of_a_folder_that_does_not_answer_is_told_to_try_again(api, monkeypatch, disturb):
    class Folder(OnlyFiles):
        def temporary_roots(self):
            return [("file", TemporaryRoot(location="/srv", parameters={}, id="r1"))]

        async def target_exists(self, handler, parameters):
            return True

    api.backend.cleanups = Folder()
    (place,) = api.rows.list_places()
    api.rows.find_place_of = lambda _target: place
    caller, asked = Caller(api.channel, "admin"), {"root": "/srv", "root_id": "r1", "path": "photos/a.jpg"}
    disturb(api, monkeypatch)
    assert await caller.reason("FindOwner", place=asked) == "OWNER_UNKNOWN"
    assert (await caller("FindOwner", place=asked)).resource == "/srv/photos/a.jpg"


async def is_unprotected(block, why=""):
    assert re.match(f"NOT_PROTECTED: .*{why}", await outcome(block))


@pytest.mark.parametrize("name", ["narrow", "guest"])
async def test_i21_reader_without_the_right_is_refused_and_learns_nothing(api, name):
    for url in (URL, f"{PLACE}missing"):
        await is_unprotected(getattr(api, name).use(url), "may not lease the files")


async def test_guest_cannot_protect_a_file_by_its_name(api):
    with pytest.raises(garbagetruck.ResourceNotFound):
        await api.guest.acquire(URL, ttl=10, existing=True)
    assert owner(api) is None


@pytest.mark.parametrize(("first", "second"), [*permutations(["reader", "prefixed", "partner"], 2)])
async def test_i19_reader_and_its_ticket_outlast_a_reader_of_another_grant(api, caplog, first, second):
    async with AsyncExitStack() as earlier:
        await earlier.enter_async_context(getattr(api, first).use(URL))
        async with getattr(api, second).use(URL) as photo:
            await earlier.aclose()
            assert isinstance(drop(api), Refused)
            ticket = await photo.hand_over("1h")
    assert isinstance(drop(api), Refused)
    async with (api.guest if second == "partner" else api.narrow).use(ticket) as photo:
        assert photo.lease
        again = await photo.hand_over("1h")
        await photo.end_ticket()
    assert isinstance(drop(api), Refused)
    async with getattr(api, second).use(again) as photo:
        assert photo.lease
        await photo.end_ticket()
    assert isinstance(drop(api), DroppedOrphaned)
    assert not logged_by_product(caplog)


async def test_reader_gains_no_right_to_the_resource_of_another(api):
    async with api.reader.use(URL), api.prefixed.use(URL) as photo:
        assert photo.lease.resource == f"app/{URL}"
        with pytest.raises(garbagetruck.PermissionDenied):
            await api.prefixed.acquire(URL, ttl=10, existing=True)


async def upload(api, key=KEY):
    api.bucket.objects.add(key)
    spec = garbagetruck.Cleanup("media", bucket="media", key=key)
    await api.prefixed.release(await api.prefixed.acquire("app/upload", ttl=60, grace="1d", cleanup=spec))


@pytest.mark.parametrize(
    ("name", "expected"), [("partner", "leased"), ("guest", "NOT_PROTECTED"), ("narrow", "NOT_PROTECTED")]
)
async def test_upload_is_read_as_after_its_grace_without_any_survey(api, name, expected):
    await upload(api)
    api.rows.holding = None
    assert (await outcome(getattr(api, name).use(URL))).startswith(expected)
    assert api.gateway.machine.will_be_cleaned(owner(api))


async def test_upload_stays_closed_to_a_tenant_that_may_not_read_the_place(api):
    await upload(api)
    asked = {"resource": URL, "holder": "guest", "ttl_ms": 10_000, "namespace": "team"}
    assert await Caller(api.channel, "guest").reason("Acquire", existing=True, **asked) == "RESOURCE_NOT_FOUND"
    await Caller(api.channel, "guest")("Acquire", lost_generation=77, **asked)
    assert api.gateway.machine.resource("team", URL).cleanup is None


async def test_ticket_of_a_reader_beside_an_upload_outlasts_the_row(api):
    key = "ours/photos/named.jpg"
    await upload(api, key)
    async with api.partner.use(f"s3://media/{key}") as photo:
        ticket = await photo.hand_over("1h")
    assert await outcome(api.guest.use(ticket)) == "leased"


@pytest.mark.parametrize("name", ["guest", "narrow"])
@pytest.mark.parametrize("is_dropped", [False, True])
async def test_i21_reader_is_refused_beside_a_resource_that_it_cannot_join(api, name, is_dropped):
    if is_dropped:
        drop(api)
    async with api.reader.use(URL):
        await is_unprotected(getattr(api, name).use(URL))


@pytest.mark.parametrize("limit", ["leases_max", "resources_max", "sessions_max", "leases_per_holder_max"])
async def test_i21_reader_beyond_a_quota_is_refused(api, limit):
    await api.admin.namespaces.set("default", limits=Limits(**{limit: 1}))
    api.bucket.objects.add("ours/photos/other")
    async with api.reader.use(f"{PLACE}other") as other:
        assert other.lease
        await is_unprotected(api.reader.use(URL, ttl=11), limit)


async def test_i21_reader_is_told_of_another_nodes_alarm_before_it_opens_a_session(api):
    api.peers.statuses["n3"] = replace(api.peers.statuses["n3"], storage_low=True)
    with api.untouched():
        await is_unprotected(api.reader.use(URL), reader_limits.ALARM)


async def test_i21_reader_is_told_of_an_alarm_that_has_just_begun(api):
    def refuse():
        raise StorageLow("the disk of n3 is almost full")

    before_each_acquire(api, refuse)
    await is_unprotected(api.reader.use(URL), reader_limits.ALARM)


async def test_i21_reader_is_refused_before_the_place_is_recorded(unrecorded):
    await is_unprotected(unrecorded.reader.use(URL), "has not yet recorded")


async def test_i21_path_that_is_too_long_for_a_name_is_refused(api):
    key = "ours/photos/" + "/".join(["x" * 100] * 10)
    api.bucket.objects.add(key)
    await is_unprotected(api.reader.use(f"s3://media/{key}"), "too long")


async def test_retried_acquire_of_a_reader_is_applied_once(api):
    caller = Caller(api.channel, "reader")
    first = await caller.acquire(URL, existing=True, request_id="r")
    await api.admin.acquire(URL, ttl=60, cleanup=garbagetruck.Cleanup("media", bucket="media", key=KEY))
    assert (await caller.acquire(URL, existing=True, request_id="r")).id == first.id


async def test_batch_that_has_granted_a_lease_does_not_fail_as_a_whole(api):
    def fail_the_next():
        api.gateway.failure = NoLeader("the leader has gone") if api.gateway.machine.count_totals().resources else None

    before_each_acquire(api, fail_the_next)
    asked = {"holder": "admin", "ttl_ms": 60_000}
    items = [{"resource": "other", **asked}, {"resource": URL, "existing": True, "generation": 77, **asked}]
    results = (await Caller(api.channel, "admin")("BatchAcquire", items=items)).results
    assert [each.HasField("lease") for each in results] == [True, False]


async def test_reader_does_not_stop_the_use_of_a_prefix(api):
    api.bucket.objects.add(None)  # The fake looks for a prefix under this key.
    async with api.reader.use(URL):
        assert await outcome(api.admin.use(PLACE)) == "entered"


# -- Comebacks ---------------------------------------------------------------------------------------------------------


async def test_i19_holder_comes_back_for_a_forgotten_resource_and_only_protects(api):
    caller = Caller(api.channel, "admin")
    first = await caller.acquire(URL, cleanup={"handler": "media", "parameters": {"bucket": "media", "key": KEY}})
    api.gateway.apply(at_ms=api.gateway.clock_ms + 61_000)
    forget(api, URL)
    again = await caller.acquire(URL, existing=True, generation=first.generation)
    assert again.generation == first.generation
    assert owner(api).only_protects
    place = {"root": "s3://media", "path": KEY}
    await caller("HandOver", place=place, generation=first.generation, secret=bytes(16), ttl_ms=60_000)
    assert len(owner(api).leases) == 2


def lag_behind(api, backup):
    """The node has only the state of `backup`, until it makes a linearizable read."""
    outdated, read = Machine(), api.gateway.read
    outdated.restore(loading.read(backup)[1])
    api.backend.machine = outdated

    async def catch_up_and_read(consistency, *, timeout_s):
        api.backend.machine = api.gateway.machine
        return await read(consistency, timeout_s=timeout_s)

    api.gateway.read = catch_up_and_read


async def lease_upload(api, name=URL):
    cleanup = {"handler": "media", "parameters": {"bucket": "media", "key": KEY}}
    return await Caller(api.channel, "admin").acquire(name, cleanup=cleanup)


def let_leases_expire(api):
    api.gateway.apply(at_ms=api.gateway.clock_ms + 61_000)


async def test_i19_holder_comes_back_through_a_node_that_still_has_the_forgotten_resource(api):
    first = await lease_upload(api)
    let_leases_expire(api)
    backup = backup_of(api)
    forget(api, URL)
    lag_behind(api, backup)
    again = await Caller(api.channel, "admin").acquire(URL, existing=True, generation=first.generation)
    assert again.generation == first.generation
    assert owner(api).only_protects


@pytest.mark.parametrize("is_back", [False, True], ids=["new", "back"])
@pytest.mark.parametrize("upload_name", [URL, "upload"])
async def test_i19_reader_gets_its_lease_through_a_node_that_still_has_an_earlier_upload(api, upload_name, is_back):
    caller = Caller(api.channel, "admin")
    await lease_upload(api, upload_name)
    let_leases_expire(api)
    backup = backup_of(api)
    forget(api, upload_name)
    first = await caller.acquire(URL, existing=True)
    api.gateway.apply(ReleaseLeases(api.gateway.clock_ms, "default", (first.id,)))
    lag_behind(api, backup)
    again = await caller.acquire(URL, existing=True, generation=first.generation if is_back else 0)
    assert owner(api).leases == (again.id,)
    assert owner(api).only_protects


@pytest.mark.parametrize("knows_first", [False, True])
async def test_holder_does_not_come_back_to_a_newer_upload_through_a_node_that_lags(api, knows_first):
    before = backup_of(api)
    first = await lease_upload(api)
    let_leases_expire(api)
    backup = backup_of(api) if knows_first else before
    forget(api, URL)
    newer = await lease_upload(api)
    lag_behind(api, backup)
    asked = {"resource": URL, "holder": "reader", "ttl_ms": 10_000, "existing": True, "generation": first.generation}
    assert await Caller(api.channel, "admin").reason("Acquire", **asked) == "RESOURCE_NOT_FOUND"
    assert owner(api).leases == (newer.id,)


async def test_node_that_cannot_catch_up_does_not_end_a_comeback(api):
    first = await lease_upload(api)
    let_leases_expire(api)
    forget(api, URL)
    submit = api.gateway.submit

    async def submit_and_lose_the_leader(operations, *, timeout_s):
        outcomes = await submit(operations, timeout_s=timeout_s)
        api.gateway.failure = NoLeader("an election has begun")
        return outcomes

    api.gateway.submit = submit_and_lose_the_leader
    asked = {"resource": URL, "holder": "reader", "ttl_ms": 10_000, "existing": True, "generation": first.generation}
    assert await Caller(api.channel, "admin").reason("Acquire", **asked) == "NO_LEADER"


async def test_holder_does_not_come_back_for_a_file_that_went(api):
    caller = Caller(api.channel, "reader")
    first = await caller.acquire(URL, existing=True)
    api.gateway.apply(ReleaseLeases(api.gateway.clock_ms, "default", (first.id,)))
    api.bucket.objects.clear()
    asked = {"resource": URL, "holder": "reader", "ttl_ms": 10_000, "existing": True, "generation": first.generation}
    assert await caller.reason("Acquire", **asked) == "RESOURCE_NOT_FOUND"
    assert owner(api) is None


@pytest.mark.parametrize("has_upload", [False, True], ids=["untracked", "upload"])
async def test_i19_reader_protects_again_after_a_restore_has_lost_its_lease(api, has_upload):
    backup = backup_of(api)
    if has_upload:
        await api.admin.release(await api.admin.acquire(URL, ttl=60, cleanup=garbagetruck.Cleanup("media", key=KEY)))
        backup = backup_of(api)
        forget(api, URL)
    async with api.reader.use(URL, ttl=0.5):
        restore(api, backup)
        await eventually(lambda: getattr(api.gateway.machine.resource("default", URL), "leases", ()))
        assert owner(api).only_protects
    assert owner(api) is None


async def test_reader_whose_lease_was_lost_protects_although_another_resource_has_the_file(api):
    async with api.prefixed.use(URL):
        await Caller(api.channel, "reader").acquire(URL, lost_generation=77)
    assert isinstance(drop(api), Refused)


# -- Tickets and keeps -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sender", ["reader", "prefixed"])
@pytest.mark.parametrize("receiver", ["reader", "narrow"])
async def test_i19_ticket_outlasts_the_row(api, sender, receiver):
    async with getattr(api, sender).use(URL) as photo:
        ticket = await photo.hand_over("1h")
    assert isinstance(drop(api), Refused)
    async with getattr(api, receiver).use(ticket) as photo:
        assert photo.lease
        await photo.end_ticket()
    assert owner(api) is None


async def test_ticket_that_is_made_without_a_lease_protects(api):
    await Caller(api.channel, "reader")(
        "HandOver", place={"root": "s3://media", "path": KEY}, secret=bytes(16), ttl_ms=9_000
    )
    assert owner(api).only_protects


@pytest.mark.parametrize("key", [KEY, "ours/photos/named.jpg"])
@pytest.mark.parametrize("receiver", ["reader", "narrow"])
@pytest.mark.parametrize("is_dropped", [False, True])
async def test_old_ticket_protects_a_file_whose_resource_was_forgotten(api, key, receiver, is_dropped):
    api.bucket.objects.add(key)
    lease = await api.admin.acquire("upload", ttl=60, cleanup=garbagetruck.Cleanup("media", bucket="media", key=key))
    async with api.admin.use(f"s3://media/{key}") as photo:
        ticket = await photo.hand_over("1h")
        async with api.admin.use(ticket) as received:
            await received.end_ticket()
    await api.admin.release(lease)
    forget(api, "upload")
    if is_dropped:
        drop(api, key)
    async with getattr(api, receiver).use(ticket) as photo:
        assert owner(api, key).leases == (photo.lease.id,)
        assert owner(api, key).only_protects != is_dropped
        await photo.hand_over("1h")
        assert len(owner(api, key).leases) == 2


async def hand_over_without_lease(api, key):
    place = {"root": "s3://media", "path": key}
    return await Caller(api.channel, "admin").reason("HandOver", place=place, secret=bytes(16), ttl_ms=9_000)


async def test_i17_no_ticket_is_made_before_the_place_is_recorded(unrecorded):
    assert await hand_over_without_lease(unrecorded, KEY) == "FEATURE_NOT_ENABLED"


async def test_i17_no_ticket_is_made_for_a_file_that_cannot_be_protected(api):
    api.bucket.objects.add(key := "ours/photos/named.jpg")
    await api.admin.acquire(f"s3://media/{key}", ttl=60, cleanup=garbagetruck.Cleanup("media", key="ours/other"))
    assert await hand_over_without_lease(api, key) == "INVALID_ARGUMENT"


async def test_ticket_admits_to_no_other_file(api):
    api.bucket.objects.add("ours/photos/other")
    async with api.reader.use(URL) as photo:
        ticket = await photo.hand_over("1h")
    asked = {"resource": f"{PLACE}other", "holder": "narrow", "ttl_ms": 10_000, "existing": True, "ticket": ticket}
    assert await Caller(api.channel, "narrow").reason("Acquire", **asked) == "GONE"


@pytest.mark.parametrize("keeper", ["reader", "partner"])
async def test_i14_keep_wins_over_a_dropped_row(api, keeper):
    async with api.admin.use(URL), getattr(api, keeper).use(URL) as photo:
        await photo.keep()
    assert isinstance(drop(api), DroppedKept)
    assert await outcome(api.reader.use(URL)) == "entered"
    assert owner(api) is None


async def test_i17_keep_that_cannot_be_recorded_is_refused(api):
    place = {"root": "s3://media", "path": KEY}
    assert await Caller(api.channel, "guest").reason("Keep", place=place, holder="guest") == "PERMISSION_DENIED"


async def test_i17_file_with_a_ticket_is_not_called_kept(api):
    async with api.reader.use(URL) as photo:
        ticket = await photo.hand_over("1h")
    for named in ({"ticket": ticket}, {"place": {"root": "s3://media", "path": KEY}}):
        found = await Caller(api.channel, "reader")("FindOwner", **named)
        assert (found.resource, found.is_kept) == (URL, False)


async def test_i19_new_file_in_a_place_is_never_alone(api):
    for folder, is_alone in ((PLACE, False), ("s3://media/ours/", True)):
        async with api.admin.temp_file(folder) as file:
            place = {"root": "s3://media", "path": file.key}
            found = await Caller(api.channel, "admin")("FindOwner", place=place, lease_id=file.lease.id)
            assert found.is_alone == is_alone


# -- Holds -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reader", [None, "reader", "prefixed"])
async def test_i19_hold_wins_over_a_dropped_row(api, reader):
    async with AsyncExitStack() as stack:
        if reader:
            await stack.enter_async_context(getattr(api, reader).use(URL))
        hold_id = await api.admin.resources.hold(URL, reason="a lawsuit")
    assert not owner(api).leases
    assert isinstance(drop(api), Refused)
    await api.admin.resources.unhold(URL, hold_id)
    assert owner(api) is None


@pytest.mark.parametrize("is_reading", [False, True])
async def test_i19_reader_of_another_namespace_does_not_stop_a_hold(api, is_reading):
    async with api.partner.use(URL):
        hold_id = await api.admin.resources.hold(URL, reason="a lawsuit")
    assert isinstance(drop(api), Refused)
    async with api.partner.use(URL) if is_reading else AsyncExitStack():
        await api.admin.resources.unhold(URL, await api.admin.resources.hold(URL, reason="another"))
        await api.admin.resources.unhold(URL, hold_id)
    assert isinstance(drop(api), DroppedOrphaned)


@pytest.mark.parametrize("namespace", ["default", "team"])
async def test_upload_is_held_by_its_path_without_any_survey(api, namespace):
    await upload(api)
    api.rows.holding = None
    resources = api.admin.in_namespace(namespace).resources
    hold_id = await resources.hold(URL, reason="a lawsuit")
    assert api.gateway.machine.is_held(cleanup(api).target)
    await resources.unhold(URL, hold_id)
    assert not api.gateway.machine.is_held(cleanup(api).target)
    assert api.gateway.machine.will_be_cleaned(owner(api))


@pytest.mark.parametrize("has_guest", [False, True])
async def test_hold_by_path_beside_a_reader_gives_no_warning(api, monkeypatch, has_guest):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("admin"))
    async with api.prefixed.use(URL), api.reader.use(URL) if has_guest else AsyncExitStack():
        assert "Warning" not in await output_of(api, f"resource hold {URL} --reason lawsuit")
    assert api.gateway.machine.is_held(cleanup(api).target)


async def test_retried_hold_is_placed_once(api):
    for _ in range(2):
        await Caller(api.channel, "admin")("Hold", resource=URL, reason="a lawsuit", request_id="r")
    assert len(owner(api).holds) == 1


@pytest.mark.parametrize(
    ("name", "url"), [("admin", f"{PLACE}missing"), ("admin", "s3://media/ours/x"), ("guest", URL)]
)
async def test_hold_needs_a_file_in_a_place_and_the_right_to_it(api, name, url):
    api.bucket.objects.add("ours/x")
    with pytest.raises(garbagetruck.ResourceNotFound):
        await getattr(api, name).resources.hold(url, reason="a lawsuit")
    assert api.gateway.machine.count_totals().resources == 0


# -- New resources -----------------------------------------------------------------------------------------------------


def prefix_item(prefix, **more):
    spec = {"handler": "media", "parameters": {"bucket": "media", "prefix": prefix}}
    return {"resource": prefix, "holder": "admin", "ttl_ms": 60_000, "cleanup": spec, **more}


async def test_i19_no_temporary_folder_in_a_place(api):
    roots = [(handler, replace(root, has_folders=True)) for handler, root in api.bucket.temporary_roots()]
    api.bucket.temporary_roots = lambda: roots
    for folder in (PLACE, f"{PLACE}2027/"):
        assert "use `temp_file` there" in await outcome(api.admin.temp_dir(folder))
    assert await outcome(api.admin.temp_dir("s3://media/ours/")) == "leased"


@pytest.mark.parametrize("prefix", ["ours/photos/", "ours/photos/2027/"])
async def test_i19_no_new_prefix_in_or_around_a_place(api, prefix):
    caller = Caller(api.channel, "admin")
    assert await caller.reason("Acquire", **prefix_item(prefix)) == "INVALID_ARGUMENT"
    assert await caller.reason("Acquire", **prefix_item("ours/photos-old/")) == "OK"
    assert await caller.reason("Acquire", **prefix_item(prefix, lost_generation=77)) == "OK"
    assert await caller.reason("Acquire", **prefix_item(prefix)) == "OK"


async def test_i19_no_new_name_before_the_place_is_recorded(unrecorded):
    with pytest.raises(FeatureNotEnabled, match="until the cluster has recorded"):
        async with unrecorded.admin.temp_file(PLACE):
            pass
    place = {"root": "s3://media", "path": "ours/photos"}
    assert await Caller(unrecorded.channel, "admin").reason("FindFolder", place=place) == "FEATURE_NOT_ENABLED"
    assert await outcome(unrecorded.admin.temp_file("s3://media/ours/")) == "leased"


async def test_batches_refuse_only_the_new_names_of_an_unrecorded_place(unrecorded):
    def item(key):
        spec = {"handler": "media", "parameters": {"bucket": "media", "key": key}}
        return {"resource": key, "holder": "admin", "ttl_ms": 60_000, "cleanup": spec}

    old = AcquireLease(unrecorded.gateway.clock_ms, "default", "", "old", KEY, "admin", 60_000)
    unrecorded.gateway.apply(msgspec.structs.replace(old, cleanup=cleanup(unrecorded)))
    items = [item("elsewhere"), item("ours/a"), item("ours/photos/new"), item(KEY)]
    caller = Caller(unrecorded.channel, "admin")
    assert [each.index for each in (await caller("CheckAcquires", items=items)).errors] == [0, 2]
    results = (await caller("BatchAcquire", items=items)).results
    assert [each.HasField("lease") for each in results] == [False, True, False, True]


async def test_acquire_waits_for_a_record_that_follows_at_once(unrecorded):
    read = unrecorded.gateway.read

    async def read_and_record_soon(consistency, *, timeout_s):
        asyncio.get_running_loop().call_later(0.05, record, unrecorded)
        return await read(consistency, timeout_s=timeout_s)

    unrecorded.gateway.read = read_and_record_soon
    await unrecorded.admin.acquire(URL, ttl=60, cleanup=garbagetruck.Cleanup("media", bucket="media", key=KEY))
    assert owner(unrecorded).leases
