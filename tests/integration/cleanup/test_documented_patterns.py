"""Runs docs/guides/patterns.md against a node with the page's handlers, a service and PostgreSQL."""

import asyncio
import getpass
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from garbagetruck.testing import Cluster
from tests.integration.cleanup.http_service import Service
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.recipes import FAILED, desk_at
from tests.programs import program
from tests.support.waiting import until

PAGE = ROOT / "docs/guides/patterns.md"
PREVIEWS, SCHEMAS = blocks(PAGE, "toml")
_, FIXTURE = blocks(PAGE, "python")
SHORT_TTL_S = 3


def soon(command):
    """The command with a TTL that a test can wait for."""
    before, _, after = command.partition("--ttl ")
    return f"{before}--ttl {SHORT_TTL_S}s {after.partition(' ')[2]}"


@pytest.fixture
def desk(tmp_path):
    """The work of its commands is `./render` and `make`."""
    (tmp_path / "ci").mkdir()
    handlers = '[handlers.workspaces]\nkind = "file"\nroots = ["/srv/ci"]\ndirectories = true'
    replace = {"/srv/ci": str(tmp_path / "ci"), " -- ": " -- ", "./render": "./work echo $$", "make": "./work make"}
    with desk_at([PAGE], tmp_path, handlers, replace) as made:
        yield made


@pytest.mark.long
@pytest.mark.parametrize("codes", [(0, FAILED), (FAILED, 0), (FAILED, FAILED)])
def test_duplicate_job_leaves_the_file_of_a_success(desk, codes):
    (job,) = desk.section("Jobs that are retried")
    with desk.running(job) as first:
        (first_draft,) = desk.files.glob("*/pdf")
        content = first_draft.read_text()
        with desk.running(job) as second:
            first.end(codes[0])
            second.end(codes[1])
    until(lambda: desk.left() == ({"invoice-1.pdf"} if 0 in codes else set()))
    if 0 in codes:
        assert ((desk.files / "invoice-1.pdf").read_text() == content) == (codes[0] == 0)


@pytest.mark.long
def test_workspace_goes_after_killed_runner_and_grace(desk):
    (job,) = desk.section("CI environments")
    (desk.folder / "Makefile").write_text("test:\n\techo passed > log\n")
    desk.run("git init -q . && git add Makefile && git -c user.name=a -c user.email=a@example.com commit -qm a")
    with desk.running(soon(job)) as runner:
        (log,) = desk.folder.glob("ci/*/src/log")
        runner.kill()
    workspace = str(log.parents[1])
    until(lambda: desk.truck.resources.get(workspace).lease_count == 0)
    desk.settle()
    assert log.read_text() == "passed\n"
    desk.run(f"garbagetruck cleanup now {workspace} --reason 'its grace is long' --yes")
    until(lambda: not list(desk.folder.glob("ci/[!.]*")))


@contextmanager
def previews(folder, deployer):
    replace = {"https://deployer.internal": deployer.url, "10.1.0.0/16": "127.0.0.1"}
    with desk_at([PAGE], folder, PREVIEWS, replace, DEPLOYER_SECRET="s" * 32) as made:
        made.script("deploy", '#!/bin/sh\necho "$1" >> deployed\n')
        yield made


@pytest.mark.long
async def test_preview_teardown_waits_for_deploy(tmp_path):
    def close_during_a_deploy():
        with previews(tmp_path, deployer) as desk:
            push, deploy, close = desk.section("Preview deployments")
            desk.run(push, push)
            with desk.running(deploy) as deploying:
                desk.run(close, close)
                desk.settle()
                assert deployer.requests == []
                deploying.end(FAILED)
            until(lambda: deployer.requests)

    async with Service().served() as deployer:
        await asyncio.to_thread(close_during_a_deploy)
    assert [(each.method, each.path) for each in deployer.requests] == [("DELETE", "/previews/pr-17")]


@pytest.mark.long
async def test_push_around_teardown_deploys_nothing(tmp_path):
    def push_too_late():
        with previews(tmp_path, deployer) as desk:
            push, deploy, close = desk.section("Preview deployments")
            desk.run(push, close)
            until(lambda: deployer.requests)
            desk.run(f"{push} # exits 5", f"{deploy} # exits 5")
            deployer.status = 204
            until(lambda: desk.truck.resources.get("previews/pr-17").cleaned_ms)
            desk.run(f"{push} # exits 5", f"{deploy} # exits 4")

    async with Service().served() as deployer:
        deployer.status = 202
        await asyncio.to_thread(push_too_late)
    assert not (tmp_path / "deployed").exists()


@pytest.mark.long
@pytest.mark.parametrize("end", ["fails", "dies"])
async def test_schema_is_dropped_after_a_failed_or_killed_run(tmp_path, database, end):
    loop = asyncio.get_running_loop()
    secrets = {"TESTS_DSN": f"{database.dsn()}&search_path={database.schema}"}
    replace = {
        'kind = "sql"': f'kind = "sql"\npassword_file = "{database.server.password_file}"',
        "make test": "echo passed",
        "--grace 10s": "",
    }

    def schemas():
        query = database.execute("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'test_81_'")
        return {name for (name,) in asyncio.run_coroutine_threadsafe(query, loop).result()}

    def run_tests():
        with desk_at([PAGE], tmp_path, SCHEMAS, replace, **secrets) as desk:
            (run,) = desk.section("Test databases")
            with desk.running(soon(run) if end == "dies" else run) as running:
                desk.settle()
                assert schemas() == {"test_817", "test_818"}
                if end == "dies":
                    running.kill()
                else:
                    running.end(FAILED)
            until(lambda: schemas() == {"test_818"})

    for statement in (*blocks(PAGE, "sql"), *(f"CREATE SCHEMA IF NOT EXISTS test_{each}" for each in (817, 818))):
        await database.execute(statement)
    await asyncio.to_thread(run_tests)


QUERY = """
def test_query(database):
    assert psycopg.connect(database).execute("SELECT 1").fetchall() == [(1,)]
    if os.environ["END"] == "dies":
        os.kill(os.getpid(), 9)
"""


@pytest.mark.long
@pytest.mark.parametrize("end", ["passes", "dies"])
def test_own_postgres_goes_with_its_folder(tmp_path, end):
    user = "nobody" if os.geteuid() == 0 else getpass.getuser()  # PostgreSQL does not run as root
    for name in ("initdb", "pg_ctl"):
        as_user = f'chown {user} "$GARBAGETRUCK_DIR"/gt0*\nexec setpriv --reuid={user} {program(name)} "$@"'
        (tmp_path / name).write_text(f"#!/bin/sh\n{as_user}\n")
        (tmp_path / name).chmod(0o700)
    # Not in pytest's own folder, which is closed to other users.
    with tempfile.TemporaryDirectory() as root, Cluster() as cluster:
        Path(root).chmod(0o711)
        Path(root, "test_it.py").write_text(f"import os, subprocess, garbagetruck, psycopg, pytest\n{FIXTURE}{QUERY}")
        cluster.handle("file", kind="file", roots=[root], directories=True)
        path = f"{tmp_path}:{os.environ['PATH']}"
        ran = subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
            cwd=root,
            env=os.environ | {"GARBAGETRUCK_DIR": root, "END": end, "PATH": path, "PGUSER": user},
            check=False,
        )
        (data,) = Path(root).glob("gt0*")
        servers = [int(each.read_text().split()[0]) for each in data.glob("postmaster.pid")]
        try:
            assert (ran.returncode, len(servers)) == ((0, 0) if end == "passes" else (-signal.SIGKILL, 1))
            if end == "dies":
                cluster.crash()
            cluster.advance("1m")
            assert not data.exists()
            until(lambda: not any(map(is_running, servers)), timeout_s=150)  # it looks once a minute
        finally:
            for pid in filter(is_running, servers):
                os.kill(pid, signal.SIGQUIT)


def is_running(pid):
    return Path(f"/proc/{pid}/exe").exists()
