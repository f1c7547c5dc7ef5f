"""I1 and I4 on histories told by hand: each check lets pass what is right, and finds what is not."""

import pytest

from garbagetruck.chaos.checkers.objects import (
    LATENESS_MS_MAX,
    check_cleaned_objects_are_gone,
    check_nothing_in_use_is_deleted,
    check_orphans_are_deleted_in_time,
    find_kept_keys,
    list_deletion_delays_ms,
)
from garbagetruck.chaos.history import Outcome, Verb
from tests.unit.chaos.telling import Story


@pytest.fixture
def story() -> Story:
    """A lease on `a`, sent at 0 and acknowledged at 10, for a second; its object was there at 20."""
    told = Story()
    told.acquired("L", "a", 0, 10)
    told.written("a", 20, "L")
    return told


def in_use(story: Story) -> list[str]:
    return list(check_nothing_in_use_is_deleted(story.history))


def orphans(story: Story) -> list[str]:
    return list(check_orphans_are_deleted_in_time(story.history))


def test_i1_accepts_deletion_after_ttl(story: Story) -> None:
    story.gone("a", 990, 1_000)
    assert in_use(story) == []


def test_i1_detects_deletion_within_ttl(story: Story) -> None:
    story.gone("a", 900, 999)
    assert len(in_use(story)) == 1
    assert "1 ms left" in in_use(story)[0]


def test_i1_ttl_counts_from_sending_of_renewal(story: Story) -> None:
    story.renewed("L", 500, 800)
    story.gone("a", 1_490, 1_500)
    assert in_use(story) == []
    story.gone("a", 1_490, 1_499)
    assert len(in_use(story)) == 1


def test_i1_unanswered_renewal_protects_nothing(story: Story) -> None:
    story.attempt(Verb.RENEW, 500, 800, Outcome.UNKNOWN, lease="L", ttl_ms=1_000)
    story.gone("a", 1_000, 1_100)
    assert in_use(story) == []


def test_i1_later_renewal_proves_lease_was_alive(story: Story) -> None:
    story.gone("a", 1_100, 1_200)
    story.renewed("L", 1_500, 1_510)
    assert len(in_use(story)) == 1


def test_i1_the_session_protects_all_its_leases() -> None:
    story = Story()
    story.acquired("L", "a", 0, 10, session="S")
    story.written("a", 20, "L")
    story.session_renewed("S", 900, 910)
    story.gone("a", 1_800, 1_850)
    assert len(in_use(story)) == 1


def test_i1_replayed_ended_lease_protects_nothing() -> None:
    """Nor does it say that the session of it was alive until then."""
    story = Story()
    story.acquired("L", "a", 0, 10, session="S")
    story.written("a", 20, "L")
    story.gone("a", 1_100, 1_200)
    story.attempt(Verb.ACQUIRE, 1_500, 1_510, lease="M", key="b", request="again", session="S", token=2, ttl_ms=1_000)
    assert in_use(story) == []


def test_i1_sent_release_ends_protection(story: Story) -> None:
    story.released("L", 100, 200, Outcome.UNKNOWN)
    story.gone("a", 50, 150)
    assert in_use(story) == []


def test_i1_second_holder_stays_protected(story: Story) -> None:
    story.released("L", 100, 200)
    story.acquired("M", "a", 30, 40)
    story.gone("a", 300, 400)
    assert len(in_use(story)) == 1
    assert "lease M" in in_use(story)[0]


def test_i1_deletion_may_overlap_next_acquire() -> None:
    story = Story()
    story.gone("a", 100, 200)
    story.acquired("L", "a", 150, 190)
    assert in_use(story) == [], "it may have gone before the lease was granted"


def test_i1_detects_deletion_of_kept_resource(story: Story) -> None:
    story.kept("L", 100, 110)
    assert in_use(story) == []
    story.gone("a", 100_000, 100_050)
    assert len(in_use(story)) == 1
    assert "had kept it" in in_use(story)[0]


def test_i1_a_keep_of_unknown_outcome_promises_nothing(story: Story) -> None:
    story.kept("L", 100, 110, Outcome.UNKNOWN)
    story.gone("a", 1_500, 1_550)
    assert in_use(story) == []


def test_i1_detects_deletion_of_untracked_object(story: Story) -> None:
    story.history.foreign.add("b")
    story.written("b", 5)
    story.gone("b", 10, 20)
    assert len(in_use(story)) == 1
    assert list_deletion_delays_ms(story.history) == []


def test_i4_accepts_timely_orphan_deletion(story: Story) -> None:
    story.gone("a", 1_500, 1_600)
    assert orphans(story) == []
    (late_ms,) = list_deletion_delays_ms(story.history)
    assert late_ms == 590, "the lease may have been granted just before its answer came"


@pytest.mark.parametrize("still_there", [True, False])
def test_i4_detects_late_or_missing_deletion(story: Story, still_there: bool) -> None:
    late_ms = 1_010 + LATENESS_MS_MAX + 1
    if still_there:
        story.left("a", late_ms)
    else:
        story.gone("a", late_ms - 10, late_ms)
    assert len(orphans(story)) == 1


def test_i4_acknowledged_release_ends_long_lease() -> None:
    story = Story()
    story.acquired("L", "a", 0, 10, ttl_ms=600_000)
    story.written("a", 20, "L")
    story.released("L", 100, 110)
    story.left("a", 111 + LATENESS_MS_MAX)
    assert len(orphans(story)) == 1


def test_i4_possibly_leased_object_is_no_orphan() -> None:
    story = Story()
    story.acquired("L", "a", 0, 10)
    story.written("a", 20, "L")
    story.attempt(Verb.ACQUIRE, 30, 40, Outcome.UNKNOWN, key="a", request="lost", ttl_ms=600_000)
    story.left("a", 60_000)
    assert orphans(story) == []


def test_i4_outages_do_not_count_as_lateness(story: Story) -> None:
    story.fault(500, 20_000, 22_000)
    story.gone("a", 23_000, 23_050)
    assert orphans(story) == []
    story.gone("a", 33_000, 33_050)
    assert len(orphans(story)) == 1
    assert list_deletion_delays_ms(story.history) == [], "what a fault delayed says nothing of a healthy cluster"


def test_i4_observer_stall_is_not_lateness(story: Story) -> None:
    story.stood_still(2_000, 50_000)
    story.gone("a", 51_000, 51_050)
    assert orphans(story) == []
    assert list_deletion_delays_ms(story.history) == []


def test_i4_outage_before_release_excuses_no_delay() -> None:
    story = Story()
    story.acquired("L", "a", 0, 10, ttl_ms=600_000)
    story.written("a", 20, "L")
    story.fault(1_000, 50_000, 60_000)
    story.released("L", 70_000, 70_010)
    story.left("a", 70_011 + LATENESS_MS_MAX)
    assert len(orphans(story)) == 1


def test_i4_outage_extends_earlier_leases() -> None:
    story = Story()
    story.acquired("L", "a", 0, 10, ttl_ms=5_000)
    story.written("a", 20, "L")
    story.acquired("M", "a", 30, 40, token=2, ttl_ms=600_000)
    story.fault(1_000, 20_000, 21_000)
    story.released("M", 21_500, 21_510)
    story.gone("a", 34_000, 34_050)
    assert orphans(story) == [], "L may have lived until 25,010"
    story.gone("a", 35_100, 35_150)
    assert len(orphans(story)) == 1


def test_i4_retried_acquire_excuses_no_delay() -> None:
    story = Story()
    story.attempt(Verb.ACQUIRE, 0, 5, Outcome.UNKNOWN, key="a", request="request of L", ttl_ms=600_000)
    story.acquired("L", "a", 6, 10, ttl_ms=600_000)
    story.written("a", 20, "L")
    story.released("L", 100, 110)
    story.left("a", 111 + LATENESS_MS_MAX)
    assert len(orphans(story)) == 1


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.UNKNOWN])
def test_i4_kept_resource_is_no_orphan(story: Story, outcome: Outcome) -> None:
    story.acquired("M", "b", 0, 10)
    story.kept("L", 100, 110, outcome)
    story.kept("M", 100, 110, Outcome.NOT_APPLIED)
    story.left("a", 100_000)
    assert orphans(story) == []
    assert find_kept_keys(story.history) == {"a"}


@pytest.mark.parametrize(("present_ms", "claim_token", "violations"), [(90, 2, 0), (110, 2, 1), (110, 1, 0)])
def test_i13_only_newer_object_may_outlast_cleanup(story, present_ms, claim_token, violations):
    story.cleaned("a", 100, token=claim_token)
    story.gone("a", present_ms, 150)
    assert len(list(check_cleaned_objects_are_gone(story.history))) == violations


def test_i13_detects_leftover_reported_as_cleaned(story):
    story.cleaned("a", 100, token=2)
    story.left("a", 300)
    assert [*check_cleaned_objects_are_gone(story.history)] == [
        "I13: a#1 still existed 200 ms after it was reported as cleaned"
    ]
