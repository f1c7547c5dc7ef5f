"""Tickets on a whole node with grants: under an alarm, and in an admin's hands."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

import garbagetruck
from garbagetruck.client.errors import InvalidArgument, PermissionDenied, StorageLow
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from tests.support.one_node import prepared, running
from tests.support.waiting import eventually
from tests.unit.api.callers import grant, token
from tests.unit.cli.running import as_printed

TIB = 1 << 40


class Site:
    def __init__(self, folder):
        self.place, self.node = prepared(folder), None
        (grants := folder / "grants.toml").write_text(
            grant("root", "admin", cleanups=["*"]) + grant("app", "client", ["default"], cleanups=["*"])
        )
        (folder / "token").write_text(token("root"))
        options = UpOptions(data_dir=folder, nodes=1, base_port=self.place.base_port, grants=grants)
        write_node_configs(plan_cluster(options, new_cluster_id="tests"), options)

    def connect(self, name):
        return garbagetruck.connect(self.place.api, token=token(name), timeout=30)

    @asynccontextmanager
    async def running(self, **settings):
        async with running(self.place, bootstrap=self.node is None, **settings) as self.node:
            await self.node.become_ready()
            async with self.connect("root") as self.root, self.connect("app") as self.app:
                yield

    async def upload(self, ttl):
        async with self.app.temp_file(self.place.files) as made:
            made.path.write_text("upload")
            return made.path, await made.hand_over(ttl)

    async def run(self, line, code=0):
        flags = f"--endpoints {self.place.api} --token-file {self.place.folder}/token"
        return await as_printed(f"garbagetruck {line} {flags}", code)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


async def test_i12_disk_alarm_admits_the_receivers_of_tickets(site):
    async with site.running():
        uploads = [await site.upload("1h") for _ in range(3)]
    async with site.running(free_bytes_alarm=TIB):
        await eventually(lambda: site.node.core.log.status.low_on_space)
        for path, ticket in uploads:
            async with site.connect("app") as consumer:
                with pytest.raises(StorageLow):
                    await consumer.temp_file(site.place.files).__aenter__()
                async with consumer.use(ticket) as received:
                    assert received.path == path
                    with pytest.raises(StorageLow):
                        await consumer.use(ticket).__aenter__()
                    await received.end_ticket()
        await eventually(lambda: not any(path.exists() for path, _ in uploads))


async def test_i12_receiver_of_a_ticket_does_not_share_the_refusal_of_another_block(site):
    async def enter(block):
        async with block as thing:
            return thing.path

    async with site.running():
        path, ticket = await site.upload("1h")
    async with site.running(free_bytes_alarm=TIB):
        await eventually(lambda: site.node.core.log.status.low_on_space)
        blocks = (site.app.use(path), site.app.use(ticket))  # The first one opens the session that both need.
        refused, received = await asyncio.gather(*map(enter, blocks), return_exceptions=True)
    assert isinstance(refused, StorageLow)
    assert received == path


@pytest.mark.long
async def test_refused_renewal_of_a_ticket_places_no_hold(site):
    async with site.running():
        path, _ = await site.upload(3)
        (lease,) = [each async for each in site.root.list_leases()]
        with pytest.raises(PermissionDenied, match="hold --for"):
            await site.root.renew(lease.id)
        async with site.connect("stranger") as stranger:
            refusals = (stranger.renew(lease.id), site.root.renew_holder(lease.holder))
            errors = await asyncio.gather(*refusals, return_exceptions=True)
        assert list(map(type, errors)) == [PermissionDenied, InvalidArgument]
        assert (await site.root.get_lease(lease.id)).remaining, "the refusals came too late to matter"
        await eventually(lambda: not path.exists())


@pytest.mark.long
async def test_check_of_grants_counts_no_ticket_as_stranded(site):
    (narrower := site.place.folder / "narrower.toml").write_text(grant("app", "client", ["default"], cleanups=["*"]))
    async with site.running():
        await site.upload("1h")
        assert "cannot be renewed" not in (await site.run(f"access check {narrower}")).output


@pytest.mark.long
async def test_admin_releases_a_ticket_and_erases_its_thing(site):
    async with site.running():
        await site.run("namespace set default --grace-min 1h")
        path, _ = await site.upload("30d")
        (lease,) = json.loads((await site.run("lease list -o json")).stdout)["leases"]
        assert lease["kind"] == "ticket"
        assert (await site.run("lease list")).stdout.split()[-1] == "ticket"
        assert "renew" not in (await site.run(f"resource explain {lease['resource']}")).stdout
        assert not (await site.run(f"lease release {lease['id']} --reason unwanted")).stderr
        await site.run(f"cleanup now {lease['resource']} --reason unwanted --yes")
        await eventually(lambda: not path.exists())
