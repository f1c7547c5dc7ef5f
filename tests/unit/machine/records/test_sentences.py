"""The facts that exist only in stored sentences are read back."""

import pytest

from garbagetruck.base import wording
from garbagetruck.cluster.machine.records import Claim, Event, EventType, sentences


@pytest.mark.parametrize("due_ms", [0, 17_624])
def test_an_orphans_due_time_is_read_back(due_ms):
    assert wording.read_ms(sentences.describe_orphaned(due_ms), "due_ms") == due_ms


@pytest.mark.parametrize("other", ["", "12", "age_ms=12", "due_ms=", "due_ms=soon", "was due_ms=12"])
def test_no_due_time_is_read_from_other_text(other):
    assert wording.read_ms(other, "due_ms") is None


def test_only_machine_written_durations_are_reworded():
    detail = sentences.describe_report_with_retry(Claim(9, 2, 1, "n1", 0, ""), "no answer in 5000 ms", 90_000)
    assert sentences.format_event_detail(Event(1, 0, EventType.CLEANUP_FAILED, detail=detail)) == (
        "attempt 2: no answer in 5000 ms; again in 1m30s"
    )
    assert sentences.format_event_detail(Event(1, 0, EventType.HOLD_PLACED, detail=detail)) == detail


def test_moved_target_is_read_from_version_0_2_error():
    assert sentences.is_target_moved_error("the root is another folder now, or the handler is configured otherwise")
    assert not sentences.is_target_moved_error("permission denied")


def test_window_of_a_brake_is_readable_wherever_it_stands():
    reason = sentences.describe_brake_engaged_by_silence(2, 6, 60_000, 3)
    assert sentences.format_brake_reason(reason).endswith(" within 1m, and 3 more are not heard")
    event = Event(index=1, at_ms=0, type=EventType.BRAKE_ENGAGED, detail=reason)
    assert sentences.format_event_detail(event) == sentences.format_brake_reason(reason)
