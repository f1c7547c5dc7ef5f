"""Runs every checker on the history of a run, and decides the run's verdict.

If a fault had no effect, or the clients did nothing, the run is undecided and does not count as passed.
"""

from collections.abc import Callable, Iterable, Sequence

from garbagetruck.chaos.checkers import leases, linearizability, nodes, objects
from garbagetruck.chaos.history import Attempt, Disturbance, Finding, Gone, History, Verb
from garbagetruck.chaos.simulator.result import RunOutcome

VIOLATIONS_MAX = 50
"""The maximum number of violations that are reported for one run."""

CHECKERS: Sequence[Callable[[History], Iterable[str]]] = (
    objects.check_nothing_in_use_is_deleted,
    leases.check_no_lease_is_lost,
    nodes.check_digests_match,
    nodes.check_one_leader_per_term,
    nodes.check_cluster_time_is_not_fast,
    objects.check_orphans_are_deleted_in_time,
    objects.check_cleaned_objects_are_gone,
    leases.check_tokens_increase,
    leases.check_retries_are_idempotent,
    leases.check_no_lease_ends_early,
    linearizability.check_linearizable,
    nodes.check_isolated_nodes_serve_nothing,
    nodes.check_usage_is_bounded,
)


def find_violations(history: History) -> list[str]:
    """Return the scenario's failed checks and the checkers' violations, up to `VIOLATIONS_MAX` in total."""
    failed_checks = [each for each in history.records_of(Finding) if not each.holds and not each.stalled_ms]
    found = [f"check failed: {each.what}" for each in failed_checks]
    for check in CHECKERS:
        found.extend(check(history))
    return found[:VIOLATIONS_MAX]


def find_undecided_reasons(history: History) -> list[str]:
    """Return the reasons why the run tested too little to pass, such as a fault that had no effect."""
    faults = list(history.records_of(Disturbance))
    doubts = [f"{each.fault} had no visible effect" for each in faults if not each.proof]
    doubts.extend(
        f"the host stalled for {each.stalled_ms} ms, which may be why this check failed: {each.what}"
        for each in history.records_of(Finding)
        if each.stalled_ms and not each.holds
    )
    if not faults:
        doubts.append("there was no fault")
    if not any(each.ok and each.verb is Verb.ACQUIRE for each in history.records_of(Attempt)):
        doubts.append("no lease was acquired")
    if not any(True for _ in history.records_of(Gone)):
        doubts.append("nothing was deleted")
    if not nodes.count_compared_indexes(history):
        doubts.append("no two nodes were seen at the same index, so their states could not be compared")
    doubts.extend(linearizability.find_undecided_resources(history))
    return doubts


def decide_verdict(violations: list[str], doubts: list[str]) -> RunOutcome:
    if violations:
        return RunOutcome.VIOLATED
    return RunOutcome.UNDECIDED if doubts else RunOutcome.PASSED
