"""The cluster clock: available time, never faster than real time."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.replication.clock import LATE_STEPS, RECENT_PROBES, ClusterClock, NotLeadingError

STEP_MS = 250


class Monotonic:
    def __init__(self) -> None:
        self.now_ns = 5_000_000_000

    def __call__(self) -> int:
        return self.now_ns

    def advance_ms(self, ms: float) -> None:
        self.now_ns += int(ms * NS_PER_MS)


def make(drift_ppm: int = 0) -> tuple[ClusterClock, Monotonic]:
    monotonic = Monotonic()
    return ClusterClock(monotonic_ns=monotonic, step_ms=STEP_MS, drift_ppm=drift_ppm), monotonic


def test_starts_from_replicated_clock() -> None:
    clock, monotonic = make()
    clock.start_at(7_000)
    monotonic.advance_ms(40)
    assert clock.now_ms() == 7_040


def test_without_credit_the_clock_stops_after_one_step() -> None:
    clock, monotonic = make()
    clock.start_at(0)
    monotonic.advance_ms(STEP_MS - 1)
    assert not clock.is_waiting_for_probe()
    monotonic.advance_ms(10_000)
    assert clock.now_ms() == STEP_MS
    assert clock.is_waiting_for_probe()


def test_i7_long_pause_counts_as_one_step() -> None:
    clock, monotonic = make()
    clock.start_at(0)
    sent_ns = monotonic()
    monotonic.advance_ms(30_000)
    assert clock.record_probe(sent_ns)
    assert clock.now_ms() == STEP_MS


def test_i8_ack_before_pause_proves_no_leadership() -> None:
    clock, monotonic = make()
    clock.start_at(0)
    sent_ns = monotonic()
    monotonic.advance_ms(30_000)
    assert clock.record_probe(sent_ns)
    assert clock.time_since_last_probe_ms() == 30_000
    assert clock.record_probe(monotonic())
    assert clock.time_since_last_probe_ms() == 0


def test_probe_older_than_last_credit_is_ignored() -> None:
    clock, monotonic = make()
    clock.start_at(0)
    early_ns = monotonic()
    monotonic.advance_ms(100)
    assert clock.record_probe(monotonic())
    monotonic.advance_ms(10_000)
    assert not clock.record_probe(early_ns)
    assert clock.now_ms() == 100 + STEP_MS


def test_follows_real_time_minus_assumed_drift() -> None:
    clock, monotonic = make(drift_ppm=500)
    clock.start_at(0)
    for _ in range(100):
        sent_ns = monotonic()
        monotonic.advance_ms(100)
        clock.record_probe(sent_ns)
    assert clock.now_ms() == 9_995


def probe_steadily(clock, monotonic, *, took_ms, every_ms):
    """Answer probes for a minute, and return the clock's rate."""
    monotonic.advance_ms(took_ms)
    before_ms = clock.now_ms()
    for _ in range(60_000 // every_ms):
        monotonic.advance_ms(every_ms)
        clock.record_probe(monotonic() - took_ms * NS_PER_MS)
    return (clock.now_ms() - before_ms) / 60_000


def test_i12_clock_is_slow_while_renewals_queue_for_seconds():
    clock, monotonic = make()
    clock.start_at(0)
    assert probe_steadily(clock, monotonic, took_ms=3_000, every_ms=100) < 0.1


@pytest.mark.parametrize(("took_ms", "granted_ms"), [(1, 250), (125, 250), (150, 300), (900, 500), (3_000, 250)])
def test_i7_grant_is_two_round_trips_between_one_and_two_steps(took_ms, granted_ms):
    clock, monotonic = make()
    clock.start_at(0)
    probe_steadily(clock, monotonic, took_ms=took_ms, every_ms=took_ms)
    before_ms = clock.now_ms()
    monotonic.advance_ms(60_000)
    assert clock.now_ms() - before_ms == granted_ms


def test_i7_one_stall_does_not_widen_the_grant():
    clock, monotonic = make()
    clock.start_at(0)
    monotonic.advance_ms(900)
    for sent_ms_ago in range(900, 0, -100):
        assert clock.record_probe(monotonic() - sent_ms_ago * NS_PER_MS)
    monotonic.advance_ms(60_000)
    assert clock.now_ms() == 2 * STEP_MS


def test_a_clock_that_does_not_lead_raises() -> None:
    clock, monotonic = make()
    for read in (clock.now_ms, clock.is_waiting_for_probe, lambda: clock.record_probe(monotonic())):
        with pytest.raises(NotLeadingError):
            read()
    clock.start_at(0)
    clock.stop()
    clock.stop()
    with pytest.raises(NotLeadingError):
        clock.now_ms()


def test_new_leadership_starts_from_cluster_time() -> None:
    clock, monotonic = make()
    clock.start_at(0)
    monotonic.advance_ms(200)
    clock.stop()
    monotonic.advance_ms(60_000)
    clock.start_at(150)
    assert clock.now_ms() == 150


steps = st.lists(
    st.one_of(
        st.tuples(st.just("advance"), st.integers(0, 40_000_000_000)),
        st.tuples(st.just("probe"), st.just(0)),
        st.tuples(st.just("echo"), st.integers(0, 5)),
    ),
    max_size=60,
)


@given(steps, st.integers(0, 1_000), st.floats(-1.0, 1.0))
def test_i7_never_runs_faster_than_real_time(script: list[tuple[str, int]], drift_ppm: int, oscillator: float) -> None:
    """The oscillator is off by up to the drift assumed, either way; each probe may come back late or never."""
    clock, monotonic = make(drift_ppm)
    rate_ppm = 1_000_000 + int(oscillator * drift_ppm)
    real_ns = 0
    clock.start_at(1_000)
    probes: list[int] = []
    reads: list[tuple[int, int]] = []
    for what, value in script:
        if what == "advance":
            real_ns += value
            monotonic.now_ns += value * rate_ppm // 1_000_000
        elif what == "probe":
            probes.append(monotonic())
        elif probes:
            clock.record_probe(probes[value % len(probes)])
        reads.append((real_ns, clock.now_ms()))
    for earlier, later in itertools.pairwise(reads):
        assert later[1] >= earlier[1], "it never goes back"
    for index, (at_ns, clock_ms) in enumerate(reads):
        for before_ns, before_ms in reads[:index]:
            assert (clock_ms - before_ms) * NS_PER_MS < (at_ns - before_ns) + NS_PER_MS


@given(st.lists(st.tuples(st.integers(0, 3_000), st.booleans()), max_size=50))
def test_i7_advances_at_most_one_step_per_credit(script: list[tuple[int, bool]]) -> None:
    """Or two, if all of the latest probes were slow."""
    clock, monotonic = make()
    clock.start_at(0)
    credited_ms = slow = 0
    for advance_ms, echo in script:
        sent_ns = monotonic()
        monotonic.advance_ms(advance_ms)
        assert clock.now_ms() <= credited_ms + STEP_MS * (1 if slow < RECENT_PROBES else 2)
        if echo:
            slow = slow + 1 if STEP_MS / 2 < advance_ms <= LATE_STEPS * STEP_MS else 0
            clock.record_probe(sent_ns)
            credited_ms = clock.now_ms()
