"""Declares the table `blocks`: the scenarios `block` and `upload`, beside PostgreSQL and beside the last release."""

from collections.abc import Callable
from dataclasses import dataclass

from garbagetruck.base.plurals import counted
from garbagetruck.cli.bench.blocks.workload import RATES_PER_S
from tools.measurements.commands import RELEASE, RELEASE_COMMIT, bench
from tools.measurements.figures import Figure, Plan, Rounds, Table

Line = tuple[str | Figure, ...]

IDLE, SLOW, FAST = RATES_PER_S
POSTGRES = "postgres-standbys"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The rounds of one scenario. Each ratio is taken within a round."""

    beside_postgres: Rounds
    beside_release: Rounds

    def at(self, rate_per_s: int) -> "Comparison":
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
    rounds, duration_s = plan.size((2, 4), (1, 1))

    def take(scenario: str, usual_s: float, *rates: int) -> Comparison:
        constants = {"blocks.workload.RATES_PER_S": rates}
        postgres, release = (
            bench(scenario, usual_s, target=each, duration_s=duration_s, constants=constants)
            for each in ("postgres", RELEASE)
        )
        return Comparison(plan.take(postgres), plan.take(release, rounds))

    block, upload = take("block", 58, IDLE, SLOW, FAST), take("upload", 50, SLOW, FAST)
    idle = block.at(IDLE)
    return Table(
        f"Each rate is measured for {duration_s} s. `block` and `upload` take 1 round in turns with PostgreSQL"
        f" {idle.beside_postgres.where(target=POSTGRES).text('version')}, and {counted(rounds, 'round')} in turns with"
        f" the release {idle.beside_release.where(target=RELEASE).text('version')} ({RELEASE_COMMIT}).",
        ("what", "GarbageTruck", "PostgreSQL with standbys", "against it", "the release", "against it"),
        [
            idle.line("idle servers, in percent of a core", Rounds.number, "server_cpu_percent"),
            *_lines(block.at(SLOW), f"**{SLOW} blocks a second:** the rate reached"),
            *_lines(block.at(FAST), f"**{FAST} blocks a second:** the rate reached", may_queue=True),
            *_lines(upload.at(SLOW), f"**{SLOW} uploads a second:** the rate reached"),
            *_lines(upload.at(FAST), f"**{FAST} uploads a second:** the rate reached", may_queue=True),
        ],
    )


def _lines(taken: Comparison, heading: str, *, may_queue: bool = False) -> list[Line]:
    """At a rate that is not kept, the time since an operation was due would only show the length of the run."""
    prefix, remark = ("unqueued_", ", without queueing") if may_queue else ("", "")
    return [
        taken.rate_line(heading),
        taken.line("processor time for each", Rounds.time, "cpu_ms_each"),
        taken.line("of that, the callers'", Rounds.time, "clients_cpu_ms_each"),
        taken.line("the leader's", Rounds.time, "leader_cpu_ms_each"),
        taken.line("both followers'", Rounds.time, "followers_cpu_ms_each"),
        taken.line("log entries for each", Rounds.number, "entries_each", has_postgres=False),
        taken.line(f"a caller's p50{remark}", Rounds.time, f"{prefix}p50_ms"),
        taken.line(f"a caller's p99{remark}", Rounds.time, f"{prefix}p99_ms"),
        taken.line("the file is gone after its grace, p50", Rounds.time, "late_p50_ms"),
        taken.line("the same, p99", Rounds.time, "late_p99_ms"),
    ]
