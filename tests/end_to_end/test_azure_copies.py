"""A real node tells the truth about what Azure keeps. The account is a stand-in, because Azurite keeps nothing."""

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

import garbagetruck
from garbagetruck import Cleanup, NotErased
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.local import LocalCluster
from tests.integration.cleanup.azure_blobs.stand_in import StandIn
from tests.integration.cleanup.azure_server import connection_string
from tests.support.azure import write_handlers
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

KEY = "uploads/a"
ATTEMPTS_MAX = 2


@pytest.fixture
async def azure():
    async with StandIn().serving() as stand_in:
        yield stand_in


@pytest.fixture
async def truck(azure, tmp_path):
    handlers = write_handlers(tmp_path, SimpleNamespace(connection_string=connection_string(azure.url)))
    stack = ExitStack()  # It is entered and left in a thread, because the stand-in answers on this loop.
    cluster = LocalCluster(tmp_path / "cluster", nodes=1, handlers=handlers)
    await asyncio.to_thread(stack.enter_context, cluster)
    try:
        async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
            settings = CleanupSettings(grace_ms_min=0, attempts_max=ATTEMPTS_MAX, retry_delay_ms_min=100)
            await truck.namespaces.set(cleanup=settings)
            yield truck
    finally:
        await asyncio.to_thread(stack.close)


async def test_i20_erasure_ends_only_when_the_soft_deleted_blob_is_gone(azure, truck):
    azure.has_soft_delete = True
    azure.put(KEY)
    with pytest.raises(NotErased, match="soft-deleted blob until about") as waiting:
        await truck.erase(f"az://media/{KEY}", reason="request 4711", timeout=10)
    assert [each.is_deleted for each in azure.copies] == [True]
    azure.copies.clear()
    await truck.cleanups.retry(waiting.value.erasure.resource)
    await truck.erase(waiting.value.erasure, timeout=60)


async def test_i20_erasure_purges_versions_that_an_ordinary_cleanup_has_left(azure, truck):
    azure.has_versioning = azure.has_soft_delete = azure.allows_purge = True
    azure.put(KEY)
    azure.put(KEY)
    await truck.release(await truck.acquire("a", ttl="1h", cleanup=Cleanup("blobs", key=KEY)))
    await eventually(lambda: azure.find(KEY) is None)
    assert len(azure.copies) == 2
    await truck.erase(f"az://media/{KEY}", reason="request 4711", timeout=60)
    assert azure.copies == []


async def test_locked_container_makes_no_dead_letter(azure, truck):
    azure.container_lock = "BlobImmutableDueToPolicy"
    azure.put(KEY)
    await truck.release(await truck.acquire("a", ttl="1h", cleanup=Cleanup("blobs", key=KEY)))
    await eventually(lambda: len(azure.deletions) > ATTEMPTS_MAX)
    azure.container_lock = ""
    await eventually(lambda: not azure.copies)
