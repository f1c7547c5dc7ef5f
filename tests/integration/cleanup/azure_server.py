"""Azurite, Microsoft's emulator of Azure Blob Storage, on loopback. Its telemetry is off."""

import base64

from tests import programs
from tests.integration.cleanup.s3_server import HOST, S3Server
from tests.integration.ports import reserved_port

ACCOUNT = "tests"
ACCOUNT_KEY = base64.b64encode(b"hush-hush-hush" * 4).decode()


def connection_string(url):
    """For the account of the tests at a server or proxy, such as `http://127.0.0.1:4711`."""
    return f"DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={ACCOUNT_KEY};BlobEndpoint={url}/{ACCOUNT}"


class AzuriteServer(S3Server):
    STATUS_WHEN_READY = 400

    @property
    def connection_string(self):
        return connection_string(self.url)

    def _prepare(self):
        port = reserved_port()
        self.url = f"http://{HOST}:{port}"
        command = [programs.program("node"), programs.node_modules("azurite") / ".bin/azurite-blob"]
        command += [f"--blobHost={HOST}", f"--blobPort={port}", "--inMemoryPersistence", "--disableTelemetry"]
        command += ["--silent"]
        return command, {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{ACCOUNT_KEY}"}
