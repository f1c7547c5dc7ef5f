"""Starts the example's servers on free ports of 127.0.0.1. Each one's output goes to a log in the example's folder."""

import json
import os
import secrets
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import psycopg
import tomlkit

from examples.photos.harness.programs import ExampleError, Programs
from garbagetruck.base.children import python
from garbagetruck.storage.embedded.server import EmbeddedPostgres, EmbeddedPostgresError

EXAMPLE = Path(__file__).parents[1]
GARBAGETRUCK = (*python(), "-c", "from garbagetruck.cli.main import main; main()")
HOST = "127.0.0.1"
DRAFT_TIME = "8s"
UNDO_WINDOW = "5s"
START_S_MAX = 120.0
STOP_S_MAX = 15.0
POLL_S = 0.05
LOG_TAIL_LINES = 8
INHERITED_VARIABLES = ("PATH", "LANG", "LC_ALL", "LD_LIBRARY_PATH", "FIXED_DISK_DEVICES")
"""No other variable is passed on, so that nothing can reach the caller's own cluster, database or bucket."""


class Servers:
    """The example's processes. Closing `stack` ends them all, the last one first."""

    def __init__(self, folder: Path, programs: Programs, stack: ExitStack) -> None:
        self._folder = folder
        self._programs = programs
        self._stack = stack
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._variables = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
        self._variables |= {"HOME": str(folder), "TMPDIR": str(folder), "DRAFT_TIME": DRAFT_TIME}

    def start(self) -> None:
        self._start_minio()
        self._start_redis()
        self._start_postgres()
        self._write_handlers()
        self._migrate()
        self._run("-m", "examples.photos.harness.bucket")
        self._start_cluster()

    def play_story(self) -> None:
        """Run the story in a process of its own, because the application reads its settings when it is imported."""
        (self._folder / "worker.log").touch()
        if self._spawn([*python(), "-m", "examples.photos.harness.story"]).wait() != 0:
            raise ExampleError(f"the story did not end as expected. The worker's log ends with:{self._tail('worker')}")

    def _start_minio(self) -> None:
        port = _find_free_port()
        secret = secrets.token_hex(16)
        self._variables |= {
            "MINIO_ROOT_USER": "photos",
            "MINIO_ROOT_PASSWORD": secret,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",
            "MINIO_CALLHOME_ENABLE": "off",
            "AWS_ENDPOINT_URL": f"http://{HOST}:{port}",
            "AWS_ACCESS_KEY_ID": "photos",
            "AWS_SECRET_ACCESS_KEY": secret,
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self._start("minio", self._programs.minio, "server", f"--address={HOST}:{port}", str(self._folder / "minio"))
        self._wait_for("minio", lambda: _is_listening(port))

    def _start_redis(self) -> None:
        port = _find_free_port()
        password = secrets.token_hex(16)
        settings = self._folder / "redis.conf"
        settings.touch(mode=0o600)
        settings.write_text(f'bind {HOST}\nport {port}\nsave ""\nrequirepass {password}\n', encoding="utf-8")
        url = f"redis://:{password}@{HOST}:{port}"
        self._variables |= {"REDIS_URL": url, "RQ_REDIS_URL": url}
        self._start("redis", self._programs.redis, str(settings))
        self._wait_for("redis", lambda: _is_listening(port))

    def _start_postgres(self) -> None:
        """Create the roles `app`, which owns the database, and `cleaner`, for the nodes. Neither is a superuser."""
        self._folder.chmod(0o711)  # PostgreSQL may run under another account
        server = EmbeddedPostgres(self._folder / "postgres", self._programs.postgres, durable=False)
        self._stack.callback(server.stop)
        try:
            server.start()
        except EmbeddedPostgresError as error:
            raise ExampleError(str(error)) from error
        with psycopg.connect(server.dsn, password=server.password_file.read_text(), autocommit=True) as administrator:
            for role, variable in (("app", "DATABASE_URL"), ("cleaner", "CLEANER_DSN")):
                password = secrets.token_hex(16)
                administrator.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{password}'")
                self._variables[variable] = f"postgresql://{role}:{password}@{HOST}:{server.port}/photos"
            administrator.execute("CREATE DATABASE photos OWNER app")

    def _write_handlers(self) -> None:
        """Copy handlers.toml, with MinIO's address and a short undo window."""
        document: Any = tomlkit.parse((EXAMPLE / "handlers.toml").read_text(encoding="utf-8"))
        document["handlers"]["media"]["endpoint_url"] = self._variables["AWS_ENDPOINT_URL"]
        document["handlers"]["app"]["references"]["photos"]["undo_window"] = UNDO_WINDOW
        (self._folder / "handlers.toml").write_text(tomlkit.dumps(document), encoding="utf-8")

    def _migrate(self) -> None:
        """Create the table. The nodes may read it for their surveys, and delete in it for the statement `draft`."""
        with psycopg.connect(self._variables["DATABASE_URL"]) as database:
            database.execute((EXAMPLE / "schema.sql").read_text(encoding="utf-8"))
            database.execute("GRANT SELECT, DELETE ON photos TO cleaner")

    def _start_cluster(self) -> None:
        self._start("cluster", *GARBAGETRUCK, "up", "--data-dir=cluster", "--base-port=0", "--handlers=handlers.toml")
        self._wait_for("cluster", lambda: any(line.startswith("ready") for line in self._read_log("cluster")))
        nodes = json.loads((self._folder / "cluster/cluster.json").read_text(encoding="utf-8"))["nodes"]
        self._variables["GARBAGETRUCK_ENDPOINTS"] = ",".join(node["api"] for node in nodes)

    def _run(self, *arguments: str) -> str:
        """Run Python with these arguments to its end, and return its output."""
        process = self._spawn([*python(), *arguments], stdout=subprocess.PIPE)
        output, _ = process.communicate()
        if process.returncode != 0:
            raise ExampleError(f"`python {' '.join(arguments)}` ended with exit code {process.returncode}")
        return output.decode()

    def _start(self, name: str, *command: str) -> None:
        with (self._folder / f"{name}.log").open("wb") as log:
            self._running[name] = self._spawn(list(command), stdout=log, stderr=log)

    def _spawn(self, command: list[str], **streams: Any) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(  # noqa: S603 - the example's own programs
            command,
            cwd=self._folder,
            env=self._variables,
            stdin=subprocess.DEVNULL,
            start_new_session=True,  # only the harness gets Ctrl-C, and ends its processes in order
            **streams,
        )
        self._stack.callback(stop, process)
        return process

    def _wait_for(self, name: str, is_ready: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + START_S_MAX
        while not is_ready():
            if self._running[name].poll() is not None or time.monotonic() > deadline_s:
                raise ExampleError(f"{name} did not start:{self._tail(name)}")
            time.sleep(POLL_S)

    def _read_log(self, name: str) -> list[str]:
        return (self._folder / f"{name}.log").read_text(encoding="utf-8", errors="replace").splitlines()

    def _tail(self, name: str) -> str:
        return "".join(f"\n    | {line}" for line in self._read_log(name)[-LOG_TAIL_LINES:])


def stop(process: subprocess.Popen[bytes]) -> None:
    """Kill a process and its descendants, such as the nodes of `up`. Nothing in them needs to be saved."""
    if process.poll() is not None:
        return
    process.send_signal(signal.SIGSTOP)  # so that it starts no further child
    descendants = psutil.Process(process.pid).children(recursive=True)
    for each in descendants:
        with suppress(psutil.NoSuchProcess):
            each.kill()
    process.kill()
    process.wait()
    deadline_s = time.monotonic() + STOP_S_MAX
    while any(map(_is_alive, descendants)) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0
