"""The archive's lag: how long the first entry that is not archived has waited."""

from garbagetruck.cluster.backup.archiving.archiver import SAMPLES_MAX, ArchiveProgress

S = 1_000_000_000


def test_lag_is_age_of_first_unarchived_entry() -> None:
    progress = ArchiveProgress()
    assert progress.lag_s(7 * S) == 0
    progress.record_applied(5, 10 * S)
    progress.record_applied(8, 12 * S)
    assert progress.lag_s(13 * S) == 3
    progress.record_archived(5)
    assert progress.lag_s(13 * S) == 1
    progress.record_archived(8)
    assert progress.lag_s(99 * S) == 0
    progress.record_applied(8, 100 * S)
    assert progress.lag_s(101 * S) == 0, "what is archived waits for nothing"


def test_long_outage_keeps_lag_in_bounded_memory() -> None:
    progress = ArchiveProgress()
    for number in range(1, 3 * SAMPLES_MAX):
        progress.record_applied(number, number * S)
    assert len(progress._waiting) == SAMPLES_MAX
    assert progress.lag_s(5_000 * S) == 4_999
    progress.record_archived(3 * SAMPLES_MAX - 2)
    assert 0 < progress.lag_s(5_000 * S) < 5_000 - 3 * SAMPLES_MAX + 2, "one entry more than that is not archived"
    progress.record_archived(3 * SAMPLES_MAX - 1)
    assert progress.lag_s(5_000 * S) == 0
