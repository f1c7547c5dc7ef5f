"""Runs examples/python/upload.py."""

import runpy

from tests.architecture.checkout import ROOT


def test_example_keeps_one_file_of_two(cluster, tmp_path, monkeypatch):
    cluster.handle("file", kind="file", roots=[tmp_path])
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(tmp_path))
    runpy.run_path(str(ROOT / "examples/python/upload.py"))
    assert len(list(tmp_path.glob("*.txt"))) == 2
    cluster.advance("1m")
    assert [each.read_text() for each in tmp_path.glob("*.txt")] == ["permanent\n"]
