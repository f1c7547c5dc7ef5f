"""A command's long attempt against a real cluster."""

import asyncio
import signal

import pytest

from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import eventually

HANDLERS = '[handlers.stacks]\nkind = "worker"\nattempt_timeout = "2h"\n'
TEARDOWN = """
trap 'sleep 1.5; rm lock; exit 1' TERM
echo $CLEANUP_REMAINING_MS > remaining; touch lock
until test -e go; do sleep 0.05; done
rm go lock
"""


@pytest.mark.long
async def test_teardown_meets_an_election_and_a_stop(tmp_path):
    async def run(line):
        return await asyncio.to_thread(Line(cluster).json, line)

    async def begin(name):
        await run(f"lease acquire {name} --ttl 1s --grace 0s --cleanup stacks:path={name}")
        await eventually((tmp_path / "lock").exists, 60)

    async def ended(name):
        return (found := await run(f"resource get {name}"))["state"] != "claimed" and found

    (tmp_path / "handlers.toml").write_text(HANDLERS)
    with LocalCluster(tmp_path / "cluster", handlers=tmp_path / "handlers.toml") as cluster:
        worker = await asyncio.create_subprocess_exec(
            *GARBAGETRUCK,
            "worker",
            "stacks",
            "--kill-after",
            "5m",
            "--",
            "sh",
            "-c",
            TEARDOWN,
            env=environment(cluster),
            cwd=tmp_path,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            await begin("first")
            assert int((tmp_path / "remaining").read_text()) // 60_000 == 114
            cluster.signal(leader := await cluster.leader(), signal.SIGKILL)
            await cluster.leader(not_=leader)
            (tmp_path / "go").touch()
            first = await eventually(lambda: ended("first"), 60)
            assert (first["outcome"], first["attempts"]) == ("deleted", 1)

            await begin("second")
            worker.terminate()
            await worker.stderr.readuntil(b"exiting")
            worker.terminate()
            assert await worker.wait() == 0
            assert not (tmp_path / "lock").exists()
            assert "the worker was stopped" in (await eventually(lambda: ended("second"), 60))["last_error"]
        finally:
            if worker.returncode is None:
                worker.kill()
            await worker.communicate()
