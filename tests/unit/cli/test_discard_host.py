"""`cleanup discard --host` gives up a host that is gone for good."""

import json

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.api import translate
from garbagetruck.cluster.machine.model import CleanupSpec, ReportResult, Resource
from garbagetruck.cluster.machine.operations import (
    AcquireLease,
    ClaimCleanup,
    PauseCleanups,
    PlaceHold,
    ReleaseLeases,
    ReportCleanup,
)
from garbagetruck.v1 import cleanup_pb2, namespace_pb2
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


async def test_i15_promised_lease_of_an_older_node_stays(api, monkeypatch):
    """Such a node sends no kind, and shows the promise only in the expected end."""
    message = translate.lease_message
    monkeypatch.setattr(translate, "lease_message", lambda view, *more: message(replace(view, kind=""), *more))
    lease(api, "promised", renewed=True)
    lease(api, "timer")
    assert (await fields(api, "resource get promised"))["leases"][0]["kind"] == "timer"
    assert "may still renew" in await output_of(api, f"{DISCARD} --yes", exits=1)
    assert (is_tracked(api, "promised"), is_tracked(api, "timer")) == (True, False)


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
    assert "is connected" in await output_of(api, f"{DISCARD} --yes", exits=5)
    assert is_tracked(api, "a")


async def test_empty_selection_says_why(api):
    orphan(api, "due", host=OTHER)
    assert OTHER in await output_of(api, f"{DISCARD} --yes")
    assert OTHER in await output_of(api, "cleanup discard --host web-4 --reason gone --yes", exits=2)
    said = await output_of(api, f"cleanup discard --error-contains {OTHER} --reason gone")
    assert "only at dead letters" in said
    assert f"--host {OTHER}" in said
    assert "Nothing matches" in await output_of(api, "cleanup retry --all")
    assert is_tracked(api, "due")
