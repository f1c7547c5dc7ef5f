"""Runs examples/python/upload.py."""

import runpy

from garbagetruck.testing import Cluster
from tests.architecture.checkout import ROOT


def test_example_keeps_one_file_of_two(tmp_path, monkeypatch):
    with Cluster() as cluster:
        cluster.handle("file", kind="file", roots=[tmp_path])
        monkeypatch.setenv("GARBAGETRUCK_DIR", str(tmp_path))
        runpy.run_path(str(ROOT / "examples/python/upload.py"))
        assert len(list(tmp_path.glob("*.txt"))) == 2
        cluster.advance("1m")
    assert [each.read_text() for each in tmp_path.glob("*.txt")] == ["permanent\n"]
