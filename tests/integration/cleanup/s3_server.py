"""Real S3 servers on loopback, SeaweedFS and MinIO, each in a folder and on ports of its own.

Duty: start it, wait until it answers, stop it, whatever happened. It reports nothing to anybody: its telemetry is off.
"""

import ctypes
import json
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from types import TracebackType
from typing import Self
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

from tests import programs
from tests.integration.ports import reserved_port

ACCESS_KEY_ID = "AKIDTESTS"
SECRET_ACCESS_KEY = "hush-hush-hush"
START_TRIES_MAX = 3
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 20.0
LOOK_S = 0.05
HOST = "127.0.0.1"
LOG_TAIL_BYTES = 4_000
_LIBC = ctypes.CDLL(None)
_PORTS = (
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
    "s3.port",
    "s3.port.grpc",
)


class S3Server:
    """One server, one node of everything."""

    STATUS_WHEN_READY = 403
    """How the server refuses a request for its root that has no signature."""

    def __init__(self, folder: Path, **variables: str) -> None:
        self._variables = variables
        self._folder = folder
        self._process: subprocess.Popen[bytes] | None = None
        self._ports: dict[str, int] = {}
        self.url = ""

    def __enter__(self) -> Self:
        for _ in range(START_TRIES_MAX):
            if self._start():
                return self
            self.stop()
        log = (self._folder / "log").read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace")
        raise AssertionError(f"the server did not start: {log}")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def stop(self) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)  # nothing in it is to last
        process.wait(STOP_TIMEOUT_S)

    def _start(self) -> bool:
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir(parents=True)
        command, variables = self._prepare()
        environment = {"PATH": os.environ["PATH"], "HOME": str(self._folder), "TMPDIR": str(self._folder)}
        with (self._folder / "log").open("wb") as log:
            self._process = subprocess.Popen(
                command,
                cwd=self._folder,
                env=environment | variables | self._variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=_die_with_parent,  # noqa: PLW1509 - it is one system call
            )
        return self._answers()

    def _prepare(self):
        """Choose ports and `url`, and return the command with its environment variables."""
        raise NotImplementedError

    def _answers(self) -> bool:
        until_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < until_s:
            assert self._process is not None
            if self._process.poll() is not None:
                return False
            try:
                with urlopen(self.url, timeout=1.0):
                    return True
            except HTTPError as refused:  # nobody may list buckets without a signature: it is there
                refused.close()
                if refused.code != 503:  # MinIO listens before it is ready
                    return refused.code == self.STATUS_WHEN_READY
                time.sleep(LOOK_S)
            except URLError, OSError:
                time.sleep(LOOK_S)
        return False


class SeaweedServer(S3Server):
    def stop(self):
        super().stop()
        for name, port in self._ports.items():  # and some it leaves outside of its folder, whatever it is told
            Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)

    def _prepare(self):
        identity = {
            "name": "tests",
            "credentials": [{"accessKey": ACCESS_KEY_ID, "secretKey": SECRET_ACCESS_KEY}],
            "actions": ["Admin", "Read", "Write", "List", "Tagging"],
        }
        (self._folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        # Each bucket has volumes of its own: one at a time will do.
        (self._folder / "master.toml").write_text("[master.volume_growth]\ncopy_1 = 1\n")
        (self._folder / "data").mkdir()
        self._ports = {name: reserved_port() for name in _PORTS}
        self.url = f"http://{HOST}:{self._ports['s3.port']}"
        command: list[str | Path] = [programs.program("weed"), "server", "-filer", "-s3"]
        command += [f"-ip={HOST}", f"-ip.bind={HOST}", f"-dir={self._folder / 'data'}", "-master.telemetry=false"]
        command += [f"-{name}={port}" for name, port in self._ports.items()]
        command += ["-s3.port.iceberg=0", f"-s3.config={self._folder / 's3.json'}"]
        command += [f"-filer.localSocket={self._folder / 'f'}", f"-s3.localSocket={self._folder / 's'}"]
        command += ["-master.volumeSizeLimitMB=32", "-volume.max=200", "-volume.minFreeSpace=10MiB"]
        return command, {}


class MinioServer(S3Server):
    def _prepare(self):
        port = reserved_port()
        self.url = f"http://{HOST}:{port}"
        program = programs.program("minio")
        return [program, "server", "--quiet", f"--address={HOST}:{port}", self._folder / "data"], {
            "MINIO_ROOT_USER": ACCESS_KEY_ID,
            "MINIO_ROOT_PASSWORD": SECRET_ACCESS_KEY,
            "MINIO_UPDATE": "off",
            "MINIO_CALLHOME_ENABLE": "off",
            "MINIO_BROWSER": "off",
        }


def _die_with_parent() -> None:
    """Have the kernel kill this process when the tests' own is gone, however that came (prctl(2), PR_SET_PDEATHSIG)."""
    _LIBC.prctl(1, signal.SIGKILL)
