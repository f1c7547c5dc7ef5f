"""`garbagetruck bench`: runs the selected benchmark scenarios one after another, and prints their results."""

import json
import os
import platform
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import grpc.aio
import typer

from garbagetruck import __version__
from garbagetruck.base import pods
from garbagetruck.cli.arguments.flags import Shape, format_examples, positive_duration_option
from garbagetruck.cli.bench.load import BenchError, Row, Run
from garbagetruck.cli.bench.rounds import NAMES, measure_in_rounds, select_scenarios
from garbagetruck.cli.exits import Exit, treat_termination_as_interrupt
from garbagetruck.cli.output.render import fail, print_data, print_note
from garbagetruck.cluster.local.ports import NoFreePorts

DURATION_S_DEFAULT = 5.0
ROUNDS_MAX = 99
CHART = "growth.png"
OPERATIONS_MAX = 1_000_000_000


app = typer.Typer()


Rival = Annotated[
    str,
    typer.Option(
        description="What to compare GarbageTruck with, in alternating runs. `self` makes no comparison. `etcd`"
        " runs the etcd on the PATH. `postgres` uses a table and a job that deletes expired rows, for the"
        " scenarios lifecycle, block and upload. `closed` runs GarbageTruck with TLS and enforced grants. To"
        " compare with another version, give the path of its Python interpreter, or of a checkout with a .venv."
    ),
]


@app.command(
    "bench",
    epilog=format_examples(
        "garbagetruck bench",
        "garbagetruck bench --scenario acquire --scenario renew-batch --duration 10s -o json",
        "garbagetruck bench --scenario lifecycle --target postgres",
        "garbagetruck bench --scenario acquire --endpoints 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103",
    ),
)
def bench(
    *,
    scenario: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", description=f"One of {', '.join(NAMES)}; may be repeated. Default: the first ten."
        ),
    ] = None,
    target: Rival = "self",
    rounds: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=ROUNDS_MAX,
            description="How often to run each scenario; the results show medians and spread. Default: 1, or 3 in a"
            " comparison.",
        ),
    ] = None,
    growth: Annotated[
        bool, typer.Option("--growth", description=f"Run the `growth` scenario, and save its chart as {CHART}.")
    ] = False,
    operations: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=OPERATIONS_MAX,
            description="Run this many operations for each row, instead of running for a fixed time.",
        ),
    ] = None,
    duration: Annotated[
        int | None,
        positive_duration_option(
            "--duration", description=f"How long each row is measured. Default: {DURATION_S_DEFAULT:g}s."
        ),
    ] = None,
    endpoints: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT,...",
            description="Measure this cluster instead of a temporary one. List every node's address.",
        ),
    ] = None,
    output: Annotated[
        Shape, typer.Option("--output", "-o", description="Output format. Tables are printed as Markdown.")
    ] = Shape.TABLE,
) -> None:
    """Benchmark a cluster. By default, each scenario runs on a new, temporary cluster of three nodes.

    Progress and the machine's load go to standard error. `garbagetruck docs bench` explains the results.
    """
    names = select_scenarios([*(scenario or []), *(["growth"] if growth else [])], target, endpoints)
    if growth and find_spec("matplotlib") is None:
        raise typer.BadParameter(f"--growth needs matplotlib; {pods.advise_on_installing('matplotlib')}")
    if operations is not None and duration is not None:
        raise typer.BadParameter("give --operations or --duration, not both")
    duration_s = DURATION_S_DEFAULT if duration is None else duration / 1_000
    rows = _run_benchmarks([Run(name, target, operations, duration_s) for name in names], endpoints, rounds, output)
    if growth:
        draw_growth_chart(rows, Path(CHART))


def _run_benchmarks(runs: Sequence[Run], endpoints: str | None, rounds: int | None, output: Shape) -> list[Row]:
    """Run the benchmarks, print their results even if a later benchmark fails, and return the result rows."""
    rows: list[Row] = []
    try:
        with treat_termination_as_interrupt():
            print_note(*describe_environment("at the beginning"))
            for run in runs:
                rows += measure_in_rounds(run, endpoints, rounds)
            print_note(format_load_average("at the end"))
    except (BenchError, NoFreePorts) as error:
        print_note(*f"Error: {error}".splitlines())  # the error may include several lines of a node's log
        raise typer.Exit(Exit.UNREACHABLE) from error
    except grpc.aio.AioRpcError as failure:  # setup calls raise, whereas measured calls only count errors
        fail(f"{failure.code().name}: {failure.details()}")
    finally:
        if rows:  # the results from before a failure took minutes to measure, and are still valid
            print_data(json.dumps(rows, ensure_ascii=False) if output is Shape.JSON else format_table(rows))
    return rows


# -- The table ---------------------------------------------------------------------------------------------------------

DECIMALS_BELOW = 1_000
"""Numbers of this size or larger are shown without decimals, which would only be noise."""


def format_table(rows: Sequence[Mapping[str, object]]) -> str:
    """Format the results as an aligned Markdown table.

    Each value that all rows have gets a column. A final column, "more", lists each row's other values.
    """
    common = [name for name in rows[0] if all(name in each for each in rows)]
    lines = [[*common, "more"]]
    for each in rows:
        more = ", ".join(f"{name} {_format_cell(value)}" for name, value in each.items() if name not in common)
        lines.append([*(_format_cell(each[name]) for name in common), more])
    if not any(line[-1] for line in lines[1:]):
        lines = [line[:-1] for line in lines]
    widths = [max(len(line[column]) for line in lines) for column in range(len(lines[0]))]
    numeric = [column > 1 and column < len(common) for column in range(len(widths))]
    rule = ["-" * (width - 1) + ":" if right else "-" * width for width, right in zip(widths, numeric, strict=True)]
    return "\n".join(_format_table_line(line, widths, numeric) for line in [lines[0], rule, *lines[1:]])


def _format_table_line(cells: Sequence[str], widths: Sequence[int], numeric: Sequence[bool]) -> str:
    padded = [
        cell.rjust(width) if right else cell.ljust(width)
        for cell, width, right in zip(cells, widths, numeric, strict=True)
    ]
    return f"| {' | '.join(padded)} |"


def _format_cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, list):
        return " ".join(_format_cell(each) for each in value)
    if isinstance(value, float):
        return f"{value:,.0f}" if value >= DECIMALS_BELOW else f"{value:g}"
    return f"{value:,}" if isinstance(value, int) and not isinstance(value, bool) else str(value)


def draw_growth_chart(rows: Sequence[Row], path: Path) -> None:
    """Plot the rate of acquires against the number of live leases for each benchmarked system, and save the chart."""
    figure = import_module("matplotlib.figure").Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.subplots()
    for target, label in (("self", "GarbageTruck"), ("etcd", "etcd")):
        if own := [each for each in rows if (each["scenario"], each["target"]) == ("growth", target)]:
            axes.plot([each["leases"] for each in own], [each["rate_per_s"] for each in own], marker="o", label=label)
    axes.set(
        xlabel="live leases",
        ylabel="leases acquired per second\n(64 concurrent requests)",
        ylim=(0, 1.1 * axes.get_ylim()[1]),
    )
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.legend(loc="lower left")
    try:
        figure.savefig(path)
    except OSError as error:
        fail(f"cannot write {path}: {error.strerror}; run the command in a writable folder")
    print_note(f"growth: drawn into {path}")


# -- The machine -------------------------------------------------------------------------------------------------------

PACKAGES = ("grpcio", "protobuf", "pysyncobj", "msgspec", "uvloop")


def describe_environment(when: str) -> list[str]:
    """Return lines that describe the machine, its load and the package versions. `when` labels the load's line."""
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return [
        format_load_average(when),
        f"- machine: {os.cpu_count()} cores ({_cpu_model_name()}), {memory_gib:.0f} GiB, {platform.release()}",
        f"- garbagetruck {__version__}",
        f"- Python {platform.python_version()}, {', '.join(f'{name} {version(name)}' for name in PACKAGES)}",
    ]


def format_load_average(when: str) -> str:
    """Return a line with the current time and the machine's load average, labelled with `when`."""
    clock = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime())
    load = " ".join(f"{each:.2f}" for each in os.getloadavg())
    return f"- {when}: {clock}, load average {load} (1, 5 and 15 minutes)"


def _cpu_model_name() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="ascii", errors="replace").splitlines()
    except OSError:
        lines = []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()
