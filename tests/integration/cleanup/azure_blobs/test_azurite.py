"""The `azure` handler against Azurite."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from azure.storage.blob import generate_container_sas

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.azure import cleaner, looks
from garbagetruck.cluster.handlers.buckets import OBJECTS_REMAIN
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult, NotYet, ObservationError, Verdict
from garbagetruck.cluster.handlers.settings import UNFENCED
from tests.integration.cleanup.azure_blobs.attempts import attempt, claim, finish, handler_of, started
from tests.integration.cleanup.azure_server import ACCOUNT, ACCOUNT_KEY, connection_string


async def put(container, *keys, data=b"bytes"):
    await asyncio.gather(*(container.upload_blob(each, data, overwrite=True) for each in keys))


async def names_in(container):
    return [
        each.name
        async for each in container.list_blobs(include=["snapshots", "uncommittedblobs"], response_format="xml")
    ]


def signed(azurite, container, permission):
    expiry = datetime.now(UTC) + timedelta(hours=1)
    sas = generate_container_sas(ACCOUNT, container.container_name, ACCOUNT_KEY, permission=permission, expiry=expiry)
    text = f"BlobEndpoint={azurite.url}/{ACCOUNT}/;SharedAccessSignature={sas}"
    return handler_of(container.container_name, connection_string=text)


async def test_blob_is_deleted_and_then_already_gone(handler, container):
    await put(container, "tmp/a", "tmp/ab")
    await handler.probe()
    assert await handler.identify_stores() == {}
    assert (await handler.observe({"key": "tmp/a"})).size_bytes == 5
    call = await claim(handler, key="tmp/a")
    assert await handler.clean(call) == CleanupResult.done(removed_bytes=5)
    assert (await handler.clean(call)).verdict is Verdict.ALREADY_GONE
    assert await handler.observe({"key": "tmp/a"}) == ABSENT
    assert (await attempt(handler, key="tmp/a")).verdict is Verdict.ALREADY_GONE
    assert await names_in(container) == ["tmp/ab"]


async def test_blob_with_more_metadata_than_aiohttp_reads_is_deleted(handler, container):
    await container.upload_blob("tmp/a", b"bytes", metadata={f"name{number}": "x" for number in range(200)})
    assert await attempt(handler, key="tmp/a") == CleanupResult.done(removed_bytes=5)
    assert await names_in(container) == []


@pytest.mark.parametrize("count", [1, 8], ids=["alone", "in a batch"])
async def test_i5_blob_written_again_with_the_same_bytes_is_spared(handler, container, count):
    keys = [f"tmp/{number}" for number in range(count)]
    await put(container, *keys)
    calls = [await claim(handler, key=each) for each in keys]
    await put(container, keys[0])
    spared, *others = await asyncio.gather(*map(handler.clean, calls))
    assert (spared.verdict, spared.untouched, spared.of_target) == (Verdict.FAILED, True, True)
    assert "has changed" in spared.error
    assert others == [CleanupResult.done(removed_bytes=5)] * (count - 1)
    assert await names_in(container) == keys[:1]


@pytest.mark.parametrize("parameters", [{"key": "tmp/d/a"}, {"prefix": "tmp/d/"}])
@pytest.mark.parametrize("erasing", [False, True])
async def test_i1_blob_written_after_the_claim_is_spared(handler, container, parameters, erasing):
    call = await claim(handler, erasing=erasing, **parameters)
    await put(container, "tmp/d/a")
    result = await handler.clean(call)
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)
    assert await names_in(container) == ["tmp/d/a"]


@pytest.mark.parametrize("count", [1, 8])
async def test_i8_deposed_leader_deletes_nothing(handler, container, count):
    await put(container, *(f"tmp/d/{number}" for number in range(count)))
    result = await handler.clean(replace(await claim(handler, prefix="tmp/d/"), still_leading=lambda: False))
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)
    assert len(await names_in(container)) == count


async def test_prefix_larger_than_one_attempt_goes_on(handler, container):
    await put(container, "tmp/d2", *(f"tmp/d/{number}" for number in range(looks.ENTRIES_MAX + 2)))
    first = await attempt(handler, prefix="tmp/d/")
    assert (first.verdict, first.removed_bytes) == (Verdict.GOES_ON, 5 * looks.ENTRIES_MAX)
    assert await attempt(handler, prefix="tmp/d/") == CleanupResult.done(removed_bytes=10)
    assert await names_in(container) == ["tmp/d2"]


ODD_NAMES = ["a?b=c", "a#b", "a%41", "a%2Fb", "a b", "a ", "a+b", "a;b", "A", "é", "e\u0301", "a&b", "$root", "a'\"<"]
NEIGHBOURS = ["tmp/a", "tmp/aA", "tmp/a/b"]


@pytest.mark.parametrize("together", [False, True])
async def test_odd_names_reach_only_their_own_blobs(handler, container, together):
    keys = [f"tmp/{each}" for each in ODD_NAMES]
    await put(container, *keys, *NEIGHBOURS)
    calls = [await claim(handler, key=each) for each in keys]
    results = await asyncio.gather(*map(handler.clean, calls)) if together else [await handler.clean(x) for x in calls]
    assert {each.verdict for each in results} == {Verdict.DONE}
    assert sorted(await names_in(container)) == sorted(NEIGHBOURS)


async def test_every_type_and_tier_of_blob_is_deleted(handler, container):
    await container.get_blob_client("tmp/d/append").create_append_blob()
    await container.get_blob_client("tmp/d/page").create_page_blob(512)
    await put(container, "tmp/d/archived", "tmp/d/", "tmp/d/folder/")
    await container.get_blob_client("tmp/d/archived").set_standard_blob_tier("Archive")
    assert (await attempt(handler, prefix="tmp/d/")).verdict is Verdict.DONE
    assert await names_in(container) == []


@pytest.mark.parametrize("parameters", [{"key": "tmp/d/a"}, {"prefix": "tmp/d/"}])
async def test_erasure_deletes_snapshots_and_the_result_says_so(handler, container, parameters):
    await put(container, "tmp/d/a")
    await container.get_blob_client("tmp/d/a").create_snapshot()
    assert await handler.find_traces(parameters, "") == Traces(
        exists=True, is_folder="prefix" in parameters, versions=1
    )
    result = await attempt(handler, erasing=True, **parameters)
    assert result == CleanupResult.done(because=cleaner.SNAPSHOTS_DELETED)
    assert await names_in(container) == []


@pytest.mark.parametrize("parameters", [{"key": "tmp/d/a"}, {"prefix": "tmp/d/"}])
async def test_i21_cleanup_waits_while_a_blob_has_snapshots(handler, container, parameters):
    await put(container, "tmp/d/a", "tmp/d/b", "tmp/d/c")  # enough for a batch request
    blob = container.get_blob_client("tmp/d/a")
    await blob.create_snapshot()
    if "prefix" in parameters:
        assert (await attempt(handler, **parameters)).verdict is Verdict.GOES_ON
        assert set(await names_in(container)) == {"tmp/d/a"}
    result = await attempt(handler, **parameters)
    assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, True, True)
    assert (await names_in(container)).count("tmp/d/a") == 2
    await blob.delete_blob("only")
    assert (await attempt(handler, **parameters)).verdict is Verdict.DONE


@pytest.mark.parametrize("parameters", [{"key": "tmp/d/a"}, {"prefix": "tmp/d/"}])
@pytest.mark.parametrize("erasing", [False, True])
async def test_i18_leased_blob_is_waited_for(handler, container, parameters, erasing):
    await put(container, "tmp/d/a", "tmp/d/b")
    call = await claim(handler, erasing=erasing, **parameters)
    lease = await container.get_blob_client("tmp/d/a").acquire_lease()
    result = await handler.clean(call)
    assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, True, True)
    with pytest.raises(NotYet, match=r"Azure lease.*tmp/d/a"):
        await claim(handler, erasing=erasing, **parameters)
    assert len(await names_in(container)) == 2
    await lease.release()
    assert (await attempt(handler, erasing=erasing, **parameters)).verdict is Verdict.DONE


@pytest.mark.parametrize("parameters", [{"key": "tmp/d/a"}, {"prefix": "tmp/d/"}])
async def test_uncommitted_blocks_are_told_of_and_erased_under_an_embargo(handler, container, parameters):
    await container.get_blob_client("tmp/d/a").stage_block("0", b"half")
    result = await attempt(handler, **parameters)
    assert (result.verdict, result.error) == (Verdict.ALREADY_GONE, cleaner.BLOCKS_REMAIN)
    assert (await handler.find_traces(parameters, "")).versions == 1
    assert (await claim(handler, erasing=True, **parameters)).identity.startswith(UNFENCED)
    assert (await finish(handler, erasing=True, **parameters)).verdict is Verdict.DONE
    assert await names_in(container) == []


async def test_blobs_below_a_key_are_told_of_and_never_deleted(handler, container):
    await put(container, "tmp/a/part-0")
    result = await attempt(handler, key="tmp/a")
    assert (result.verdict, result.error) == (Verdict.ALREADY_GONE, OBJECTS_REMAIN)
    with pytest.raises(ObservationError, match=f"az://{container.container_name}/tmp/a/$") as refusal:
        await claim(handler, erasing=True, key="tmp/a")
    assert not refusal.value.retryable
    assert await names_in(container) == ["tmp/a/part-0"]


async def test_missing_container_is_not_already_gone(handler, container):
    await put(container, "tmp/a")
    call = await claim(handler, key="tmp/a")
    await container.delete_container()
    assert (await handler.clean(call)).verdict is Verdict.FAILED
    assert (await handler.clean(replace(call, identity=ABSENT))).verdict is Verdict.FAILED
    with pytest.raises(ObservationError, match="ContainerNotFound; create the container"):
        await handler.observe({"key": "tmp/a"})
    with pytest.raises(ValueError, match="ContainerNotFound"):
        await handler.probe()


async def test_signature_that_may_only_list_and_delete_is_enough(azurite, container):
    await put(container, "tmp/a", "tmp/b", *(f"tmp/d/{number}" for number in range(8)))
    async with started(signed(azurite, container, "dl")) as handler:
        await handler.probe()
        assert (await attempt(handler, key="tmp/a")).verdict is Verdict.DONE
        assert (await attempt(handler, prefix="tmp/d/")).verdict is Verdict.DONE
        assert (await attempt(handler, erasing=True, key="tmp/b")).verdict is Verdict.DONE
    assert await names_in(container) == []


async def test_denied_deletion_names_the_right(azurite, container):
    await put(container, "tmp/a")
    async with started(signed(azurite, container, "rl")) as handler:
        result = await attempt(handler, key="tmp/a")
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)
    assert "Storage Blob Data Contributor, or the permission `d`" in result.error


@pytest.mark.parametrize(("permission", "missing"), [("rdl", ""), ("dl", ""), ("rl", "`d`"), ("rd", "`l`")])
async def test_check_names_the_missing_right_and_changes_nothing(azurite, container, permission, missing):
    await put(container, "tmp/a")
    problems = await asyncio.to_thread(signed(azurite, container, permission).check)
    assert [missing in each for each in problems] == ([True] if missing else [])
    assert await names_in(container) == ["tmp/a"]


async def test_check_tells_of_a_wrong_key_without_showing_it(azurite, container):
    text = connection_string(azurite.url).replace(ACCOUNT_KEY, "d3JvbmcgYW5kIHNlY3JldA==")
    (problem,) = await asyncio.to_thread(handler_of(container.container_name, connection_string=text).check)
    assert "403" in problem
    assert "check the credentials" in problem
    assert "d3Jvbmc" not in problem
