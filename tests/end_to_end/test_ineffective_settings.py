"""Every node's status shows each node's settings without effect, and follows the files. No exit code changes."""

import asyncio
import json
import subprocess
import urllib.request

import pytest

import garbagetruck
from garbagetruck.cluster.access.grants import format_proof_line, new_token
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.local import LocalCluster

DSN = "postgresql://ann:swordfish@127.0.0.1:1/truck"
FLOOR = '[handlers.file]\nfree_space_min = "1%"\n'


def shows(*texts):
    return lambda status: all(any(text in each for each in status.warnings) for text in texts)


def run_status(endpoint, *flags):
    command = [*GARBAGETRUCK, "status", "--strict", "--endpoints", endpoint, *flags]
    return subprocess.run(command, capture_output=True, text=True, check=True)


def read_console(address):
    with urllib.request.urlopen(f"http://{address}/", timeout=30) as page:
        return page.read().decode()


@pytest.mark.long
async def test_the_warnings_of_all_nodes_are_shown_and_follow_the_files(tmp_path):
    (handlers := tmp_path / "handlers.toml").write_text("")
    with LocalCluster(tmp_path / "cluster", handlers=handlers) as cluster:
        n1, n2 = cluster.nodes["n1"], cluster.nodes["n2"]
        await cluster.until_status("n1", lambda status: status.healthy and not status.warnings)

        written_by_up = n2.config.read_text()
        n2.config.write_text(written_by_up.replace("[storage]", f'[storage]\ndsn = "{DSN}"'))
        handlers.write_text(FLOOR + 'trash = "0s"')
        expected = ("n2: storage.dsn: has no effect", "n3: handlers.file.free_space_min: has no effect")
        await cluster.until_status("n1", lambda status: status.healthy and shows(*expected)(status))
        as_text = (await asyncio.to_thread(run_status, n1.api)).stderr
        as_json = json.loads((await asyncio.to_thread(run_status, n1.api, "-o", "json")).stdout)["warnings"]
        for shown in (as_text, "\n".join(as_json), await asyncio.to_thread(read_console, n1.http)):
            assert all(each in shown for each in expected)
            assert "swordfish" not in shown
        assert n2.log.read_text().count("storage.dsn: has no effect") == 1
        assert "swordfish" not in n2.log.read_text()

        n2.config.write_text(written_by_up)
        handlers.write_text(FLOOR + 'trash = "1d"')
        await cluster.until_status("n1", lambda status: not status.warnings)


@pytest.mark.long
async def test_a_grant_for_a_missing_namespace_is_shown_until_that_exists(tmp_path):
    grants = tmp_path / "grants.toml"
    grants.write_text(f'[app]\nrole = "client"\nnamespaces = ["shop"]\n{format_proof_line(new_token())}')
    access = {"GARBAGETRUCK_ACCESS_MODE": "observe", "GARBAGETRUCK_ACCESS_GRANTS": str(grants)}
    with LocalCluster(tmp_path / "cluster", nodes=1, environ=access) as cluster:
        await cluster.until_status("n1", shows('n1: app.namespaces: "shop" has no effect'))
        async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
            await truck.namespaces.set("shop")
        await cluster.until_status("n1", lambda status: not status.warnings)
