"""Declares the tables of the scenarios `block`, `scratch` and `upload`."""

from collections.abc import Callable
from dataclasses import replace

from garbagetruck.base.plurals import counted
from garbagetruck.cli.bench.blocks.workload import RATES_PER_S
from tools.measurements.commands import bench
from tools.measurements.figures import Figure, Plan, Rounds, Table

Line = tuple[str | Figure, ...]

IDLE, SLOW, FAST = RATES_PER_S
POSTGRES = "postgres-standbys"
SPREAD_CALLERS = 12
"""So many callers pick their nodes at random, so that about a third of them call the leader."""


def blocks(plan: Plan) -> Table:
    """Declare the table `blocks`: plain blocks and uploads, beside PostgreSQL."""
    rounds, slow_s, fast_s = plan.size((3, 8, 5), (1, 1, 1))

    def take(scenario: str, rates: tuple[int, ...], duration_s: int, rounds: int) -> Rounds:
        usual_s = 12 + 2 * len(rates) * (duration_s + 6)
        constants = {"blocks.workload.RATES_PER_S": rates}
        command = bench(scenario, usual_s, target="postgres", duration_s=duration_s, constants=constants)
        return plan.take(command, rounds)

    block = take("block", (IDLE, SLOW), slow_s, rounds)
    idle = block.where(asked_per_s=IDLE)
    return Table(
        f"The rival is PostgreSQL {idle.where(target=POSTGRES).text('version')}. Up to {SLOW} a second, they take"
        f" {counted(rounds, 'round')} of {slow_s} s in turns. At {FAST} a second, they take 1 round of {fast_s} s.",
        ("what", "GarbageTruck", "PostgreSQL with standbys", "against it"),
        [
            _compare("idle servers, in percent of a core", idle, Rounds.number, "server_cpu_percent"),
            *_slow_lines(block.where(asked_per_s=SLOW), "blocks"),
            *_fast_lines(take("block", (FAST,), fast_s, 1), "blocks"),
            *_slow_lines(take("upload", (SLOW,), slow_s, rounds), "uploads"),
            *_fast_lines(take("upload", (FAST,), fast_s, 1), "uploads"),
        ],
    )


def _compare(what: str, taken: Rounds, figure: Callable[[Rounds, str], Figure], name: str) -> Line:
    """Return a row with our figure, the rival's, and their ratio, which is taken within each round."""
    ours, theirs = (figure(taken.where(target=each), name) for each in ("self", POSTGRES))
    return what, ours, theirs, (ours / theirs).ranged


def _entries_line(taken: Rounds) -> Line:
    return "log entries for each", taken.where(target="self").number("entries_each"), "", ""


def _slow_lines(taken: Rounds, operations: str) -> list[Line]:
    return [
        _compare(f"**{SLOW} {operations} a second:** processor time for each", taken, Rounds.time, "cpu_ms_each"),
        _compare("of that, the callers'", taken, Rounds.time, "clients_cpu_ms_each"),
        _compare("the leader's", taken, Rounds.time, "leader_cpu_ms_each"),
        _compare("both followers'", taken, Rounds.time, "followers_cpu_ms_each"),
        _entries_line(taken),
        _compare("a caller's p50", taken, Rounds.time, "p50_ms"),
        _compare("a caller's p99", taken, Rounds.time, "p99_ms"),
        _compare("from the end of its grace until the file is gone, p99", taken, Rounds.time, "late_p99_ms"),
    ]


def _fast_lines(taken: Rounds, operations: str) -> list[Line]:
    """At a rate that is not kept, the time since an operation was due would only show the length of the run."""

    def reached(target: str) -> str:
        one = taken.where(target=target)
        return f"{one.number('rate_per_s')}{', not kept' if 'False' in one.text('rate_kept') else ''}"

    return [
        (f"**{FAST} {operations} a second:** the rate reached", reached("self"), reached(POSTGRES), ""),
        _compare("processor time for each", taken, Rounds.time, "cpu_ms_each"),
        _compare("of that, the leader's", taken, Rounds.time, "leader_cpu_ms_each"),
        _entries_line(taken),
        _compare("a caller's p50, without queueing", taken, Rounds.time, "unqueued_p50_ms"),
    ]


def scratch(plan: Plan) -> Table:
    """Declare the table `scratch`: blocks with `fallback=True` in both clients, beside PostgreSQL."""
    rounds, duration_s = plan.size((3, 5), (1, 1))
    taken = plan.take(bench("scratch", 12 + 6 * (duration_s + 5), target="postgres", duration_s=duration_s), rounds)

    def line(what: str, rate_per_s: int | None, figure: Callable[[Rounds, str], Figure], name: str) -> Line:
        python, node, rival = (
            figure(taken.where(target=each, asked_per_s=rate_per_s), name) for each in ("self", "self-node", POSTGRES)
        )
        return what, rival, python, (python / rival).ranged, node, (node / rival).ranged

    return Table(
        f"The rival is PostgreSQL {taken.where(target=POSTGRES, asked_per_s=FAST).text('version')}, in"
        f" {counted(rounds, 'round')} of {duration_s} s, in turns.",
        ("what", "PostgreSQL with standbys", "Python", "against it", "Node.js", "against it"),
        [
            line(f"**{FAST} blocks a second:** processor time for each", FAST, Rounds.time, "cpu_ms_each"),
            line("of that, the callers'", FAST, Rounds.time, "clients_cpu_ms_each"),
            line("a caller's p50", FAST, Rounds.time, "p50_ms"),
            line("**at full speed:** blocks a second", None, Rounds.number, "rate_per_s"),
            line("processor time for each", None, Rounds.time, "cpu_ms_each"),
        ],
    )


def spread(plan: Plan) -> Table:
    """Declare the table `spread`: blocks with and without `GARBAGETRUCK_PREFER_LEADER=0`."""
    rounds, duration_s = plan.size((5, 6), (1, 1))
    constants = {"blocks.workload.RATES_PER_S": (SLOW,), "blocks.callers.CALLERS": SPREAD_CALLERS}
    usual = bench("block", 25, duration_s=duration_s, constants=constants)
    anywhere = replace(usual, name="block on any node", variables={"GARBAGETRUCK_PREFER_LEADER": "0"})
    at_leader, at_any_node = plan.in_turns({"usual": usual, "anywhere": anywhere}, rounds).values()

    def line(what: str, name: str) -> Line:
        default, changed = at_leader.time(name), at_any_node.time(name)
        return what, default, changed, (changed / default).ranged

    return Table(
        f"Here {SPREAD_CALLERS} callers run {SLOW} blocks a second, in {counted(rounds, 'round')} of {duration_s} s.",
        ("what", "by default", "with `GARBAGETRUCK_PREFER_LEADER=0`", "against the default"),
        [
            line("the leader's processor time for each block", "leader_cpu_ms_each"),
            line("that of all nodes and callers", "cpu_ms_each"),
            line("a caller's p50", "p50_ms"),
        ],
    )
