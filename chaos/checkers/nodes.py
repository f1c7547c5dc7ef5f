"""Checks of the nodes' behaviour in a recorded history.

All nodes have the same state (I3), cluster time never runs fast (I7), a node without a majority acknowledges nothing
(I8), and the use of memory, descriptors, threads and disk stays bounded.
"""

from collections import defaultdict
from collections.abc import Iterator

from garbagetruck.chaos.history import Attempt, Disturbance, History, StatusSample, UsageSample, Verb
from garbagetruck.chaos.model import NS_PER_MS

STEP_DOWN_MS_MAX = 3_000
"""How long a leader may still acknowledge calls after it has lost its majority.

This is one election timeout, plus slack for busy machines.
"""
LAG_MS_MAX = 2_000
"""How out of date the cluster time in a leader's status may be.

A leader that is about to step down may report the time of its last clock tick instead of the current time.
"""
GROWTH_MAX = {"resident_bytes": 1.5, "descriptors": 1.5, "threads": 1.5, "journal_bytes": 2.0}
"""The factor by which a node's usage of memory, descriptors, threads or disk may grow during a run.

The last quarter of the samples is compared with the second quarter.
"""
SLACK = {"resident_bytes": 32 << 20, "descriptors": 32, "threads": 8, "journal_bytes": 16 << 20}
"""The growth in memory, descriptors, threads or disk usage that is always tolerated, even beyond `GROWTH_MAX`."""
SAMPLES_MIN = 40
"""The fewest usage samples that a process or node needs for its growth to be checked."""


def check_digests_match(history: History) -> Iterator[str]:
    """Report nodes whose state digests differ at the same applied index (I3)."""
    first: dict[int, StatusSample] = {}
    for sample in history.records_of(StatusSample):
        if not sample.digest:
            continue
        other = first.setdefault(sample.applied_index, sample)
        if other.digest != sample.digest:
            yield f"I3: at index {sample.applied_index}, {sample.node} and {other.node} have different digests"


def check_one_leader_per_term(history: History) -> Iterator[str]:
    """Report each term in which two nodes claimed to be the leader (I3)."""
    leaders: dict[int, str] = {}
    for sample in history.records_of(StatusSample):
        if sample.role == "leader" and leaders.setdefault(sample.term, sample.node) != sample.node:
            yield f"I3: {leaders[sample.term]} and {sample.node} both led in term {sample.term}"


def check_cluster_time_is_not_fast(history: History) -> Iterator[str]:
    """Report if cluster time ran faster than the observer's clock, within a term or between terms (I7)."""
    # A node reads its clock at some moment between our request and its response. Each sample therefore gives an upper
    # and a lower bound for the lead, which is how far cluster time is ahead of our clock.
    lead_ms_max: dict[int, float] = {}
    lead_ms_min: dict[int, float] = {}
    for sample in history.records_of(StatusSample):
        if sample.role != "leader":
            continue
        at_most = sample.clock_ms - sample.asked_ns / NS_PER_MS
        at_least = sample.clock_ms - sample.at_ns / NS_PER_MS
        earlier = [lead_ms for term, lead_ms in lead_ms_max.items() if term < sample.term]
        bound = lead_ms_min.get(sample.term, max(earlier, default=None))
        if bound is not None and at_least > bound + LAG_MS_MAX:
            gained_ms = at_least - bound
            yield f"I7: cluster time gained {gained_ms:.0f} ms, as reported by {sample.node} in term {sample.term}"
        lead_ms_max[sample.term] = max(at_most, lead_ms_max.get(sample.term, at_most))
        lead_ms_min[sample.term] = min(at_most, lead_ms_min.get(sample.term, at_most))


def check_isolated_nodes_serve_nothing(history: History) -> Iterator[str]:
    """Report each call that a node served at least `STEP_DOWN_MS_MAX` after it was cut off from a majority (I8)."""
    for fault in history.records_of(Disturbance):
        if not fault.cut_off:
            continue
        since_ns = fault.began_ns + STEP_DOWN_MS_MAX * NS_PER_MS
        for attempt in history.records_of(Attempt):
            if attempt.node not in fault.cut_off or not attempt.ok:
                continue
            if attempt.sent_ns >= since_ns and attempt.ended_ns <= fault.healed_ns:
                what = "answered a read" if attempt.verb in {Verb.READ, Verb.LOOK} else f"acknowledged {attempt.verb}"
                after_ms = (attempt.sent_ns - fault.began_ns) / NS_PER_MS
                yield f"I8: {attempt.node} {what} {after_ms:.0f} ms after it was cut off from every majority"


def check_usage_is_bounded(history: History) -> Iterator[str]:
    """Report steady growth of a process's memory, descriptors or threads, or of a node's data folder.

    If `history.grows` is set, only the threads are checked.
    """
    samples: dict[tuple[str, str], list[int]] = defaultdict(list)
    for usage in history.records_of(UsageSample):
        for name in GROWTH_MAX:
            whose = usage.node if name == "journal_bytes" else f"{usage.node} (pid {usage.pid})"
            samples[name, whose].append(getattr(usage, name))
    for (name, whose), values in samples.items():
        if len(values) < SAMPLES_MIN or (history.grows and name != "threads"):
            continue
        quarter = len(values) // 4
        early = max(values[quarter : 2 * quarter])
        late = max(values[-quarter:])
        if late > early * GROWTH_MAX[name] and late - early > SLACK[name]:
            yield f"{name} of {whose} grew from {early} to {late}"


def count_compared_indexes(history: History) -> int:
    """Count the log indexes at which several nodes were sampled, so that their state hashes could be compared."""
    nodes: dict[int, set[str]] = defaultdict(set)
    for sample in history.records_of(StatusSample):
        nodes[sample.applied_index].add(sample.node)
    return sum(len(each) > 1 for each in nodes.values())
