"""A place counts as blocked if its surveys stop without an error."""

import pytest

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.cluster.cleanup.references import schedule


async def test_place_is_blocked_while_it_lacks_a_recent_survey(stage):
    def is_blocked():
        return stage.references.list_places()[0].is_blocked

    assert is_blocked()
    await stage.survey()
    assert not is_blocked()
    stage.ledger.advance(3 * HOUR_MS)
    assert is_blocked()
    assert "long overdue" in stage.problem
    await stage.survey()
    assert not is_blocked()


@pytest.mark.parametrize(
    ("undo_window_ms", "took_ms", "in_time_ms", "late_ms"),
    [
        (7 * DAY_MS, 1, 2 * HOUR_MS, 3 * HOUR_MS),
        (7 * DAY_MS, HOUR_MS, 12 * HOUR_MS, DAY_MS),
        (4_000, 1, 10 * MINUTE_MS, 11 * MINUTE_MS),
    ],
)
def test_survey_is_late_only_long_after_it_was_due(undo_window_ms, took_ms, in_time_ms, late_ms):
    assert not schedule.is_late(in_time_ms, undo_window_ms, took_ms)
    assert schedule.is_late(late_ms, undo_window_ms, took_ms)
