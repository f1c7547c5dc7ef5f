"""The files of a lease that a program has taken itself are on the disk before they are kept."""

import asyncio
import errno
import os
import subprocess
from contextlib import asynccontextmanager

import pytest

import garbagetruck
from garbagetruck.client.calls import syncing
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.support.one_node import prepared, running
from tests.support.power import disk
from tests.unit.cli.running import as_printed

__all__ = ["disk"]


class Site:
    """A node whose handler `disk` has its root at `root`. Its calls write `NAME/deep/result`, and keep `NAME`."""

    def __init__(self, folder, root):
        self.root = root
        handlers = folder / "handlers.toml"
        handlers.write_text(
            f'[handlers.disk]\nkind = "file"\nroots = ["{root}"]\ndirectories = true\ntrash = "0s"\n'
            '[handlers.hosts]\nkind = "worker"\nper_host = true\n[handlers.carts]\nkind = "worker"\n'
        )
        self.place = prepared(folder / "node", handlers=handlers)

    @asynccontextmanager
    async def running(self):
        async with running(self.place, bootstrap=True) as node:
            await node.become_ready()
            async with garbagetruck.connect(self.place.api, timeout=30) as self.truck:
                yield

    def write(self, name):
        (self.root / name / "deep").mkdir(parents=True)
        (self.root / name / "deep/result").write_text(name)

    async def produce(self, name):
        lease = await self.truck.acquire(name, ttl="1h", cleanup=f"disk:path={name}")
        self.write(name)
        return lease

    async def release(self, name):
        await self.truck.release(await self.produce(name), keep_resource=True)

    async def release_many(self, name):
        assert await self.truck.release([(await self.produce(name)).id], keep_resource=True) == [None]

    async def block(self, name):
        cleanup = f"disk:path={name}/deep/result"
        async with self.truck.session(ttl="1m") as session, session.lease(name, cleanup=cleanup, keep_resource=True):
            self.write(name)

    async def release_in_session(self, name):
        async with self.truck.session(ttl="1m") as session:
            lease = await session.acquire(name, cleanup=f"disk:path={name}")
            self.write(name)
            await session.release(lease, keep_resource=True)

    async def release_command(self, name):
        lease = await self.produce(name)
        await as_printed(f"garbagetruck lease release {lease.id} --keep-resource --endpoints {self.place.api}")

    async def exec_command(self, name):
        flags = f"--ttl 1m --cleanup disk:path={name} --keep-resource --endpoints {self.place.api}"
        script = f"mkdir -p {name}/deep && printf {name} >{name}/deep/result"
        command = [*GARBAGETRUCK, "lease", "exec", name, *flags.split(), "--", "sh", "-c", script]
        await asyncio.to_thread(subprocess.run, command, cwd=self.root, check=True)


@pytest.fixture
def site(tmp_path):
    (root := tmp_path / "root").mkdir()
    return Site(tmp_path, root)


@pytest.fixture
def whole_syncs(monkeypatch):
    calls = []
    monkeypatch.setattr(os, "sync", lambda: calls.append(None))
    return calls


async def test_i21_kept_files_survive_a_loss_of_power(tmp_path, disk, whole_syncs):
    site = Site(tmp_path, disk.path)
    async with site.running():
        for name in "release", "release_many", "block", "release_in_session", "release_command", "exec_command":
            await getattr(site, name)(name)
            assert disk.read_after_power_cut(disk.path / name / "deep/result") == name.encode()
        for name in "abc":  # Another test may sync all disks just then.
            await site.produce(name)
            if not disk.read_after_power_cut(disk.path / name / "deep/result"):
                break
        else:
            pytest.fail("the loss of power has not lost a file that nobody synced")
    assert not whole_syncs


async def test_i21_files_that_cannot_be_located_are_synced_with_all_disks(site, whole_syncs, monkeypatch):
    async def count_syncs(*cleanups):
        whole_syncs.clear()
        leases = [await site.truck.acquire(each, ttl="1h", cleanup=each) for each in cleanups]
        assert not any(await site.truck.release(leases, keep_resource=True))
        return len(whole_syncs)

    async with site.running():
        assert await count_syncs("carts:path=1", "disk:path=never-written") == 0
        assert await count_syncs(f"hosts,host=web-{'0' * 16}:path=1") == 1
        assert await count_syncs(*(f"disk:path={each}" for each in range(syncing.LOCATED_LEASES_MAX + 1))) == 1
        # The client now reads another id than the node, as if another volume were mounted at that path.
        (site.root / "other-id").write_text("other")
        monkeypatch.setattr(syncing, "ID_FILE", "other-id")
        assert await count_syncs("disk:path=elsewhere") == 1


async def test_i21_file_that_cannot_be_synced_is_not_kept(site, monkeypatch):
    def fail(_path):
        raise OSError(errno.EIO, "the disk has failed")

    monkeypatch.setattr(syncing, "make_durable", fail)
    async with site.running():
        lease = await site.produce("torn")
        with pytest.raises(OSError, match="the disk has failed"):
            await site.truck.release(lease, keep_resource=True)
        assert await site.truck.renew(lease) > 0
