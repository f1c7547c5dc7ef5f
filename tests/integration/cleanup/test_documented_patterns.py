"""Runs docs/patterns.md against a node with the page's handlers, a service and PostgreSQL."""

import asyncio
from contextlib import contextmanager

import pytest

from tests.integration.cleanup.http_service import Service
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.recipes import FAILED, desk_at
from tests.support.waiting import until

PAGE = ROOT / "docs/patterns.md"
WORKSPACES, PREVIEWS, SCHEMAS = blocks(PAGE, "toml")
SHORT_TTL_S = 3


def soon(command):
    """The command with a TTL that a test can wait for."""
    before, _, after = command.partition("--ttl ")
    return f"{before}--ttl {SHORT_TTL_S}s {after.partition(' ')[2]}"


@pytest.fixture
def desk(tmp_path):
    (tmp_path / "ci").mkdir()
    replace = {"/srv/ci": str(tmp_path / "ci"), "make test": "echo passed"}
    with desk_at(PAGE, tmp_path, WORKSPACES, replace) as made:
        yield made


def test_kept_upload_and_job_survive_retries(desk):
    lease, write, confirm, scan = desk.section("Uploads")
    desk.run(lease, write, confirm, confirm, scan)
    desk.run(lease, write, confirm.removesuffix(" --keep-resource"))
    (job,) = desk.section("Jobs that are retried")
    desk.run(job)
    desk.fail(job)
    assert desk.left() == {"42.jpg", "invoice-1.pdf"}


@pytest.mark.long
def test_abandoned_upload_cannot_be_confirmed_late(desk):
    lease, write, confirm, scan = desk.section("Uploads")
    upload = desk.run(lease, write, 'echo "$UPLOAD"').split()[-1]
    with desk.running(scan) as scanner:
        desk.run(f"garbagetruck lease renew {upload} --ttl 1s")
        desk.settle(after_s=2)
        desk.run(f"UPLOAD={upload}", f"{confirm} # exits 5")
        assert desk.left() == {"42.jpg"}
        scanner.end()
    until(lambda: not desk.left())
    desk.run(f"{scan} # exits 4")


@pytest.mark.long
@pytest.mark.parametrize("codes", [(0, FAILED), (FAILED, 0), (FAILED, FAILED)])
def test_duplicate_job_keeps_file_if_either_succeeds(desk, codes):
    (job,) = desk.section("Jobs that are retried")
    with desk.running(job) as first, desk.running(job) as second:
        first.end(codes[0])
        assert desk.left() == {"invoice-1.pdf"}
        second.end(codes[1])
    until(lambda: desk.left() == ({"invoice-1.pdf"} if 0 in codes else set()))


@pytest.mark.long
def test_killed_job_loses_file_unless_kept_before(desk):
    (job,) = desk.section("Jobs that are retried")
    with desk.running(soon(job)) as running:
        running.kill()
    until(lambda: not desk.left())
    desk.run(job)
    with desk.running(soon(job)) as running:
        running.kill()
    desk.settle(after_s=SHORT_TTL_S + 1)
    assert desk.left() == {"invoice-1.pdf"}


@pytest.mark.long
def test_workspace_survives_retry_and_debugging(desk):
    job, debug = desk.section("CI environments")
    log = desk.folder / "ci/817/log"
    desk.fail(job)
    desk.run(job, debug)
    with desk.running(soon(job)) as runner:
        runner.kill()
    desk.run("garbagetruck lease release --holder ann --own")
    until(lambda: desk.truck.resources.get("jobs/817").lease_count == 0)
    desk.settle()
    assert log.read_text() == "passed\n"
    desk.run("garbagetruck cleanup now jobs/817 --reason 'its grace is long' --yes")
    until(lambda: not log.parent.exists())
    desk.run(f"{debug} # exits 4")


@contextmanager
def previews(folder, deployer):
    replace = {"https://deployer.internal": deployer.url, "10.1.0.0/16": "127.0.0.1"}
    with desk_at(PAGE, folder, PREVIEWS, replace, DEPLOYER_SECRET="s" * 32) as made:
        made.script("deploy", '#!/bin/sh\necho "$1" >> deployed\n')
        yield made


@pytest.mark.parametrize("code", [0, pytest.param(FAILED, marks=pytest.mark.long)])
async def test_preview_teardown_waits_for_deploy(tmp_path, code):
    def close_during_a_deploy():
        with previews(tmp_path, deployer) as desk:
            push, deploy, close = desk.section("Preview deployments")
            desk.run(push, push)
            with desk.running(deploy) as deploying:
                desk.run(close, close)
                desk.settle()
                assert deployer.requests == []
                deploying.end(code)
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


@pytest.mark.parametrize("end", ["passes", *(pytest.param(each, marks=pytest.mark.long) for each in ("fails", "dies"))])
async def test_schema_is_dropped_after_any_run_outcome(tmp_path, database, end):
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
        with desk_at(PAGE, tmp_path, SCHEMAS, replace, **secrets) as desk:
            (run,) = desk.section("Test databases")
            with desk.running(soon(run) if end == "dies" else run) as running:
                desk.settle()
                assert schemas() == {"test_817", "test_818"}
                if end == "dies":
                    running.kill()
                else:
                    running.end(FAILED if end == "fails" else 0)
            until(lambda: schemas() == {"test_818"})

    for statement in (*blocks(PAGE, "sql"), *(f"CREATE SCHEMA IF NOT EXISTS test_{each}" for each in (817, 818))):
        await database.execute(statement)
    await asyncio.to_thread(run_tests)
