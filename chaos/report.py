"""The report of a run, as JSON or as a readable timeline."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.checkers.linearizability import count_reads_with_several_leases
from garbagetruck.chaos.checkers.nodes import count_compared_indexes
from garbagetruck.chaos.checkers.objects import list_deletion_delays_ms
from garbagetruck.chaos.history import (
    Attempt,
    Disturbance,
    Finding,
    Gone,
    History,
    Standstill,
    StatusSample,
    UsageSample,
    Verb,
)
from garbagetruck.chaos.simulator.result import RunOutcome


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The result of one run of a scenario."""

    scenario: str
    seed: int
    verdict: RunOutcome
    violations: tuple[str, ...] = ()
    doubts: tuple[str, ...]
    """The reasons why the run tested too little to pass, such as a fault that had no effect."""
    repeat: str
    """The command that repeats this run."""
    seconds: float = 0.0
    counts: dict[str, Any] = field(default_factory=dict)
    timeline: tuple[str, ...] = ()

    def to_json_fields(self) -> dict[str, Any]:
        """Return the report as a dictionary, for `-o json` and report.json."""
        return {
            "scenario": self.scenario,
            "seed": self.seed,
            "verdict": self.verdict.value,
            "violations": list(self.violations),
            "doubts": list(self.doubts),
            "repeat": self.repeat,
            "seconds": round(self.seconds, 1),
            **self.counts,
            "timeline": list(self.timeline),
        }

    def format_lines(self) -> list[str]:
        """Return the report as lines of text for the terminal."""
        shown = ", ".join(f"{name} {value}" for name, value in self.counts.items() if not isinstance(value, dict))
        lines = [
            f"{self.scenario}: {self.verdict.value} in {self.seconds:.0f} s, seed {self.seed}",
            f"  {shown}",
            *(f"  {line}" for line in self.timeline),
            *(f"  VIOLATION {each}" for each in self.violations),
        ]
        if self.verdict is RunOutcome.UNDECIDED:
            lines.extend(f"  undecided: {each}" for each in self.doubts)
        if self.verdict is not RunOutcome.PASSED:
            lines.append(f"  repeat it: {self.repeat}")
        return lines


def build_undecided_report(scenario: str, seed: int, why: str, repeat: str) -> Report:
    """Return the report for a run that ended before its first fault, and so has neither passed nor failed."""
    return Report(scenario=scenario, seed=seed, verdict=RunOutcome.UNDECIDED, doubts=(why,), repeat=repeat)


def compute_statistics(history: History) -> dict[str, Any]:
    """Return the statistics of a run: how much work it did, and the worst delays and resource usage that it saw."""
    attempts = list(history.records_of(Attempt))
    late = list_deletion_delays_ms(history)
    samples = list(history.records_of(StatusSample))
    usages = list(history.records_of(UsageSample))
    p99_index = min(len(late) - 1, len(late) * 99 // 100)
    return {
        **history.figures,
        "acquired": len({each.lease_id for each in attempts if each.ok and each.verb is Verb.ACQUIRE}),
        "calls": len(attempts),
        "outcomes": dict(sorted(Counter(each.outcome.value for each in attempts).items())),
        "refusals": dict(sorted(Counter(each.reason for each in attempts if each.outcome == "refused").items())),
        "deleted": sum(1 for _ in history.records_of(Gone)),
        "late_ms_p99": round(late[p99_index]) if late else None,
        "late_counted": len(late),
        "faults": sum(1 for _ in history.records_of(Disturbance)),
        "recovery_ms_max": max(
            ((each.recovered_ns - each.healed_ns) // NS_PER_MS for each in history.records_of(Disturbance)),
            default=None,
        ),
        "stood_still_ms": sum((each.ended_ns - each.began_ns) // NS_PER_MS for each in history.records_of(Standstill)),
        "terms": len({each.term for each in samples}),
        "shared_looks": count_reads_with_several_leases(history),
        "indexes_compared": count_compared_indexes(history),
        "checks_of_its_own": sum(1 for _ in history.records_of(Finding)),
        "resident_mb_max": max((each.resident_bytes for each in usages), default=0) >> 20,
        "data_mb_max": max((each.journal_bytes for each in usages), default=0) >> 20,
        "descriptors_max": max((each.descriptors for each in usages), default=0),
    }


def format_timeline(history: History, began_ns: int) -> tuple[str, ...]:
    """Return one line of text for each leader change, fault, stall and check of the run, in order of time."""
    lines: list[tuple[int, str]] = []
    leading = ("", 0)
    for sample in history.records_of(StatusSample):
        if sample.role == "leader" and (sample.node, sample.term) != leading:
            leading = (sample.node, sample.term)
            lines.append((sample.at_ns, f"{sample.node} leads in term {sample.term}"))
    for fault in history.records_of(Disturbance):
        lines.append((fault.began_ns, f"fault: {fault.fault}"))
        healed = f"healed: {fault.fault} ({fault.proof or 'no effect was observed'})"
        recovered_s = (fault.recovered_ns - fault.healed_ns) / NS_PER_S
        lines.append((fault.healed_ns, f"{healed}; the cluster recovered after {recovered_s:.1f} s"))
    for stall in history.records_of(Standstill):
        stalled_s = (stall.ended_ns - stall.began_ns) / NS_PER_S
        lines.append((stall.began_ns, f"this process stalled for {stalled_s:.1f} s, and observed nothing meanwhile"))
    for finding in history.records_of(Finding):
        result = "holds" if finding.holds else "DOES NOT HOLD"
        lines.append((finding.at_ns, f"{result}: {finding.what.splitlines()[0]}"))
    return tuple(f"{(at_ns - began_ns) / NS_PER_S:7.1f} s  {line}" for at_ns, line in sorted(lines))
