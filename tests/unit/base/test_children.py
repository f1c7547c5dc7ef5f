"""A Python child runs its parent's code, in whatever folder it starts."""

import json
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import garbagetruck
from garbagetruck.base.children import python
from garbagetruck.cluster.local.supervisor import build_serve_command

TELL = "import garbagetruck, json, os, sys; print(json.dumps([garbagetruck.__file__, sys.argv[1:], dict(os.environ)]))"


@pytest.fixture
def strange_folder(tmp_path, monkeypatch):
    for name in "garbagetruck", "grpc", "typer", "json":
        (tmp_path / f"{name}.py").write_text("raise SystemExit('a stranger ran')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)


def output_of(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout


@pytest.mark.long
@pytest.mark.usefixtures("strange_folder")
def test_node_of_up_ignores_the_current_folder():
    assert "Run one node" in output_of(*build_serve_command(SimpleNamespace(config="node.toml")), "--help")


@pytest.mark.usefixtures("strange_folder")
@pytest.mark.parametrize("found_by", ["the path", "an earlier current folder"])
def test_child_runs_the_parents_package(monkeypatch, found_by):
    if found_by != "the path":
        root = Path(garbagetruck.__file__).parents[1]
        monkeypatch.setattr(sys, "path", ["", *(each for each in sys.path if Path(each) != root)])
    package, arguments, variables = json.loads(output_of(*python(), "-c", TELL, "-m", "a b"))
    assert (package, arguments) == (garbagetruck.__file__, ["-m", "a b"])
    assert "PYTHONPATH" not in variables


def test_child_finds_the_parents_plug_ins(tmp_path, monkeypatch):
    (tmp_path / "plug_in.py").write_text("import os; print(__name__, os.getppid())")
    monkeypatch.syspath_prepend(tmp_path)
    assert output_of(*python(), "-m", "plug_in").split() == ["__main__", str(os.getpid())]
