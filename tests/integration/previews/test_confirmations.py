"""Reads the number and the names that a confirmation shows, confirms, lets an hour pass, and looks into the store."""

import re

import pytest

from garbagetruck.cluster.machine.records import Succession
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.observe.console.actions import ACTIONS, Forecast
from garbagetruck.cluster.open_streams import Sighting
from tests.end_to_end.places.media import Folder, open_bucket
from tests.integration.previews.cases import CASES, stage_pause
from tests.integration.previews.world import Promise, confirm_command, confirm_in_console, open_world
from tests.support.aws import use_test_account
from tests.support.integrity import state_of
from tests.support.silence import silent_session
from tests.support.skipping import _stop_node, garbagetruck_cluster  # noqa: F401 - fixtures
from tests.unit.cli.commands import COMMANDS
from tests.unit.cli.running import as_printed, output_of
from tests.unit.observe.site import served

IN_BUCKET = ("resume_namespace", "resume_cluster", "approve", "approve_missing_values")
ON_BARE_MACHINE = {"close-silent"}
WITHOUT_FORECAST = {
    "transfer": "it deletes nothing",
    "snapshot": "it deletes nothing",
    "cleanup fleet-brake": "it changes a setting for later outages",
    "namespace limits": "it forgets keeps, and deletes nothing",
    "resource stories": "it forgets stories, and deletes nothing",
    "snapshot restore": "it works without a cluster, and leaves cleanups paused",
    "erase": "its own tests compare its dry run with the store",
}


@pytest.fixture
def media(request, tmp_path, monkeypatch):
    if getattr(request, "param", "folder") == "folder":
        yield Folder(tmp_path / "root")
        return
    use_test_account(monkeypatch, tmp_path)
    with open_bucket(tmp_path / "minio") as bucket:
        yield bucket


@pytest.fixture
async def world(media, garbagetruck_cluster, tmp_path):  # noqa: F811
    async with open_world(garbagetruck_cluster, tmp_path, media) as opened:
        yield opened


async def list_deletions(world, duration="1h"):
    before = world.list_names()
    await world.advance(duration)
    return before - world.list_names()


@pytest.mark.parametrize(
    ("name", "way", "media"),
    [
        *((name, way, "folder") for name, way in CASES if name in IN_BUCKET),
        *(pytest.param(name, way, "folder", marks=pytest.mark.long) for name, way in CASES if name not in IN_BUCKET),
        *(pytest.param(name, way, "bucket", marks=pytest.mark.long) for name, way in CASES if name in IN_BUCKET),
    ],
    indirect=["media"],
)
async def test_confirmation_shows_what_is_then_deleted(world, name, way):
    stage, action = CASES[name, way]
    staged = await stage(world)
    if way == "command":
        promise = await confirm_command(f"{action} {staged.arguments}", world.cluster.endpoints)
    else:
        promise = await confirm_in_console(world.console, f"/do/{action}?{staged.query}")
    assert await list_deletions(world) == staged.going
    assert (promise.total or 0) == len(staged.going | staged.asked), promise.text
    assert promise.names >= staged.going
    assert bool(staged.asked) == ("may stay" in promise.text)


def test_every_confirmation_has_a_case():
    asking = {name for name, each in COMMANDS.items() if any("--yes" in flag.opts for flag in each.params)}
    compared = {action for _, action in CASES.values()} | ON_BARE_MACHINE | {"trash purge", "handler accept"}
    assert asking | ACTIONS.keys() == compared | WITHOUT_FORECAST.keys()


@pytest.mark.parametrize("media", ["folder", pytest.param("bucket", marks=pytest.mark.long)], indirect=True)
async def test_preview_lists_each_file_once_and_with_its_grace(world):
    going = await stage_pause(world, "")
    await world.run("cleanup resume")
    for minutes in 0, 5:
        going -= await list_deletions(world, f"{minutes}m")
        said = await world.run(f"cleanup preview --within {60 - minutes}m")
        counts = re.findall(r"(\d+) (?:cleaned within|may stay|files? without rows)", said)
        assert sum(map(int, counts)) == len(going), said
        assert Promise(said).names >= going
    assert await list_deletions(world, "55m") == going


async def test_preview_of_only_a_place_does_not_deny_its_files(world):
    names = await world.lose_rows("row", 2)
    await world.run("resource unhold --hold other-hold --yes")
    await world.advance("100m")
    said = await world.run("cleanup preview")
    assert "No cleanups" not in said
    assert Promise(said).names == names == await list_deletions(world)


async def test_rows_that_no_survey_has_missed_are_said_to_be_left_out(world):
    world.declare(undo_window="20m")
    name = world.upload("row")
    await world.run("cleanup pause")
    await world.advance(0)
    world.application.run("DELETE FROM photos WHERE key = ?", name)
    promise = await confirm_in_console(world.console, "/do/resume?ns=default")
    assert await list_deletions(world) == {name}
    assert promise.total is None
    assert "It is not known how much will be deleted within 1h" in promise.text
    assert "rows were deleted since the last survey" in promise.text


async def test_console_refuses_to_delete_more_than_it_has_shown(world):
    await world.run("cleanup pause")
    shown = await world.console.get("/do/resume?ns=default")
    first = await world.orphan("orphan")
    refused = await world.console.confirm(shown)
    assert (refused.status, Promise(refused.text).total) == (409, 1)
    assert not await list_deletions(world)
    second = await world.orphan("orphan")
    form = [*refused.inputs("hidden"), *refused.inputs("checkbox"), ("reason", "busy")]
    assert not shown.inputs("checkbox")
    assert (await world.console.post("/do/resume", form)).status == 200
    assert await list_deletions(world) == {first, second}


async def test_console_refuses_to_delete_another_file_than_it_has_shown(world):
    await world.run("cleanup pause")
    rescued = await world.orphan("orphan")
    shown = await world.console.get("/do/resume?ns=default")
    await world.truck.acquire(rescued, ttl="7d")
    await world.orphan("orphan")
    refused = await world.console.confirm(shown)
    assert (refused.status, Promise(refused.text).total) == (409, Promise(shown.text).total)


def test_console_notices_growth_beyond_what_a_forecast_looks_at():
    shown = Forecast(deletions=1_024, unleased=1_050).summarize()
    assert Forecast(deletions=1_024, unleased=1_650).exceeds(shown)
    assert not Forecast(deletions=1_024, unleased=1_049).exceeds(shown)


async def test_purge_deletes_what_it_has_shown(world):
    names = await world.lose_rows("row", 2)
    await world.advance("3h")
    root = world.media.folder.parent
    line = f"trash purge --root {root} --all"
    assert Promise((await as_printed(f"garbagetruck {line} --dry-run")).output).names == names
    assert "This deletes 2 " in (await as_printed(f"garbagetruck {line}", exits=2)).output
    assert Promise((await as_printed(f"garbagetruck {line} --yes")).output).names == names
    left = {each.name for each in root.rglob("*") if each.is_file() and each.read_bytes() == b"photo"}
    assert left == world.media.list_names()


# The cluster that skips time cannot stage these, so they are compared with what may be claimed.


def list_claimable(site):
    for _ in range(60):
        site.wait(60_000)
    return {each.name for each in site.machine.ready(100)}


@pytest.mark.parametrize("way", ["command", "console"])
async def test_closing_a_silent_session_shows_what_goes(way):
    async with served() as site:
        await output_of(site.api, "namespace set --silence-wait 1d")
        session = await silent_session(site.api)
        await silent_session(site.api)
        site.api.streams.answers = dict.fromkeys(("n1", "n2", "n3"), Sighting.ENDED)
        if way == "command":
            promise = await confirm_command(f"session close --if-silent {session}", f"127.0.0.1:{site.api.port}")
        else:
            promise = await confirm_in_console(site, f"/do/close-silent?ns=default&sessions={session}")
        assert (promise.total, list_claimable(site)) == (1, {session})


async def test_end_of_a_quarantine_shows_what_goes():
    async with served() as site:
        await site.lease("orphan", release=True)
        await site.lease("timer", ttl_ms=1_800_000)
        await site.lease("long-timer", ttl_ms=86_400_000)
        state = state_of(site.machine)
        begin_incarnation(state, Succession(2, tuple(state.members.values()), "a test"))
        endpoints = f"127.0.0.1:{site.api.port}"
        await confirm_command("cleanup resume -A", endpoints)
        promise = await confirm_command("cleanup resume -A --end-wait", endpoints)
        assert (promise.total, list_claimable(site)) == (2, {"orphan", "timer"})


async def test_accept_shows_what_its_handler_will_delete():
    async with served() as site:
        await site.lease("orphan", release=True)
        await site.lease("long-timer", ttl_ms=86_400_000)
        promise = Promise(await output_of(site.api, "handler accept file", exits=2))
        assert (promise.total, list_claimable(site)) == (1, {"orphan"})
