"""The kinds of commands that measure: how each is started, and how its output becomes rows of figures.

A reader returns only rows that may stand on the page, and raises `Unusable` for all others.
"""

import json
import re
import shlex
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from garbagetruck.cli.exits import Exit

Row = dict[str, Any]

GARBAGETRUCK = ("-c", "from garbagetruck.cli.main import main; main()")
FREE_BASE_PORT = "FREE_BASE_PORT"
"""An argument that is replaced when the command starts."""
VERSIONS = {
    "etcd_version": r"measuring etcd ([\d.]+)",
    "postgres_version": r"measuring PostgreSQL ([\d.]+)",
}
"""How the bench's notes name the programs that really ran."""


class Unusable(Exception):
    """A command gave no figures that may stand on the page."""


class Disturbed(Unusable):
    """A stall of the machine may be the cause, so the command gets another try."""


@dataclass(frozen=True, slots=True)
class Ended:
    code: int
    output: str
    notes: str
    """The standard error."""


@dataclass(frozen=True, slots=True)
class Command:
    """One process, which runs in the root of the checkout."""

    name: str
    arguments: tuple[str, ...]
    """Those of its Python."""
    read: Callable[[Ended], list[Row]]
    usual_s: float
    """About how long it takes on two cores. The forecast and its time limit follow from that."""
    needs: tuple[str, ...] = ()
    """Names that `needs.missing` knows."""
    variables: Mapping[str, str] = field(default_factory=dict)
    python: str = sys.executable
    round: int = 1

    @property
    def line(self) -> str:
        """The command for a shell."""
        return shlex.join([*map("=".join, self.variables.items()), self.python, *self.arguments])


# -- garbagetruck bench ------------------------------------------------------------------------------------------------


def bench(
    scenario: str,
    usual_s: float,
    *,
    target: str = "self",
    rounds: int = 1,
    operations: int | None = None,
    duration_s: float | None = None,
    constants: Mapping[str, object] | None = None,
    needs: tuple[str, ...] = (),
) -> Command:
    """A scenario, whose rows are the medians of its `rounds`. `constants` are those of the bench's modules."""
    flags = ["--scenario", scenario, "--target", target, "--rounds", str(rounds), "-o", "json"]
    flags += [] if operations is None else ["--operations", str(operations)]
    flags += [] if duration_s is None else ["--duration", f"{round(1_000 * duration_s)}ms"]
    tuned = [f"{name}={json.dumps(value)}" for name, value in (constants or {}).items()]
    name = scenario if target == "self" else f"{scenario} beside {target}"
    if target in {"etcd", "postgres"}:
        needs += (target,)
    return Command(
        name,
        (*(("-m", "tools.measurements.tuned_bench", *tuned) if tuned else GARBAGETRUCK), "bench", *flags),
        read_bench,
        usual_s,
        needs=needs,
    )


def read_bench(ended: Ended) -> list[Row]:
    _require_success(ended, Disturbed if ended.code == Exit.UNREACHABLE else Unusable)
    if warning := re.search(r"Warning: (.*discard these figures)", ended.notes):
        raise Disturbed(warning[1])
    rows: list[Row] = json.loads(ended.output)
    for row in rows:
        errors = row["errors"] + row.get("renewal_errors", 0)
        if errors and row["scenario"] != "failover":  # there they count the calls that were made without a leader
            raise Disturbed(f"{errors} calls failed")
        if row.get("leader_changed"):
            raise Disturbed("the leader changed")
    versions = {name: found[1] for name, pattern in VERSIONS.items() if (found := re.search(pattern, ended.notes))}
    return [*rows, versions]


# -- garbagetruck chaos ------------------------------------------------------------------------------------------------


def chaos(scenario: str, usual_s: float, *, size: int, duration_s: int, needs: tuple[str, ...] = ()) -> Command:
    flags = ("--size", str(size), "--duration", f"{duration_s}s", "--seed", "1", "-o", "json")
    return Command(scenario, (*GARBAGETRUCK, "chaos", "run", scenario, *flags), read_chaos, usual_s, needs)


def read_chaos(ended: Ended) -> list[Row]:
    """A violation is final, as in `make chaos`."""
    if not ended.output:
        _require_success(ended, Unusable)
    (report,) = json.loads(ended.output)
    if report["violations"]:
        raise Unusable(f"a violation: {report['violations'][0]}")
    if ended.code:
        raise Disturbed(f"undecided: {'; '.join(report['doubts'])}")
    # Only the timeline says when full nodes began to refuse.
    if granted := re.search(r"(\d+) leases were granted;.*MEMORY_LOW", "\n".join(report["timeline"])):
        report["refused_after"] = int(granted[1])
    return [report]


# -- Scripts, tests and the example ------------------------------------------------------------------------------------


def script(path: str, usual_s: float, *arguments: object, needs: tuple[str, ...] = ()) -> Command:
    return Command(path, (path, *map(str, arguments)), read_figures, usual_s, needs)


def long_test(path: str, usual_s: float, *, needs: tuple[str, ...] = (), **variables: int) -> Command:
    """The one long test of a file, which calls `print_figures`."""
    arguments = ("-m", "pytest", "--quiet", "-s", "-m", "long", path)
    return Command(path, arguments, read_figures, usual_s, needs, {name: str(n) for name, n in variables.items()})


def read_figures(ended: Ended) -> list[Row]:
    _require_success(ended, Unusable)
    lines = [each for each in ended.output.splitlines() if each.startswith('{"figures":')]
    if len(lines) != 1:
        raise Unusable(f"it printed {len(lines)} lines of figures instead of one")
    rows: list[Row] = json.loads(lines[0])["figures"]
    return rows


def disaster(usual_s: float, *, rate_per_s: int, load_s: int) -> Command:
    flags = ("--rate", str(rate_per_s), "--seconds", str(load_s), "--base-port", FREE_BASE_PORT)
    return Command("examples.disaster", ("-m", "examples.disaster", *flags), read_disaster, usual_s, ("postgres",))


def read_disaster(ended: Ended) -> list[Row]:
    _require_success(ended, Unusable)
    return [json.loads(ended.output)]


def _require_success(ended: Ended, failure: type[Unusable]) -> None:
    if ended.code:
        last_line = (ended.notes.strip() or ended.output.strip()).rpartition("\n")[2]
        raise failure(f"exit code {ended.code}: {last_line}")
