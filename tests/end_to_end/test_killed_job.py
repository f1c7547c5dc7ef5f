"""A killed command loses only what it has made, also in a worker's root, and whichever node it asks."""

import subprocess

import pytest

from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import until

pytestmark = pytest.mark.long


def kill_midway(command, cluster, folder):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment(cluster), cwd=folder, text=True, **pipes) as job:
        assert job.stdout.readline() == "written\n"
        job.kill()


def test_i21_killed_command_spares_the_old_files_of_a_worker(tmp_path):
    (handlers := tmp_path / "handlers.toml").write_text('[handlers.disks]\nkind = "worker"\nper_host = true\n')
    (root := tmp_path / "root").mkdir()
    with LocalCluster(tmp_path / "cluster", nodes=3, handlers=handlers) as cluster:
        Line(cluster)("namespace set default --grace-min 0s --silence-wait 0s")
        command = [*GARBAGETRUCK, "worker", "disks", "--root", root]
        with subprocess.Popen(command, env=environment(cluster), stderr=subprocess.PIPE, text=True) as worker:
            try:
                assert any("ready" in line for line in worker.stderr)
                for number, endpoint in enumerate(cluster.endpoints.split(",")):
                    (root / f"old-{number}").write_text("paid")
                    cleanups = f"--root {root} --cleanup disks:path=old-{number} --cleanup disks:path=new-{number}"
                    line = f"lease exec job-{number} --ttl 2s --keep-resource --endpoints {endpoint} {cleanups}"
                    script = f"touch new-{number}; echo written; read line"
                    kill_midway([*GARBAGETRUCK, *line.split(), "--", "sh", "-c", script], cluster, root)
                until(lambda: not any(root.glob("new-*")))
            finally:
                worker.kill()
    assert sorted(each.name for each in root.glob("old-*")) == ["old-0", "old-1", "old-2"]
