"""The history, in every backend."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from garbagetruck.storage import directory_history, history, memory
from garbagetruck.storage.errors import Fenced, HistoryMoved
from garbagetruck.storage.history import TIME_MS_MAX, Extent, Gap, Position, Search
from garbagetruck.storage.postgres import history as postgres_history
from tests.contract.storage.samples import DAY_MS, FIRST, NOON_MS, SECOND, ended, found, record


@pytest.fixture
def small_slices(monkeypatch):
    monkeypatch.setattr(postgres_history, "SLICE_ROWS_MAX", 23)
    monkeypatch.setattr(postgres_history, "NAMED_ROWS_MAX", 15)
    monkeypatch.setattr(postgres_history, "EXPIRE_ROWS_MAX", 2)
    monkeypatch.setattr(memory, "EXPIRE_ROWS_MAX", 2)
    monkeypatch.setattr(directory_history, "BLOCK_BYTES", 150)
    monkeypatch.setattr(directory_history, "SLICE_BYTES_MAX", 5_000)
    monkeypatch.setattr(directory_history, "EXPIRE_FILES_MAX", 2)


async def test_a_new_history_is_empty(storage):
    assert not await storage.history.expire(FIRST, NOON_MS)
    assert await storage.history.extent() is None
    assert await found(storage) == []


async def test_history_persists_across_connections(rig, storage):
    rows = [ended("a", labels={"user": "7"}, last_holder="web", actor="ann", trash_until_ms=NOON_MS + 9), ended("b", 1)]
    gap, reached = Gap(NOON_MS - 50, NOON_MS - 1, "overflow"), Position(1, 9, NOON_MS + 5)
    extent = await storage.history.append(FIRST, None, reached, rows, gap)
    async with rig.open() as other, rig.open("c-2") as stranger:
        assert await other.history.extent() == extent == Extent(NOON_MS - 50, reached, (gap,))
        assert await found(other) == rows[::-1]
        assert await stranger.history.extent() is None
        assert await found(stranger) == await found(stranger, name="a") == []


async def test_cause_reason_and_size_are_stored(storage):
    rows = [
        ended("a", 0, cause="erased", actor="ann", reason='ticket "7"\n\\ ü\u2028', removed_bytes=2**53 + 1),
        ended("b", 1, cause="released", removed_bytes=0),
        ended("c", 2),
    ]
    await record(storage, *rows)
    assert await found(storage) == rows[::-1]
    assert await found(storage, causes=frozenset({"erased", "expired"})) == rows[:1]
    assert await found(storage, except_causes=frozenset({"erased", "released"})) == rows[2:]


async def test_causes_of_references_are_stored_and_found(storage):
    rows = [ended("a", 0, cause="referenced", reason="photos.key"), ended("a", 1, cause="dropped")]
    await record(storage, *rows)
    for each in rows:
        assert await found(storage, causes=frozenset({each.cause})) == [each]


async def test_no_reason_or_size_stops_the_history(storage):
    await record(storage, ended("a", reason="x\0y\ud800", removed_bytes=2**63), ended("b", 1, removed_bytes=-1))
    assert await found(storage) == [ended("b", 1), ended("a", reason="x\ufffdy\ufffd")]


async def test_grant_is_part_of_the_search(storage):
    mine = [ended("a/1"), ended("b", 1), ended("a/2", 2, namespace="second")]
    await record(storage, *mine, ended("a", 3), ended("b/1", 4), ended("a/3", 5, namespace="third"))
    namespaces = mine[0].namespace, "second"
    assert await found(storage, granted_namespaces=namespaces, granted_names=("a/", "b")) == mine[::-1]
    assert await found(storage, granted_namespaces=("second",), name_prefix="a/") == mine[2:]
    assert await found(storage, granted_names=("a/",), name="b") == []


async def test_one_concurrent_append_wins(rig, storage):
    async with rig.open() as other:
        seen = None
        for index in range(1, 5):
            reached = Position(1, index, NOON_MS + index)
            calls = [each.history.append(FIRST, seen, reached, [ended("a", index)]) for each in (storage, other) * 2]
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert sorted(type(each).__name__ for each in results) == ["Extent", *["HistoryMoved"] * 3]
            seen = reached
    assert await found(storage) == [ended("a", index) for index in (4, 3, 2, 1)]


async def test_a_refused_append_changes_nothing(storage):
    extent = await record(storage, ended("a"))
    with pytest.raises(HistoryMoved):
        await storage.history.append(FIRST, None, Position(1, 9, NOON_MS), [ended("b")], Gap(1, 2, "restore"))
    assert (await storage.history.extent(), await found(storage)) == (extent, [ended("a")])


async def test_a_restore_fences_the_writer_and_keeps_the_rows(storage):
    extent = await record(storage, ended("a"))
    await storage.incarnations.reserve(SECOND, by="restore")
    with pytest.raises(Fenced):
        await record(storage, ended("b", 1))
    with pytest.raises(Fenced):
        await storage.history.expire(FIRST, TIME_MS_MAX)
    await storage.history.append(SECOND, extent.position, Position(2, 1, NOON_MS + 2), [ended("c", 2)])
    assert await found(storage) == [ended("c", 2), ended("a")]


async def test_history_write_does_not_count_as_activity(storage):
    before = await storage.incarnations.activity()
    await record(storage, ended("a"))
    assert await storage.incarnations.activity() == before


@pytest.mark.usefixtures("small_slices")
async def test_paged_search_returns_exact_matches(storage, seed):
    chance = random.Random(seed)
    names = ["a", "a/1", "a/2", "a%", "a_", "ab", "b", "é/1", "a\U0010ffffz", 'q"\\']
    targets = ["file:/d", "file:/d/x", "file:/dd", "s3://b/k%20l", "file:/e\u0301", "plain", "sql:t?id=1"]
    rows = [
        ended(
            chance.choice(names),
            number // 3 * DAY_MS // 7,
            generation=number,
            namespace=chance.choice("mn"),
            target=chance.choice(targets),
            outcome=chance.choice(["deleted", "kept", "settled"]),
        )
        for number in range(90)
    ]
    await record(storage, *rows[:40])
    await record(storage, *rows[40:])
    choices = {
        "namespace": ["m"],
        "name": names,
        "name_prefix": ["a", "a/", "a_", "é", "c"],
        "target": ["/d/x", "file:/d/x/y", "d", "k l", "/é", "plain/x", "%"],
        "outcomes": [frozenset({"kept"}), frozenset({"kept", "deleted"})],
        "since_ms": [each.at_ms for each in rows[:50:20]],
        "until_ms": [each.at_ms for each in rows[30::25]],
    }
    searches = [{field: each} for field, values in choices.items() for each in values]
    searches += [{key: chance.choice(choices[key]) for key in chance.sample(sorted(choices), 3)} for _ in range(15)]
    for filters in searches:
        expected = list(filter(Search(**filters).matches, reversed(rows)))
        assert await found(storage, chance.choice([4, 1_000]), **filters) == expected, filters


@pytest.mark.parametrize(
    ("wanted", "names"),
    [("/d/sub/x.pdf", ["folder"]), ("file:/d/sub/x", ["folder"]), ("/d/subx", []), ("é 1", ["odd"]), ("%00", [])],
)
async def test_target_search_accepts_plain_spelling(storage, wanted, names):
    await record(storage, ended("folder", target="file:/d/sub"), ended("odd", target="file:/d/e%CC%81%201"))
    assert [row.resource for row in await found(storage, target=wanted)] == names


async def test_other_targets_match_whole(storage):
    await record(storage, ended("odd", target="s3:/d/e%CC%81%201"), ended("longer", target="s3:/d/%C3%A9%2012"))
    rows = await found(storage, target="https://cdn/é 1", other_targets=("s3:/d/%C3%A9%201", "s3:/d"))
    assert [row.resource for row in rows] == ["odd"]


async def test_search_cursor_survives_new_rows(storage):
    rows = [ended(name) for name in "abcd"]
    await record(storage, *rows)
    page = await storage.history.search(Search())
    await record(storage, ended("e"))
    assert (await storage.history.search(Search(), page.found[1][0])).rows == [rows[1], rows[0]]


async def test_any_cursor_is_accepted(storage):
    await record(storage, ended("a"))
    assert (await storage.history.search(Search(), (2**70, 2**70))).rows == [ended("a")]
    for cursor in ((0, 0), (-(2**70), -(2**70)), (NOON_MS // DAY_MS, 17)):
        assert (await storage.history.search(Search(), cursor)).rows == []


async def test_unusual_text_and_times_are_accepted(storage):
    long = "".join(chr(0x4E00 + number * 7919 % 20_000) for number in range(70_000))
    odd = ended("a\0\n", target=f"x:%00{long}", labels={"\0": "\ud800'\"\\u0000"}, trash_until_ms=2**62)
    await record(storage, odd, ended(long[:341]), gap=Gap(-5, 2**62, "\0"))
    stored = replace(odd, resource="a\ufffd\n", labels={"\ufffd": "\ufffd'\"\\u0000"}, trash_until_ms=TIME_MS_MAX)
    assert await found(storage, name="a\0\n", since_ms=-1, until_ms=2**62) == [stored]
    assert await found(storage, name=long[:341]) == [ended(long[:341])]


async def test_a_clock_that_was_set_back_loses_no_row(storage):
    await record(storage, ended("a"))
    await record(storage, ended("b", -2 * DAY_MS))
    assert await found(storage) == [ended("a"), ended("b", -2 * DAY_MS)]


@pytest.mark.usefixtures("small_slices")
async def test_expiry_advances_start_before_deleting(storage):
    rows = [ended("a", days * DAY_MS) for days in range(7)]
    late_gap, midnight_ms = Gap(NOON_MS + 1, rows[6].at_ms, "off"), NOON_MS + 9 * DAY_MS // 2
    await record(storage, *rows[:3], gap=Gap(NOON_MS, NOON_MS + 1, "restore"))
    reached = (await record(storage, *rows[3:], gap=late_gap)).position
    assert await storage.history.expire(FIRST, midnight_ms), "one call does bounded work"
    assert await storage.history.extent() == Extent(midnight_ms, reached, (late_gap,))
    assert [await storage.history.expire(FIRST, midnight_ms) for _ in range(2)][-1] is False
    assert await found(storage) == [rows[6], rows[5]]
    assert not await storage.history.expire(FIRST, 0)
    assert await storage.history.extent() == Extent(midnight_ms, reached, (late_gap,))


async def test_expiry_spares_every_row_of_the_extent(storage):
    rows = [ended("a"), ended("b", 5), ended("c", 9)]
    await record(storage, *rows)
    for before_ms in (NOON_MS + 5, TIME_MS_MAX):
        await storage.history.expire(FIRST, before_ms)
        begins_at_ms = (await storage.history.extent()).begins_at_ms
        assert begins_at_ms <= min(before_ms, NOON_MS + 9)
        within = [row for row in reversed(rows) if row.at_ms >= begins_at_ms]
        assert await found(storage, since_ms=begins_at_ms) == within


def test_joined_gaps_cover_every_gap(seed):
    chance, extent = random.Random(seed), Extent(0, Position(1, 1, 0))
    starts = [chance.randrange(100_000) for _ in range(history.GAPS_MAX + 60)]
    for start in starts:
        extent = history.add_gap(extent, Gap(start + 20, start, chance.choice("ab")))
    assert len(extent.gaps) <= history.GAPS_MAX
    assert all(any(gap.from_ms <= start <= gap.to_ms - 20 for gap in extent.gaps) for start in starts)
