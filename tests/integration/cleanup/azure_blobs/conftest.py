"""Azurite and the stand-in, each with a started `azure` handler."""

import secrets

import pytest
from azure.storage.blob.aio import BlobServiceClient

from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from tests.integration.cleanup.azure_blobs.attempts import handler_of, started
from tests.integration.cleanup.azure_blobs.stand_in import CONTAINER, StandIn
from tests.integration.cleanup.azure_server import AzuriteServer, connection_string


@pytest.fixture(scope="package")
def azurite(tmp_path_factory):
    with AzuriteServer(tmp_path_factory.mktemp("azurite")) as server:
        yield server


@pytest.fixture
async def container(azurite):
    """A container of the test's own in Azurite."""
    async with BlobServiceClient.from_connection_string(
        azurite.connection_string, retry_total=0, api_version=API_VERSION
    ) as service:
        yield await service.create_container(f"t{secrets.token_hex(6)}")


@pytest.fixture
async def handler(azurite, container):
    async with started(handler_of(container.container_name, connection_string=azurite.connection_string)) as handler:
        yield handler


@pytest.fixture
async def azure():
    async with StandIn().serving() as stand_in:
        yield stand_in


@pytest.fixture
async def blobs(azure):
    """A handler for the stand-in."""
    async with started(handler_of(CONTAINER, connection_string=connection_string(azure.url))) as handler:
        yield handler
