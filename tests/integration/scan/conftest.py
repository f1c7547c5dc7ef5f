"""A real node with a `file` handler, and a way to plant files and scan them."""

import json
import os
import shlex
import time
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

import garbagetruck
from garbagetruck.cli.app import app
from garbagetruck.cli.commands import scan
from garbagetruck.testing.fixtures import SHARED, garbagetruck_cluster  # noqa: F401 - a fixture

DAY_S = 86_400
AHEAD_S = 30 * DAY_S
"""Nobody can set a file's time of change, so the scan's clock is ahead instead."""
CLASSES = ("tracked", "kept", "referenced", "young", "mentioned", "unexplained", "missing", "skipped")


class Site:
    def __init__(self, cluster, truck, root):
        self.cluster, self.truck, self.root = cluster, truck, root

    def plant(self, *names, days=30, size=1):
        for name in names:
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"x" * size)
            self.stamp(path, days)

    def stamp(self, path, days=0):
        os.utime(path, (time.time() + AHEAD_S - days * DAY_S,) * 2)

    def write(self, name, content):
        (path := self.root.parent / name).write_bytes(content.encode() if isinstance(content, str) else content)
        self.stamp(path)

    def refer(self, *names):
        self.write("used", "".join(f"{each}\n" for each in names))

    def keep(self, path):
        self.truck.release(self.truck.acquire(path, ttl="1h", cleanup=f"file:path={path}").id, keep_resource=True)

    def run(self, line, exits=0, stdin=None):
        ran = CliRunner(env={"GARBAGETRUCK_TIMEOUT": "30s"}).invoke(
            app, shlex.split(line), stdin, catch_exceptions=False
        )
        assert ran.exit_code == exits, ran.output
        return ran

    def scan(
        self, flags="--references used", exits=0, *, store="--folder root", cleanup="file:path={path}", stdin=None
    ):
        return self.run(f"scan {store} --cleanup {shlex.quote(cleanup)} -o json {flags}", exits, stdin)

    def classes(self, *arguments, **options):
        """The samples of each class that has any."""
        fields = json.loads(self.scan(*arguments, **options).stdout)
        return {name: sorted(fields[name]["samples"]) for name in CLASSES if fields[name]["count"]}

    def left(self):
        files = (each for each in self.root.rglob("*") if each.is_file() and ".garbagetruck-" not in str(each))
        return sorted(str(each.relative_to(self.root)) for each in files)


@pytest.fixture(scope="package", autouse=True)
def _stop_node():
    yield
    SHARED.close()


@pytest.fixture
def site(garbagetruck_cluster, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(scan, "time", SimpleNamespace(time=lambda: time.time() + AHEAD_S))
    for name in ("root", "other"):
        (tmp_path / name).mkdir()
    garbagetruck_cluster.handle("file", kind="file", roots=[tmp_path / "root", tmp_path / "other"], directories=True)
    with garbagetruck.connect_sync() as truck:
        yield Site(garbagetruck_cluster, truck, tmp_path / "root")
