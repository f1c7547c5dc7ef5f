"""A user's first run, through any installation's `garbagetruck`: start `up`, lease a file, and press Ctrl-C."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

import garbagetruck
from garbagetruck.client import CleanupSettings
from garbagetruck.cluster.handlers.witnesses import Locked
from tests.cluster_fixtures.local import STOP_TIMEOUT_S, processes_of
from tests.cluster_fixtures.ports import free_base_port
from tests.support.applications import running
from tests.support.waiting import until

STOPPED_BLOCK = """
import os, signal, garbagetruck
from garbagetruck.client.session import stream

stream.Stream._may_open = lambda _: False  # an open stream would keep the lease alive
with garbagetruck.temp_file(ttl=1) as file:
    print(file.path, flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
"""


@contextmanager
def up_with_tls(command, folder, *more_flags, nodes):
    """Yield the content of `cluster.json` once `up` is ready. Afterwards Ctrl-C must end every process quietly."""
    flags = [f"--data-dir={folder}", f"--nodes={nodes}", f"--base-port={free_base_port(nodes)}", "--tls"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "up", *flags, *more_flags], start_new_session=True, **pipes) as up:
        try:
            assert up.stdout.readline().startswith("ready"), up.stderr.read()
            cluster = json.loads((folder / "cluster.json").read_text())
            yield cluster
            os.killpg(up.pid, signal.SIGINT)
            said = up.communicate(timeout=STOP_TIMEOUT_S)[1]
            assert (up.returncode, processes_of(folder)) == (0, []), said
        finally:
            for process in processes_of(folder):
                process.kill()
    for text in (said, *(log.read_text() for log in folder.glob("*.log"))):
        assert "Traceback" not in text
        assert "Warning:" not in text


def assert_leased_file_is_deleted(command, folder, cluster):
    """Lease a file over TLS, and wait until the lease has expired and the file is gone."""
    file = folder / "files/upload"
    file.write_text("garbage")
    endpoints = ",".join(node["api_tls"] for node in cluster["nodes"])
    flags = [f"--endpoints={endpoints}", f"--tls-authority={folder}/tls/api-ca.pem", "--timeout=60s"]
    lease = ["lease", "acquire", "upload", "--ttl=1s", "--cleanup=file:path=upload"]
    subprocess.run([*command, *lease, *flags], check=True)
    until(lambda: not file.exists())


def endpoints_of(cluster):
    return ",".join(node["api"] for node in cluster["nodes"])


def assert_stopped_block_keeps_its_file(python, cluster):
    """Without a silence wait, only its lock protects the file. It goes once the program is killed."""
    variables = os.environ | {"GARBAGETRUCK_ENDPOINTS": endpoints_of(cluster)}
    with garbagetruck.connect_sync(endpoints_of(cluster), timeout=60) as truck:
        truck.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=0, grace_ms_min=0))
        with running(python, "-Pc", STOPPED_BLOCK, env=variables, stdout=subprocess.PIPE, text=True) as program:
            file = Path(program.stdout.readline().strip())
            until(lambda: not file.is_file() or str(Locked()) in str(truck.resources.explain(str(file))))
            assert file.is_file()
            program.kill()
            until(lambda: not file.exists())
