"""`garbagetruck bench`: lists the scenarios, runs the chosen ones in turn, and prints their figures.

Each scenario gets a fresh cluster, so that its figures do not depend on earlier scenarios.
"""

import contextlib
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from enum import StrEnum
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import grpc.aio
import typer
import uvloop  # as on the nodes: a slower loop in the client would count as latency of the cluster

from garbagetruck import __version__
from garbagetruck.cli.arguments.flags import examples_text, positive_duration_ms
from garbagetruck.cli.bench import etcd
from garbagetruck.cli.bench.load import BenchError, Row, Run, median_row
from garbagetruck.cli.bench.scenarios import SCENARIOS
from garbagetruck.cli.bench.subject import Throwaway, connect
from garbagetruck.cli.exits import Exit, interrupted_by_termination
from garbagetruck.cli.output.render import fail, note, say
from garbagetruck.client.connection.endpoints import addresses_of
from garbagetruck.cluster.local.ports import NoFreePorts

DURATION_S_DEFAULT = 5.0
ROUNDS_MAX = 99
ROUNDS_IN_TURNS = 3
CHART = "growth.png"
OPERATIONS_MAX = 1_000_000_000
TARGETS = ("self", "etcd", "postgres", "closed")
"""Any other target is the path of another version."""


class Shape(StrEnum):
    """Output format."""

    TABLE = "table"
    JSON = "json"


app = typer.Typer()


@app.command(
    "bench",
    epilog=examples_text(
        [
            "garbagetruck bench",
            "garbagetruck bench --scenario acquire --scenario renew-batch --duration 10s -o json",
            "garbagetruck bench --scenario lifecycle --target postgres",
            "garbagetruck bench --scenario acquire --endpoints 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103",
        ]
    ),
)
def bench(
    *,
    scenario: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help=f"One of {', '.join(SCENARIOS)}; may be repeated. Default: the first ten."),
    ] = None,
    target: Annotated[
        str,
        typer.Option(
            help="self; or in turns with it etcd (from the PATH), postgres (a table and a reaper, for lifecycle), closed"
            " (TLS and enforced grants), or the path of another version: its Python, or a checkout with a .venv."
        ),
    ] = "self",
    rounds: Annotated[
        int | None,
        typer.Option(min=1, max=ROUNDS_MAX, help="Repeat, and show medians and spread. Default: 1; 3 in turns."),
    ] = None,
    growth: Annotated[
        bool, typer.Option("--growth", help=f"Run the scenario growth, and draw it into {CHART}.")
    ] = False,
    operations: Annotated[
        int | None, typer.Option(min=1, max=OPERATIONS_MAX, help="Operations for each row, instead of a duration.")
    ] = None,
    duration: Annotated[
        int | None,
        typer.Option(
            "--duration",
            parser=positive_duration_ms,
            metavar="DURATION",
            help=f"How long each row is measured. Default: {DURATION_S_DEFAULT:g}s.",
        ),
    ] = None,
    endpoints: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT,...", help="Measure this cluster instead of a throw-away one. Name every node."
        ),
    ] = None,
    output: Annotated[Shape, typer.Option("--output", "-o", help="Output format. A table is Markdown.")] = Shape.TABLE,
) -> None:
    """Measure a cluster. By default it starts one of three nodes for each scenario, which is gone afterwards.

    Progress and the machine's load go to standard error. `garbagetruck docs measurements` explains the figures.
    """
    names = choose([*(scenario or []), *(["growth"] if growth else [])], target, endpoints)
    if growth and find_spec("matplotlib") is None:
        raise typer.BadParameter("--growth draws with matplotlib; run `pip install matplotlib`")
    if operations is not None and duration is not None:
        raise typer.BadParameter("give --operations or --duration, not both")
    duration_s = DURATION_S_DEFAULT if duration is None else duration / 1_000
    rows = _run_all([Run(name, target, operations, duration_s) for name in names], endpoints, rounds, output)
    if growth:
        draw_growth(rows, Path(CHART))


def _run_all(runs: Sequence[Run], endpoints: str | None, rounds: int | None, output: Shape) -> list[Row]:
    rows: list[Row] = []
    try:
        with interrupted_by_termination():
            note(*conditions("at the beginning"))
            for run in runs:
                rows += _in_turns(run, endpoints, rounds)
            note(load_average("at the end"))
    except (BenchError, NoFreePorts) as error:
        note(*f"Error: {error}".splitlines())  # it may be a node's log
        raise typer.Exit(Exit.UNREACHABLE) from error
    except grpc.aio.AioRpcError as failure:  # from a preparation; a load only counts its failures
        fail(f"{failure.code().name}: {failure.details()}")
    finally:
        if rows:  # those measured before a failure took minutes, and are still valid
            say(json.dumps(rows, ensure_ascii=False) if output is Shape.JSON else table(rows))
    return rows


def choose(names: list[str], target: str, endpoints: str | None) -> list[str]:
    """Return the named scenarios in order, each once; by default the short ones."""
    if target == "postgres":
        names = names or ["lifecycle"]
    if unknown := [name for name in names if name not in SCENARIOS]:
        raise typer.BadParameter(f"there is no scenario {', '.join(unknown)}; there are {', '.join(SCENARIOS)}")
    allowed = [name for name, each in SCENARIOS.items() if endpoints is None or not each.throwaway_only]
    if harmful := [name for name in names if name not in allowed]:
        raise typer.BadParameter(
            f"{', '.join(harmful)}: this harms the cluster, so it runs on a throw-away one only, without --endpoints"
        )
    if endpoints is not None:
        try:
            addresses_of(endpoints)
        except ValueError as error:
            raise typer.BadParameter(str(error)) from error
    _require_means(names, target)
    return list(dict.fromkeys(names)) or [name for name in allowed if not SCENARIOS[name].by_name_only]


def _require_means(names: Sequence[str], target: str) -> None:
    """Refuse at once what would fail for want of a program, a package or a feature."""
    if target == "etcd" and shutil.which("etcd") is None:
        raise typer.BadParameter("--target etcd needs the program `etcd` on the PATH; install it")
    if target == "postgres" and set(names) != {"lifecycle"}:
        raise typer.BadParameter("--target postgres runs only the scenario lifecycle")
    if target == "postgres" and find_spec("asyncpg") is None:
        raise typer.BadParameter("--target postgres needs the extra `postgres`; run `pip install asyncpg`")
    if any(SCENARIOS[name].minio for name in names) and not (shutil.which("minio") and find_spec("aiobotocore")):
        raise typer.BadParameter(
            "cleanup-prefix needs the program `minio` on the PATH, and the extra `s3`; install them"
        )
    if target not in TARGETS:
        other = _version_of(target)
        if newer := [name for name in names if SCENARIOS[name].version_min > other]:
            raise typer.BadParameter(
                f"{target} has version {'.'.join(map(str, other))}, which cannot run {', '.join(newer)}"
            )


def _python_of(target: str) -> str:
    """Return the Python that runs a target's nodes. Links are not resolved, since that would leave its environment."""
    if target in TARGETS:
        return sys.executable
    path = Path(target).absolute()
    return str(path / ".venv" / "bin" / "python" if path.is_dir() else path)


def _version_of(target: str) -> tuple[int, ...]:
    """Return the major and minor version of another installation."""
    python = _python_of(target)
    if not Path(python).is_file():
        raise typer.BadParameter(
            f"--target {target!r} is not known; choose {', '.join(TARGETS)}, a Python, or a checkout with a .venv"
        )
    try:
        command = [python, "-c", "import garbagetruck; print(garbagetruck.__version__)"]
        said = subprocess.check_output(command, cwd="/", stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)  # noqa: S603  # the user's own
        return tuple(map(int, said.split(b".")[:2]))
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        raise typer.BadParameter(f"{python} cannot import garbagetruck; install it there") from error


def _in_turns(run: Run, endpoints: str | None, rounds: int | None) -> list[Row]:
    """Measure one target after the other in each round, so that a busy moment of the machine hits both."""
    measured = []
    for _ in range(rounds or (1 if run.target == "self" else ROUNDS_IN_TURNS)):
        rows = _measure_nodes(replace(run, target="self"), endpoints)
        if run.target not in TARGETS or (run.target == "closed" and not SCENARIOS[run.scenario].throwaway_only):
            rows += _measure_nodes(run, None)
        if run.target == "etcd" and run.scenario in etcd.SCENARIOS:
            rows += uvloop.run(_measure_etcd(run))
        if run.target == "postgres":
            rows += uvloop.run(import_module("garbagetruck.cli.bench.postgres").measure(run))  # it needs an extra
        measured.append(rows)
    return [median_row(same) for same in zip(*measured, strict=True)]


async def _measure_etcd(run: Run) -> list[Row]:
    async with etcd.started() as cluster:
        run.note(f"measuring etcd {cluster.version}")
        return await etcd.SCENARIOS[run.scenario](cluster, replace(run, server_cpu_s=cluster.processor_s))


def _measure_nodes(run: Run, endpoints: str | None) -> list[Row]:
    name, scenario = run.scenario, SCENARIOS[run.scenario]

    async def measure(addresses: Sequence[str], throwaway: Throwaway | None) -> list[Row]:
        async with connect(addresses, throwaway) as subject:
            note(f"{name}: measuring ({scenario.summary})")
            rows = await scenario.measure(subject, replace(run, server_cpu_s=subject.processor_s))
            if not scenario.throwaway_only and (leader_id := await subject.leader_now()) != subject.leader_id:
                note(f"Warning: {leader_id or 'nobody'} leads now, not {subject.leader_id}: discard these figures")
            return rows

    if endpoints is not None:
        return uvloop.run(measure(addresses_of(endpoints), None))
    throwaway = Throwaway(
        scenario.storage,
        closed=run.target == "closed",
        handlers=scenario.handlers,
        minio=scenario.minio,
        python=_python_of(run.target),
    )
    try:
        note(f"{name}: starting a throw-away cluster")
        throwaway.start()
        return uvloop.run(measure([node.api for node in throwaway.nodes.values()], throwaway))
    finally:
        with _uninterrupted():
            throwaway.stop()


@contextlib.contextmanager
def _uninterrupted() -> Iterator[None]:
    """Ignore signals, so that a second Ctrl-C cannot leave the nodes running."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = [signal.signal(number, signal.SIG_IGN) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)


# -- The table ---------------------------------------------------------------------------------------------------------

DECIMALS_BELOW = 1_000
"""Larger numbers are shown without decimals, which would be noise."""


def table(rows: Sequence[Mapping[str, object]]) -> str:
    """Format aligned Markdown: the columns that every row has, then one for all other figures."""
    common = [name for name in rows[0] if all(name in each for each in rows)]
    lines = [[*common, "more"]]
    for each in rows:
        more = ", ".join(f"{name} {_cell(value)}" for name, value in each.items() if name not in common)
        lines.append([*(_cell(each[name]) for name in common), more])
    if not any(line[-1] for line in lines[1:]):
        lines = [line[:-1] for line in lines]
    widths = [max(len(line[column]) for line in lines) for column in range(len(lines[0]))]
    numeric = [column > 1 and column < len(common) for column in range(len(widths))]
    rule = ["-" * (width - 1) + ":" if right else "-" * width for width, right in zip(widths, numeric, strict=True)]
    return "\n".join(_line(line, widths, numeric) for line in [lines[0], rule, *lines[1:]])


def _line(cells: Sequence[str], widths: Sequence[int], numeric: Sequence[bool]) -> str:
    padded = [
        cell.rjust(width) if right else cell.ljust(width)
        for cell, width, right in zip(cells, widths, numeric, strict=True)
    ]
    return f"| {' | '.join(padded)} |"


def _cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, list):
        return " ".join(_cell(each) for each in value)
    if isinstance(value, float):
        return f"{value:,.0f}" if value >= DECIMALS_BELOW else f"{value:g}"
    return f"{value:,}" if isinstance(value, int) and not isinstance(value, bool) else str(value)


def draw_growth(rows: Sequence[Row], path: Path) -> None:
    """Draw each target's rate of acquires against the leases that it had already."""
    figure = import_module("matplotlib.figure").Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.subplots()
    for target, label in (("self", "GarbageTruck"), ("etcd", "etcd")):
        if own := [each for each in rows if (each["scenario"], each["target"]) == ("growth", target)]:
            axes.plot([each["leases"] for each in own], [each["rate_per_s"] for each in own], marker="o", label=label)
    axes.set(xlabel="live leases", ylabel="acquires a second, 64 in flight", ylim=(0, 1.1 * axes.get_ylim()[1]))
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.legend(loc="lower left")
    try:
        figure.savefig(path)
    except OSError as error:
        fail(f"cannot write {path}: {error.strerror}; run the command in a writable folder")
    note(f"growth: drawn into {path}")


# -- The machine -------------------------------------------------------------------------------------------------------

PACKAGES = ("grpcio", "protobuf", "pysyncobj", "msgspec", "uvloop")


def conditions(when: str) -> list[str]:
    """Describe the machine, its load and the package versions. `when` labels the moment."""
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return [
        load_average(when),
        f"- machine: {os.cpu_count()} cores ({_processor()}), {memory_gib:.0f} GiB, {platform.release()}",
        f"- garbagetruck {__version__}",
        f"- Python {platform.python_version()}, {', '.join(f'{name} {version(name)}' for name in PACKAGES)}",
    ]


def load_average(when: str) -> str:
    """One line: the moment, and how busy the machine was."""
    clock = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    load = " ".join(f"{each:.2f}" for each in os.getloadavg())
    return f"- {when}: {clock}, load average {load} (1, 5 and 15 minutes)"


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="ascii", errors="replace").splitlines()
    except OSError:
        lines = []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()
