"""What a dry run of `Erase` says about who has kept a file."""

import pytest

from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine import eviction
from garbagetruck.cluster.machine.records.operations import KeepCleanup
from tests.support.history import Recorded, row
from tests.unit.api.erasing.site import WAITING, served

JUDGE = {"handler": "judge", "parameters": {"path": "rows/1"}}


@pytest.fixture
async def judged(tmp_path):
    judge = HandlerSettings(name="judge", kind="worker", options={"may_keep": True})
    async with served(tmp_path.resolve() / "root", judge) as built:
        yield built


async def keep_by_handler(site, *cleanups):
    await site.call("Release", lease_id=(await site.lease("upload", JUDGE, *cleanups)).id)
    site.wait(2_001)
    due = site.resource("upload")
    site.api.gateway.apply(KeepCleanup("default", "upload", due.generation, due.revision, True, "it is confirmed"))
    assert site.resource("upload") is None


async def ask(site, path):
    return (await site.erase(path, dry_run=True)).targets[0].kept_by


@pytest.mark.parametrize("kept", ["album/a", "album"])
async def test_handler_that_has_kept_the_file_is_named(judged, kept):
    path = judged.write("album/a")
    await keep_by_handler(judged, kept)
    assert (await ask(judged, path)).startswith("a worker kept it (handler 'judge')")
    assert await ask(judged, judged.write("untracked")) == ""
    assert (await judged.erase(path)).state == WAITING


async def test_keep_of_a_program_is_not_ascribed_to_a_handler(judged):
    await judged.keep("photo", "a")
    assert await ask(judged, judged.write("a")) == ""


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"reason": "it is confirmed"}, "a worker kept it (handler 'judge'), and is not asked again"),
        ({"reason": "its place has ended", "actor": "ann"}, ""),
        ({}, ""),
        (None, "a worker may have kept it, and is not asked"),
    ],
)
async def test_older_keep_is_looked_up_in_the_history(judged, monkeypatch, fields, said):
    monkeypatch.setattr(eviction, "RECENT_KEEPS_BYTES_MAX", 0)
    path = judged.write("a")
    await judged.keep("upload", "a")
    if fields is not None:
        keep = {"outcome": "kept", "cause": "kept", **fields}
        first = row("upload", handler="judge", target="worker:/judge/rows/1", **keep)
        await Recorded(judged.api).add(first, row("upload", step=1, target=f"file:{path}", **keep))
    assert await ask(judged, path) == said


async def test_nobody_is_suspected_where_no_handler_can_keep(site, monkeypatch):
    monkeypatch.setattr(eviction, "RECENT_KEEPS_BYTES_MAX", 0)
    await site.keep("photo", "a")
    assert await ask(site, site.write("a")) == ""
