"""Which snapshots are kept, and what of the archive is needed for them."""

import itertools
import math
import random

import pytest

from garbagetruck.cluster.config.checks import retention_policy
from garbagetruck.cluster.config.settings import StorageSection
from garbagetruck.storage.records import Incarnation, Retention, SnapshotHeader, Span, StoredSnapshot
from garbagetruck.storage.rules import THINNED_MAX, find_first_indexes_to_keep, select_snapshots_to_delete, trim_spans

HOUR_MS = 3_600_000


def stored(index: int, incarnation: int = 1, taken_at_ms: int = 0) -> StoredSnapshot:
    header = SnapshotHeader(
        snapshot_id=f"s{incarnation}-{index}",
        incarnation=Incarnation(incarnation, f"i{incarnation}"),
        node_id="n1",
        index=index,
        term=1,
        clock_ms=0,
        format=1,
        digest="d",
        taken_at_ms=taken_at_ms,
    )
    return StoredSnapshot(header, 1, 1)


@pytest.mark.parametrize(("count_min", "count_max", "age_ms_max"), [(0, 5, 1), (3, 2, 1), (1, 1, -1)])
def test_empty_or_contradictory_retention_is_refused(count_min: int, count_max: int, age_ms_max: int) -> None:
    with pytest.raises(ValueError, match=r"snapshot|age"):
        Retention(count_min=count_min, count_max=count_max, age_ms_max=age_ms_max)


def test_minimum_count_is_kept_regardless_of_age() -> None:
    snapshots = [stored(index, taken_at_ms=0) for index in (9, 8, 7)]
    assert select_snapshots_to_delete(snapshots, Retention(count_min=2, count_max=3, age_ms_max=10), now_ms=10**9) == [
        "s1-7"
    ]


def test_recent_snapshots_are_kept_up_to_maximum() -> None:
    snapshots = [stored(index, taken_at_ms=at_ms) for index, at_ms in ((9, 110), (8, 106), (7, 101), (6, 100))]
    assert select_snapshots_to_delete(snapshots, Retention(count_min=1, count_max=3, age_ms_max=10), now_ms=110) == [
        "s1-7"
    ]
    assert select_snapshots_to_delete(snapshots, Retention(count_min=2, count_max=2, age_ms_max=10), now_ms=110) == [
        "s1-7",
        "s1-6",
    ]


def after_each_copy(*, every_s, days, restored_at_ms=math.inf):
    """With the default retention: the time, and the snapshots that are left."""
    chance, keep, kept, now_ms = random.Random(every_s), retention_policy(StorageSection()), [], 0
    for index in itertools.count(1):
        now_ms += int(chance.uniform(0, 2_000 * every_s))
        if now_ms > days * 24 * HOUR_MS:
            return
        kept.insert(0, stored(index, 1 + (now_ms > restored_at_ms), now_ms))
        gone = select_snapshots_to_delete(kept, keep, now_ms)
        kept = [each for each in kept if each.header.snapshot_id not in gone]
        yield now_ms, kept


@pytest.mark.parametrize("every_s", [600, 175, 105, pytest.param(5, marks=pytest.mark.long)])
def test_snapshots_reach_back_two_days_however_often_they_are_taken(every_s):
    for now_ms, kept in after_each_copy(every_s=every_s, days=5):
        ages_h = [(now_ms - each.header.taken_at_ms) / HOUR_MS for each in kept]
        assert len(kept) <= 48
        assert min(44, now_ms / HOUR_MS - 1) <= ages_h[-1] <= 48
        assert all(older - newer <= (1 if older < 3 else 4) for newer, older in itertools.pairwise(ages_h))


def test_first_snapshot_after_a_restore_is_not_thinned_out():
    """Without it, the archive from the restore until the next snapshot is of no use."""
    history = after_each_copy(every_s=175, days=1, restored_at_ms=10 * HOUR_MS)
    firsts = {min((e.header.index for e in kept if e.header.incarnation.number == 2), default=0) for _, kept in history}
    assert len(firsts - {0}) == 1


def test_lowered_maximum_is_reached_in_steps():
    snapshots = [stored(index, taken_at_ms=index) for index in range(1_000, 0, -1)]
    assert len(select_snapshots_to_delete(snapshots, retention_policy(StorageSection()), now_ms=1_000)) == THINNED_MAX


def test_previous_incarnation_keeps_last_snapshots() -> None:
    """The restore may have used the wrong disk or time. Then these are the only copies of what it lacks."""
    present = [stored(index, 3, taken_at_ms=10**9) for index in range(99, 89, -1)]
    former = [stored(index, 2) for index in (80, 79, 78)]
    snapshots = [*present, *former, stored(70, 1)]
    keep = Retention(count_min=2, count_max=8, age_ms_max=10)
    assert select_snapshots_to_delete(snapshots, keep, now_ms=10**9) == ["s3-97", "s3-96", "s2-78", "s1-70"]


def test_without_a_snapshot_all_of_the_archive_is_needed() -> None:
    spans = {1: [Span(1, 50, 1)], 2: [Span(1, 9, 1)]}
    assert find_first_indexes_to_keep(spans, [], own=2, below_index=9) == {1: 1, 2: 1}


def test_archive_is_needed_from_oldest_snapshot() -> None:
    spans = {1: [Span(1, 50, 1)], 2: [Span(51, 90, 1)], 3: [Span(1, 5, 1)]}
    snapshots = [stored(80, 2), stored(60, 2), stored(40, 1)]
    assert find_first_indexes_to_keep(spans, snapshots, own=2, below_index=1_000) == {1: 41, 2: 61}, (
        "never of a later incarnation"
    )
    assert find_first_indexes_to_keep(spans, snapshots, own=2, below_index=55) == {1: 41, 2: 55}


def test_i9_sole_archive_is_kept_until_next_restore() -> None:
    """The wrong thing may have been restored, and the archive from the first entry on is the only way back."""
    spans = {1: [Span(1, 50, 1)], 2: [Span(51, 90, 1)], 3: [Span(91, 99, 1)]}
    assert find_first_indexes_to_keep(spans, [stored(60, 2)], own=2, below_index=1_000) == {1: 1, 2: 61}
    assert find_first_indexes_to_keep(spans, [stored(60, 2), stored(95, 3)], own=3, below_index=1_000) == {
        1: 51,
        2: 61,
        3: 96,
    }


def test_unrestorable_archive_is_not_needed() -> None:
    spans = {1: [Span(6, 50, 1)], 2: [Span(51, 90, 1)]}
    assert find_first_indexes_to_keep(spans, [stored(60, 2)], own=2, below_index=1_000) == {1: 51, 2: 61}


def test_trimming_can_keep_last_span() -> None:
    spans = [Span(1, 10, 1), Span(21, 30, 2)]
    assert trim_spans(spans, 5, keep_last=True) == [Span(5, 10, 1), Span(21, 30, 2)]
    assert trim_spans(spans, 11, keep_last=True) == [Span(21, 30, 2)]
    assert trim_spans(spans, 99, keep_last=True) == [Span(31, 30, 2)]
    assert trim_spans(spans, 99, keep_last=False) == []
