"""Declares the tables of the scenarios `block`, `scratch` and `upload`, beside PostgreSQL and the last release."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from garbagetruck.base.plurals import counted
from garbagetruck.cli.bench.blocks.workload import RATES_PER_S
from tools.measurements.commands import RELEASE, RELEASE_COMMIT, bench
from tools.measurements.figures import Figure, Plan, Rounds, Table

Line = tuple[str | Figure, ...]

IDLE, SLOW, FAST = RATES_PER_S
POSTGRES = "postgres-standbys"
SPREAD_CALLERS = 12
"""So many callers pick their nodes at random, so that about a third of them call the leader."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The rounds of one scenario. Each ratio is taken within a round."""

    beside_postgres: Rounds
    beside_release: Rounds

    def at(self, rate_per_s: int) -> Comparison:
        return Comparison(*(each.where(asked_per_s=rate_per_s) for each in (self.beside_postgres, self.beside_release)))

    @property
    def ours(self) -> Rounds:
        rounds = [*self.beside_postgres.rounds, *self.beside_release.rounds]
        return Rounds(self.beside_release.name, rounds).where(target="self")

    def line(self, what: str, figure: Callable[[Rounds, str], Figure], name: str, *, has_postgres: bool = True) -> Line:
        def beside(taken: Rounds, target: str) -> Line:
            ours, theirs = (figure(taken.where(target=each), name) for each in ("self", target))
            return theirs, (ours / theirs).ranged

        postgres = beside(self.beside_postgres, POSTGRES) if has_postgres else ("", "")
        return what, figure(self.ours, name), *postgres, *beside(self.beside_release, RELEASE)

    def rate_line(self, what: str) -> Line:
        def reached(taken: Rounds) -> str:
            return f"{taken.number('rate_per_s')}{', not kept' if 'False' in taken.text('rate_kept') else ''}"

        postgres, release = self.beside_postgres.where(target=POSTGRES), self.beside_release.where(target=RELEASE)
        return what, reached(self.ours), reached(postgres), "", reached(release), ""


def blocks(plan: Plan) -> Table:
    rounds, slow_s, fast_s = plan.size((5, 8, 5), (1, 1, 1))

    def take(scenario: str, rates: tuple[int, ...], duration_s: int, rounds_beside_release: int) -> Comparison:
        usual_s = 12 + 2 * len(rates) * (duration_s + 6)
        constants = {"blocks.workload.RATES_PER_S": rates}
        postgres, release = (
            bench(scenario, usual_s, target=each, duration_s=duration_s, constants=constants)
            for each in ("postgres", RELEASE)
        )
        return Comparison(plan.take(postgres), plan.take(release, rounds_beside_release))

    block = take("block", (IDLE, SLOW), slow_s, rounds)
    upload = take("upload", (SLOW,), slow_s, rounds)
    idle = block.at(IDLE)
    return Table(
        f"The rival is PostgreSQL {idle.beside_postgres.where(target=POSTGRES).text('version')}, and the release is"
        f" {idle.beside_release.where(target=RELEASE).text('version')} ({RELEASE_COMMIT}). Up to {SLOW} a second, a"
        f" round lasts {slow_s} s, and there is 1 round in turns with PostgreSQL and {counted(rounds, 'round')} in turns"
        f" with the release. At {FAST} a second, each has 1 round of {fast_s} s.",
        ("what", "GarbageTruck", "PostgreSQL with standbys", "against it", "the release", "against it"),
        [
            idle.line("idle servers, in percent of a core", Rounds.number, "server_cpu_percent"),
            *_slow_lines(block.at(SLOW), "blocks"),
            *_fast_lines(take("block", (FAST,), fast_s, 1), "blocks"),
            *_slow_lines(upload, "uploads"),
            *_fast_lines(take("upload", (FAST,), fast_s, 1), "uploads"),
        ],
    )


def _slow_lines(taken: Comparison, operations: str) -> list[Line]:
    return [
        taken.line(f"**{SLOW} {operations} a second:** processor time for each", Rounds.time, "cpu_ms_each"),
        taken.line("of that, the callers'", Rounds.time, "clients_cpu_ms_each"),
        taken.line("the leader's", Rounds.time, "leader_cpu_ms_each"),
        taken.line("both followers'", Rounds.time, "followers_cpu_ms_each"),
        taken.line("log entries for each", Rounds.number, "entries_each", has_postgres=False),
        taken.line("a caller's p50", Rounds.time, "p50_ms"),
        taken.line("a caller's p99", Rounds.time, "p99_ms"),
        taken.line("from the end of its grace until the file is gone, p99", Rounds.time, "late_p99_ms"),
    ]


def _fast_lines(taken: Comparison, operations: str) -> list[Line]:
    """At a rate that is not kept, the time since an operation was due would only show the length of the run."""
    return [
        taken.rate_line(f"**{FAST} {operations} a second:** the rate reached"),
        taken.line("processor time for each", Rounds.time, "cpu_ms_each"),
        taken.line("of that, the leader's", Rounds.time, "leader_cpu_ms_each"),
        taken.line("log entries for each", Rounds.number, "entries_each", has_postgres=False),
        taken.line("a caller's p50, without queueing", Rounds.time, "unqueued_p50_ms"),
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
