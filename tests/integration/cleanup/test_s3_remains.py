"""A cleanup's reason says what remains in the bucket, and only on evidence (I13, I17)."""

import asyncio
from dataclasses import replace

import pytest

from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.s3 import remains
from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.cluster.handlers.s3.store import Store
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.stores import BELOW, HERE, attempt, bucket_of, count_requests

VERSIONS = "old versions remain"
OBJECTS = "objects remain below the key"


@pytest.fixture
async def minio(minio_server):
    async with bucket_of(minio_server, versioned=False) as bucket:
        yield bucket


@pytest.mark.parametrize(("parameters", "keys"), [(HERE, ["tmp/42"]), (BELOW, ["tmp/job/1", "tmp/job/2"])])
async def test_i13_hidden_objects_are_said_to_remain_without_a_listing(minio, parameters, keys):
    await minio.keep_versions("Enabled")
    for key in keys:
        await minio.write(key)
    async with minio.handler("none") as handler:
        sent = count_requests(handler)
        result = await attempt(handler, parameters)
    assert (result.verdict, VERSIONS in result.error, sent["ListObjectVersions"]) == (Verdict.DONE, True, 0)
    assert (await minio.keys(), len(await minio.versions())) == (set(), 2 * len(keys))


@pytest.mark.parametrize(("parameters", "key"), [(HERE, "tmp/42"), (BELOW, "tmp/job/1")])
async def test_i13_versions_of_what_somebody_else_hid_are_said_to_remain(minio, parameters, key):
    await minio.keep_versions("Enabled")
    await minio.write(key)
    await minio.client.delete_object(Bucket=minio.name, Key=key)
    async with minio.handler("none") as handler:
        result = await attempt(handler, parameters)
    assert (result.verdict, VERSIONS in result.error) == (Verdict.ALREADY_GONE, True)


@pytest.mark.parametrize("has_older", [False, True])
async def test_i17_suspended_bucket_is_asked_for_versions(minio, has_older):
    await minio.keep_versions("Enabled")
    if has_older:
        await minio.write("tmp/42")
    await minio.keep_versions("Suspended")
    await minio.write("tmp/42")
    async with minio.handler("none") as handler:
        result = await attempt(handler)
    listed = await minio.client.list_object_versions(Bucket=minio.name)
    assert (result.verdict, VERSIONS in result.error) == (Verdict.DONE, "Versions" in listed)
    assert "Versions" in listed or not has_older


async def test_i13_erasure_asks_although_the_bucket_had_no_versions_before(minio):
    await minio.write("tmp/1")
    async with minio.handler("none") as handler:
        await attempt(handler, {"key": "tmp/1"})
        await minio.keep_versions("Enabled")
        await minio.write("tmp/42")
        await minio.client.delete_object(Bucket=minio.name, Key="tmp/42")
        call = call_of(handler, HERE, token=100, identity=await handler.observe(HERE))
        assert VERSIONS in (await handler.clean(replace(call, erase=True))).error


@pytest.mark.parametrize(("fence", "is_versioned"), [("none", False), ("version", True)])
async def test_i17_nothing_is_said_if_nothing_remains(minio, fence, is_versioned):
    if is_versioned:
        await minio.keep_versions("Enabled")
    for key in ("tmp/42", "tmp/42", "tmp/420", "tmp/420", "tmp/42.parts/1"):
        await minio.write(key)
    async with minio.handler(fence) as handler:
        results = [await attempt(handler) for _ in range(2)]
    assert [(each.verdict, each.error) for each in results] == [(Verdict.DONE, ""), (Verdict.ALREADY_GONE, "")]


async def test_i17_versions_of_a_longer_key_are_not_ours(minio):
    await minio.keep_versions("Enabled")
    await minio.write("tmp/420")
    await minio.write("tmp/420")
    async with minio.handler("none") as handler:
        assert (await attempt(handler)).error == ""


@pytest.mark.parametrize("fence", ["none", "version"])
async def test_i13_dataset_below_a_key_stays_and_is_named(minio, fence):
    if fence == "version":
        await minio.keep_versions("Enabled")
    parts = {"tmp/42/part-0.parquet", "tmp/42/year=2030/part-1.parquet"}
    for key in parts:
        await minio.write(key)
    async with minio.handler(fence) as handler:
        result = await attempt(handler)
    assert (result.verdict, OBJECTS in result.error, "temp_dir" in result.error) == (Verdict.ALREADY_GONE, True, True)
    assert await minio.keys() == parts


async def test_i13_object_below_a_key_is_found_after_many_hidden_ones(minio, monkeypatch):
    monkeypatch.setattr(remains, "VERSIONS_LISTED_MAX", 3)
    await minio.keep_versions("Enabled")
    for number in range(4):
        await minio.write(f"tmp/42/_temporary/{number}")
        await minio.client.delete_object(Bucket=minio.name, Key=f"tmp/42/_temporary/{number}")
    async with minio.handler("version") as handler:
        assert (await attempt(handler)).error == ""
        await minio.write("tmp/42/part-0.parquet")
        assert OBJECTS in (await attempt(handler)).error


@pytest.mark.parametrize("trouble", ["denied", "throttled", "hangs"])
async def test_listing_that_only_informs_fails_no_cleanup(minio, monkeypatch, trouble):
    await minio.write("tmp/42/part-0.parquet")
    list_objects = Store.list_objects

    async def refuse(*_):
        if trouble == "hangs":
            await asyncio.Event().wait()
        raise StoreError(trouble, denied=trouble == "denied", put_off=trouble == "throttled")

    def refuse_below(store, bucket, prefix, limit):
        return refuse() if prefix == "tmp/42/" else list_objects(store, bucket, prefix, limit)

    monkeypatch.setattr(remains, "LOOK_S_MAX", 0.05)
    monkeypatch.setattr(Store, "list_objects", refuse_below)
    monkeypatch.setattr(Store, "list_versions", refuse)
    async with minio.handler("none") as handler:
        result = await attempt(handler)
    assert (result.verdict, result.error) == (Verdict.ALREADY_GONE, "")
