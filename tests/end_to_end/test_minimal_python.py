"""Nodes and clients run where Python or the kernel lacks a part."""

import subprocess
import sys
from pathlib import Path

import pytest

import garbagetruck
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.first_run import (
    assert_leased_file_is_deleted,
    assert_stopped_block_keeps_its_file,
    endpoints_of,
    up_with_tls,
)
from tests.support.applications import running
from tests.support.python_builds import WITHOUT_MODULES, WITHOUT_NAMES, WITHOUT_OFD_LOCKS, customize, is_customized
from tests.support.waiting import until

TWO_BLOCKS = """
import garbagetruck
for _ in range(2):
    with garbagetruck.temp_file() as file:
        print(file.path)
"""
LACK = "has no OFD locks"


def test_i18_node_and_block_need_no_optional_part_of_python(tmp_path, monkeypatch):
    customize(monkeypatch, tmp_path, WITHOUT_NAMES, WITHOUT_MODULES)
    folder = tmp_path / "cluster"
    with up_with_tls(GARBAGETRUCK, folder, nodes=1) as cluster:
        assert is_customized(tmp_path, cluster["nodes"][0]["pid"])
        assert_stopped_block_keeps_its_file(sys.executable, cluster)
        assert_leased_file_is_deleted(GARBAGETRUCK, folder, cluster)


@pytest.mark.long
def test_kernel_without_ofd_locks_is_named_and_files_still_go(tmp_path, monkeypatch):
    customize(monkeypatch, tmp_path, WITHOUT_OFD_LOCKS)
    with up_with_tls(GARBAGETRUCK, tmp_path / "cluster", nodes=1) as cluster:
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", endpoints_of(cluster))
        ran = subprocess.run([sys.executable, "-c", TWO_BLOCKS], capture_output=True, text=True, check=True)
        assert ran.stderr.count("cannot lock") == 1
        wrapped = subprocess.run([*GARBAGETRUCK, "run", "--", "true"], capture_output=True, text=True, check=True)
        assert wrapped.stderr.count("cannot lock") == 1
        first, second = map(Path, ran.stdout.split())
        until(lambda: not first.exists() and not second.exists())

        with garbagetruck.connect_sync(timeout=30) as truck:
            until(lambda: any(LACK in each for each in truck.status().warnings))
            assert truck.status().healthy
        assert (tmp_path / "cluster/n1.log").read_text().count(LACK) == 1
        check = [*GARBAGETRUCK, "config", "check", "--config", cluster["nodes"][0]["config"]]
        assert LACK in subprocess.run(check, capture_output=True, text=True, check=True).stderr

        (tmp_path / "disk").mkdir()
        command = [*GARBAGETRUCK, "worker", "host", "--root", tmp_path / "disk"]
        with running(*command, stderr=subprocess.PIPE, text=True) as worker:
            assert LACK in worker.stderr.readline()
