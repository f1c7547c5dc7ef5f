"""`cleanup history` and its client method, over a history in memory."""

import asyncio
import re
import time
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.cli.arguments.flags import parse_time_flag
from garbagetruck.cli.commands import history
from garbagetruck.client import HistoryCause, HistoryOutcome
from garbagetruck.cluster.machine.records import Cause
from garbagetruck.storage.errors import StorageDamaged
from garbagetruck.storage.history import Gap
from tests.support.history import NOON_MS, Recorded, row
from tests.unit.cli.running import as_printed, fields, names, output_of

YEAR_MS = 365 * 86_400_000


@pytest.fixture
def recorded(api, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "UTC")
        time.tzset()
        yield Recorded(api)
    time.tzset()


async def test_json_has_rows_and_coverage(api, recorded):
    settled = row("a", 5, outcome="settled", step=1, last_holder="h", labels={"k": "v"}, actor="me")
    await recorded.add(settled, gap=Gap(NOON_MS + 1_000, NOON_MS + 2_000, "lost"))
    assert await fields(api, "cleanup history") == {
        "cleanups": [
            {
                "resource": "a",
                "namespace": "default",
                "at": "2020-01-01T12:00:00.005+00:00",
                "outcome": "settled",
                "handler": "file",
                "target": "file:/files/a",
                "generation": 1,
                "step": 1,
                "last_holder": "h",
                "labels": {"k": "v"},
                "actor": "me",
                "trash_until_at": None,
                "cause": "unknown",
                "reason": None,
                "removed_bytes": None,
            }
        ],
        "next_page_token": "",
        "history_since_at": "2020-01-01T12:00:00.005+00:00",
        "history_until_at": "2020-01-01T12:01:00.000+00:00",
        "gaps": [
            {"since_at": "2020-01-01T12:00:01.000+00:00", "until_at": "2020-01-01T12:00:02.000+00:00", "reason": "lost"}
        ],
        "limited_by_grant": False,
        "deleted_bytes": 0,
        "trashed_bytes": 0,
        "unknown_sizes": 0,
    }


async def test_filters(api, recorded):
    await recorded.add(row("a"), row("ab", 10_000, outcome="kept"), row("dir", 20_000), row("x", namespace="gone"))
    for flags, expected in {
        "": ["dir", "ab", "a"],
        "a": ["a"],
        "--prefix a": ["ab", "a"],
        "--target /files/dir/within.txt": ["dir"],
        "--outcome kept": ["ab"],
        "--since 2020-01-01T12:00:10 --until 2020-01-01T12:00:19": ["ab"],
        "--since 2020-01-01 --until 2020-01-01": ["dir", "ab", "a"],
        "--until 2019-12-31": [],
        "-A x": ["x"],
    }.items():
        assert await names(api, f"cleanup history {flags}") == expected, flags


async def test_search_by_cause(api, recorded):
    causes = ["released", "erased", "", "of a later version"]
    await recorded.add(*(row(name, cause=cause) for name, cause in zip("abcd", causes, strict=True)))
    for flags, expected in {"erased": "b", "expired": "", "unknown": "dc", "unknown --cause released": "dca"}.items():
        assert await names(api, f"cleanup history --cause {flags}") == list(expected), flags
    rows = (await fields(api, "cleanup history"))["cleanups"]
    assert [each["cause"] for each in rows] == ["unknown", "unknown", "erased", "released"]
    assert "--cause unknown lists them" in await output_of(api, "cleanup history --cause expired")


async def test_every_cause_reaches_the_client(api, recorded):
    await recorded.add(*(row(each.name, cause=each.value) for each in Cause))
    rows = (await fields(api, "cleanup history"))["cleanups"]
    assert {each["resource"]: each["cause"] for each in rows} == {each.name: each.value for each in HistoryCause}


async def test_search_by_the_causes_of_references(api, recorded):
    await recorded.add(row("a", outcome="kept", cause="referenced"), row("b", cause="dropped"))
    for flags, expected in {"referenced": "a", "dropped": "b", "unknown": ""}.items():
        assert await names(api, f"cleanup history --cause {flags}") == list(expected), flags


async def test_operator_and_reason_stay_in_their_line(api, recorded):
    await recorded.add(row("a", cause="revoked", actor="ann", reason="[b]one\n\x1b[2Jtwo"))
    assert re.search(r"\na .*  revoked by ann  \[b]one\\n\\x1b\[2Jtwo  -\n", await output_of(api, "cleanup history"))


async def test_i13_unknown_and_trashed_bytes_are_not_freed(api, recorded):
    await recorded.add(
        row("big", removed_bytes=2_048),
        row("empty", removed_bytes=0),
        row("unsized"),
        row("kept", outcome="kept"),
        row("trashed", removed_bytes=100, trash_until_ms=NOON_MS + 500 * YEAR_MS),
    )
    said = await output_of(api, "cleanup history")
    sizes = {"big": "2.0 KiB", "empty": "0 B", "unsized": "unknown", "kept": "-", "trashed": "100 B to the trash"}
    assert dict(re.findall(r"file:/files/(\w+) +(.*?)  ", said)) == sizes
    assert "2.0 KiB freed; 100 B moved to a trash (not freed until it is purged); 1 cleanup of unknown size." in said
    found = await fields(api, "cleanup history")
    assert [each["removed_bytes"] for each in found["cleanups"]] == [100, None, None, 0, 2_048]
    assert (found["deleted_bytes"], found["trashed_bytes"], found["unknown_sizes"]) == (2_048, 100, 1)


@pytest.mark.parametrize("output", ["table", "name"])
async def test_empty_result_still_shows_coverage(api, recorded, output):
    await recorded.add(row("a", 500), until_ms=60_500, gap=Gap(NOON_MS + 1_500, NOON_MS + 2_500, "lost"))
    said = await output_of(api, f"cleanup history --target dir/b -o {output}")
    assert "reaches from 2020-01-01 12:00:01+00:00 to 2020-01-01 12:01:00+00:00" in said
    assert "may lack cleanups from 2020-01-01 12:00:01+00:00 to 2020-01-01 12:00:03+00:00: lost" in said
    assert "Only namespace default" in said
    assert "search for the whole path" in said
    assert "have deleted only part of their data" in said


async def test_i13_coverage_leaves_out_its_first_and_last_millisecond(api, recorded):
    await recorded.add(row("a", 0), until_ms=60_000)
    assert "reaches from 2020-01-01 12:00:01+00:00 to 2020-01-01 12:00:59+00:00" in await output_of(
        api, "cleanup history"
    )


@pytest.mark.usefixtures("recorded")
async def test_empty_history_claims_nothing(api):
    assert "cannot show what was deleted" in await output_of(api, "cleanup history a")
    found = await fields(api, "cleanup history a")
    assert (found["history_since_at"], found["history_until_at"]) == (None, None)


async def test_i13_history_shows_trash_deadline(api, recorded):
    await recorded.add(row("old", trash_until_ms=NOON_MS + 1_000), row("new", trash_until_ms=NOON_MS + 500 * YEAR_MS))
    assert re.search(r"\nnew .*  in the trash until 2519-", said := await output_of(api, "cleanup history"))
    assert re.search(r"\nold .*  deleted; was in the trash until 2020-01-01 12:00:01", said)


async def test_search_goes_through_empty_pages(api, recorded):
    await recorded.add(row("wanted"), *(row(f"r{number}", 1) for number in range(1_100)))
    assert await names(api, "cleanup history wanted") == ["wanted"]
    assert len(set(await names(api, "cleanup history"))) == 1_101


async def test_page_token_works_with_relative_time(api, recorded):
    await recorded.add(row("a"), row("b", 1))
    first = await fields(api, "cleanup history --since 15000d --limit 1")
    assert await names(api, f"cleanup history --since 15000d --page-token {first['next_page_token']}") == ["a"]


async def test_interrupted_list_reports_failure(api, recorded, monkeypatch):
    await recorded.add(*(row(f"r{number}") for number in range(1_001)))
    search = recorded.history.search

    async def only_first_page(wanted, after, rows_max):
        if after is not None:
            raise StorageDamaged("bad line")
        return await search(wanted, after, rows_max)

    monkeypatch.setattr(recorded.history, "search", only_first_page)
    said = await output_of(api, "cleanup history -o json", exits=5)
    assert "was interrupted after 1,000 rows" in said
    assert "history_since_at" not in said


@pytest.mark.parametrize(
    ("flags", "exits", "said"),
    [
        ("''", 2, "is empty"),
        ("--since 1h --until 2h", 2, "swap them"),
        ("--outcome gone", 2, "choose from deleted"),
        ("--cause gone", 2, "choose from released"),
        ("-n typo", 4, "if it was deleted"),
    ],
)
@pytest.mark.usefixtures("recorded")
async def test_bad_filter_is_error_not_empty_list(api, flags, exits, said):
    assert said in await output_of(api, f"cleanup history {flags}", exits)


async def test_missing_storage_error_has_setup_hint(api):
    assert "up --storage folder" in await output_of(api, "cleanup history", exits=5)


async def test_client_reads_every_match(api, recorded):
    await recorded.add(row("a"), row("b", 1), row("c", 2, outcome="kept"))

    def use():
        with garbagetruck.connect_sync(f"127.0.0.1:{api.port}", timeout=30) as truck:
            for wrong in ({"limit": 0}, {"outcomes": "deleted"}, {"causes": "erased"}):
                with pytest.raises(garbagetruck.InvalidArgument):
                    truck.cleanups.history(**wrong)
            return truck.cleanups.history(outcomes=[HistoryOutcome.DELETED])

    found = await asyncio.to_thread(use)
    assert ([each.resource for each in found.rows], found.next_page_token) == (["b", "a"], "")


async def test_explain_and_list_point_to_history(api, recorded):
    await recorded.add(row("long ago"))
    for line, exits in [("resource explain 'long ago'", 4), ("cleanup list --state done -A", 0)]:
        advice = re.search(r"`(garbagetruck cleanup history [^`]*)`", await output_of(api, line, exits))[1]
        assert "file:/files/long ago" in (await as_printed(advice)).stdout


async def test_long_search_prints_progress(api, recorded, monkeypatch):
    monkeypatch.setattr(history, "QUIET_S_MAX", 0)
    await recorded.add(row("a"))
    assert "Still searching" in await output_of(api, "cleanup history")


async def test_docs_examples_match_output(api, recorded, capsys):
    page = (Path(__file__).parents[3] / "docs/operations/history.md").read_text()
    line, shown = re.search(r"```console\n\$ garbagetruck (.*?)\n(.*?)```", page, re.DOTALL).groups()
    at, since, until, *gap = (parse_time_flag(each).first_ms for each in re.findall(r"20\d\d-\S+ [\d:+]+\d", shown))
    why = {"cause": "erased", "actor": "ann", "reason": "ticket 4711", "removed_bytes": 3 << 29}
    deleted = row("reels/7", at - NOON_MS, target="file:/srv/files/reels/7", last_holder="cutter-2", **why)
    restored = Gap(*gap, "the cluster was restored")
    await recorded.add(row("first", since - NOON_MS - 1), deleted, until_ms=until - NOON_MS + 1, gap=restored)
    assert await output_of(api, line.replace("30d", "2026-11-26")) == shown

    def run_example():
        with garbagetruck.connect_sync(f"127.0.0.1:{api.port}", timeout=30) as truck:
            exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], {"truck": truck})

    await asyncio.to_thread(run_example)
    assert f"{at} deleted erased file:/srv/files/reels/7" in capsys.readouterr().out


async def test_last_column_is_the_program(api, recorded):
    await recorded.add(row("a", labels={"program": "ann:resize.py"}))
    title, first = (await output_of(api, "cleanup history")).splitlines()[:2]
    assert title.endswith("REASON  PROGRAM")
    assert first.endswith("ann:resize.py")
