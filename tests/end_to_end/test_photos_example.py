"""`make photos` prints what its page shows and leaves nothing behind, and the application's own tests pass."""

import os
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psutil
import psycopg
import pytest

from examples.photos.harness import programs as example_programs
from garbagetruck.storage.embedded.server import PostgresNotFound
from tests import programs
from tests.integration.cleanup.manual import ROOT, blocks
from tests.support.applications import postgres_url

RUN_S_MAX = 600


@contextmanager
def example():
    """Run the command, and check afterwards that no process and no file is left."""
    programs.postgres()
    for name in ("minio", "redis-server"):
        programs.program(name)
    # Not in pytest's own folder, which is closed to PostgreSQL's account when tests run as root.
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch).chmod(0o711)
        command = [sys.executable, "-m", "examples.photos"]
        variables = os.environ | {"TMPDIR": scratch}
        with subprocess.Popen(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.terminate()
        assert [each for each in psutil.process_iter(["cwd"]) if (each.info["cwd"] or "").startswith(scratch)] == []
        assert list(Path(scratch).iterdir()) == []


@pytest.mark.long
def test_i19_example_prints_what_its_page_shows():
    (shown,) = blocks(ROOT / "examples/photos/README.md", "console")
    with example() as process:
        printed, _ = process.communicate(timeout=RUN_S_MAX)
        assert (process.returncode, f"$ make photos\n{printed}") == (0, shown)


def test_missing_programs_are_named_with_their_packages(monkeypatch):
    def no_postgres(_):
        raise PostgresNotFound

    monkeypatch.setattr(example_programs.shutil, "which", lambda *_, **__: None)
    monkeypatch.setattr(example_programs, "find_spec", lambda name: name != "rq")
    monkeypatch.setattr(example_programs, "find_binaries", no_postgres)
    with pytest.raises(example_programs.ExampleError) as raised:
        example_programs.find_programs()
    for remedy in ("pip install rq", "conda-forge minio-server", "conda-forge redis-server", "conda-forge postgresql"):
        assert remedy in str(raised.value)


@pytest.mark.long
def test_applications_own_tests_pass():
    with postgres_url() as url, psycopg.connect(url, autocommit=True) as administrator:
        administrator.execute("CREATE ROLE developer LOGIN CREATEDB PASSWORD 'developer'")
        server = url.rpartition("@")[2]
        variables = os.environ | {"TEST_DATABASE_URL": f"postgresql://developer:developer@{server}"}
        command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "examples/photos"]
        ran = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)
    assert (ran.returncode, " 2 passed " in ran.stdout) == (0, True), ran.stdout + ran.stderr
