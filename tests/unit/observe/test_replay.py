"""A node that starts again is ready before it has replayed its log, and must not take the past for news."""

import re

from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, ReportCleanup
from garbagetruck.cluster.observe.http import HttpServer
from garbagetruck.v1 import event_pb2


async def delete(site, name):
    await site.lease(name, release=True)
    site.wait(2_001)
    due = site.resource(name)
    (claim,) = site.api.gateway.apply(ClaimCleanup("default", name, due.generation, due.revision, "n1", 5_000, "id"))
    site.api.gateway.apply(ReportCleanup("default", name, claim.token, ReportResult.DONE))


async def test_the_tile_counts_no_replayed_deletion(site):
    curves = HttpServer("", 0, site.status, site.machine, site.metrics, invoke=None, access=None).curves
    site.facts = {"is_replaying": True}
    curves.take_sample()
    await delete(site, "replayed")
    assert curves.get_series()["deleted"] == [0]
    site.facts = {}
    curves.take_sample()
    await delete(site, "new")
    assert (site.machine.summary().deleted, curves.get_series()["deleted"]) == (2, [1])
    assert re.fullmatch(r"since \d\d:\d\d:\d\d", curves.describe_period())


async def test_a_watch_for_new_events_gets_no_replayed_one(site, monkeypatch):
    gateway = site.api.gateway
    read = gateway.read

    async def replay_and_read(*arguments, **options):
        monkeypatch.setattr(gateway, "read", read)
        await site.lease("replayed")
        return await read(*arguments, **options)

    site.api.backend.has_caught_up = lambda: gateway.read is read
    monkeypatch.setattr(gateway, "read", replay_and_read)
    watch = site.api.events.Watch(event_pb2.WatchRequest())
    first = await watch.read()
    watch.cancel()
    assert site.resource("replayed")
    assert (list(first.events), first.next_index) == ([], site.machine.event_index + 1)
