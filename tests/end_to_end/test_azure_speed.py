"""A benchmark: how fast three real nodes delete blobs on Azurite, beside a bare loop over the same library.

Four ways take turns on one server, and each gets new blobs. The cluster's time runs from the resumption of its cleanups
until it tracks nothing. `--capture=no` shows the figures, and AZURE_BLOBS sets their number.

Azurite's time for a deletion grows with the number of its blobs. With 10,000, a slow machine runs into the timeout.
"""

import asyncio
import os
import time
from contextlib import asynccontextmanager
from itertools import batched

import aiohttp
import pytest
from azure.storage.blob import ContainerClient, generate_container_sas

import garbagetruck
from garbagetruck import Cleanup, LeaseRequest
from garbagetruck.client import CleanupSettings
from garbagetruck.cluster.config.executor import CALLED_WITHIN_MS
from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from tests.cluster_fixtures.local import steady_cluster
from tests.integration.cleanup.azure_server import ACCOUNT, ACCOUNT_KEY, AzuriteServer
from tests.support.azure import write_handlers
from tests.support.figures import print_figures
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(3_600)]

BLOBS = int(os.environ.get("AZURE_BLOBS", "30"))
PREFIX = "uploads/garbage/"
KEYS = [f"{PREFIX}{number:06}" for number in range(BLOBS)]
BATCH_BLOBS_MAX = 256
UPLOADS_AT_ONCE = 8
TIMEOUT_S = 1_200


@pytest.fixture
def server(tmp_path):
    with AzuriteServer(tmp_path / "azurite") as server:
        yield server


@pytest.fixture
def container(server):
    with ContainerClient.from_connection_string(
        server.connection_string, "media", api_version=API_VERSION
    ) as container:
        container.create_container()
        yield container


@pytest.fixture
def cluster(server, container, tmp_path):
    with steady_cluster(tmp_path / "cluster", handlers=write_handlers(tmp_path, server)) as cluster:
        yield cluster


@asynccontextmanager
async def new_blobs(container):
    """The block must delete them. They are written without the library, which takes several times as long."""
    token = generate_container_sas(
        ACCOUNT, container.container_name, ACCOUNT_KEY, permission="w", expiry="2100-01-01T00:00:00Z"
    )

    async def upload(http, keys):
        for key in keys:
            async with http.put(f"{container.url}/{key}?{token}", data=b"garbage\n"):
                pass

    async with aiohttp.ClientSession(headers={"x-ms-blob-type": "BlockBlob"}, raise_for_status=True) as http:
        await asyncio.gather(*(upload(http, KEYS[first::UPLOADS_AT_ONCE]) for first in range(UPLOADS_AT_ONCE)))
    yield
    assert not list(container.list_blob_names(response_format="xml"))


async def rate_of_library(container, delete):
    async with new_blobs(container):
        began_s = time.monotonic()
        await asyncio.to_thread(delete, container)
        return BLOBS / (time.monotonic() - began_s)


def delete_one_by_one(container):
    for key in KEYS:
        container.delete_blob(key)


def delete_in_batches(container):
    for keys in batched(KEYS, BATCH_BLOBS_MAX):
        container.delete_blobs(*keys)


async def rate_of_cluster(container, truck, parameter, values):
    async def usage():
        return (await truck.namespaces.get()).usage

    async def is_all_due():
        return (await usage()).due == len(values)

    async def is_all_cleaned():
        return (await usage()).resources == 0

    async with new_blobs(container):
        await truck.cleanups.pause()
        requests = [LeaseRequest(resource=x, ttl="1h", cleanup=Cleanup("blobs", **{parameter: x})) for x in values]
        assert not any(await truck.release(await truck.acquire_many(requests)))
        await eventually(is_all_due, period_s=0.1)
        await asyncio.sleep(CALLED_WITHIN_MS / 1_000)  # for this long after an acquire, cleanups yield to callers
        began_s = time.monotonic()
        await truck.cleanups.resume()
        await eventually(is_all_cleaned, TIMEOUT_S, period_s=0.1)
        return BLOBS / (time.monotonic() - began_s)


async def test_each_way_deletes_all_blobs(container, cluster):
    async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
        await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        leased = await rate_of_cluster(container, truck, "key", KEYS)
        loop = await rate_of_library(container, delete_one_by_one)
        prefix = await rate_of_cluster(container, truck, "prefix", [PREFIX])
        batch = await rate_of_library(container, delete_in_batches)

    print_figures(leased_per_s=leased, loop_per_s=loop, prefix_per_s=prefix, batch_per_s=batch)
