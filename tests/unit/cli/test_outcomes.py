"""What became of a cleanup, and what holds one back, as the command line tells it over a real server."""

import dataclasses
import datetime as dt
import json

import pytest
from prometheus_client import generate_latest

from garbagetruck.base.moments import parse_moment
from garbagetruck.client import Verdict, connect
from garbagetruck.cluster.machine.reads import pages
from garbagetruck.cluster.machine.records import Bounds, CleanupSpec, ReportResult
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    OpenBreaker,
    OpenSession,
    PostponeCleanup,
    ReportCleanup,
    SetBounds,
)
from garbagetruck.cluster.observe.metrics import NodeMetrics
from garbagetruck.v1 import cleanup_pb2, resource_pb2
from tests.support.orphans import claim, dead_letter, orphan, trashed
from tests.unit.api.stand import OnlyFiles
from tests.unit.cli.running import as_printed, fields, names, output_of
from tests.unit.observe.node import a_node

HOUR_MS = 3_600_000


def report(api, name, result, because="", again_in_ms=0):
    api.gateway.apply(ReportCleanup("default", name, claim(api, name).token, result, because, again_in_ms))


async def attempted(api, name, result, because="", again_in_ms=0):
    await orphan(api, name, name)
    report(api, name, result, because, again_in_ms)


async def put_off(api, name):
    await orphan(api, name, name)
    seen = api.gateway.machine.resource("default", name)
    api.gateway.apply(PostponeCleanup("default", name, seen.generation, seen.revision, "unpaid", 1_227_966))


def scraped(api):
    return generate_latest(NodeMetrics(a_node, api.gateway.machine)).decode()


@pytest.mark.parametrize(
    ("result", "outcome", "sentence"),
    [
        (ReportResult.DONE, "deleted", "deleted file:/reel.txt"),
        (ReportResult.ALREADY_GONE, "already_gone", "nothing was there: file:/reel.txt"),
    ],
)
async def test_deleted_differs_from_already_gone(api, result, outcome, sentence):
    await attempted(api, "reel.txt", result)
    assert (await fields(api, "resource explain reel.txt"))["summary"].startswith(sentence)
    assert sentence in await output_of(api, "cleanup get reel.txt", exits=4)
    for line in ("resource get reel.txt", "watch --from 1 --limit 1 --type cleanup_done"):
        shown = await fields(api, line)
        assert (shown["outcome"], shown["target"]) == (outcome, "file:/reel.txt")
        assert outcome in await output_of(api, line)
    assert (await fields(api, "status"))["cleanup"][outcome] == 1
    assert f'garbagetruck_cleanups_done_total{{outcome="{outcome}"}} 1.0' in scraped(api)


async def test_i13_every_report_shows_trash(api):
    await trashed(api, "reel.txt", 1_800_000_000_000)
    assert "in the trash until 2027-01-15" in await output_of(api, "cleanup get reel.txt", exits=4)
    watch, record = "watch --from 1 --limit 1 --type cleanup_done", "cleanup list --state done"
    for line in ("resource explain reel.txt", "resource get reel.txt", watch, record):
        assert "in the trash until 2027-01-1" in await output_of(api, line)
        assert '"2027-01-15T08:00:00+00:00"' in json.dumps(await fields(api, line))
    assert "1 deleted (1 into a trash)" in await output_of(api, "status")


async def test_i13_explain_says_who_knows_the_trash(api):
    await trashed(api, "reel.txt", 1_800_000_000_000)
    assert "garbagetruck trash list --root ROOT\n" in await output_of(api, "resource explain reel.txt")


@pytest.mark.parametrize(("chosen", "exits"), [("reel.txt", 4), ("--prefix reel", 0)])
async def test_cleanup_now_warns_of_trashed_files(api, chosen, exits):
    await trashed(api, "reel.txt", 1_800_000_000_000)
    assert "trash purge" in await output_of(api, f"cleanup now {chosen} --reason erasure --yes", exits=exits)


async def test_i13_gone_after_a_doubtful_attempt_is_only_cleaned(api):
    await attempted(api, "r", ReportResult.FAILED, "timed out")
    api.gateway.apply(at_ms=HOUR_MS)
    report(api, "r", ReportResult.ALREADY_GONE)
    assert (await output_of(api, "resource explain r")).startswith("r: cleaned ")


@pytest.mark.parametrize(
    ("result", "outcome", "sentence"),
    [
        (ReportResult.GOES_ON, "goes_on", "partly deleted, and still in progress: unpaid"),
        (ReportResult.ACCEPTED, "accepted", "accepted, and not done yet: unpaid; next attempt in 20m27s"),
        (None, "not_yet", "not yet, because unpaid; next attempt in 20m27s"),
        (ReportResult.FAILED, "failed", "failed: unpaid; next attempt in 20m27s"),
    ],
)
async def test_unfinished_cleanup_shows_handler_message(api, result, outcome, sentence):
    await orphan(api, "untried", "untried")
    await (put_off(api, "r") if result is None else attempted(api, "r", result, "unpaid", 1_227_966))
    for line in ("resource explain r", "cleanup get r", "cleanup list", "cleanup preview"):
        assert sentence in await output_of(api, line), line
    assert "1227966" not in await output_of(api, "resource explain r")
    assert (await fields(api, "resource get r"))["outcome"] == outcome
    assert await names(api, f"cleanup list --outcome {outcome}") == ["r"]


async def test_status_warns_of_mostly_missing_targets(api):
    for name in ("a", "b", "typo"):
        await attempted(api, name, ReportResult.ALREADY_GONE)
    text = await output_of(api, "status")
    assert "3 of the last 3 cleanups of namespace default found nothing" in text
    assert "file:/typo" in text
    assert "garbagetruck_namespaces_finding_nothing 1.0" in scraped(api)
    (notice,) = (await fields(api, "status"))["cleanup"]["finds_nothing"]
    assert "file:/typo" in (await as_printed(notice["look"])).stdout
    for name in "cde":
        await attempted(api, name, ReportResult.DONE)
    assert (await fields(api, "status"))["cleanup"]["finds_nothing"] == []


async def test_status_counts_long_postponed_cleanups(api):
    await put_off(api, "old")
    api.gateway.apply(at_ms=8 * 24 * HOUR_MS)
    await put_off(api, "new")
    assert "1 of them for more than 7d" in await output_of(api, "status")
    assert "garbagetruck_cleanups_not_yet_long 1.0" in scraped(api)
    (notice,) = (await fields(api, "status -n elsewhere"))["cleanup"]["held_back"]
    assert (await as_printed(notice["look"] + " -o name")).stdout.split() == ["old", "new"]


async def test_status_lists_obstacles_with_valid_commands(api):
    await output_of(api, "namespace set tenant")
    await output_of(api, "namespace set default --brake-holders-min 100")
    await output_of(api, "cleanup fleet-brake --holders-min 3")
    await orphan(api)
    dead_letter(api)
    now_ms = api.gateway.clock_ms
    for name, namespace in zip("abcdef", ["tenant", "default"] * 3, strict=True):
        cleanup = CleanupSpec("file", (("path", name),), f"file:/{name}")
        api.gateway.apply(
            OpenSession(now_ms, namespace, "", name, name, 1_000),
            AcquireLease(now_ms, namespace, "", name, name, name, 0, session_id=name, cleanup=cleanup),
        )
    for later_ms in (2_000, 9_000):
        api.gateway.apply(at_ms=now_ms + later_ms)
    api.gateway.apply(OpenBreaker("file", "12 of 12 attempts failed", 5_000, 60_000))
    await output_of(api, "cleanup pause -A --reason incident-12")
    await output_of(api, "cleanup pause -n tenant")
    text = await output_of(api, "status")
    first, second, *_ = text.splitlines()
    assert ": cleanups are held back (paused, fleet brake, brake, breaker, dead letter), all nodes are up" in first
    assert (await fields(api, "status"))["healthy"]
    await output_of(api, "status --strict", 1)
    assert second == "held back: cleanups are paused in the whole cluster: incident-12"
    assert "within 1m" in text
    assert text.count("ends by itself in 23h59m") == 2
    held = (await fields(api, "status"))["cleanup"]["held_back"]
    assert [each["kind"] for each in held] == ["paused", "paused", "fleet_brake", "brake", "breaker", "dead_letter"]
    for each in held:
        assert each["go_on"] in text
        assert "file" in (await as_printed(each["look"])).stdout
        await as_printed(each["go_on"])
    api.gateway.apply(at_ms=HOUR_MS)
    assert ": healthy" in await output_of(api, "status --strict")
    assert len(api.gateway.machine.ready(10)) == 7


async def test_only_leaders_missing_handlers_are_obstacles(api):
    statuses = api.peers.statuses
    lacks = {"unknown_handlers": (("its own", 3),), "disabled_handlers": (("sql", "a pooler drops settings"),)}
    statuses["n1"] = dataclasses.replace(statuses["n1"], **lacks)
    statuses["n2"] = dataclasses.replace(statuses["n2"], disabled_handlers=(("s3", "no key"),))
    ran = await as_printed(f"garbagetruck status -o json --endpoints 127.0.0.1:{api.port}", exits=1)
    held = json.loads(ran.stdout)["cleanup"]["held_back"]
    assert {each["kind"]: each["handler"] for each in held} == {"unknown_handler": "its own", "handler_disabled": "sql"}
    for each in held:
        await as_printed(each["look"])


def unix_ms(local_time):
    return round(dt.datetime.fromisoformat(local_time).timestamp() * 1_000)


async def test_done_list_finds_deletion_of_reused_name(api):
    assert "The record of deletions is empty" in await output_of(api, "cleanup list --state done")
    for hour, name in ((1, "early"), (2, "reels/caf\u00e9"), (3, "typo")):
        api.gateway.apply(at_ms=hour * HOUR_MS, unix_ms=unix_ms(f"2020-01-07 0{hour}:00"))
        await attempted(api, name, ReportResult.ALREADY_GONE if name == "typo" else ReportResult.DONE)
    token = (await fields(api, "resource get reels/caf\u00e9"))["fencing_token"]
    await orphan(api, "reels/caf\u00e9", "elsewhere")
    for flags in (
        "--since '2020-01-07 01:30' --until 2020-01-07T02:30",
        "--resource reels/caf\u00e9",
        "--prefix reels/ -A -n other",
        "--target cafe\u0301",
        "--target /reels/caf\u00e9/inside.txt",
        "--outcome deleted --since '2020-01-07 2:00'",
    ):
        (row,) = (await fields(api, f"cleanup list --state done {flags}"))["cleanups"]
        assert (row["state"], row["target"], row["handler"]) == ("done", "file:/reels/caf\u00e9", "file")
        assert (row["fencing_token"], row["last_holder"], row["outcome"]) == (token, "h", "deleted")
        assert unix_ms(row["cleaned_at"]) == unix_ms("2020-01-07 02:00:02")
    assert await names(api, "cleanup list --outcome already_gone") == ["typo"]
    assert await names(api, "cleanup list --state done --target /early-bird") == []
    assert "reaches back to 2020-01-07 01:00:02" in await output_of(api, "cleanup list --state done --since 1h")
    for wrong in ("--state done --state due", "--state due --since 1h", "--since soon", "--since 1h --until 2h"):
        await output_of(api, f"cleanup list {wrong}", exits=2)


async def test_done_list_shows_where_record_begins(api):
    api.gateway.apply(SetBounds(Bounds(tombstones_max=1)))
    for hour, name in (2, "forgotten"), (3, "known"):
        api.gateway.apply(at_ms=hour * HOUR_MS, unix_ms=unix_ms(f"2020-01-07 0{hour}:00"))
        await attempted(api, name, ReportResult.DONE)
    begins_ms, command = unix_ms("2020-01-07 03:00:02"), "cleanup list --state done --resource forgotten"
    request = cleanup_pb2.ListCleanupsRequest(states=[resource_pb2.RESOURCE_STATE_CLEANED], resource="forgotten")
    answer, printed = await api.cleanups.ListCleanups(request), await fields(api, command)
    assert (list(answer.cleanups), answer.record_since_wall_ms // 1_000) == ([], begins_ms // 1_000)
    assert (printed["cleanups"], unix_ms(printed["record_since_at"])) == ([], begins_ms)
    assert "Only namespace default" in await output_of(api, command)
    assert "Only namespace" not in await output_of(api, f"{command} -A")


async def test_history_limit_cannot_go_below_default(api):
    await output_of(api, "namespace limits --history-mib-max 320")
    assert "from 64 to 4096" in await output_of(api, "namespace limits --history-mib-max 63", exits=1)
    assert (await fields(api, "namespace limits"))["history_mib_max"] == 320


async def test_done_list_scans_bounded_rows_per_call(api, monkeypatch):
    monkeypatch.setattr(pages, "SCANNED_ROWS_MAX", 2)
    for name in "abcde":
        await attempted(api, name, ReportResult.DONE)
    request = cleanup_pb2.ListCleanupsRequest(states=[resource_pb2.RESOURCE_STATE_CLEANED], resource="e")
    first = await api.cleanups.ListCleanups(request)
    assert (len(first.cleanups), bool(first.next_page_token)) == (0, True)
    assert await names(api, "cleanup list --state done") == list("abcde")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("90m", "2020-01-07 07:30"),
        ("2h ago", "2020-01-07 07:00"),
        ("2:00", "2020-01-07 02:00"),
        ("23:15", "2020-01-06 23:15"),
        ("yesterday", "2020-01-06 00:00"),
        ("Yesterday 2:00", "2020-01-06 02:00"),
        ("2020-01-03", "2020-01-03 00:00"),
        ("2020-01-03T02:00Z", "2020-01-03 02:00+00:00"),
    ],
)
def test_human_time_formats_are_parsed(typed, meant):
    assert parse_moment(typed, dt.datetime.fromisoformat("2020-01-07 09:00")).first_ms == unix_ms(meant)


def move_root(monkeypatch, folder):
    """From now on the node derives targets in `folder`, except that of the path `stays`."""

    def complete(_, handler, parameters):
        path = parameters["path"]
        return CleanupSpec(handler, (("path", path),), f"file:{'' if path == 'stays' else folder}/{path}")

    monkeypatch.setattr(OnlyFiles, "resolve_cleanup", complete)


async def with_dead_letters(api, *resources):
    for name in resources:
        await orphan(api, name, name)
        dead_letter(api, name)
    api.gateway.apply(at_ms=HOUR_MS)


async def test_retarget_moves_cleanups_unless_in_use(api, monkeypatch):
    await with_dead_letters(api, "a", "b", "taken", "stays")
    move_root(monkeypatch, "/new")
    await output_of(api, "lease acquire other --ttl 1h --cleanup file:path=taken")
    with api.untouched():
        assert "file:/new/b" in await output_of(api, "cleanup retry --retarget --dry-run")
        assert "--yes" in await output_of(api, "cleanup retry a --retarget", exits=2)
        assert "has not moved" in await output_of(api, "cleanup retry stays --retarget --yes", exits=5)
    one = await output_of(api, "cleanup retry a --retarget --yes")
    assert "at file:/new/a instead of file:/a. Any data at the old target stays" in one
    assert "at file:/new/b instead of file:/b" in await output_of(api, "cleanup retry --retarget --yes", exits=1)
    assert [each.cleanup.target for each in api.gateway.machine.ready(10)] == ["file:/new/a", "file:/new/b"]
    assert await names(api, "cleanup list --state dead_letter") == ["taken", "stays"]


async def test_retarget_refuses_stale_target(api, monkeypatch):
    await with_dead_letters(api, "a")
    move_root(monkeypatch, "/new")
    async with connect(f"127.0.0.1:{api.port}", timeout=30) as truck:
        seen = await truck.cleanups.get("a")
        move_root(monkeypatch, "/newer")
        with api.untouched():
            (error,) = await truck.cleanups.settle_many([seen], Verdict.RETRY, reason="", actor="ann", retarget=True)
        assert error.reason == "RESOURCE_CHANGED"
        await truck.cleanups.retry("a", retarget=True)
        assert (await truck.cleanups.get("a")).target == "file:/newer/a"
