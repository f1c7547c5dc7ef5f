"""The `s3` handler waits for retention and holds: at a real MinIO and SeaweedFS, and at stand-ins for the others."""

import asyncio
import time
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers.interface import CleanupResult, NotYet, Verdict
from tests.integration.cleanup.calls import call_of, observe_calls
from tests.integration.cleanup.s3_erasing import erase, marked
from tests.integration.cleanup.stores import (
    BELOW,
    HERE,
    account_without,
    attempt,
    bucket_of,
    count_requests,
    lockable_bucket,
)
from tests.integration.cleanup.vendor_stores import Batching, Google, error

KEY = HERE["key"]
JOB = [f"tmp/job/{number:02}" for number in range(20)]
UNTIL = "2090-01-01T00:00:00Z"
LATER = "2091-01-01T00:00:00Z"
HELD = {"ObjectLockLegalHoldStatus": "ON"}
LOCKS = "garbagetruck.cluster.handlers.s3.locks"


@pytest.fixture
async def minio(minio_server):
    async with bucket_of(minio_server, versioned=False) as other:
        yield await lockable_bucket(other)


def retained(mode="GOVERNANCE", until=UNTIL):
    return {"ObjectLockMode": mode, "ObjectLockRetainUntilDate": until}


async def write(bucket, key, lock):
    """Return the arguments that name the new version."""
    written = await bucket.client.put_object(Bucket=bucket.name, Key=key, Body=b"evidence", **lock)
    return {"Bucket": bucket.name, "Key": key, "VersionId": written["VersionId"]}


async def end_hold(bucket, version):
    await bucket.client.put_object_legal_hold(**version, LegalHold={"Status": "OFF"})


async def not_yet(handler, parameters=HERE):
    with pytest.raises(NotYet) as caught:
        await handler.observe(parameters)
    return caught.value


async def begin_wait(handler, parameters=HERE):
    """An attempt meets a lock, and touches nothing. Return the answer to the next look."""
    result = await attempt(handler, parameters)
    assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, True, True), result
    return await not_yet(handler, parameters)


# -- real stores ------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("mode", ["COMPLIANCE", "GOVERNANCE"])
async def test_i4_retained_object_goes_after_the_delay_that_was_named(minio, mode):
    until = datetime.now(UTC) + timedelta(seconds=3)
    async with minio.handler("version") as handler, asyncio.timeout(30):
        await write(minio, KEY, retained(mode, until))
        while await minio.versions():
            try:
                assert (await attempt(handler)).verdict in (Verdict.ACCEPTED, Verdict.DONE)
            except NotYet as answer:
                await asyncio.sleep(answer.again_in_s)
    assert datetime.now(UTC) >= until.replace(microsecond=0)


async def test_default_retention_is_waited_for(minio):
    rule = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 3}}}
    await minio.client.put_object_lock_configuration(Bucket=minio.name, ObjectLockConfiguration=rule)
    await minio.write(KEY)
    async with minio.handler("version") as handler:
        answer = await begin_wait(handler)
    assert "compliance retention until" in str(answer)
    assert answer.again_in_s == 86_400


async def test_wait_follows_extended_and_lifted_retention(minio):
    version = await write(minio, KEY, retained())
    async with minio.handler("version") as handler:
        assert UNTIL in str(await begin_wait(handler))
        await minio.client.put_object_retention(**version, Retention={"Mode": "GOVERNANCE", "RetainUntilDate": LATER})
        assert LATER in str(await not_yet(handler))
        await minio.client.put_object_retention(**version, Retention={}, BypassGovernanceRetention=True)
        assert await attempt(handler) == CleanupResult.done()


@pytest.mark.long
@pytest.mark.parametrize("store", ["minio", "seaweedfs"])
async def test_legal_hold_is_named_before_retention(store, minio, plain):
    bucket = minio if store == "minio" else await lockable_bucket(plain)
    version = await write(bucket, KEY, HELD | retained())
    async with bucket.handler("version") as handler:
        assert "legal hold" in str(await begin_wait(handler))
    await end_hold(bucket, version)  # at SeaweedFS this changes the object's time, and so may begin a new wait
    async with bucket.handler("version") as handler:
        assert UNTIL in str(await begin_wait(handler))


async def test_held_older_version_stays_hidden(minio):
    version = await write(minio, KEY, HELD)
    await minio.write(KEY, b"new")
    async with minio.handler("version") as handler:
        await begin_wait(handler)
        assert await minio.read(KEY) == b"new"
        await end_hold(minio, version)
        assert await attempt(handler) == CleanupResult.done()
    assert await minio.versions() == []


async def test_i13_prefix_is_partly_deleted_and_then_waits(minio):
    await write(minio, JOB[0], retained())
    await write(minio, JOB[1], retained(until=LATER))
    async with minio.handler("version") as handler:
        sent = count_requests(handler)
        for key, wait in ((JOB[2], begin_wait), (JOB[3], not_yet)):  # the second is written during the wait
            await minio.write(key, b"123")
            result = await handler.clean(call_of(handler, BELOW, identity=await handler.observe(BELOW)))
            assert (result.verdict, result.removed_bytes) == (Verdict.GOES_ON, 3)
            assert LATER in str(await wait(handler, BELOW))
    assert await minio.keys() == set(JOB[:2])
    assert not sent["DeleteObject"], "the batch has named the locks"


async def test_shared_batch_delays_only_the_locked_key(minio):
    await write(minio, JOB[0], HELD)
    await minio.write(JOB[1])
    batch = [{"key": key} for key in JOB[:2]]
    answers = {}

    def note(position, result, raised):
        answers[position] = raised or result

    async with minio.handler("version") as handler:
        await handler.observe_all(observe_calls(batch), note)
        await handler.clean_all(
            [call_of(handler, each, identity=answers[at].identity) for at, each in enumerate(batch)], note
        )
        assert (answers[0].verdict, answers[0].untouched, answers[1].verdict) == (Verdict.ACCEPTED, True, Verdict.DONE)
        await handler.observe_all(observe_calls(batch), note)
    assert isinstance(answers[0], NotYet)


async def test_unreadable_lock_is_tested_by_deleting(minio):
    version = await write(minio, KEY, HELD)
    account = account_without(minio, "s3:GetObjectRetention", "s3:GetObjectLegalHold")
    async with minio.handler("version", credentials=account) as handler:
        for _ in range(2):
            assert "s3:GetObjectRetention" in str(await begin_wait(handler))
        await end_hold(minio, version)
        assert await attempt(handler) == CleanupResult.done()


@pytest.mark.parametrize("lock", [{}, HELD])
async def test_missing_permission_stays_a_failure(minio, lock):
    await write(minio, KEY, lock)
    account = account_without(minio, "s3:DeleteObject", "s3:DeleteObjectVersion")
    async with minio.handler("version", credentials=account) as handler:
        result = await attempt(handler)
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)


@pytest.mark.parametrize(("fence", "lock", "versions_left"), [("version", {}, 0), ("none", HELD, 2)])
async def test_deletion_that_succeeds_reads_no_lock(minio, fence, lock, versions_left):
    await write(minio, KEY, lock)
    async with minio.handler(fence) as handler:
        sent = count_requests(handler)
        assert (await attempt(handler)).verdict is Verdict.DONE
    assert not sent.keys() & {"GetObjectRetention", "GetObjectLegalHold"}
    assert len(await minio.versions()) == versions_left


# -- stand-ins --------------------------------------------------------------------------------------------------


def refusing(code, message, details=""):
    text = f"<Error><Code>{code}</Code><Message>{message}</Message><Details>{details}</Details></Error>"
    return lambda request: web.Response(status=403, text=text) if request.method == "DELETE" else None


class Denying(Batching):
    """It denies the deletion of these keys, each of which is retained until its date, if it has one."""

    def __init__(self, dates, message="Access Denied"):
        super().__init__(*dates)
        self.dates = dates
        self.refusals = dict.fromkeys(dates, "AccessDenied")
        self.refuse = refusing("AccessDenied", message)
        self.now = datetime.now(UTC)

    async def answer(self, request):
        until = self.dates.get(request.path.removeprefix("/bucket/"))
        if "retention" in request.query and until:
            fields = f"<Mode>GOVERNANCE</Mode><RetainUntilDate>{until}</RetainUntilDate>"
            return web.Response(text=f"<Retention>{fields}</Retention>")
        if request.query.keys() & {"retention", "legal-hold"}:
            return error(403, "AccessDenied")
        answer = await super().answer(request)
        answer.headers["Date"] = format_datetime(self.now, usegmt=True)
        return answer

    def delete(self, key, request):
        return self.refuse(request) if key in self.dates else super().delete(key, request)


@pytest.mark.parametrize(
    ("fence", "message", "until", "verdict"),
    [
        ("version", "Access Denied because object protected by object lock.", None, Verdict.ACCEPTED),
        ("version", "forbidden by object lock", None, Verdict.ACCEPTED),
        ("version", "Access Denied", UNTIL, Verdict.ACCEPTED),
        ("version", "Access Denied", None, Verdict.FAILED),
        ("version", "Access Denied", "2001-01-01T00:00:00Z", Verdict.FAILED),
        ("version", "Access Denied", "soon", Verdict.FAILED),
        ("version", "User: u is not authorized to delete 'forbidden by object lock'", UNTIL, Verdict.FAILED),
        ("etag", "Access Denied", UNTIL, Verdict.FAILED),
        ("none", "Access Denied", UNTIL, Verdict.FAILED),
    ],
)
async def test_i17_only_evidence_of_a_lock_makes_a_wait(fence, message, until, verdict):
    async with Denying({KEY: until}, message).served() as bucket, bucket.handler(fence) as handler:
        assert (await attempt(handler)).verdict is verdict


async def test_denied_object_beside_a_locked_one_is_named_in_the_failure():
    store = Denying(dict.fromkeys(JOB) | {JOB[0]: UNTIL})
    async with store.served() as bucket, bucket.handler("version") as handler:
        sent = count_requests(handler)
        result = await attempt(handler, BELOW)
    assert result.verdict is Verdict.FAILED
    assert JOB[0] not in result.error
    assert sent["GetObjectRetention"] < len(JOB), "one denial is enough"


async def test_i13_lock_without_a_version_settles_nothing_in_a_batch():
    store = Batching(*JOB[:2])
    delete_named = store.delete_named
    vague = f"<Error><Key>{JOB[0]}</Key><Code>AccessDenied</Code><Message>forbidden by object lock</Message></Error>"
    store.delete_named = lambda named: vague if named["Key"] == JOB[0] else delete_named(named)
    async with store.served() as bucket, bucket.handler("version") as handler:
        assert await attempt(handler, BELOW) == CleanupResult.done()


async def test_retention_ends_by_the_clock_of_the_store():
    store = Denying({KEY: "2001-01-01T00:00:04Z"})
    store.now = datetime(2001, 1, 1, tzinfo=UTC)
    async with store.served() as bucket, bucket.handler("version") as handler:
        assert (await begin_wait(handler)).again_in_s <= 4


async def test_polls_slow_down_to_one_an_hour(monkeypatch):
    async with Denying({KEY: UNTIL}).served() as bucket, bucket.handler("version") as handler:
        assert (await begin_wait(handler)).again_in_s < 60
        monkeypatch.setattr(f"{LOCKS}.monotonic", lambda: time.monotonic() + 86_400)
        assert (await not_yet(handler)).again_in_s == 3_600


async def test_wait_that_cannot_be_remembered_has_a_long_delay(monkeypatch):
    monkeypatch.setattr(f"{LOCKS}.REMEMBERED_MAX", 1)
    async with Denying(dict.fromkeys([KEY, JOB[0]], UNTIL)).served() as bucket, bucket.handler("version") as handler:
        await begin_wait(handler)
        result = await attempt(handler, BELOW)
        assert (result.verdict, result.untouched, result.again_in_s) == (Verdict.ACCEPTED, True, 3_600)
        monkeypatch.setattr(f"{LOCKS}.monotonic", lambda: time.monotonic() + 7 * 86_400)
        await begin_wait(handler, BELOW)  # the first has not been asked for since, and makes room


async def test_full_portion_of_locked_objects_tells_of_the_rest():
    store = Denying(dict.fromkeys(JOB[:3], UNTIL))
    async with store.served() as bucket, bucket.handler("version", objects_max=2) as handler:
        assert "objects_max" in str(await begin_wait(handler, BELOW))


@pytest.mark.parametrize("fence", ["gcs", "none"])
@pytest.mark.parametrize(
    ("code", "details", "told"),
    [
        ("RetentionPolicyNotMet", "It cannot be deleted until 2089-12-31T16:00:00.507463461-08:00", UNTIL),
        ("RetentionPolicyNotMet", "", "under retention"),
        ("ObjectUnderActiveHold", "It cannot be deleted until hold is removed.", "under a hold"),
    ],
)
async def test_googles_retention_and_holds_are_waited_for(fence, code, details, told):
    google = Google(KEY)
    google.intercept = refusing(code, "Refused.", details)
    async with google.served() as bucket, bucket.handler(fence) as handler:
        assert told in str(await begin_wait(handler))
        google.intercept = lambda _request: None
        assert await attempt(handler) == CleanupResult.done()


class LockedBucket(Batching):
    """Like R2, it has no versions, and refuses to delete below a locked prefix with a code of its own."""

    def __init__(self, locked, *others, code="ObjectLockedByBucketPolicy", status=409):
        super().__init__(*locked, *others)
        self.refusals = dict.fromkeys(locked, code)
        self.status = status
        self.intercept = self.refuse

    def refuse(self, request):
        if request.query.keys() & {"versioning", "versions"}:
            return error(501, "NotImplemented")
        code = self.refusals.get(request.path.removeprefix("/bucket/"))
        return error(self.status, code) if code and request.method == "DELETE" else None


@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("ObjectLockedByBucketPolicy", 403),
        ("ObjectLockedByBucketPolicy", 409),
        ("RetentionRuleViolation", 403),
        ("FileImmutable", 409),
    ],
)
async def test_bucket_lock_is_waited_for(code, status):
    store = LockedBucket([KEY], code=code, status=status)
    async with store.served() as bucket, bucket.handler("none") as handler:
        assert "the object is under" in str(await begin_wait(handler))
        store.refusals.clear()
        assert await attempt(handler) == CleanupResult.done()


@pytest.mark.parametrize("refuses_whole_batch", [False, True])
async def test_bucket_lock_in_a_batch_keeps_only_its_objects(refuses_whole_batch):
    store = LockedBucket(JOB[:2], *JOB[2:])
    if refuses_whole_batch:
        whole = "ObjectLockedByBucketPolicy"
        store.intercept = lambda request: error(409, whole) if request.method == "POST" else store.refuse(request)
    async with store.served() as bucket, bucket.handler("none") as handler:
        assert (await attempt(handler, BELOW)).verdict is Verdict.GOES_ON
        assert "a bucket lock" in str(await begin_wait(handler, BELOW))
    assert set(store.objects) == set(JOB[:2])
    assert "POST /bucket" in store.asked


async def test_i20_erasure_waits_for_a_bucket_lock():
    store = LockedBucket([KEY])
    async with store.served() as bucket, bucket.handler("none") as handler:
        assert await erase(handler) == [Verdict.ACCEPTED]
        with pytest.raises(NotYet, match="a bucket lock"):
            await handler.inspect_target(marked(HERE))
        store.refusals.clear()
        assert await erase(handler) == [Verdict.DONE]


async def test_upload_under_a_bucket_lock_is_waited_for():
    store = LockedBucket([KEY])
    parts = "<ListPartsResult><Bucket>bucket</Bucket></ListPartsResult>"
    store.intercept = lambda request: web.Response(text=parts) if request.method == "GET" else store.refuse(request)
    async with store.served() as bucket, bucket.handler("none") as handler:
        assert "a bucket lock" in str(await begin_wait(handler, HERE | {"upload_id": "u1"}))
