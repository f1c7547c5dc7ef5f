"""`garbagetruck chaos`: runs the simulators, the mutation tests, and fault scenarios on real processes.

The commands import `garbagetruck.chaos` only when they run, so that other commands start quickly.
"""

import asyncio
import json
import multiprocessing
import os
import secrets
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.durations import DurationError, parse_duration_ms
from garbagetruck.base.files import path_exists
from garbagetruck.cli.arguments.flags import Shape, format_examples
from garbagetruck.cli.exits import Exit, treat_termination_as_interrupt
from garbagetruck.cli.output.render import print_data, print_note
lazy from garbagetruck.chaos.mutants.mutant import Mutant
lazy from garbagetruck.chaos.mutants.run import Judged, ProcessPool
lazy from garbagetruck.chaos.mutants.table import MUTANTS
lazy from garbagetruck.chaos.mutants.trial import TrialOutcome
lazy from garbagetruck.chaos.processes.cluster import ClusterFailed
lazy from garbagetruck.chaos.report import Report, build_undecided_report
lazy from garbagetruck.chaos.run import run_scenario
lazy from garbagetruck.chaos.scenarios import SCENARIOS
lazy from garbagetruck.chaos.scenarios.scenario import Scenario
lazy from garbagetruck.chaos.simulator.result import RunOutcome
lazy from garbagetruck.chaos.simulator.worlds import WORLDS, format_rerun_command, silence_logs
lazy from garbagetruck.chaos.stage import Plan

VIOLATED = Exit.REFUSED
SURVIVED = Exit.REFUSED
UNDECIDED = Exit.UNREACHABLE
"""The exit code of an inconclusive run, for example one in which no injected fault had an effect."""


Output = Annotated[Shape, typer.Option("--output", "-o", description="Output format.")]

app = typer.Typer(
    name="chaos",
    description="Inject faults into test clusters, and check the invariants.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


# -- simulate ----------------------------------------------------------------------------------------------------------

SEEDS_PER_TASK = 5
NOTE_EVERY = 100


class SimulatedWorld(StrEnum):
    """The simulators that `chaos simulate --world` can run."""

    CLUSTER = "cluster"
    RAFT = "raft"
    PROGRAMS = "programs"


@app.command(
    "simulate",
    epilog=format_examples(
        "garbagetruck chaos simulate --seeds 100",
        "garbagetruck chaos simulate --world raft --seeds 1000 --start 5000 --jobs 4 -o json",
        "garbagetruck chaos simulate --seeds 1 --start 17",
    ),
)
def simulate(
    seeds: Annotated[int, typer.Option(ge=1, description="How many seeds to run.")] = 20,
    start: Annotated[int, typer.Option(ge=0, description="The first seed.")] = 1,
    jobs: Annotated[int, typer.Option(ge=1, description="How many processes run the seeds.")] = 1,
    world: Annotated[
        SimulatedWorld,
        typer.Option(
            description="`cluster` or `programs`: whole clusters with Python clients. `raft`: only the Raft log."
        ),
    ] = SimulatedWorld.CLUSTER,
    output: Output = Shape.TABLE,
) -> None:
    """Run clusters on simulated time, disks and networks.

    Each seed gives one run. Exit code 0: all passed; 1: a violation, shown with its seed; 3: undecided, because no
    fault had an effect in some run.
    """
    counts: Counter[str] = Counter()
    violated: list[dict[str, Any]] = []
    for shown in _simulate_seeds(range(start, start + seeds), world, jobs):
        counts[shown["verdict"]] += 1
        if shown["violations"]:
            violated.append(shown)
            print_note(f"seed {shown['seed']} violated: {shown['violations'][0]}")
        if counts.total() % NOTE_EVERY == 0:
            print_note(f"{world} simulator: {counts.total()} of {seeds} seeds")
    if output is Shape.JSON:
        print_data(
            json.dumps({"world": world.value, "start": start, "seeds": seeds, **counts, "violated_seeds": violated})
        )
    else:
        totals = ", ".join(f"{count} {verdict}" for verdict, count in sorted(counts.items()))
        print_data(f"{world} simulator, seeds {start} to {start + seeds - 1}: {totals}")
        for each in violated:
            print_data("\n".join([f"seed {each['seed']}:", *(f"  {violation}" for violation in each["violations"])]))
            print_data(f"  repeat it: {each['repeat']}")
    if violated:
        raise typer.Exit(VIOLATED)
    if counts["undecided"]:
        raise typer.Exit(UNDECIDED)


def _simulate_seeds(seeds: range, world: SimulatedWorld, jobs: int) -> Iterator[dict[str, Any]]:
    """Run the simulator once for each seed, in `jobs` processes, and yield the results in the order of the seeds."""
    if jobs == 1:
        yield from map(partial(simulate_one_seed, world), seeds)
        return
    # Spawn, because a fork would inherit the locks that this process's threads hold.
    os.environ["PYTHONSAFEPATH"] = "1"  # otherwise the children could import modules from the current folder
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(jobs, mp_context=context) as pool:
        yield from pool.map(partial(simulate_one_seed, world), seeds, chunksize=SEEDS_PER_TASK)


def simulate_one_seed(world: SimulatedWorld, seed: int) -> dict[str, Any]:
    """Run the simulator with one seed, and return the result without its long history, which the seed can reproduce."""
    silence_logs()
    try:
        result = WORLDS[world](seed, ())
    except Exception as error:
        error.add_note(f"the simulator failed with seed {seed}")
        raise
    return {
        "seed": seed,
        "verdict": result.verdict.value,
        "violations": list(result.violations),
        "repeat": format_rerun_command(world, seed),
    }


# -- mutants -----------------------------------------------------------------------------------------------------------


@app.command(
    "mutants",
    epilog=format_examples(
        "garbagetruck chaos mutants --list",
        "garbagetruck chaos mutants --jobs 2",
        "garbagetruck chaos mutants targets-may-overlap proposal-exceeds-message-size -o json",
    ),
)
def check_mutants(
    name: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", description="Names from `--list`. Default: all.")
    ] = None,
    list_: Annotated[bool, typer.Option("--list", description="List the mutants without running them.")] = False,
    jobs: Annotated[int, typer.Option(ge=1, description="How many processes run at once.")] = 1,
    output: Output = Shape.TABLE,
) -> None:
    """Check that the simulators notice disabled safeguards.

    A mutant is the code with one safeguard disabled. A control run without any mutant comes first. Exit code 0: all
    mutants were caught; 1: at least one was not; 3: some runs were inconclusive.
    """
    chosen = _select_by_name(name or (), MUTANTS, "`garbagetruck chaos mutants --list` shows the valid names")
    if list_:
        _print_mutant_list(chosen, output)
        return
    with treat_termination_as_interrupt():
        control_failure, judged = asyncio.run(_run_mutants(chosen, jobs))
    if output is Shape.JSON:
        control = "passed" if control_failure is None else control_failure
        print_data(
            json.dumps(
                {"control": control, "mutants": [_mutant_result_to_json(each) for each in judged]}, ensure_ascii=False
            )
        )
    else:
        print_data("\n".join(_mutant_summary_lines(control_failure, judged)))
    raise typer.Exit(_mutants_exit_code(control_failure, judged))


def _select_by_name[T](names: Sequence[str], known: Mapping[str, T], remedy: str) -> list[T]:
    """Return the items of `known` with these names, or all items if `names` is empty.

    An unknown name is a usage error.
    """
    if unknown := [name for name in names if name not in known]:
        raise typer.BadParameter(f"{', '.join(unknown)}: not known; {remedy}")
    return [known[name] for name in names or known]


def _print_mutant_list(chosen: Iterable[Mutant], output: Shape) -> None:
    rows = [
        {
            "mutant": each.name,
            "summary": each.summary,
            "guard": each.guard,
            "breaks": each.breaks,
            "seams": [*each.patched_names],
            "caught_by": each.catcher.description,
        }
        for each in chosen
    ]
    if output is Shape.JSON:
        print_data(json.dumps(rows, ensure_ascii=False))
        return
    for row in rows:
        print_data(f"{row['mutant']}: {row['summary']}")
        print_data(f"  guard:     {row['guard']}")
        print_data(f"  breaks:    {row['breaks']}")
        print_data(f"  applied:   {', '.join(row['seams'])}")
        print_data(f"  caught by: {row['caught_by']}")


async def _run_mutants(chosen: Sequence[Mutant], jobs: int) -> tuple[str | None, list[Judged]]:
    """Run the checks on the unchanged code as a control, and then with each mutant.

    Return the control's failure, or None if it passed, and the mutants' results. If the control fails, no mutant is
    run.
    """
    bench = ProcessPool(jobs)
    print_note(f"control: first running the checks for {len(chosen)} mutants on the unmodified code")
    control_failure = await bench.run_control(chosen)
    if control_failure is not None:
        return control_failure, []
    return None, await bench.run_trials(chosen, lambda each: print_note(_format_mutant_result(each)))


def _format_mutant_result(judged: Judged) -> str:
    trial = judged.trial
    return f"{judged.mutant.name} {trial.fate.value} in {judged.seconds:.1f} s: {trial.said}"


def _mutant_summary_lines(control_failure: str | None, judged: Sequence[Judged]) -> list[str]:
    if control_failure is not None:
        return [f"undecided: without any mutant, {control_failure}"]
    counts = {fate: sum(each.trial.fate is fate for each in judged) for fate in TrialOutcome}
    lines = [", ".join(f"{count} {fate.value}" for fate, count in counts.items() if count)]
    for each in judged:
        if each.trial.fate is not TrialOutcome.CAUGHT:
            lines += [f"{each.trial.fate.value.upper()} {each.mutant.name} ({each.mutant.guard}): {each.trial.said}"]
            lines += [f"  repeat it: {each.mutant.repeat_command}"]
    return lines


def _mutant_result_to_json(judged: Judged) -> Mapping[str, Any]:
    mutant = judged.mutant
    trial = judged.trial
    return {
        "mutant": mutant.name,
        "verdict": trial.fate.value,
        "guard": mutant.guard,
        "breaks": mutant.breaks,
        "caught_by": mutant.catcher.description,
        "said": trial.said,
        "seconds": round(judged.seconds, 1),
        "repeat": mutant.repeat_command,
    }


def _mutants_exit_code(control_failure: str | None, judged: Sequence[Judged]) -> Exit:
    fates = {each.trial.fate for each in judged}
    if TrialOutcome.SURVIVED in fates:
        return SURVIVED
    return UNDECIDED if control_failure is not None or TrialOutcome.UNDECIDED in fates else Exit.DONE


# -- list, run ---------------------------------------------------------------------------------------------------------

CLIENTS = 12
SIZE_MAX = 2_000_000
"""The maximum value of --size, which equals a namespace's default quota."""

Flags = Mapping[str, str | int | None]
"""The values of the flags of `chaos run`, by flag name. None means the scenario's default."""
Clients = Annotated[
    int | None,
    typer.Option(
        ge=1,
        le=200,
        description=f"How many clients run the workload, plus one that only takes leases. Default: {CLIENTS}.",
    ),
]
Nodes = Annotated[int | None, typer.Option(ge=3, le=9, description="How many nodes. Default: the scenario's, 3 or 5.")]
Size = Annotated[
    int | None,
    typer.Option(
        ge=1,
        le=SIZE_MAX,
        description="The scenario's size, as `chaos list` describes it. Default: set by the scenario.",
    ),
]


@app.command("list", epilog=format_examples("garbagetruck chaos list"))
def list_scenarios(output: Output = Shape.TABLE) -> None:
    """List the scenarios."""
    if output is Shape.JSON:
        listed = [
            {"scenario": each.name, "summary": each.summary, "covers": [*each.covers]} for each in SCENARIOS.values()
        ]
        print_data(json.dumps(listed))
        return
    width = max(map(len, SCENARIOS))
    for each in SCENARIOS.values():
        numbers = f" [{', '.join(map(str, each.covers))}]" if each.covers else ""
        print_data(f"{each.name:<{width}}  {each.summary}{numbers}")
    print_data(
        "The numbers in brackets are the dangers that a scenario tests; see `garbagetruck docs chaos`."
        " Every run also checks 1, 8, 12 and 21."
    )


KeptFolder = Annotated[
    Path | None,
    typer.Option(metavar="DIR", description="Keep histories and reports here, and node data if a run did not pass."),
]


@app.command(
    "run",
    epilog=format_examples(
        "garbagetruck chaos run kill-leader", "garbagetruck chaos run flapping --duration 60s --seed 7 -o json"
    ),
)
def run(  # noqa: PLR0917  # typer reads flags from parameters
    scenario: Annotated[list[str], typer.Argument(metavar="SCENARIO", description="Names from `chaos list`.")],
    duration: Annotated[
        str | None, typer.Option(description="How long a timed scenario runs. Default: the scenario's.")
    ] = None,
    outage: Annotated[
        str | None, typer.Option(description="How long one fault lasts. Default: the scenario's.")
    ] = None,
    times: Annotated[
        int | None, typer.Option(ge=1, description="How often a scenario repeats its fault. Default: the scenario's.")
    ] = None,
    clients: Clients = None,
    nodes: Nodes = None,
    size: Size = None,
    seed: Annotated[int | None, typer.Option(description="Seed of all random choices. Default: a new one.")] = None,
    keep: KeptFolder = None,
    output: Output = Shape.TABLE,
) -> None:
    """Run fault scenarios on real processes.

    Each scenario gets a fresh cluster. Exit code 0: all passed; 1: a violation; 3: undecided, because a fault had no
    effect.
    """
    scenarios = _select_by_name(scenario, SCENARIOS, f"choose from {', '.join(SCENARIOS)}")
    chosen_seed = secrets.randbits(32) if seed is None else seed
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-chaos-")) if keep is None else keep.absolute()
    flags = {
        "--duration": duration,
        "--outage": outage,
        "--times": times,
        "--clients": clients,
        "--nodes": nodes,
        "--size": size,
    }
    reports: list[Report] = []
    try:
        with treat_termination_as_interrupt():
            for each in scenarios:
                plan = _build_scenario_plan(each, chosen_seed, flags)
                reports.append(
                    _run_one_scenario(
                        each,
                        plan,
                        _create_run_folder(folder, each.name),
                        _format_rerun_command(each.name, chosen_seed, flags),
                    )
                )
                if output is Shape.TABLE:
                    print_data("\n".join(reports[-1].format_lines()))
    except KeyboardInterrupt:
        if keep is None:
            shutil.rmtree(folder, ignore_errors=True)
        raise
    code = _scenarios_exit_code(reports)
    if output is Shape.JSON:
        print_data(json.dumps([each.to_json_fields() for each in reports], ensure_ascii=False))
    if keep is None and code is Exit.DONE:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        print_note(f"Histories, reports and any remaining node data are in {folder}")
    raise typer.Exit(code)


def _build_scenario_plan(scenario: Scenario, seed: int, flags: Flags) -> Plan:
    return Plan(
        seed=seed,
        duration_s=_parse_duration_flag("--duration", flags, scenario.duration_s),
        outage_s=_parse_duration_flag("--outage", flags, scenario.outage_s),
        times=int(flags["--times"] or scenario.times),
        nodes=int(flags["--nodes"] or scenario.nodes),
        clients=int(flags["--clients"] or (1 if scenario.heavy else CLIENTS)),
        size=int(flags["--size"] or scenario.size),
    )


def _parse_duration_flag(flag: str, flags: Flags, default: float) -> float:
    text = flags[flag]
    if text is None:
        return default
    try:
        return parse_duration_ms(str(text)) / 1_000
    except DurationError as error:
        raise typer.BadParameter(f"{flag}: {error}") from error


def _format_rerun_command(name: str, seed: int, flags: Flags) -> str:
    given = "".join(f" {flag} {shell_quote(str(value))}" for flag, value in flags.items() if value is not None)
    return f"garbagetruck chaos run {name} --seed {seed}{given}"


def _create_run_folder(folder: Path, name: str) -> Path:
    """Create and return a new numbered folder for one run, without reusing the folder of an earlier run."""
    number = 1
    while path_exists(made := folder / f"{name}-{number}"):
        number += 1
    made.mkdir(parents=True)
    return made


def _run_one_scenario(scenario: Scenario, plan: Plan, folder: Path, repeat: str) -> Report:
    print_note(f"{scenario.name}: {scenario.summary} Seed {plan.seed}.")
    try:
        return asyncio.run(run_scenario(scenario, plan, folder=folder, repeat=repeat, say=print_note))
    except ClusterFailed as error:
        return build_undecided_report(scenario.name, plan.seed, str(error), repeat)


def _scenarios_exit_code(reports: Sequence[Report]) -> Exit:
    verdicts = {each.verdict for each in reports}
    if RunOutcome.VIOLATED in verdicts:
        return VIOLATED
    return UNDECIDED if RunOutcome.UNDECIDED in verdicts else Exit.DONE
