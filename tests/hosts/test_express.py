"""The manual's recipe for Express and multer, in a real server whose requests and workers fail."""

import asyncio
import json
import os
import random
import re
import shutil
import subprocess
from collections import Counter
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import Brake, CleanupSettings
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import LocalCluster
from tests.deploy.npm import EXPRESS, shell
from tests.programs import program
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

TTL_MS, STALL_MS = 3_000, 8_000
UPLOAD_BYTES = 200_000


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(tmp_path / "cluster", nodes=1) as local:
        with garbagetruck.connect_sync(local.endpoints, timeout=30) as truck:
            truck.namespaces.set(brake=Brake(enabled=False), cleanup=CleanupSettings(grace_ms_min=0))
            truck.cleanups.set_fleet_brake(enabled=False)
        yield local


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    shell("npm init --yes", f"npm pack '{ROOT}/client/node'", f"npm install ./*.tgz {EXPRESS}", cwd=folder)
    shutil.copy(Path(__file__).with_name("express_server.js"), folder)
    (folder / "log").touch()
    return folder


class Server:
    def __init__(self, log):
        self._log = log

    def events(self, *names):
        whole_lines = self._log.read_text().split("\n")[:-1]
        return [each for each in map(json.loads, whole_lines) if each["event"] in names]

    async def until(self, name, count=1):
        await eventually(lambda: len(self.events(name)) >= count, period_s=0.1)

    @asynccontextmanager
    async def uploading(self, work, share=1.0):
        """Send a share of a request, and give the reader of its response. Leaving closes the connection."""
        part = '--b\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\n'
        body = f"{part}{work.ljust(UPLOAD_BYTES)}\r\n--b--\r\n"
        head = "POST /upload HTTP/1.1\r\nHost: test\r\nConnection: close\r\n"
        head += f"Content-Type: multipart/form-data; boundary=b\r\nContent-Length: {len(body)}\r\n\r\n"
        reader, writer = await asyncio.open_connection("127.0.0.1", self.events("listening")[0]["port"])
        with closing(writer):
            writer.write((head + body[: round(len(body) * share)]).encode())
            yield reader

    async def upload(self, work):
        """Whether it was answered with the size of the whole file."""
        with suppress(ConnectionError):
            async with self.uploading(work) as reader, asyncio.timeout(60):
                return (await reader.read()).endswith(f"\r\n{UPLOAD_BYTES}".encode())

    async def abort_uploads(self, chance):
        while True:
            with suppress(ConnectionError):
                async with self.uploading("plain", chance.choice([0, chance.random(), 1])):
                    await asyncio.sleep(chance.choice([0, chance.random() / 5]))
            await asyncio.sleep(chance.random() / 10)


@asynccontextmanager
async def serving(project, cluster):
    """Afterwards the server must end by itself."""
    recipe = re.search(r"(?ms)^## Express$.*?^```js\n(.*?)^```", (ROOT / "docs/guides/node.md").read_text())[1]
    given = json.dumps({"log": "log", "recipe": recipe, "ttlMs": TTL_MS, "stallMs": STALL_MS})
    variables = os.environ | {"GARBAGETRUCK_ENDPOINTS": cluster.endpoints}
    command = (program("node"), "--expose-gc", "express_server.js", given)
    process = await asyncio.create_subprocess_exec(*command, cwd=project, env=variables, stdin=subprocess.PIPE)
    try:
        yield Server(project / "log")
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), 30) == 0
    finally:
        if process.returncode is None:
            process.kill()  # its workers end with it
            await process.wait()


async def test_i15_express_neither_loses_nor_leaves_a_folder(project, cluster, seed):
    async with serving(project, cluster) as server:
        await server.until("listening", 2)
        async with asyncio.TaskGroup() as group:
            aborting = [group.create_task(server.abort_uploads(random.Random(seed + each))) for each in range(3)]
            for work in ("recycle", "kill", "recycle", "kill"):
                started = len(server.events("listening"))
                assert bool(await server.upload(work)) == (work == "recycle")
                await server.until("listening", started + 1)
            for work in ("slow", "stuck"):
                async with server.uploading(work):
                    await server.until(work)
            assert await server.upload("stall")
            await server.until("aborted before", 5)
            await server.until("aborted within", 5)
            for task in aborting:
                task.cancel()
        assert await server.upload("plain")
        await eventually(lambda: not list(cluster.files.glob("gt0*")))  # while the workers live

    assert server.events("deleted", "failed") == []
    statuses = {each["pid"]: each["status"] for each in server.events("exit")}
    assert Counter(statuses.values()) == {0: 4, "SIGKILL": 2}
    called, settled = ([each["pid"] for each in server.events(name)] for name in ("called", "settled"))
    assert all(called.count(pid) == settled.count(pid) for pid, status in statuses.items() if status == 0)
    scratch_folders = [Path(each["file"]).parents[1] for each in server.events("stuck", "kill")]
    assert {each.parent for each in scratch_folders} == {cluster.files}
