"""One whole node that is short of memory, has certificates and grants, or is saved into a file."""

import asyncio
import datetime as dt
import json

import pytest
from typer.testing import CliRunner

import garbagetruck
from garbagetruck.cli.app import app
from garbagetruck.client.errors import MemoryLow, Unauthenticated
from garbagetruck.cluster.access import issuing
from garbagetruck.cluster.backup.recovery.errors import SourceDamaged
from garbagetruck.cluster.backup.recovery.snapshots import save_snapshot_file
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from tests.support.fake_memory import Process
from tests.support.one_node import prepared, running
from tests.support.waiting import eventually


async def test_low_memory_refuses_acquire_but_not_renewal(tmp_path):
    place = prepared(tmp_path)
    place.memory = Process()
    async with running(place, bootstrap=True) as node, garbagetruck.connect(place.api, timeout=30) as truck:
        await node.become_ready()
        lease = await truck.acquire("a", holder="tests", ttl=600)
        place.memory.resident_mib = 290
        await eventually(lambda: node.status().memory_low)
        with pytest.raises(MemoryLow, match="n1"):
            await truck.acquire("b", holder="tests", ttl=600)
        await truck.renew(lease.id)
        await truck.release(lease.id)
        assert (await truck.status()).nodes[0].memory_low
        place.memory.resident_mib = 100
        await eventually(lambda: not node.status().memory_low)
        await truck.acquire("b", holder="tests", ttl=600)


async def test_i12_expired_api_certificate_stops_time(tmp_path):
    place, folder, grants, now = prepared(tmp_path), tmp_path / "tls", tmp_path / "grants.toml", dt.datetime.now(dt.UTC)
    grants.write_text(f'[me]\nrole = "admin"\nnamespaces = ["*"]\nproofs = ["{issuing.client_certificate_uri("me")}"]')
    issuing.ensure_loopback_certificates(folder, ["me"])
    issuing.renew(folder, "api-localhost", now=now - dt.timedelta(days=2), days=1)
    options = UpOptions(data_dir=tmp_path, nodes=1, base_port=place.base_port, tls=True, grants=grants)
    write_node_configs(cluster := plan_cluster(options, new_cluster_id="tests"), options)
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        clock, step_ms = node.core.clock, node.settings.clock.step_ms
        await eventually(lambda: clock.leading and clock.time_since_last_probe_ms() > 3 * step_ms)
        assert node.status().clock_ms <= step_ms * node.status().term
        issuing.renew(folder, "api-localhost", now=now, days=1)
        await eventually(lambda: node.status().clock_ms > step_ms * node.status().term)
        tls = garbagetruck.Tls(folder / "api-ca.pem", folder / "client-me.pem", folder / "client-me.key")
        async with garbagetruck.connect(cluster.nodes[0].tls["api_certificates"], tls=tls, timeout=30) as truck:
            assert (await truck.access.who()).grant.name == "me"
        async with garbagetruck.connect(place.api, timeout=30) as stranger:
            with pytest.raises(Unauthenticated):
                await stranger.status()


async def snapshot(*arguments, **environ):
    return await asyncio.to_thread(CliRunner(env=environ).invoke, app, ["snapshot", *map(str, arguments)])


async def test_i9_cluster_is_restored_from_saved_file(tmp_path):
    old, new, file = prepared(tmp_path / "old"), prepared(tmp_path / "new"), tmp_path / "backup.snap"
    async with running(old, bootstrap=True) as node, garbagetruck.connect(old.api, timeout=30) as truck:
        await node.become_ready()
        lease = await truck.acquire("a", holder="tests", ttl=600)
        flags = "--endpoints", old.api, "--timeout", "30s"
        assert "snapshot save FILE" in (await snapshot("list", *flags)).stderr
        assert "cannot be written" in (await snapshot("save", tmp_path / "no" / "file", *flags)).stderr
        assert (await snapshot("save", file, *flags)).exit_code == 0
    assert file.stat().st_mode & 0o777 == 0o600
    with pytest.raises(SourceDamaged, match="was not saved"), save_snapshot_file(file) as unfinished:
        unfinished.write(file.read_bytes()[:-1])
    assert {each.name for each in tmp_path.iterdir()} == {"old", "new", "backup.snap"}

    restore = "restore", "--config", new.folder / "n1.toml", "--yes", "-o", "json", "--from"
    assert (await snapshot(*restore, file, GARBAGETRUCK_CLUSTER_ID="other")).exit_code == 5
    assert "damaged" in (await snapshot(*restore, new.folder / "n1.toml")).stderr
    assert json.loads((await snapshot(*restore, file)).stdout)["source"]["file"] == str(file)
    async with running(new, bootstrap=False) as node, garbagetruck.connect(new.api, timeout=30) as truck:
        await node.become_ready()
        await truck.renew(lease.id)
        assert node.core.machine.summary().paused
        assert node.identity.incarnation == 2
