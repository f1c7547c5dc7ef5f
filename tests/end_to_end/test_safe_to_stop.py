"""`status --safe-to-stop` through the first steps of an upgrade, with real nodes."""

import asyncio
import signal

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.releases import NEWEST, ROOT, code_of
from tests.support.waiting import eventually


@pytest.mark.long
async def test_old_and_new_nodes_tell_when_one_may_stop(tmp_path, tmp_path_factory):
    released = code_of(NEWEST, tmp_path_factory.mktemp("released"))
    with LocalCluster(tmp_path, environ={"PYTHONSAFEPATH": "1", "PYTHONPATH": str(released)}) as cluster:

        async def exits(*nodes, flags=("--safe-to-stop",)):
            lines = (["status", *flags, "--endpoints", cluster.nodes[each].api] for each in nodes)
            return {(await asyncio.to_thread(CliRunner().invoke, app, each)).exit_code for each in lines}

        async def is_safe():
            return await exits(*cluster.nodes) == {0}

        await eventually(is_safe, period_s=0.5)
        await cluster.drain("n1")
        assert await exits("n2", "n3") == {1}
        cluster.serve("n1", PYTHONPATH=str(ROOT))
        await eventually(is_safe, period_s=0.5)
        assert await exits("n1", "n2", flags=()) == {1}, "the feature levels differ"
        cluster.signal("n3", signal.SIGKILL)
        assert await exits("n1", "n2") == {1}
