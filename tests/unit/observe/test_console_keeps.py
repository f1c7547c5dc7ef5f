"""Keeps in the console and in the metrics."""

from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import KeepCleanup, ReportCleanup
from garbagetruck.v1 import cluster_pb2, lease_pb2, namespace_pb2
from tests.support.orphans import claim


async def keep(site, name, *paths, **fields):
    lease = await site.lease(name, *paths, **fields)
    request = lease_pb2.ReleaseRequest(namespace=lease.namespace, lease_id=lease.id, keep_resource=True)
    await site.api.leases.Release(request)


async def set_budget(site, mib):
    await site.api.cluster.SetLimits(cluster_pb2.SetLimitsRequest(keeps_mib_max=mib))


def pass_over(site, name):
    resource = site.resource(name)
    site.api.gateway.apply(KeepCleanup("default", name, resource.generation, resource.revision, whole=False))


def metric(site, name):
    families = text_string_to_metric_families(generate_latest(site.metrics).decode())
    (value,) = (each.value for family in families for each in family.samples if each.name == f"garbagetruck_{name}")
    return value


async def test_a_kept_name_has_a_page_that_the_search_finds(site):
    await keep(site, "invoices/1")
    for path in "/r/default/invoices/1", "/resources?q=invoices/1":
        text = (await site.get(path)).text
        assert "invoices/1 kept in namespace default" in text
        assert "--unkeep" in text
    assert "only the whole name finds one" in (await site.get("/resources?q=invoices")).text
    now = (await site.get("/")).text
    assert ("1 keep" in now, "Take the first lease" in now) == (True, False)


async def test_a_name_that_two_namespaces_kept_is_found_in_both(site):
    await site.api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace="media"))
    await keep(site, "a", "one")
    await keep(site, "a", "other", namespace="media")
    assert (await site.get("/resources?q=a")).links("/r/") == ["/r/default/a", "/r/media/a"]


async def test_a_kept_target_is_never_announced_as_deleted(site):
    await keep(site, "a")
    await site.lease("a", ttl_ms=1_000)
    assert "a live kept in namespace" in (await site.get("/r/default/a")).text
    assert "It goes" not in (await site.get("/r/default/a")).text
    await site.confirm(await site.get("/do/pause"))
    site.wait(1_001)
    assert "It stays" in (await site.get("/r/default/a")).text
    assert "Up to 0 resources" in (await site.get("/do/resume")).text


async def test_a_new_target_under_a_kept_name_is_not_called_kept(site):
    await keep(site, "a")
    await site.lease("a", "other", release=True)
    text = (await site.get("/r/default/a")).text
    assert ("a orphaned in namespace" in text, "It goes in" in text) == (True, True)


async def test_each_step_shows_whether_it_was_kept_or_deleted(site):
    await keep(site, "original", "blob")
    await site.lease("duplicate", "blob", "row", release=True)
    site.wait(2_001)
    pass_over(site, "duplicate")
    assert "file:/blob kept file:/row next" in (await site.get("/r/default/duplicate")).text
    assert "file:/row 2 steps" in (await site.get("/cleanups")).text
    token = claim(site.api, "duplicate").token
    site.api.gateway.apply(ReportCleanup("default", "duplicate", token, ReportResult.DONE, "", 0))
    assert "resource forgotten kept deleted" in (await site.get("/r/default/duplicate")).text
    assert "duplicate" in (await site.get("/")).text
    assert "1 cleanup deleted nothing" in (await site.get("/cluster")).text
    assert metric(site, "cleanups_kept_total") == 1


async def test_orphan_containing_keep_offers_no_cleanup(site):
    await keep(site, "inner", "folder/inner")
    await site.lease("folder", release=True)
    site.wait(2_001)
    now = await site.get("/")
    assert now.text.startswith("Contains kept")
    assert (await site.get(now.links("view=")[0])).links("/r/") == ["/r/default/folder"]
    page = await site.get("/r/default/folder")
    assert [each.split("?")[0] for each in page.links("/do/")] == ["/do/hold", "/do/forget"]
    assert metric(site, "cleanups_containing_keeps") == 1


async def test_keep_memory_usage_and_reach_are_shown(site):
    names = ("keeps", "keeps_limit_bytes", "keeps_forgotten_total", "keeps_reach_seconds")
    await keep(site, "a")
    site.wait(5_000)
    assert "since the founding is remembered. Keeps1" in (await site.get("/cluster")).text
    assert [metric(site, each) for each in names] == [1, 64 << 20, 0, site.machine.clock_ms / 1_000]
    assert 0 < metric(site, "keeps_used_bytes") < 1 << 20
    await set_budget(site, 0)
    site.wait(1)
    assert "Keeps are not remembered" in (await site.get("/cluster")).text
    assert [metric(site, each) for each in names] == [0, 0, 1, 0]
    await set_budget(site, 1)
    site.wait(7_000)
    assert "Earlier ones may not be" in (await site.get("/cluster")).text
    assert metric(site, "keeps_reach_seconds") == 7
