"""What `Erase` finds at a URL in a real bucket, where an object and a prefix have the same target."""

import pytest

from garbagetruck.cluster.api.erasing import traces
from garbagetruck.cluster.handlers.settings import HandlerSettings
from tests.integration.cleanup.stores import CREDENTIALS, bucket_of
from tests.support.history import Recorded, row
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
        assert f"--prefix {site.url}/job/" in await site.refuse(f"{site.url}/job{slash}")
        assert (await site.refuse(f"{site.url}{slash}")).startswith("INVALID_ARGUMENT")


async def test_i20_kept_prefix_is_never_taken_for_an_absent_object(site):
    await site.bucket.write("tmp/job/1")
    await site.keep("job", blob(prefix="tmp/job/"))
    assert (await site.refuse("job")).endswith(f"{site.url}/job/")
    for slash in "", "/":
        assert f"--prefix {site.url}/job/" in await site.refuse(f"{site.url}/job{slash}")


@pytest.mark.parametrize("source", ["tombstone", "history"])
@pytest.mark.parametrize(("old", "key"), [("v1", "v1"), ("v1/", "v1/part")])
async def test_i20_name_is_refused_while_an_earlier_url_has_versions(site, source, old, key):
    cleanup = blob(key="tmp/v1") if old == key else blob(prefix="tmp/v1/")
    await site.bucket.write(f"tmp/{key}")
    await site.bucket.client.delete_object(Bucket=site.bucket.name, Key=f"tmp/{key}")
    await site.clean("job" if source == "tombstone" else "other", cleanup)
    if source == "history":
        await Recorded(site.api).add(row("job", handler="blobs", target=site.resource("other").cleanup.target))
    await site.lease("job", blob(key="tmp/v2"))
    assert (await site.refuse("job")).endswith(f": {site.url}/{old}")


async def test_i20_keep_must_be_found_if_the_bucket_cannot_tell_object_from_prefix(site, monkeypatch):
    async def fail(*_):
        return traces.Search(failure="it is down")

    await site.keep("job", blob(prefix="tmp/job/"))
    monkeypatch.setattr(traces, "search", fail)
    erasure = await site.erase(f"{site.url}/job")
    assert site.machine.erasure(site.resource(erasure.resource)).must_find


async def test_i1_absent_object_never_stands_for_the_objects_below_it(site):
    for each in "kept", "cleaned":
        await site.bucket.write(f"tmp/{each}/in-use")
    await site.keep("kept", blob(key="tmp/kept"))
    assert "--prefix" in await site.refuse(f"{site.url}/kept")
    await site.clean("cleaned", blob(key="tmp/cleaned"))
    assert list_locations(await site.erase(f"{site.url}/cleaned", dry_run=True)) == [f"{site.url}/cleaned"]


@pytest.mark.parametrize(("standing", "words"), [("lease", "name {url}/a"), ("keep", "--prefix")])
async def test_i20_object_is_never_taken_for_an_empty_prefix(site, standing, words):
    await site.bucket.write("tmp/a")
    await getattr(site, standing)("a", blob(key="tmp/a"))
    assert words.format(url=site.url) in await site.refuse(f"{site.url}/a/")


async def test_cleaned_prefix_with_old_versions_needs_prefix(site):
    await site.bucket.write("tmp/job/1")
    await site.bucket.client.delete_object(Bucket=site.bucket.name, Key="tmp/job/1")
    await site.clean("job", blob(prefix="tmp/job/"))
    assert f"--prefix {site.url}/job/" in await site.refuse(f"{site.url}/job/")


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
