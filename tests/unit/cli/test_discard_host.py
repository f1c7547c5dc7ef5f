"""`cleanup discard --host` gives up a host that is gone for good."""

import json

import pytest

from garbagetruck.base.hosts import make_label_from_hostname, make_label_from_node_name
from garbagetruck.cluster.access.grants import new_token, token_proof
from garbagetruck.cluster.machine.records import CleanupSpec, ReportResult, Resource
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    ClaimCleanup,
    PauseCleanups,
    PlaceHold,
    ReleaseLeases,
    ReportCleanup,
)
from garbagetruck.v1 import cleanup_pb2, namespace_pb2
from tests.unit.api.stand import closed, stand
from tests.unit.cli.running import as_printed, fields, output_of

GONE, OTHER = "web-3-0123456789abcdef", "web-4-0123456789abcdef"
DISCARD = f"cleanup discard --host {GONE} --reason 'its disk is gone'"
DAY_MS = 86_400_000


def on(host, path):
    return CleanupSpec("scratch", (("host", host), ("path", path)), f"worker:/scratch/{host}/{path}")


def lease(api, name, host=GONE, namespace="default", **more):
    asked = AcquireLease(api.gateway.clock_ms, namespace, "", name, name, "h", 7 * DAY_MS, "", on(host, name), **more)
    assert api.gateway.apply(asked)[0].lease.id == name


def orphan(api, name, **more):
    lease(api, name, **more)
    api.gateway.apply(ReleaseLeases(api.gateway.clock_ms, "default", (name,)))
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)


def claim(api, name):
    seen = api.gateway.machine.resource("default", name)
    return api.gateway.apply(ClaimCleanup("default", name, seen.generation, seen.revision, "n1", 5_000, "v1"))[0].token


def is_tracked(api, name, namespace="default"):
    return isinstance(api.gateway.machine.resource(namespace, name), Resource)


@pytest.fixture
def endings(api, monkeypatch):
    found, apply = [], type(api.gateway.machine).apply

    def recording(machine, payload):
        found.extend((applied := apply(machine, payload)).endings)
        return applied

    monkeypatch.setattr(type(api.gateway.machine), "apply", recording)
    return found


async def test_i13_everything_of_the_host_is_abandoned(api, endings):
    await api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace="shop"))
    orphan(api, "dead")
    api.gateway.apply(ReportCleanup("default", "dead", claim(api, "dead"), ReportResult.FAILED_FOR_GOOD, "no worker"))
    orphan(api, "due")
    orphan(api, "grace", grace_ms=DAY_MS)
    lease(api, "timer")
    lease(api, "sold", namespace="shop")
    lease(api, f"{GONE}/named-like-it", OTHER)
    orphan(api, "claimed")
    claim(api, "claimed")
    shown = await fields(api, f"{DISCARD} --dry-run")
    assert [each["resource"] for each in shown["resources"]] == ["dead", "due", "grace", "timer", "claimed", "sold"]
    assert f"worker:/scratch/{GONE}/sold" in await output_of(api, f"{DISCARD} --dry-run")
    assert "6 resources" in await output_of(api, DISCARD, exits=2), "it asks first"
    assert endings == []
    assert (await fields(api, f"{DISCARD} --yes"))["settled"] == 6
    assert is_tracked(api, "claimed")
    api.gateway.apply(at_ms=api.gateway.clock_ms + 5_001)
    ended = {each.resource: each.outcome for each in endings}
    assert ended == dict.fromkeys(("dead", "due", "grace", "timer", "claimed", "sold"), "abandoned")
    assert is_tracked(api, f"{GONE}/named-like-it")


async def test_i15_what_is_renewed_held_or_also_elsewhere_stays(api):
    lease(api, "renewed", renewed=True)
    lease(api, "held")
    api.gateway.apply(PlaceHold(api.gateway.clock_ms, "default", "", "ann", "held", "case-7", "evidence"))
    lease(api, "both", later=(CleanupSpec("file", (("path", "both"),), "file:/both"),))
    lease(api, "timer")
    ran = await as_printed(f"garbagetruck {DISCARD} --yes -o json --endpoints 127.0.0.1:{api.port}", exits=1)
    refusals = {each["resource"]: each for each in json.loads(ran.stdout)["refusals"]}
    assert [name for name in ("renewed", "held", "both", "timer") if is_tracked(api, name)] == [*refusals]
    assert [*refusals] == ["renewed", "held", "both"]
    for each in refusals.values():
        await as_printed(each["message"].split("`")[1])
    await output_of(api, f"{DISCARD} --yes")
    assert not any(is_tracked(api, name) for name in refusals)


async def test_i15_renewed_lease_that_does_not_fit_into_the_response_stays(api, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.api.resource._lease_messages", lambda *_: [])
    lease(api, "promised", renewed=True)
    assert (await fields(api, "resource get promised"))["leases"] == []
    assert "may still renew" in await output_of(api, f"{DISCARD} --yes", exits=1)
    assert is_tracked(api, "promised")


async def test_named_namespace_narrows_it(api):
    await api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace="shop"))
    lease(api, "a")
    lease(api, "b", namespace="shop")
    api.gateway.apply(PauseCleanups(api.gateway.clock_ms, "", "", "ann", "a pause hides no timer"))
    await output_of(api, f"{DISCARD} -n shop --yes")
    assert (is_tracked(api, "a"), is_tracked(api, "b", "shop")) == (True, False)


async def test_host_with_a_worker_is_refused(api):
    async def call(*_, **__):
        return cleanup_pb2.ListHandlersResponse(handlers=[{"workers": [{"name": "w", "host": GONE}]}])

    lease(api, "a")
    api.workers.call = call
    assert "is still connected" in await output_of(api, f"{DISCARD} --yes", exits=5)
    assert is_tracked(api, "a")


async def test_empty_selection_says_why(api):
    orphan(api, "due", host=OTHER)
    assert OTHER in await output_of(api, f"{DISCARD} --yes")
    assert OTHER in await output_of(api, "cleanup discard --host web --reason gone --yes", exits=2)
    said = await output_of(api, f"cleanup discard --error-contains {OTHER} --reason gone")
    assert "only at dead letters" in said
    assert f"--host {OTHER}" in said
    assert "Nothing matches" in await output_of(api, "cleanup retry --all")
    assert is_tracked(api, "due")


# -- By the machine's name ---------------------------------------------------------------------------------------------

LONG = "gke-production-europe-west4-default-pool-1a2b3c4d-"
NAMESAKES = [
    ("web-3", "web-3-a"),
    ("ip-10-0-0-1.ec2.internal", "ip-10-0-0-1.eu-west-1.compute.internal"),
    ("a.b", "a-b"),
    (f"{LONG}x7k2", f"{LONG}p9q4"),
]


def id_of(label, bits="0123456789abcdef"):
    return f"{label}-{bits}"


def by_name(name):
    return f"cleanup discard --host {name} --reason gone"


def connect_worker(api, host):
    async def call(*_, **__):
        return cleanup_pb2.ListHandlersResponse(handlers=[{"workers": [{"name": "w", "host": host}]}])

    api.workers.call = call


@pytest.mark.parametrize(("node", "other"), NAMESAKES)
async def test_node_name_gives_up_only_its_host(api, node, other):
    lease(api, "other", id_of(make_label_from_node_name(other)))
    await output_of(api, f"{by_name(node)} --yes", exits=2)
    lease(api, "own", host := id_of(make_label_from_node_name(node)))
    assert f"{node} is host {host}" in await output_of(api, by_name(node), exits=2), "it asks first"
    assert host in await output_of(api, f"{by_name(node)} --yes")
    assert (is_tracked(api, "own"), is_tracked(api, "other")) == (False, True)


@pytest.mark.parametrize("name", ["web-3.example.org", f"{LONG}x7k2", LONG[:40]])
async def test_id_with_a_part_of_the_name_is_only_listed(api, name):
    lease(api, "a", host := id_of(make_label_from_hostname(name)))
    assert host in await output_of(api, f"{by_name(name)} --yes", exits=2)
    assert is_tracked(api, "a")


@pytest.mark.parametrize("successor_has", ["a worker", "resources elsewhere"])
async def test_reused_name_is_refused(api, successor_has):
    successor = id_of("web-3", "f" * 16)
    lease(api, "old")
    if successor_has == "a worker":
        connect_worker(api, successor)
    else:
        await api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace="shop"))
        lease(api, "new", successor, "shop")
    said = await output_of(api, f"{by_name('web-3')} -n default --yes", exits=2)
    assert GONE in said
    assert (f"{successor} (connected)" if successor_has == "a worker" else successor) in said
    assert is_tracked(api, "old")


async def test_name_of_a_connected_host_is_refused(api):
    lease(api, "a")
    connect_worker(api, GONE)
    await output_of(api, f"{by_name('web-3')} --yes", exits=5)
    assert is_tracked(api, "a")


async def test_grant_that_sees_no_workers_needs_the_id(tmp_path, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token := new_token())
    grants = f'[team]\nrole = "operator"\nproofs = ["{token_proof(token)}"]\nnamespaces = ["default"]\n'
    async with stand(access=closed(tmp_path, grants)) as api:
        lease(api, "a")
        assert GONE in await output_of(api, f"{by_name('web-3')} --yes", exits=2)
        assert is_tracked(api, "a")
