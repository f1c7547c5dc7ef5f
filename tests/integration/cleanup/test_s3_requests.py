"""What the looks of a batch cost, and that sharing them changes nothing that is found, spared or told."""

import asyncio
import random
import shutil
from collections import Counter

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers.groups import NotStarted
from garbagetruck.cluster.handlers.interface import InvalidParametersError, NotYet, Verdict
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.cluster.handlers.s3 import handler as handler_module
from garbagetruck.cluster.handlers.s3 import store
from garbagetruck.cluster.handlers.s3.store import Store
from tests.integration.cleanup.calls import call_of, observe_calls
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.cleanup.stores import bucket_of, count_requests
from tests.integration.cleanup.vendor_stores import Amazon, Batching, Google, error

FENCES = pytest.mark.parametrize("fence", ["version", "none"])
KEYS = [f"tmp/{number}" for number in range(6)]


@pytest.fixture(autouse=True)
def patient_sharing(monkeypatch):
    monkeypatch.setattr(handler_module, "SHARED_WAIT_S", 30.0)
    monkeypatch.setattr(handler_module, "DELETION_WAIT_S", 30.0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("minio")


@pytest.fixture(scope="module")
def minio_server(folder):
    with MinioServer(folder) as server:
        yield server


@pytest.fixture
async def minio(minio_server, fence):
    async with bucket_of(minio_server, versioned=fence == "version") as bucket:
        yield bucket


async def fill(bucket, folder, keys):
    """Copy the file in which MinIO keeps one object, which is much faster than uploading each."""
    await bucket.write(keys[0])
    for key in keys[1:]:
        shutil.copytree(folder / "data" / bucket.name / keys[0], folder / "data" / bucket.name / key)


def lists(sent):
    return sum(count for name, count in sent.items() if name.startswith("List"))


def named(keys):
    return [{"prefix" if key.endswith("/") else "key": key} for key in keys]


async def answers(method, items):
    told = {}
    await method(items, lambda position, result, raised: told.setdefault(position, raised or result))
    return [told[position] for position in range(len(items))]


async def identify_all(handler, keys):
    """Return the identity of each target, or the exception."""
    found = await answers(handler.observe_all, observe_calls(named(keys)))
    return [each.identity if isinstance(each, Observation) else each for each in found]


async def observed(handler, keys):
    identities = await identify_all(handler, keys)
    return [call_of(handler, each, identity=str(found)) for each, found in zip(named(keys), identities, strict=True)]


async def verdicts(handler, calls):
    return [each.verdict for each in await answers(handler.clean_all, calls)]


async def clean(handler, keys):
    assert await verdicts(handler, await observed(handler, keys)) == [Verdict.DONE] * len(keys)


# -- counts -----------------------------------------------------------------------------------------------------


@pytest.mark.long
@FENCES
@pytest.mark.parametrize("uploads", [True, False])
async def test_neighbours_share_their_requests(minio, folder, fence, uploads):
    keys = [f"tmp/{number:03}" for number in range(300)]
    await fill(minio, folder, keys)
    async with minio.handler(fence, uploads=uploads) as handler:
        await handler.probe()
        sent = count_requests(handler)
        await clean(handler, keys[200:240])
    expected = {
        "version": Counter(ListObjectVersions=2, GetBucketVersioning=1, DeleteObjects=2),  # one is the probe
        "none": Counter(ListObjectsV2=2, GetBucketVersioning=1, DeleteObjects=1),
    }
    assert sent == expected[fence] + Counter(ListMultipartUploads=41 * uploads)
    assert await minio.keys() == {*keys[:200], *keys[240:]}


@pytest.mark.long
@FENCES
async def test_scattered_keys_are_listed_once(minio, folder, fence, monkeypatch):
    monkeypatch.setattr(store, "PAGE_MAX", 5)
    monkeypatch.setattr(store, "SETTLED_S", -5.0)
    keys = [f"tmp/{number:03}/a" for number in range(200)]
    await fill(minio, folder, keys)
    async with minio.handler(fence, uploads=False) as handler:
        sent = count_requests(handler)
        await clean(handler, keys[::10])
    assert (lists(sent), sent["HeadObject"], sent["DeleteObject"]) == (20 + 2, 20 - 2, 0)


@pytest.mark.long
@pytest.mark.parametrize("fence", ["version"])
async def test_prefixes_share_all_lists_but_the_last(minio, folder, fence):
    await fill(minio, folder, [f"{key}/a" for key in KEYS])
    async with minio.handler(fence) as handler:
        await handler.probe()
        sent = count_requests(handler)
        await clean(handler, [f"{key}/" for key in KEYS])
    assert lists(sent) == len(KEYS) + 4


@pytest.mark.long
@pytest.mark.parametrize("fence", ["version"])
async def test_lone_object_takes_three_lists(minio, fence):
    await minio.write(KEYS[0])
    async with minio.handler(fence) as handler:
        sent = count_requests(handler)
        await clean(handler, KEYS[:1])
    assert sent == Counter(
        ListObjectVersions=1, ListMultipartUploads=2, HeadObject=1, GetBucketVersioning=1, DeleteObject=1
    )


class Named(Batching):
    async def answer(self, request):
        answer = await super().answer(request)
        answer.headers["Server"] = "AmazonS3"
        return answer


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "fence", "expected"),
    [(Named, "version", 4), (Named, "etag", 4), (Named, "none", 4), (Google, "gcs", 4), (Batching, "version", 64)],
)
async def test_only_known_stores_share_the_first_search_for_uploads(kind, fence, expected):
    keys = [f"tmp/{number}" for number in range(60)]
    vendor = kind(*keys)
    async with vendor.served() as bucket, bucket.handler(fence) as handler:
        await handler.probe()
        sent = count_requests(handler)
        await clean(handler, keys)
    assert (lists(sent), vendor.objects) == (expected, {})


# -- what is found ----------------------------------------------------------------------------------------------


@FENCES
@pytest.mark.long
@pytest.mark.parametrize("server", ["minio_server", "s3_server"])
@pytest.mark.parametrize("seed", range(3))
async def test_i13_batch_observes_what_single_looks_do(request, server, fence, seed, monkeypatch):
    """Objects hide others, pages cut versions and prefixes, and some names sort around the slash."""
    chance = random.Random(seed)
    names = ["a", "a-", "a.b", "a0", "b ", "ü+"]
    keys = [f"t/{name}" for name in names] + [f"t/{above}/{name}" for above in names[:4] for name in ("a", "a/a", "b")]
    async with bucket_of(request.getfixturevalue(server), versioned=True) as bucket, bucket.handler(fence) as handler:
        for key in chance.choices(keys, k=20):
            await bucket.write(key)
        await bucket.client.delete_object(Bucket=bucket.name, Key=chance.choice(keys))
        await bucket.begin_upload(chance.choice(keys))
        places = keys + [f"{key}/" for key in keys[:9]]
        monkeypatch.setattr("garbagetruck.cluster.handlers.s3.looks.POOR_PAGES_MAX", 100)
        alone = await asyncio.gather(*map(handler.observe, named(places)), return_exceptions=True)
        page = Store.list_page
        for size in (chance.randrange(2, 8), 1_000):
            monkeypatch.setattr(Store, "list_page", lambda *arguments, size=size: page(*arguments[:-1], size))
            assert list(map(str, await identify_all(handler, places))) == list(map(str, alone))


@pytest.mark.long
@pytest.mark.parametrize("fence", ["version"])
async def test_upload_that_only_its_key_lists_is_aborted(minio, fence, monkeypatch):
    """As after a restart of MinIO, or on another of its servers."""
    uploads = Store.list_uploads
    monkeypatch.setattr(
        Store, "list_uploads", lambda own, bucket, prefix, limit: uploads(own, bucket, prefix or "-", limit)
    )
    for key in KEYS[:3]:
        await minio.write(key)
    await minio.begin_upload(KEYS[0])
    await minio.begin_upload(KEYS[3])
    async with minio.handler(fence) as handler:
        await clean(handler, KEYS[:4])
    assert not [key for key, _ in await minio.uploads() if key in KEYS]  # it lists those of other buckets, too


@FENCES
@pytest.mark.parametrize("look", ["page", "head"])
async def test_i1_i13_changes_since_the_observation_are_told(minio, fence, look, monkeypatch):
    if look == "head":
        monkeypatch.setattr("garbagetruck.cluster.handlers.s3.looks.POOR_PAGES_MAX", 0)
    for key in KEYS[:5]:
        await minio.write(key)
    async with minio.handler(fence) as handler:
        calls = await observed(handler, KEYS)
        await minio.write(KEYS[0])  # the same bytes, most likely within the same second
        await minio.begin_upload(KEYS[1])
        async with minio.handler(fence) as other:
            await clean(other, [KEYS[2]])
        await minio.write(KEYS[5])
        results = await answers(handler.clean_all, calls)
    changed = [key for key, each in zip(KEYS, results, strict=True) if "changed since" in each.error]
    assert changed == [*KEYS[:3], KEYS[5]]
    assert [each.removed_bytes for each in results] == [None, None, None, 8, 8, None]
    assert await minio.keys() == {KEYS[0], KEYS[1], KEYS[5]}


@pytest.mark.parametrize(
    ("now", "second", "asked"), [("09", "00", ["HEAD"]), ("09", "05", ["HEAD", "GET"]), ("01", "00", ["GET"])]
)
async def test_i1_head_stands_in_only_if_its_seconds_can_tell(now, second, asked):
    """The same bytes may have been written again. The object is listed with second 0."""
    vendor, clock = Amazon(KEYS[0]), "Tue, 01 Jan 2030 00:00:{} GMT".format

    def answer(request):
        if request.method == "HEAD":
            return web.Response(text="x", headers={"ETag": '"e"', "Last-Modified": clock(second)})
        listing = request.method == "GET" and vendor.listing(request.query)
        return web.Response(text=listing, headers={"Date": clock(now)}) if listing else None

    vendor.intercept = answer
    async with vendor.served() as bucket, bucket.handler("none", uploads=False) as handler:
        await clean(handler, KEYS[:1])
    assert [each.split()[0] for each in vendor.asked] == ["GET", *asked, "DELETE"]


@pytest.mark.parametrize("fence", ["none"])
async def test_i13_page_does_not_call_a_hidden_key_empty(minio, fence):
    await minio.write("t/a")
    async with minio.handler(fence) as handler:
        calls = await observed(handler, ["t/a/b/c", "t/b"])
        await minio.write("t/a/b/c")
        assert await verdicts(handler, calls) == [Verdict.FAILED, Verdict.ALREADY_GONE]


# -- failures ---------------------------------------------------------------------------------------------------


async def test_shared_lists_stay_below_the_allowed_prefixes():
    keys, asked = ["in/1", "in/2", "tmp/1", "tmp/2"], set()
    vendor = Batching(*keys)
    vendor.intercept = lambda request: asked.add(request.query.get("prefix"))
    async with (
        vendor.served() as bucket,
        bucket.handler("none", buckets={"bucket": ["in/", "tmp/"]}, uploads=False) as handler,
    ):
        await clean(handler, keys)
    assert asked == {"in/", "tmp/", None}


@pytest.mark.long
async def test_denied_shortcuts_are_not_tried_again():
    vendor, denied = Batching(*KEYS), Counter()

    def deny(request):
        if request.method == "HEAD" or request.query.get("prefix") == "tmp/":
            denied[request.method] += 1
            return error(403, "AccessDenied")
        return None

    vendor.intercept = deny
    async with vendor.served() as bucket, bucket.handler("version") as handler:
        await clean(handler, KEYS[:3])
        at_first = denied.copy()
        await clean(handler, KEYS[3:])
    assert denied == at_first == {"GET": 2, "HEAD": 3}


@pytest.mark.long
async def test_slow_down_puts_the_batch_off():
    vendor = Batching(*KEYS)
    async with vendor.served() as bucket, bucket.handler("version", uploads=False) as handler:
        calls = await observed(handler, KEYS)
        vendor.intercept, sent = lambda _request: error(503, "SlowDown"), count_requests(handler)
        assert {type(each) for each in await identify_all(handler, KEYS)} == {NotYet}
        assert {(each.put_off, each.untouched) for each in await answers(handler.clean_all, calls)} == {(True, True)}
    assert sent.total() == 2


async def test_i8_calls_of_a_batch_fail_alone():
    vendor = Batching(*KEYS)
    async with vendor.served() as bucket, bucket.handler("version") as handler:
        refused, *_ = await identify_all(handler, ["tmp//a", *KEYS])
        calls = await observed(handler, KEYS)
        calls[0] = call_of(handler, calls[0].parameters, identity=calls[0].identity, still_leading=lambda: False)
        deposed, *_ = await answers(handler.clean_all, calls)
    assert (type(refused), type(deposed), list(vendor.objects)) == (InvalidParametersError, NotStarted, KEYS[:1])


@pytest.mark.long
@pytest.mark.parametrize("step", ["observe", "clean"])
async def test_hanging_requests_hold_back_only_their_key(step, monkeypatch):
    vendor, pages, told = Batching(*KEYS), Store._iter_pages, asyncio.Queue()

    async def hang(own, operation, bucket, arguments):
        if arguments["prefix"] in ("tmp/", KEYS[0]):
            await asyncio.Event().wait()
        async for page in pages(own, operation, bucket, arguments):
            yield page

    async with vendor.served() as bucket, bucket.handler("none") as handler:
        items = observe_calls(named(KEYS)) if step == "observe" else await observed(handler, KEYS)
        monkeypatch.setattr(Store, "_iter_pages", hang)
        monkeypatch.setattr(handler_module, "SHARED_WAIT_S", 0.05)
        monkeypatch.setattr(handler_module, "DELETION_WAIT_S", 0.05)
        batch = asyncio.create_task(getattr(handler, f"{step}_all")(items, lambda *answer: told.put_nowait(answer)))
        async with asyncio.timeout(20):
            others = [await told.get() for _ in KEYS[1:]]
        batch.cancel()
        await asyncio.wait([batch])
    assert {(position, raised) for position, _, raised in others} == {(position, None) for position in range(1, 6)}
    assert len(vendor.objects) == (6 if step == "observe" else 1)
