"""The `azure` handler conforms on Azurite."""

import secrets
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import pytest
from azure.core.exceptions import ResourceNotFoundError
from azure.storage.blob import AccessPolicy, ContainerClient, generate_container_sas

from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from garbagetruck.testing.conformance import HandlerTests
from tests.contract.handlers.rigs import RemoteRig
from tests.integration.cleanup.azure_server import ACCOUNT, ACCOUNT_KEY, AzuriteServer

POLICY = "cleaner"


class AzureRig(RemoteRig):
    """The handlers sign with a shared access signature, whose rights are those of a policy on the container."""

    kind = "azure"
    deletion = rb"DELETE \S+thing-"

    def __init__(self, servers, server, container):
        super().__init__(servers, urlsplit(server.url).port)
        self._container = container
        container.create_container()
        self._allow("rdl")
        name = container.container_name
        signature = generate_container_sas(ACCOUNT, name, account_key=ACCOUNT_KEY, policy_id=POLICY)
        self.options = {
            "containers": {name: ["tmp/"]},
            "connection_string": f"BlobEndpoint={self.url}/{ACCOUNT};SharedAccessSignature={signature}",
        }

    def _allow(self, rights):
        now = datetime.now(UTC)
        policy = AccessPolicy(rights, start=now - timedelta(hours=1), expiry=now + timedelta(hours=1))
        self._container.set_container_access_policy({POLICY: policy})

    def parameters(self, name):
        return {"key": f"tmp/{name}"}

    def write(self, name, content, fencing_token):
        self._container.upload_blob(f"tmp/{name}", content, overwrite=True)

    def read(self, name):
        with suppress(ResourceNotFoundError):
            return self._container.download_blob(f"tmp/{name}").readall().decode()
        return None

    @contextmanager
    def deny(self):
        self._allow("rl")
        yield
        self._allow("rdl")


@pytest.fixture(scope="module")
def azurite(tmp_path_factory):
    with AzuriteServer(tmp_path_factory.mktemp("azurite")) as server:
        yield server


class TestAzure(HandlerTests):
    @pytest.fixture(params=[True, False], ids=["batches", "one by one"])
    def rig(self, request, servers, azurite):
        name = f"t{secrets.token_hex(6)}"
        with ContainerClient.from_connection_string(
            azurite.connection_string, name, retry_total=0, api_version=API_VERSION
        ) as container:
            rig = AzureRig(servers, azurite, container)
            rig.uses_batches = request.param
            yield rig
