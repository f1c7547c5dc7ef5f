"""A burst fills a root before its first cleanup. With a floor, a real node and a real worker empty it by themselves."""

import os
import subprocess
from contextlib import ExitStack, suppress
from itertools import count

import pytest

import garbagetruck
from garbagetruck.cluster.handlers.file.fence import LOCK_NAME
from garbagetruck.cluster.handlers.file.removal import NOT_TRASHED
from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster
from tests.integration.cleanup.mounting import Mounts
from tests.support.waiting import until

HANDLERS = {
    "nodes": '[handlers.uploads]\nkind = "file"\nroots = ["{root}"]\ntrash = "7d"\nfree_space_min = "5%"\n',
    "worker": '[handlers.uploads]\nkind = "worker"\nper_host = true\n',
}


def fill(root):
    names = []
    with suppress(OSError):
        for number in count():
            (root / str(number)).touch()
            names.append(str(number))
    with suppress(OSError):
        for name in names:
            (root / name).write_bytes(b"x" * 65_536)
    disk = os.statvfs(root)
    assert (disk.f_bavail, disk.f_favail) == (0, 0)
    return names


@pytest.mark.long
@pytest.mark.parametrize("cleaner", HANDLERS)
def test_i4_a_full_root_empties_and_says_what_it_could_not_keep(tmp_path, cleaner):
    root, handlers, mounts = tmp_path / "uploads", tmp_path / "handlers.toml", Mounts(tmp_path)
    root.mkdir()
    handlers.write_text(HANDLERS[cleaner].format(root=root))
    with ExitStack() as stack:
        stack.callback(mounts.take_down)
        mounts.memory(root, "size=4m,nr_inodes=100")
        local = LocalCluster(tmp_path / "cluster", nodes=1, handlers=handlers, storage=tmp_path / "storage")
        cluster = stack.enter_context(local)
        truck, line = stack.enter_context(garbagetruck.connect_sync(cluster.endpoints, timeout=60)), Line(cluster)
        if cleaner == "worker":
            command = [*GARBAGETRUCK, "worker", "uploads", "--root", root, "--trash", "7d", "--free-space-min", "5%"]
            worker = stack.enter_context(subprocess.Popen(command, env=environment(cluster), stdout=subprocess.DEVNULL))
            stack.callback(worker.terminate)
        until(lambda: any(LOCK_NAME.fullmatch(each.name) and each.stat().st_size > 1 << 20 for each in root.iterdir()))
        host = f",host={garbagetruck.host_id(root)}" if cleaner == "worker" else ""
        names = fill(root)
        for name in names:
            truck.acquire(name, ttl=1.0, grace=0, cleanup=f"uploads{host}:path={name}")

        until(lambda: truck.status().cleanup.deleted == len(names))
        until(lambda: os.statvfs(root).f_favail >= 5 and os.statvfs(root).f_bavail >= 51)
        assert [*root.glob("[!.]*")] == []
        until(lambda: len(line.json("cleanup history --since 1h --all")["cleanups"]) == len(names))
        rows = line.json("cleanup history --since 1h --all")["cleanups"]
        assert all((NOT_TRASHED in (each["reason"] or "")) == (each["trash_until_at"] is None) for each in rows)
        direct = next(each["resource"] for each in rows if each["reason"])
        story = line(f"resource explain {direct}")[0]
        assert (NOT_TRASHED in story, "in the trash" in story) == (True, False)
        if cleaner == "nodes":
            until(lambda: "purged early for lack of space (last at " in line("status", exits=None)[0])
