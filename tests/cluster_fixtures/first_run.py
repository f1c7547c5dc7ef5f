"""A user's first run, through any installation's `garbagetruck`: start `up`, lease a file, and press Ctrl-C."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager

from tests.cluster_fixtures.local import STOP_TIMEOUT_S, processes_of
from tests.cluster_fixtures.ports import free_base_port
from tests.support.waiting import until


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
