"""Objects that MinIO and SeaweedFS do not list, though a GET finds them; and versions without an id of their own."""

import pytest
from botocore.exceptions import ClientError

from garbagetruck.cluster.handlers.interface import CleanupResult, ObservationError, Verdict
from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.cluster.handlers.s3.store import Store
from garbagetruck.cluster.handlers.settings import UNFENCED
from tests.integration.cleanup.stores import attempt, bucket_of

FENCES = pytest.mark.parametrize("fence", ["version", "none"])


@pytest.fixture
async def minio(minio_server, fence):
    async with bucket_of(minio_server, versioned=fence == "version") as bucket:
        yield bucket


@pytest.fixture
def without_head(monkeypatch):
    """As for an account that may not read objects."""

    async def deny(*_):
        raise StoreError("head_object: 403", denied=True)

    monkeypatch.setattr(Store, "_head_object", deny)


async def write(bucket, *keys):
    for key in keys:
        await bucket.write(key)


async def readable(bucket, *keys):
    async def exists(key):
        try:
            await bucket.read(key)
        except ClientError:
            return False
        return True

    return [key for key in keys if await exists(key)]


async def clean_to_the_end(handler, parameters):
    """The cluster calls it deleted if any attempt has removed something."""
    verdicts = []
    while (result := await attempt(handler, parameters)).verdict is Verdict.GOES_ON:
        verdicts.append(result.verdict)
        assert len(verdicts) < 10
    assert result.verdict is Verdict.DONE or (verdicts and result.verdict is Verdict.ALREADY_GONE), result


@FENCES
async def test_i13_minio_key_below_an_object_is_deleted(minio, fence):
    await write(minio, "t/a", "t/a/b", "t/a/b", "t/a/c")
    if fence == "version":
        await minio.client.delete_object(Bucket=minio.name, Key="t/a/b")
        await minio.write("t/a/b")
    async with minio.handler(fence) as handler:
        await clean_to_the_end(handler, {"key": "t/a/b"})
        assert await attempt(handler, {"key": "t/a/b"}) == CleanupResult.already_gone()
    assert await readable(minio, "t/a", "t/a/b", "t/a/c") == ["t/a", "t/a/c"]


@FENCES
async def test_i13_minio_prefix_is_emptied_below_its_objects(minio, fence):
    await write(minio, "t/a", "t/a/b", "t/a/b/c")
    if fence == "version":
        await minio.client.delete_object(Bucket=minio.name, Key="t/a")
    async with minio.handler(fence) as handler:
        await clean_to_the_end(handler, {"prefix": "t/"})
    assert await readable(minio, "t/a", "t/a/b", "t/a/b/c") == []


@FENCES
@pytest.mark.parametrize(
    "keys", [["t/a", "t/a/b"], pytest.param(["t", "t/a", "t/a/b"], marks=pytest.mark.long)], ids=len
)
async def test_i13_minio_prefix_behind_an_object_is_not_gone(minio, fence, keys):
    await write(minio, *keys)
    async with minio.handler(fence) as handler:
        for _ in ("the object", "its marker") if fence == "version" else ("the object",):
            with pytest.raises(ObservationError, match="hides everything below") as raised:
                await handler.observe({"prefix": "t/a/"})
            assert raised.value.of_target
            await minio.client.delete_object(Bucket=minio.name, Key="t/a")
        if fence == "version":
            await clean_to_the_end(handler, {"key": "t/a"})
        await clean_to_the_end(handler, {"prefix": "t/a/"})
    assert await readable(minio, "t/a/b") == []


@pytest.mark.long
@FENCES
@pytest.mark.parametrize("sibling", ["t/a/", "t/a-"])
@pytest.mark.parametrize("page_max", [2, 1_000])
async def test_i13_seaweedfs_key_behind_longer_ones_is_deleted(versioned, fence, sibling, page_max, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.handlers.s3.store.PAGE_MAX", page_max)
    others = [f"{sibling}{number}" for number in range(3)]
    await write(versioned, "t/a", "t/a", *others)
    async with versioned.handler(fence, objects_max=2) as handler:
        await clean_to_the_end(handler, {"key": "t/a"})
    assert await versioned.keys() == set(others)
    assert fence == "none" or sorted(key for key, _ in await versioned.versions()) == others


@pytest.mark.long
async def test_i13_seaweedfs_key_behind_markers_is_deleted(versioned):
    await write(versioned, "t/a", "t/a-1", "t/a-2")
    for key in ("t/a-1", "t/a-2"):
        await versioned.client.delete_object(Bucket=versioned.name, Key=key)
    async with versioned.handler("none") as handler:
        await clean_to_the_end(handler, {"key": "t/a"})
    assert await readable(versioned, "t/a") == []


@pytest.mark.long
@FENCES
@pytest.mark.parametrize("is_recognized", [True, False])
async def test_seaweedfs_folder_is_no_object(versioned, fence, is_recognized, monkeypatch):
    if not is_recognized:
        monkeypatch.setattr(Store, "_detect_store_product", lambda *_: None)
    await versioned.write("t/a/", b"")
    await write(versioned, "t/a/b", "t/c/d")
    async with versioned.handler(fence) as handler:
        for key in ("t/a", "t/c"):
            assert (await attempt(handler, {"key": key})).verdict is Verdict.ALREADY_GONE


@pytest.mark.long
async def test_i13_seaweedfs_object_that_became_a_folder(plain):
    await write(plain, "t/a", "t/a/b")
    async with plain.handler("none") as handler:
        await clean_to_the_end(handler, {"prefix": "t/a/"})
        assert await plain.read("t/a") == b"an image"
        await plain.write("t/a/c")
        await clean_to_the_end(handler, {"key": "t/a"})
        assert (await attempt(handler, {"key": "t/a"})).verdict is Verdict.ALREADY_GONE
    assert await plain.keys() == {"t/a/c"}


@pytest.mark.long
async def test_i13_seaweedfs_object_without_a_version_is_not_gone(plain):
    await plain.write("t/a")
    await plain.keep_versions("Enabled")
    await plain.write("t/a/b")
    async with plain.handler("version") as handler:
        assert (await attempt(handler, {"key": "t/a"})).verdict is Verdict.FAILED
        assert (await attempt(handler, {"prefix": "t/"})).verdict is Verdict.GOES_ON
        with pytest.raises(ObservationError, match="'t/a' was not deleted"):
            await handler.observe({"prefix": "t/"})
    assert await readable(plain, "t/a", "t/a/b") == ["t/a"]


@FENCES
@pytest.mark.usefixtures("without_head")
async def test_i13_minio_key_is_found_without_the_right_to_read(minio, fence):
    await write(minio, "t/a", "t/a/b")
    async with minio.handler(fence) as handler:
        assert await attempt(handler, {"key": "t/x"}) == CleanupResult.already_gone()
        if fence == "version":
            with pytest.raises(ObservationError, match="s3:GetObject"):
                await handler.observe({"key": "t/a/b"})
        else:
            await clean_to_the_end(handler, {"key": "t/a/b"})
            assert await readable(minio, "t/a/b") == []


@pytest.mark.parametrize("fence", ["version"])
async def test_i5_null_version_is_observed_as_unfenced(minio, fence):
    def exclude(params, **_):
        rule = b"<ExcludedPrefixes><Prefix>t/</Prefix></ExcludedPrefixes>"
        params["body"] = params["body"].replace(b"</Status>", b"</Status>" + rule)

    minio.client.blocking.meta.events.register_first("before-call.s3.PutBucketVersioning", exclude)
    await minio.keep_versions("Enabled")
    await write(minio, "t/a", "t/a/b", "u/a")
    async with minio.handler(fence) as handler:
        for excluded in ({"key": "t/a"}, {"key": "t/a/b"}, {"prefix": "t/"}):
            assert (await handler.observe(excluded)).startswith(UNFENCED)
        assert not (await handler.observe({"key": "u/a"})).startswith(UNFENCED)
        await clean_to_the_end(handler, {"prefix": "t/"})


UNSPELLABLE = "t/p/b\x01c"
"""XML cannot hold it, so a list that is not encoded has U+FFFD in its place."""


async def attempt_to_the_end(handler):
    for _ in range(10):
        if (result := await attempt(handler, {"prefix": "t/p/"})).verdict is not Verdict.GOES_ON:
            return result
    raise AssertionError("the attempts never end")


@pytest.mark.parametrize(("fence", "page_max"), [("version", 2), pytest.param("none", 1_000, marks=pytest.mark.long)])
async def test_i13_seaweedfs_object_that_stays_listed_fails(versioned, fence, page_max, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.handlers.s3.store.PAGE_MAX", page_max)
    await write(versioned, *(keys := ("t/p/a", UNSPELLABLE, "t/p/b1", "t/p/z")))
    async with versioned.handler(fence) as handler:
        for _ in range(2):
            result = await attempt_to_the_end(handler)
            assert (result.verdict, result.of_target, result.untouched) == (Verdict.FAILED, True, False)
            assert "still lists 't/p/b\ufffdc'" in result.error
            assert await readable(versioned, *keys) == [UNSPELLABLE]


@pytest.mark.long
async def test_i13_seaweedfs_marker_that_hides_keys_fails(versioned, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.handlers.s3.store.PAGE_MAX", 2)
    await write(versioned, UNSPELLABLE, "t/p/b1")
    await versioned.client.delete_object(Bucket=versioned.name, Key=UNSPELLABLE)
    async with versioned.handler("none") as handler:
        with pytest.raises(ObservationError, match="cannot continue its listing"):
            await attempt_to_the_end(handler)


@pytest.mark.parametrize(("server", "left"), [("s3_server", 1), ("minio_server", 0)])
async def test_i13_upload_with_an_odd_key_is_aborted_or_fails(request, server, left):
    async with bucket_of(request.getfixturevalue(server), versioned=False) as bucket:
        for key in UNSPELLABLE, "t/p/a+b%20c d":
            await bucket.begin_upload(key)
        async with bucket.handler("none") as handler:
            assert (await attempt_to_the_end(handler)).verdict is (Verdict.FAILED if left else Verdict.DONE)
        assert len(await bucket.uploads()) == left
