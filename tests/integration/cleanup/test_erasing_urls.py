"""What `Erase` finds at a URL in a real bucket, where an object and a prefix have the same target."""

import pytest

from garbagetruck.cluster.api.erasing import traces
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine import eviction
from tests.integration.cleanup.stores import CREDENTIALS, bucket_of
from tests.support.history import Recorded, row
from tests.unit.api.buckets import DRAWN
from tests.unit.api.erasing.site import WAITING, list_locations, served


def blob(**parameters):
    return {"handler": "blobs", "parameters": parameters}


@pytest.fixture
async def site(minio_server, tmp_path):
    async with bucket_of(minio_server, versioned=True) as bucket:
        options = {"buckets": {bucket.name: ["tmp/"]}, "credentials": CREDENTIALS, "endpoint_url": bucket.url}
        handler = HandlerSettings(name="blobs", kind="s3", options={**options, "fence": "version"})
        async with served(tmp_path / "root", handler) as built:
            built.bucket, built.url = bucket, f"s3://{bucket.name}/tmp"
            yield built


async def test_object_is_found_by_its_old_versions(site):
    await site.bucket.write("tmp/a b")
    await site.bucket.client.delete_object(Bucket=site.bucket.name, Key="tmp/a b")
    (target,) = (await site.erase(f"{site.url}/a b", dry_run=True)).targets
    assert (target.location, target.exists, target.versions) == (f"{site.url}/a b", False, 2)
    assert (await site.erase(f"{site.url}/a b")).state == WAITING
    assert (await site.refuse(f"{site.url}/a")).startswith("RESOURCE_NOT_FOUND")


async def test_untracked_prefix_and_root_are_refused(site):
    await site.bucket.write("tmp/job/1")
    for slash in "", "/":
        assert "a prefix that has no resource" in await site.refuse(f"{site.url}/job{slash}")
        assert (await site.refuse(f"{site.url}{slash}")).startswith("INVALID_ARGUMENT")


async def test_i20_kept_prefix_is_never_taken_for_an_absent_object(site, monkeypatch):
    await site.keep("recent", blob(prefix="tmp/recent/"))
    assert list_locations(await site.erase("recent", dry_run=True)) == [f"{site.url}/recent/"]
    monkeypatch.setattr(eviction, "RECENT_KEEPS_BYTES_MAX", 0)
    await site.bucket.write("tmp/job/1")
    await site.keep("job", blob(prefix="tmp/job/"))
    target = (await site.erase(f"{site.url}/job/", dry_run=True)).targets[0].target
    await Recorded(site.api).add(row("job", handler="blobs", target=target, outcome="kept"))
    for thing in "job", f"{site.url}/job":
        assert f"name {site.url}/job/" in await site.refuse(thing)
    assert list_locations(await site.erase(f"{site.url}/job/")) == [f"{site.url}/job/"]


async def test_i20_keep_must_be_found_if_the_bucket_cannot_tell_object_from_prefix(site, monkeypatch):
    async def fail(*_):
        return traces.Search(failure="it is down")

    await site.keep("job", blob(prefix="tmp/job/"))
    monkeypatch.setattr(traces, "search", fail)
    erasure = await site.erase(f"{site.url}/job")
    assert site.machine.erasure(site.resource(erasure.resource)).must_find


async def test_kept_prefix_with_a_drawn_name_needs_no_slash(site):
    await site.bucket.write(f"tmp/{DRAWN}/1")
    await site.keep("job", blob(prefix=f"tmp/{DRAWN}/"))
    assert list_locations(await site.erase(f"{site.url}/{DRAWN}")) == [f"{site.url}/{DRAWN}/"]


async def test_i1_absent_object_never_stands_for_the_objects_below_it(site):
    for each in "kept", "cleaned":
        await site.bucket.write(f"tmp/{each}/in-use")
    await site.keep("kept", blob(key="tmp/kept"))
    assert "is no object" in await site.refuse(f"{site.url}/kept")
    await site.clean("cleaned", blob(key="tmp/cleaned"))
    for thing in "cleaned", f"{site.url}/cleaned":
        assert list_locations(await site.erase(thing, dry_run=True)) == [f"{site.url}/cleaned"]


@pytest.mark.parametrize("standing", ["lease", "keep"])
async def test_i20_object_is_never_taken_for_an_empty_prefix(site, standing):
    await site.bucket.write("tmp/a")
    await getattr(site, standing)("a", blob(key="tmp/a"))
    assert (await site.refuse(f"{site.url}/a/")).endswith(f"name {site.url}/a")


async def test_cleaned_prefix_loses_its_old_versions(site):
    await site.bucket.write("tmp/job/1")
    await site.bucket.client.delete_object(Bucket=site.bucket.name, Key="tmp/job/1")
    assert "a prefix that has no resource" in await site.refuse(f"{site.url}/job/")
    await site.clean("job", blob(prefix="tmp/job/"))
    for thing in "job", f"{site.url}/job/":
        assert list_locations(await site.erase(thing, dry_run=True)) == [f"{site.url}/job/"]


async def test_i1_object_never_stands_for_the_leased_prefix_of_its_name(site):
    await site.lease("job", blob(prefix="tmp/job/"))
    assert f"name {site.url}/job/" in await site.refuse(f"{site.url}/job")
    assert (await site.erase(f"{site.url}/job/")).state == WAITING
    assert f"name {site.url}/job/" in await site.refuse(f"{site.url}/job")


async def test_prefix_is_found_by_a_name_without_the_slash_unless_that_is_an_object(site):
    name = f"{site.url}/job"
    await site.lease(name, blob(prefix="tmp/job/"))
    assert list_locations(await site.erase(name, dry_run=True)) == [f"{name}/"]
    await site.bucket.write("tmp/job")
    assert f"name {name}/" in await site.refuse(name)
