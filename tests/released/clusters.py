"""Fills a cluster of `up` through the command line and the client, and reads what the commands say of it.

`python tests/released/clusters.py FOLDER` writes a release's record: the cluster's folder, and what was said. Run it as
`records.py` says, in that release's code. It imports nothing of the tests, so that it runs there.
"""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import grpc
from typer.testing import CliRunner

import garbagetruck
from garbagetruck.cli.app import app
from garbagetruck.v1 import lease_pb2, lease_pb2_grpc

GARBAGETRUCK = [sys.executable, "-c", "from garbagetruck.cli.main import main; main()"]
YEARS, CENTURY = "3650d", "36500d"
"""The longest that a trash and a history allow, because nothing in a record may expire."""
HANDLERS = f'[handlers.app]\nkind = "file"\nroots = ["{{}}"]\ndirectories = true\ntrash = "{YEARS}"\n'
DAYS_S = 20 * 86_400.0
LISTS = ("lease list", "session list", "resource list", "resource list -n media", "cleanup list")
CHANGING = re.compile(
    r"remaining_ms|due_in_ms|due_ms|revision|blocked_by|blocked_because|description|feature_level|version"
)
"""Fields that follow the time or the running version."""


class Up:
    """The cluster in `work`. With a folder `root` there, it has a trash and a history, too. `flags` go to `up`."""

    def __init__(self, work, base_port, *flags):
        self.root, self.files = work / "root", work / "cluster/files"
        self._work, self._flags = work, ["--base-port", str(base_port), *flags]
        self.endpoint = f"127.0.0.1:{base_port + 1}"

    @contextmanager
    def running(self):
        line = [*GARBAGETRUCK, "up", "--data-dir", self._work / "cluster", *self._flags]
        if self.root.exists():
            (self._work / "handlers.toml").write_text(HANDLERS.format(self.root))
            line += ["--storage", "folder", "--handlers", self._work / "handlers.toml"]
        environ = os.environ | {"GARBAGETRUCK_STORAGE_HISTORY_RETENTION": CENTURY}
        with subprocess.Popen(line, stdout=subprocess.PIPE, text=True, env=environ) as process:
            try:
                assert process.stdout.readline().startswith("ready")
                yield
            finally:
                process.send_signal(signal.SIGTERM)

    def __call__(self, line):
        runner = CliRunner(env={"GARBAGETRUCK_ENDPOINTS": self.endpoint, "GARBAGETRUCK_TIMEOUT": "30s"})
        ran = runner.invoke(app, [*line.split(), "-o", "json"])
        assert ran.exit_code == 0, (line, ran.output)
        return json.loads(ran.stdout)

    def said(self):
        """What the lists show, without the ports and the folder of this run."""
        said = {line: self(f"{line} --all") for line in LISTS} | {"namespace list": self("namespace list")}
        said["member list"] = [{key: each[key] for key in ("id", "role")} for each in self("member list")["members"]]
        if self.root.exists():
            said["cleanup history"] = self("cleanup history --outcome deleted")["cleanups"]
            entries = self(f"trash list --root {self.root}")["entries"]
            said["trash list"] = [
                each | {"location": each["location"].removeprefix(str(self.root))} for each in entries
            ]
        return _steady(said)

    def pack(self, path):
        packing = ["--sparse", "--xattrs", "--exclude=*.log", "--owner=0", "--group=0"]
        subprocess.run(["tar", "-czf", path.resolve(), *packing, "-C", self._work, "."], check=True)

    def unpack(self, path):
        subprocess.run(["tar", "--no-same-owner", "--xattrs", "-xzf", path, "-C", self._work], check=True)


def _steady(value):
    if isinstance(value, dict):
        return {key: _steady(each) for key, each in value.items() if not CHANGING.fullmatch(key)}
    return list(map(_steady, value)) if isinstance(value, list) else value


def restricted(now, then):
    """`now` without the fields that later versions have added."""
    if isinstance(now, dict) and isinstance(then, dict):
        return {key: restricted(each, then[key]) for key, each in now.items() if key in then}
    if isinstance(now, list) and isinstance(then, list) and len(now) == len(then):
        return list(map(restricted, now, then, strict=True))
    return now


async def _lease(endpoint):
    async with garbagetruck.connect(endpoint, timeout=30) as truck, grpc.aio.insecure_channel(endpoint) as channel:
        acquire, file = partial(truck.acquire, ttl=DAYS_S), partial(garbagetruck.Cleanup, "file")
        for number in range(8):
            name, labels = f"uploads/{number}", {"team": "billing", "number": str(number)}
            await acquire(name, holder=f"web-{number % 2}", cleanup=file(path=name), labels=labels)
        await acquire("uploads/0", holder="second")
        await acquire("pair", holder="pairs", grace=DAYS_S, cleanup=[file(path="a"), file(path="b")])
        maker = await acquire("kept", holder="maker", cleanup=file(path="kept"))
        await acquire("kept", holder="reader")
        await truck.release(maker.id, keep_resource=True)
        session = await truck.sessions.open(holder="indexer", ttl=DAYS_S)  # nobody closes it
        request = lease_pb2.AcquireRequest(resource="index", session_id=session.id, request_id="index")
        await lease_pb2_grpc.LeaseServiceStub(channel).Acquire(request)


def _keep_and_trash(up):
    """Two things are kept, a file and a folder go into the trash, and a cleanup waits for a worker."""
    (up.root / "build").mkdir()
    for name, path in {"invoice": "invoice", "draft": "draft", "build": "build/log"}.items():
        lease = up(f"lease acquire {name} --ttl 1h --holder job --cleanup app:path={name}")
        (up.root / path).write_text(name)
        up(f"lease release {lease['id']}" + " --keep-resource" * (name == "invoice"))
    for name, flag in {"cart": "", "order": "--keep-resource"}.items():  # their targets hold no folder of this run
        lease = up(f"lease acquire {name} --ttl 1h --holder job --cleanup worker:path={name}")
        up(f"lease release {lease['id']} {flag}")
    while len(up("cleanup history --outcome deleted")["cleanups"]) < 2:
        time.sleep(0.2)


def _fill(up):
    _keep_and_trash(up)
    up("namespace set media --grace-min 1s --yes")
    up("lease acquire clip --ttl 20d -n media --holder cutter")
    asyncio.run(_lease(up.endpoint))
    up("resource hold uploads/3 --reason audit")
    up("cleanup pause --reason record")
    up(" ".join(["lease release", *(each["id"] for each in up("lease list --holder web-1")["leases"])]))


def write(record, base_port):
    with tempfile.TemporaryDirectory() as work:
        up = Up(Path(work), base_port)
        up.root.mkdir()
        with up.running():
            _fill(up)
            time.sleep(3)  # the orphans fall due, and the storage catches up
            (record / "cluster.json").write_text(json.dumps(up.said(), sort_keys=True) + "\n")
        up.pack(record / "cluster.tgz")


if __name__ == "__main__":
    write(Path(sys.argv[1]), base_port=26_000)
