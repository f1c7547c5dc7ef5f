"""The worker of examples/workers/azure_blob, with Microsoft's SDK and its emulator Azurite, and a real cluster."""

import asyncio
import base64
import json
import os
import re
import secrets
import subprocess
from contextlib import asynccontextmanager, closing, suppress
from types import SimpleNamespace

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.local import LocalCluster
from tests.deploy.files import run
from tests.deploy.npm import install_example
from tests.programs import program
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.deploy]

EXAMPLE = "examples/workers/azure_blob"
AZURITE = "azurite@3.38.0"
AZURITE_FLAGS = ("--blobHost=127.0.0.1", "--blobPort=0", "--inMemoryPersistence", "--disableTelemetry")
NPM_FLAGS = ("--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier")
KEY = base64.b64encode(secrets.token_bytes(64)).decode()


@pytest.fixture(scope="module")
def example(tmp_path_factory):
    return install_example(EXAMPLE, "worker.js", tmp_path_factory.mktemp("example"))


@pytest.fixture(scope="module")
def azurite(tmp_path_factory):
    """Its port."""
    folder = tmp_path_factory.mktemp("azurite")
    run(program("npm"), "install", f"--prefix={folder}", AZURITE, *NPM_FLAGS)
    # The example's SDK for JavaScript has no option for the API's version, and may be newer than Azurite.
    command = [program("node"), "node_modules/.bin/azurite-blob", *AZURITE_FLAGS, "--skipApiVersionCheck", "--silent"]
    environment = os.environ | {"AZURITE_ACCOUNTS": f"tests:{KEY}"}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield next(int(found[1]) for line in server.stdout if (found := re.search(r"listens on .*:(\d+)", line)))
        finally:
            server.kill()


@pytest.fixture
def truck(tmp_path):
    (tmp_path / "handlers.toml").write_text('[handlers.blobs]\nkind = "worker"\nattempts = 1\n')
    with (
        LocalCluster(tmp_path / "cluster", nodes=1, handlers=tmp_path / "handlers.toml") as cluster,
        garbagetruck.connect_sync(cluster.endpoints, timeout=30) as client,
    ):
        client.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        yield SimpleNamespace(endpoints=cluster.endpoints, client=client)


def connection_string(port):
    account = f"DefaultEndpointsProtocol=http;AccountName=tests;AccountKey={KEY}"
    return f"{account};BlobEndpoint=http://127.0.0.1:{port}/tests"


@pytest.fixture
def container(example, azurite):
    """`evaluate` runs JavaScript that has the SDK's `container`, and returns the value."""
    name = secrets.token_hex(8)

    def evaluate(expression):
        script = f"""
            import {{ ContainerClient }} from "@azure/storage-blob";
            const container = new ContainerClient("{connection_string(azurite)}", "{name}");
            const put = (name) => container.getBlockBlobClient(name).upload("content", 7).then(() => null);
            const list = async () => (await container.listBlobsFlat().byPage().next()).value.segment.blobItems;
            console.log(JSON.stringify(await {expression}));
        """
        return json.loads(run(program("node"), "--input-type=module", "-e", script, cwd=example))

    evaluate("container.create().then(() => null)")
    return SimpleNamespace(name=name, evaluate=evaluate)


@asynccontextmanager
async def intercepting(port, before_delete):
    """A proxy that calls a function before it hands on a DELETE. Gives its port."""

    async def carry(reader, writer):
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65_536):
                if found := re.match(rb"DELETE \S*/(\S+)", data):
                    await asyncio.to_thread(before_delete, found[1].decode())
                writer.write(data)

    async def serve(reader, writer):
        from_store, to_store = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(carry(reader, to_store), carry(from_store, writer))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


@asynccontextmanager
async def working(example, truck, port, container_name):
    variables = {"AZURE_STORAGE_CONNECTION_STRING": connection_string(port), "GARBAGETRUCK_ENDPOINTS": truck.endpoints}
    worker = await asyncio.create_subprocess_exec(
        program("node"), "worker.js", container_name, cwd=example, env=os.environ | variables, stdout=subprocess.PIPE
    )
    try:
        assert await asyncio.wait_for(worker.stdout.readline(), 60) == b"ready\n"
        yield
        worker.terminate()
        assert await asyncio.wait_for(worker.wait(), 60) == 0
    finally:
        with suppress(ProcessLookupError):
            worker.kill()
        await worker.communicate()


def lease(truck, name):
    return truck.client.acquire(name, ttl="1h", grace=0, cleanup=garbagetruck.Cleanup("blobs", path=name))


async def end_of(truck, name):
    """Release a lease on the blob, and wait for its outcome or the error of its dead letter."""
    truck.client.release(lease(truck, name))
    await eventually(lambda: truck.client.resources.get(name).state in ("cleaned", "dead_letter"))
    found = truck.client.resources.get(name)
    return found.outcome if found.state == "cleaned" else found.last_error


async def test_blob_is_deleted_unless_rewritten(example, azurite, container, truck):
    odd = "a b/ö?x=%41#$(y)"
    container.evaluate(f"Promise.all({json.dumps([odd, 'leased', 'recreated', 'vanishing'])}.map(put))")

    def meanwhile(name):
        if name in ("recreated", "vanishing"):
            again = f"put('{name}')" if name == "recreated" else "null"
            container.evaluate(f"container.deleteBlob('{name}').then(() => {again})")

    async with intercepting(azurite, meanwhile) as port, working(example, truck, port, container.name):
        lease(truck, "leased")
        ends = [await end_of(truck, name) for name in (odd, "missing", "vanishing")]
        assert ends == ["deleted", "already_gone", "already_gone"]
        assert "written after it was observed" in await end_of(truck, "recreated")
        for name in ("recreated", odd):  # neither the dead letter nor an embargo keeps the name from being leased
            lease(truck, name)
    assert [each["name"] for each in container.evaluate("list()")] == ["leased", "recreated"]


async def test_i13_wrong_container_is_not_already_gone(example, azurite, truck):
    async with working(example, truck, azurite, "misspelt"):
        assert "ContainerNotFound" in await end_of(truck, "a")
