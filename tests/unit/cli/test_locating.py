"""Commands find a path or URL that another namespace has, if the caller may see it."""

import pytest

from garbagetruck.base.hosts import ensure_host_id
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cluster.machine.records import CleanupSpec, ReportResult
from garbagetruck.cluster.machine.records.operations import AcquireLease, ClaimCleanup, ReleaseLeases, ReportCleanup
from tests.unit.api.callers import grant, token
from tests.unit.api.stand import closed, stand
from tests.unit.cli.running import fields, output_of

GRANTS = grant("ann", "admin") + grant("tenant", "viewer", ["media"]) + grant("stranger", "viewer", ["default"])
GRANTS += grant("team", "viewer", ["default"], resources=["team/"])


@pytest.fixture
async def api(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for each in "tenant", "stranger", "team":
        (tmp_path / each).write_text(token(each))
    (tmp_path / "link").symlink_to(".")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("ann"))
    async with stand(access=closed(tmp_path, GRANTS)) as built:
        await output_of(built, "namespace set media")
        for each in f"{tmp_path}/a", "s3://media/tmp/b/", "name":
            await output_of(built, f"lease acquire {each} --ttl 1h -n media")
        yield built


@pytest.mark.parametrize("typed", ["{}/a", "{}/a/", "{}/link/a", "file://{}/a", "./a", "{}/a --token-file tenant"])
async def test_explain_finds_a_path_elsewhere(api, tmp_path, typed):
    found = (await fields(api, f"resource explain {typed.format(tmp_path)}"))["resource"]
    assert (found["namespace"], found["resource"]) == ("media", f"{tmp_path}/a")


async def test_explain_says_where_it_found_a_url(api):
    assert "s3://media/tmp/b/ in namespace media" in await output_of(api, "resource explain s3://media/tmp/b")


async def test_explain_stays_in_a_named_namespace(api, tmp_path, monkeypatch):
    assert "-n media" in await output_of(api, f"resource explain {tmp_path}/a -n default", 4)
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", "default")
    assert "-n media" in await output_of(api, f"resource explain {tmp_path}/a", 4)


@pytest.mark.parametrize("flags", ["", "-n default", "-o json"])
async def test_explain_of_a_cleaned_path_names_the_live_one(api, tmp_path, flags):
    name, cleanup = f"{tmp_path}/a", CleanupSpec("file", (("path", "a"),), "file:/a")
    api.gateway.apply(AcquireLease(api.gateway.clock_ms, "default", "", "old", name, "h", 60_000, "", cleanup))
    api.gateway.apply(ReleaseLeases(api.gateway.clock_ms, "default", ("old",)))
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)
    seen = api.gateway.machine.resource("default", name)
    (claim,) = api.gateway.apply(ClaimCleanup("default", name, seen.generation, seen.revision, "n1", 5_000, "v1"))
    api.gateway.apply(ReportCleanup("default", name, claim.token, ReportResult.DONE))
    assert (await fields(api, f"resource get {name}"))["state"] == "cleaned"
    assert f"Namespace media still has {name}" in await output_of(api, f"resource explain {name} {flags}")
    assert "media" not in await output_of(api, f"resource explain {name} {flags} --token-file stranger")


@pytest.mark.parametrize("line", ["resource get", "resource hold --reason x", "resource forget --reason x --yes"])
async def test_other_commands_only_name_the_namespace(api, tmp_path, line):
    assert "-n media" in await output_of(api, f"{line} {tmp_path}/a", 4)
    assert (await fields(api, f"resource get {tmp_path}/a -n media"))["holds"] == []


async def test_hidden_namespace_and_plain_name_are_not_searched(api, tmp_path):
    assert "media" not in await output_of(api, f"resource explain {tmp_path}/a --token-file stranger", 4)
    assert "media" not in await output_of(api, "resource explain name", 4)
    assert api.backend.access.status().refusals == ()


def lease_target(api, name, target):
    cleanup = CleanupSpec("file", (("path", "x"),), target)
    api.gateway.apply(AcquireLease(api.gateway.clock_ms, "default", "", "id", name, "h", 60_000, "", cleanup))


async def test_a_relative_path_is_told_its_resource_or_its_keep(api, tmp_path):
    lease_target(api, "team/1", f"file:{tmp_path}/c")
    assert (await fields(api, "resource explain ./c --token-file team"))["name"] == "team/1"
    assert "knows its resource as team/1" in await output_of(api, "resource hold ./c --reason x", 4)
    api.gateway.apply(ReleaseLeases(api.gateway.clock_ms, "default", ("id",), keep_resource=True))
    assert "a hold does not apply" in await output_of(api, "resource hold ./c --reason x", 4)


async def test_explain_finds_a_path_in_the_root_of_a_worker(api, tmp_path):
    (tmp_path / HANDLER_FILE).write_text("scratch")
    lease_target(api, "job", f"worker:/scratch/{ensure_host_id(tmp_path)}/job-7")
    assert (await fields(api, f"resource explain {tmp_path}/job-7/part"))["name"] == "job"
    assert (await fields(api, "resource explain job-7"))["name"] == "job"
