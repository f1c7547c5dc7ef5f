"""A path, a URL or a kept name in place of a resource's name: `explain` finds the thing, and other calls name it."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.output.advice import format_advised_command
from garbagetruck.client import connect
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from garbagetruck.v1 import resource_pb2
from tests.support.orphans import claim
from tests.unit.api.callers import Caller, file, grant
from tests.unit.api.stand import OnlyFiles, closed, refusal, stand
from tests.unit.cli.running import as_printed, fields, output_of
from tests.unit.observe.site import served

CHANGES = [
    "resource get {}",
    "resource hold {} --reason x",
    "resource unhold {} h --yes",
    "resource forget {} --reason x --yes",
    "cleanup get {}",
    "cleanup now {} --reason x --yes",
    "cleanup retry {}",
    "cleanup discard {} --reason x --yes",
    "cleanup finish {} --done --reason x --yes",
]


@pytest.fixture
async def site(monkeypatch):
    """The root `/srv`, which is configured as `/link`, has a tracked folder, a kept file and a cleaned one."""
    root = TemporaryRoot(location="/link", real="/srv", parameters={})
    monkeypatch.setattr(OnlyFiles, "built_in_roots", lambda _: [root])
    async with served() as built:
        await built.lease("job", "srv/a b", ttl_ms=600_000)
        await Caller(built.api.channel)(
            "Release", lease_id=(await built.lease("photo", "srv/p")).id, keep_resource=True
        )
        await built.lease("draft", "srv/d", release=True)
        built.wait(2_001)
        built.api.gateway.apply(ReportCleanup("default", "draft", claim(built.api, "draft").token, ReportResult.DONE))
        yield built


async def explain(site, text):
    return await site.api.resources.Explain(resource_pb2.ExplainRequest(resource=text))


@pytest.mark.parametrize(
    ("text", "owner", "words"),
    [
        ("/srv/a b", "job", "it is the target of resource 'job'; in use"),
        ("/srv//x/../a b/", "job", "it is the target"),
        ("/link/a b", "job", "it is the target"),
        ("file:///srv/a%20b", "job", "it is the target"),
        ("file:/srv/a b/part", "job", "it lies within the target"),
        ("/srv/d", "draft", "it was the target of resource 'draft'; deleted"),
        ("/srv/d/part", "draft", "it lay within"),
        ("/srv/p", "photo", "it is permanent"),
        ("/srv/p/part", "", "it is permanent"),
    ],
)
async def test_explain_finds_a_thing_by_its_path(site, text, owner, words):
    story = await explain(site, text)
    assert (story.owner, story.is_by_target) == (owner, True)
    assert story.summary.startswith(words)


@pytest.mark.parametrize("path", ["/srv/d", "/srv/p"])
async def test_a_reused_name_does_not_speak_for_the_earlier_target(site, path):
    for name in "draft", "photo":
        await site.lease(name, f"srv/new-{name}")
    story = await explain(site, path)
    assert not story.HasField("resource")
    assert story.kept == (path == "/srv/p")


async def test_a_lease_on_a_path_is_told_that_it_does_not_protect_the_file(site):
    assert "belongs to the resource job" in await output_of(site.api, "lease acquire '/srv/a b' --ttl 1m", 1)
    async with connect(f"127.0.0.1:{site.api.port}", timeout=30) as truck:
        assert [each async for each in truck.list_leases(resource="/srv/a b")] == []
        await truck.acquire("/srv/a b", ttl=60)
    story = await explain(site, "/srv/a b")
    assert (story.resource.name, story.owner, story.is_by_target) == ("/srv/a b", "job", False)


async def test_only_the_command_follows_a_path_in_a_root(site):
    told = await refusal(site.api.resources.Explain(resource_pb2.ExplainRequest(resource="a b")))
    assert (told.reason, told.info.metadata["owner"]) == ("RESOURCE_NOT_FOUND", "job")
    assert (await fields(site.api, "resource explain 'a b' -n default"))["name"] == "job"
    assert (await fields(site.api, "resource explain d"))["resource"]["state"] == "cleaned"
    await output_of(site.api, "resource explain /srv/unknown", 4)


@pytest.mark.parametrize("line", CHANGES)
async def test_other_commands_name_the_owner_or_the_keep(site, line):
    before = site.resource("job")
    assert "it is the target of resource 'job'" in await output_of(site.api, line.format("'/srv/a b'"), 4)
    assert site.resource("job") == before
    for each in "photo", "/srv/p":
        said = await output_of(site.api, line.format(each), 4)
        assert "is permanent" in said
        assert "a hold does not apply" in said


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("lease list --resource '/srv/a b'", "belongs to job"),
        ("cleanup list --state done --resource /srv/d", "belongs to draft"),
        ("cleanup list --state done --target draft", "not with the names"),
        ("resource list --prefix /srv/a", "not with their paths"),
        ("cleanup now --prefix /srv/ --dry-run", "not with their paths"),
    ],
)
async def test_an_empty_list_says_what_it_compared(site, line, words):
    assert words in await output_of(site.api, line)


async def test_a_search_by_target_follows_the_link_to_a_root(site):
    assert "draft" in await output_of(site.api, "cleanup list --state done --target /link/d")


async def test_console_finds_a_thing_by_its_path(site):
    for path in "/resources?q=/srv/a+b", "/r/default?name=/srv/a+b":
        assert set((await site.get(path)).links("/r/")) == {"/r/default/job"}
    assert "it is permanent" in (await site.get("/resources?q=/srv/p")).text
    for path in "/r/default/photo", "/do/hold?ns=default&name=photo":
        assert "a hold does not apply" in (await site.get(path)).text
    assert "not with their paths" in (await site.get("/events?resource=/srv/d")).text


async def test_a_caller_learns_nothing_of_what_it_may_not_see(tmp_path):
    grants = (
        grant("ann", "admin", cleanups=["*"])
        + grant("stranger", "operator", ["default"])
        + grant("team", "client", ["media"], resources=["team/"])
    )
    async with stand(access=closed(tmp_path, grants)) as api:
        ann, stranger, team = (Caller(api.channel, each) for each in ("ann", "stranger", "team"))
        await ann("Set", namespace="media")
        await ann.acquire("team/1", namespace="media", cleanup=file("own"))
        await ann.acquire("secret", namespace="media", cleanup=file("live"))
        kept = await ann.acquire("hidden", namespace="media", cleanup=file("kept"))
        await ann("Release", namespace="media", lease_id=kept.id, keep_resource=True)

        async def answers(caller, method, namespace):
            said = set()
            for path in "/live", "/kept", "/none":
                told = await refusal(caller.start(method, namespace=namespace, resource=path))
                said.add((told.reason, told.message.replace(path, ""), *told.info.metadata))
            return said

        for method in "Explain", "GetResource", "Hold":
            assert len(await answers(stranger, method, "default")) == 1
            assert [each[0] for each in await answers(team, method, "media")] == ["PERMISSION_DENIED"]
            assert len(await answers(ann, method, "default")) == 3
        assert (await team("Explain", namespace="media", resource="/own")).owner == "team/1"
        assert await stranger.reason("Explain", namespace="media", resource="/own") == "PERMISSION_DENIED"


@pytest.mark.parametrize("path", ["./p", "../srv/p"])
async def test_a_path_from_the_current_folder_is_never_tried_in_a_root(site, path):
    assert "permanent" not in await output_of(site.api, f"resource hold {path} --reason x", 4)


@pytest.mark.parametrize("typed", ["p", "./p"])
async def test_the_file_in_the_current_folder_is_not_called_permanent(site, tmp_path, monkeypatch, typed):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "p").touch()
    await output_of(site.api, f"resource explain {typed}", 4)
    await site.lease("here", f"{tmp_path}/p".removeprefix("/"))
    said = await output_of(site.api, f"resource hold {typed} --reason x", 4)
    assert "knows its resource as here" in said
    assert said.count("is permanent") == said.count("taken as file:/srv/p, is permanent")


@pytest.mark.parametrize(
    ("line", "exits"),
    [
        ("lease acquire {} --ttl 1m --endpoints {at}", 1),
        ("lease acquire {} --ttl 1m --existing --endpoints {at}", 4),
    ],
)
@pytest.mark.parametrize("typed", ["{}/f", "./f"])
async def test_i21_a_lease_on_the_path_of_another_resource_is_refused(site, tmp_path, monkeypatch, line, exits, typed):
    monkeypatch.chdir(tmp_path)
    await site.lease("owner", f"{tmp_path}/f".removeprefix("/"))
    line = line.format(typed.format(tmp_path), at=f"127.0.0.1:{site.api.port}")
    assert "belongs to the resource owner" in (await as_printed(f"garbagetruck {line}", exits)).output


async def test_i21_a_command_under_a_lease_on_the_path_of_another_resource_is_refused(site):
    line = ["lease", "exec", "/srv/a b", "--ttl", "1m", "--endpoints", f"127.0.0.1:{site.api.port}", "--", "true"]
    program = Path(sys.executable).with_name("garbagetruck")
    ran = await asyncio.to_thread(subprocess.run, [program, *line], capture_output=True, text=True, check=False)
    assert ran.returncode == 1
    assert "belongs to the resource job" in ran.stderr


async def test_a_hold_on_the_path_of_another_resource_warns(site):
    async with connect(f"127.0.0.1:{site.api.port}", timeout=30) as truck:
        await truck.acquire("/srv/a b", ttl=60)
    assert "belongs to the resource job" in await output_of(site.api, "resource hold '/srv/a b' --reason x")


async def test_explain_of_a_cleaned_name_says_that_its_path_was_kept_since(site):
    await site.lease("/srv/again", "srv/again", release=True)
    site.wait(2_001)
    site.api.gateway.apply(
        ReportCleanup("default", "/srv/again", claim(site.api, "/srv/again").token, ReportResult.DONE)
    )
    await Caller(site.api.channel)("Release", lease_id=(await site.lease("new", "srv/again")).id, keep_resource=True)
    assert (await explain(site, "/srv/again")).summary.endswith("as a path or URL, it was kept, and is permanent")


def test_the_history_of_a_path_is_searched_by_target():
    assert "cleanup history --target /a`" in format_advised_command(Invocation(resource="/a"), "cleanup history")
    assert "cleanup history a`" in format_advised_command(Invocation(resource="a"), "cleanup history")
