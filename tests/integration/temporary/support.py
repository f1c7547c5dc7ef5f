"""What the tests of temporary things share."""

import os
import stat
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import tomlkit

import garbagetruck
from garbagetruck.client import Brake, CleanupSettings
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.cluster_fixtures.ports import free_base_port
from tests.programs import program
from tests.support.waiting import until
from tests.unit.api.callers import grant, token

NODE = (sys.executable, "-m", "garbagetruck.cluster.node", "--config")
TICKETS = "garbagetruck/ticket"


class Node:
    """`flat` is a root without `directories`. The bucket's store never answers, so its keys are never deleted.

    The grants `sender` and `receiver` cover different names, so only a ticket lets one lease what the other made.
    """

    def __init__(self, folder, store_port=None):
        self.folder, self.files, self.flat = folder, folder / "up/files", folder / "flat"
        self.flat.mkdir()
        self.files.parent.mkdir()
        secret = {"file": str(folder / "secret")}
        blobs = {"kind": "s3", "endpoint_url": f"http://127.0.0.1:{store_port}", "region": "here", "fence": "version"}
        blobs |= {"buckets": {"media": ["tmp/"]}, "credentials": {"access_key_id": secret, "secret_access_key": secret}}
        flat = {"kind": "file", "roots": [str(self.flat)], "trash": "0s"}
        handlers = {"flat": flat} | ({"blobs": blobs} if store_port else {})
        (folder / "secret").write_text("unused")
        (folder / "handlers.toml").write_text(tomlkit.dumps({"handlers": handlers}))
        (folder / "grants.toml").write_text(
            grant("admin", "admin", holders=["*"], cleanups=["*"])
            + grant("app", "client", cleanups=["*"])
            + grant("sender", "client", ["default"], resources=["uploads/"], cleanups=[f"file:{self.files}/in/"])
            + grant("receiver", "client", ["default"], resources=["thumbnails/"])
            + grant("consumer", "client", ["default"], resources=["copies/"], cleanups=["*"])
        )
        files = {name: folder / f"{name}.toml" for name in ("handlers", "grants")}
        options = UpOptions(data_dir=folder / "up", nodes=1, base_port=free_base_port(1), **files)
        write_node_configs(cluster := plan_cluster(options, new_cluster_id="tests"), options)
        self.api, self.config = cluster.nodes[0].api, cluster.nodes[0].config

    @contextmanager
    def running(self, *flags, **variables):
        """In a session of its own, as under `up`, the node gets its share of a busy machine."""
        with ready_node(
            [*NODE, self.config, *flags], self.folder / "log", os.environ | variables, start_new_session=True
        ):
            with self.client() as truck:
                truck.cleanups.set_fleet_brake(enabled=False)
                at_once = CleanupSettings(grace_ms_min=0, silence_wait_ms=0)
                for name in ("default", "other"):
                    truck.namespaces.set(name, brake=Brake(enabled=False), cleanup=at_once)
            yield self

    def client(self, name="admin", **options):
        return garbagetruck.connect_sync(self.api, token=token(name), timeout=30, **options)


@contextmanager
def node_of(folder, monkeypatch, handlers="", *, user=None, is_new=True):
    """A node without grants. As another `user` and group, it may still read this Python, wherever that is installed."""
    if is_new:
        (folder / "handlers.toml").write_text(handlers)
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", lay_out_one_node(folder / "up", folder / "handlers.toml").api)
        monkeypatch.delenv("GARBAGETRUCK_TOKEN")
    command = [*NODE, folder / "up/n1.toml", *["--bootstrap"] * is_new]
    if user:
        subprocess.run(["chown", "-R", f"{user[0]}:{user[1]}", folder / "up"], check=True)
        monkeypatch.setenv("GARBAGETRUCK_ACCESS_INSECURE", "true")  # the application is yet another user
        reading = [f"--{each}-caps=+dac_read_search" for each in ("inh", "ambient")]
        command = [program("setpriv"), f"--reuid={user[0]}", f"--regid={user[1]}", "--clear-groups", *reading, *command]
    with ready_node(command, folder / "log"), garbagetruck.connect_sync(timeout=30) as truck:
        truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
        yield truck


def sent(truck=garbagetruck, ttl="1h"):
    """A ticket, and the path of the file that it alone protects."""
    with truck.temp_file() as file:
        file.path.write_text("sent")
        return file.hand_over(ttl), file.path


def goes(*things):
    until(lambda: not any(map(os.path.lexists, things)))


def holders(admin, resource):
    return sorted(each.holder for each in admin.list_leases(resource=str(resource)))


def contents(root):
    """A folder may be cleaned while this looks, which `os.walk` allows for."""
    found = (Path(folder, name) for folder, folders, files in os.walk(root) for name in (*folders, *files))
    return sorted(each for each in found if not each.name.startswith(".garbagetruck-"))


def mode_of(path):
    return stat.S_IMODE(os.stat(path).st_mode)  # noqa: PTH116 - it may be a temporary thing


def standing(admin, path):
    return admin.inspect_targets([garbagetruck.Cleanup("file", path=path)])[0].standing.value
