"""`status`, `explain`, `resource list` and the console say the same of a waiting resource (I13)."""

import re

import pytest

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.base.waits import Severity, Wait
from garbagetruck.cli.output.shapes import format_unix_ms_as_local_time
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import (
    OpenBreaker,
    PostponeCleanup,
    ReportCleanup,
)
from garbagetruck.cluster.observe.console.rendering import format_timestamp
from garbagetruck.v1 import lease_pb2, resource_pb2
from tests.support.orphans import claim, dead_letter, orphan
from tests.unit.cli.running import fields, output_of

NOON_MS = 1_900_000_000_000
STAGES = {}


def stages(wait, *, is_noticed=False):
    """Registers how the resource `a` comes to wait. `is_noticed` says whether `status` has a notice for that."""

    def register(stage):
        STAGES[stage.__name__] = stage, wait, is_noticed
        return stage

    return register


def postpone(site, name, because, **how):
    due = site.resource(name)
    site.api.gateway.apply(PostponeCleanup("default", name, due.generation, due.revision, because, MINUTE_MS, **how))


@stages(Wait.TIMER)
async def timer(site):
    await site.lease("a", ttl_ms=3 * HOUR_MS)


@stages(Wait.GRACE)
async def grace(site):
    await site.lease("a", grace_ms=DAY_MS, release=True)


@stages(Wait.HOLD)
async def hold(site):
    await orphan(site.api, "a", "a")
    await site.api.resources.Hold(resource_pb2.HoldRequest(resource="a", reason="audit"))


@stages(Wait.HOLD)
async def hold_with_an_end(site):
    await site.lease("a", grace_ms=15 * MINUTE_MS, release=True)
    await site.api.resources.Hold(resource_pb2.HoldRequest(resource="a", reason="audit", duration_ms=3 * HOUR_MS))


@stages(Wait.CONTAINS_KEPT, is_noticed=True)
async def kept_file_inside(site):
    lease = await site.lease("inside", "a/inside")
    await site.api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id, keep_resource=True))
    await orphan(site.api, "a", "a")


@stages(Wait.PAUSED, is_noticed=True)
async def pause(site):
    await orphan(site.api, "a", "a")
    await output_of(site.api, "cleanup pause --reason incident")


@stages(Wait.BREAKER, is_noticed=True)
async def breaker(site):
    await orphan(site.api, "a", "a")
    site.api.gateway.apply(OpenBreaker("file", "the disk is gone", 60_000, 60_000))


@stages(Wait.BRAKE, is_noticed=True)
async def brake(site):
    for name in "abc":
        await site.lease(name, holder=name, ttl_ms=1_000, renewed=True)
    site.wait(1_001)


@stages(Wait.BACKOFF)
async def failed_attempt(site):
    await orphan(site.api, "a", "a")
    token = claim(site.api, "a").token
    site.api.gateway.apply(ReportCleanup("default", "a", token, ReportResult.FAILED, "timed out", 60_000))


@stages(Wait.DEAD_LETTER, is_noticed=True)
async def given_up(site):
    await orphan(site.api, "a", "a")
    dead_letter(site.api, "a")


@stages(Wait.NOT_YET, is_noticed=True)
async def postponed(site):
    await orphan(site.api, "a", "a")
    postpone(site, "a", "the object is under retention")


@stages(Wait.NOT_YET, is_noticed=True)
async def locked(site):
    await orphan(site.api, "a", "a")
    postpone(site, "a", "a program still has its block open", is_locked=True)


@pytest.fixture
async def site(site):
    site.api.gateway.apply(unix_ms=NOON_MS)  # far from this machine's clock, which no page may use instead
    return site


async def get_end(site, name="a"):
    return (await site.api.resources.GetResource(resource_pb2.GetResourceRequest(resource=name))).resource.expected_end


async def ask_everywhere(site):
    """What each surface says of the resource `a`."""
    return {
        "list": next(each for each in (await output_of(site.api, "resource list")).splitlines() if each[:2] == "a "),
        "explain": await output_of(site.api, "resource explain a"),
        "row": (await site.get("/resources")).text,
        "page": (await site.get("/r/default/a")).text,
    }


@pytest.mark.parametrize("case", STAGES)
async def test_i13_every_surface_has_the_row_and_the_time(site, case):
    stage, wait, is_noticed = STAGES[case]
    await stage(site)
    end = await get_end(site)
    said = await ask_everywhere(site)
    assert end.kind == wait
    for surface in "list", "explain", "row":
        assert f"({wait.row.title})" in said[surface], surface
    for surface, text in said.items():
        marks = set(re.findall(r"\b(?:warning|critical)\b", text))
        assert marks == {wait.row.severity} - {Severity.INFO}, surface
        assert not end.at_ms or f"in {format_remaining(end.in_ms)}" in text, surface
    for surface in "explain", "page":
        # A rule may word the remedy for its case, but it advises the same commands.
        commands = re.findall("`(.*?)`", wait.row.remedy)
        has_commands = commands and all(each in said[surface] for each in commands)
        assert has_commands or plain(wait.row.remedy) in plain(said[surface])
    if end.at_ms:
        assert format_unix_ms_as_local_time(end.at_wall_ms) in said["explain"]
        assert format_timestamp(end.at_wall_ms) in said["page"]
    notices = (await fields(site.api, "status"))["cleanup"]["held_back"]
    assert [each["kind"] for each in notices] == [wait] * is_noticed
    for notice in notices:
        await check_notice(site, wait, notice)


def plain(text):
    """The console shows a command as code, where a terminal has backticks."""
    return re.sub(r"[`\s]", "", text)


async def check_notice(site, wait, notice):
    assert Severity(notice["severity"]).rank <= wait.row.severity.rank
    (line,) = re.findall(f"(?m)^  {wait.row.title}.*", await output_of(site.api, "status"))
    assert line.endswith(wait.row.remedy)
    assert (f"[{notice['severity']}]" in line) == (notice["severity"] != Severity.INFO)
    overview = (await site.get("/")).text
    assert f"{notice['severity']} {wait.row.title.capitalize()}: {notice['description']}" in overview
    assert plain(line.partition(": ")[2]) in plain(overview)
    if notice["go_on"]:
        assert f"`{' '.join(notice['go_on'].split()[1:3])}" in wait.row.remedy


async def test_hold_has_one_end_and_the_grace_follows_it(site):
    await hold_with_an_end(site)
    story = await fields(site.api, "resource explain a")
    (held,) = story["resource"]["holds"]
    assert [each["until_ms"] for each in story["obstacles"] if each["kind"] == "hold"] == [held["until_ms"]]
    assert "(3h left)" in story["summary"]
    page = (await site.get("/r/default/a")).text
    assert f"It goes in 3h15m, at {format_timestamp(NOON_MS + 195 * MINUTE_MS)}" in page
    assert "its hold ends, then 15m of grace" in page
    assert f"in 3h, at {format_timestamp(NOON_MS + 3 * HOUR_MS)}" in page
    assert page.count(", at 20") == 2


async def test_locked_file_is_said_to_go_with_its_program(site):
    await locked(site)
    said = await ask_everywhere(site)
    for surface in "explain", "page":
        assert "it goes once that program ends" in said[surface]
    assert not any("blocked" in each for each in said.values())


async def test_locked_file_is_not_said_to_go_now_between_two_checks(site):
    await locked(site)
    site.wait(2 * MINUTE_MS)
    assert (await get_end(site)).kind == Wait.NOT_YET


async def test_grace_after_an_expiry_admits_a_lock(site):
    await site.lease("a", grace_ms=HOUR_MS, ttl_ms=1_000, renewed=True)
    await site.lease("b", grace_ms=HOUR_MS, release=True)
    site.wait(1_001)
    assert "if a stopped program has locked the file" in (await site.get("/r/default/a")).text
    assert "locked" not in (await site.get("/r/default/b")).text


@pytest.mark.parametrize("case", STAGES)
async def test_explain_says_nothing_twice(site, case):
    await STAGES[case][0](site)
    story = await fields(site.api, "resource explain a")
    text = (await output_of(site.api, "resource explain a")).partition("\nLeases:")[0]
    for each in story["obstacles"]:
        assert text.count(each["description"]) <= 1
    assert len(text.splitlines()) <= 5
