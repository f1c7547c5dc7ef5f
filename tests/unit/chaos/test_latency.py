"""What a span of acquires took, and whether it is more than noise."""

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.checkers.latency import NOISE_MS, SAMPLES_MIN, Latency, measure_latency
from garbagetruck.chaos.history import Outcome, Verb
from tests.unit.chaos.telling import Story


def acquires(story: Story, from_ms: int, took_ms: int, count: int = 100) -> None:
    for number in range(count):
        story.attempt(Verb.ACQUIRE, from_ms + number, from_ms + number + took_ms, lease=f"l{from_ms}-{number}")


def span(story: Story, from_ms: int, to_ms: int) -> Latency:
    return measure_latency(story.history, from_ms * NS_PER_MS, to_ms * NS_PER_MS)


def test_quantiles_cover_only_acquires_in_span() -> None:
    story = Story()
    acquires(story, 0, 400)
    acquires(story, 1_000, 10, 98)
    acquires(story, 1_200, 70, 2)
    story.attempt(Verb.RENEW, 1_000, 1_900)
    story.attempt(Verb.ACQUIRE, 1_000, 1_900, Outcome.REFUSED)
    story.attempt(Verb.ACQUIRE, 1_990, 2_100)
    found = span(story, 1_000, 2_000)
    assert (found.samples, found.failed, found.p50_ms, found.p99_ms) == (100, 0, 10.0, 70.0)


def test_large_slowdown_exceeds_noise() -> None:
    story = Story()
    acquires(story, 0, 5)
    acquires(story, 1_000, 505)
    assert not span(story, 1_000, 2_000).is_within_noise_of(span(story, 0, 900))
    assert span(story, 0, 900).is_within_noise_of(span(story, 0, 900))


def test_p99_detects_few_slow_acquires() -> None:
    story = Story()
    acquires(story, 0, 5)
    acquires(story, 1_000, 5, 95)
    acquires(story, 1_000, 5 + 2 * round(NOISE_MS[99]), 5)
    assert not span(story, 1_000, 2_000).is_within_noise_of(span(story, 0, 900))


def test_failed_acquire_counts_with_its_latency() -> None:
    story = Story()
    acquires(story, 0, 5)
    acquires(story, 1_000, 5, 90)
    for number in range(10):
        story.attempt(Verb.ACQUIRE, 1_000 + number, 3_000 + number, Outcome.UNKNOWN)
    found = span(story, 1_000, 4_000)
    assert found.failed == 10
    assert not found.is_within_noise_of(span(story, 0, 900))


def test_slow_failing_or_sparse_span_is_not_calm() -> None:
    story = Story()
    acquires(story, 0, 5)
    acquires(story, 1_000, 1_500)
    acquires(story, 4_000, 5)
    story.attempt(Verb.ACQUIRE, 4_000, 4_900, Outcome.UNKNOWN)
    acquires(story, 6_000, 5, SAMPLES_MIN - 1)
    assert span(story, 0, 900).is_usable_baseline
    assert not any(span(story, begins, begins + 1_900).is_usable_baseline for begins in (1_000, 4_000, 6_000))


def test_too_few_samples_are_never_within_noise() -> None:
    story = Story()
    acquires(story, 0, 5, SAMPLES_MIN - 1)
    acquires(story, 1_000, 5)
    assert not span(story, 1_000, 2_000).is_within_noise_of(span(story, 0, 900))
    assert not span(story, 3_000, 4_000).is_within_noise_of(span(story, 1_000, 2_000))
