"""Selects the benchmark scenarios that a target can run, and measures each of them in one or more rounds.

Without --endpoints, each scenario gets a fresh cluster, so that earlier scenarios do not affect its results.
"""

import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import uvloop  # a slower event loop in the client would be measured as latency of the cluster

from garbagetruck.base import pods
from garbagetruck.base.files import path_is_file, path_is_folder
from garbagetruck.cli.bench import etcd
from garbagetruck.cli.bench.load import Row, Run, merge_rounds_by_median
from garbagetruck.cli.bench.scenarios import SCENARIOS
from garbagetruck.cli.bench.subject import Throwaway, connect
from garbagetruck.cli.exits import TERMINATION_SIGNALS, UsageError, override_signal_handler
from garbagetruck.cli.output.render import print_note
from garbagetruck.client.connection.endpoints import parse_endpoints
from garbagetruck.storage.embedded.server import EmbeddedPostgresError, find_binaries
lazy from garbagetruck.cli.bench.survey import scenario as survey  # asyncpg is optional

SURVEY = "survey"
"""The scenario that needs no cluster, and brings its own rivals."""
SURVEY_PACKAGES = {"asyncpg": "asyncpg", "django_unused_media": "django-unused-media", "psycopg": "psycopg"}
"""The modules that it needs, with their names on PyPI."""
NAMES = (*SCENARIOS, SURVEY)
ROUNDS_IN_TURNS = 3
TARGETS = ("self", "etcd", "postgres", "closed")
"""The named values of --target.

Any other value is a path to another version of GarbageTruck: a checkout, or a Python that has it installed.
"""
TARGET_VERSION_MIN = (0, 8)
POSTGRES_MODULES = {"lifecycle": "postgres"} | dict.fromkeys(("block", "scratch", "upload"), "blocks.on_postgres")
"""The module that runs each scenario on PostgreSQL. It is imported late, because asyncpg is optional."""


def select_scenarios(names: list[str], target: str, endpoints: str | None) -> list[str]:
    """Validate the scenario names, and return them in order without duplicates.

    With no names, return the short scenarios.
    """
    if target == "postgres":
        names = names or ["lifecycle"]
    if unknown := [name for name in names if name not in NAMES]:
        raise UsageError(f"there is no scenario {', '.join(unknown)}; choose from {', '.join(NAMES)}")
    if SURVEY in names and (target != "self" or endpoints is not None):
        raise UsageError(f"{SURVEY} uses no cluster, and has rivals of its own; omit --target and --endpoints")
    allowed = [name for name, each in SCENARIOS.items() if endpoints is None or not each.throwaway_only]
    if harmful := [name for name in names if name not in {*allowed, SURVEY}]:
        raise UsageError(
            f"{', '.join(harmful)} could harm your cluster; omit --endpoints to run on a throw-away cluster"
        )
    if endpoints is not None:
        try:
            parse_endpoints(endpoints)
        except ValueError as error:
            raise UsageError(str(error)) from error
    _check_requirements(names, target)
    return list(dict.fromkeys(names)) or [name for name in allowed if not SCENARIOS[name].by_name_only]


def _check_requirements(names: Sequence[str], target: str) -> None:
    """Raise `UsageError` if a scenario needs a missing program or package, or if the target is too old."""
    if target == "etcd" and shutil.which("etcd") is None:
        raise UsageError("--target etcd needs the program `etcd` on the PATH; install it")
    if target == "postgres" and not POSTGRES_MODULES.keys() >= set(names):
        raise UsageError(f"--target postgres runs only the scenarios {', '.join(POSTGRES_MODULES)}")
    if target == "postgres" and find_spec("asyncpg") is None:
        raise UsageError(f"--target postgres needs the extra `postgres`; {pods.advise_on_installing('asyncpg')}")
    if SURVEY in names:
        _check_requirements_of_survey()
    needs_minio = any(each.minio for name, each in SCENARIOS.items() if name in names)
    if needs_minio and not (shutil.which("minio") and find_spec("botocore")):
        raise UsageError("cleaning objects needs the program `minio` on the PATH, and the extra `s3`; install them")
    if target not in TARGETS and (version := _read_target_version(target)) < TARGET_VERSION_MIN:
        found, oldest = (".".join(map(str, each)) for each in (version, TARGET_VERSION_MIN))
        raise UsageError(f"{target} has version {found}; compare with {oldest} or later")


def _check_requirements_of_survey() -> None:
    for module, package in SURVEY_PACKAGES.items():
        if find_spec(module) is None:
            raise UsageError(f"{SURVEY} needs the extras `bench` and `postgres`; {pods.advise_on_installing(package)}")
    try:
        folder = find_binaries().folder
    except EmbeddedPostgresError as error:
        raise UsageError(str(error)) from error
    if not path_is_file(folder / "pg_dump"):
        raise UsageError(f"{SURVEY} needs the program `pg_dump` in {folder}; install PostgreSQL's client programs")


def _python_for_target(target: str) -> str:
    """Return the Python that runs a target's nodes.

    Symbolic links are not resolved, as that would leave the virtualenv.
    """
    if target in TARGETS:
        return sys.executable
    path = Path(target).absolute()
    return str(path / ".venv" / "bin" / "python" if path_is_folder(path) else path)


def _read_target_version(target: str) -> tuple[int, ...]:
    """Return the major and minor version of another installation."""
    python = _python_for_target(target)
    if not path_is_file(Path(python)):
        raise UsageError(
            f"--target {target!r} is not known; choose {', '.join(TARGETS)},"
            " the path of a Python interpreter, or a checkout with a .venv"
        )
    try:
        command = [python, "-c", "import garbagetruck; print(garbagetruck.__version__)"]
        output = subprocess.check_output(command, cwd="/", stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)  # noqa: S603  # the user's own
        return tuple(map(int, output.split(b".")[:2]))
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        raise UsageError(f"{python} cannot import garbagetruck; install it there") from error


def measure_in_rounds(run: Run, endpoints: str | None, rounds: int | None) -> list[Row]:
    """Measure a scenario on this version and on the --target, and return the median rows of all rounds.

    The two alternate in each round, so that a load spike on the machine affects both.
    """
    if run.scenario == SURVEY:
        return survey.measure(run, rounds or ROUNDS_IN_TURNS)
    measured = []
    default_rounds = 1 if run.target == "self" else ROUNDS_IN_TURNS
    for _ in range(rounds or default_rounds):
        rows = _run_scenario_on_garbagetruck(replace(run, target="self"), endpoints)
        if run.target not in TARGETS or (run.target == "closed" and not SCENARIOS[run.scenario].throwaway_only):
            rows += _run_scenario_on_garbagetruck(run, None)
        if run.target == "etcd" and run.scenario in etcd.SCENARIOS:
            rows += uvloop.run(_run_scenario_on_etcd(run))
        if run.target == "postgres":
            postgres = import_module(f"garbagetruck.cli.bench.{POSTGRES_MODULES[run.scenario]}")
            rows += uvloop.run(postgres.measure(run))
        measured.append(rows)
    return [merge_rounds_by_median(same) for same in zip(*measured, strict=True)]


async def _run_scenario_on_etcd(run: Run) -> list[Row]:
    async with etcd.start_cluster() as cluster:
        run.print_progress(f"measuring etcd {cluster.version}")
        return await etcd.SCENARIOS[run.scenario](cluster, replace(run, server_cpu_s=cluster.cpu_time_s))


def _run_scenario_on_garbagetruck(run: Run, endpoints: str | None) -> list[Row]:
    name = run.scenario
    scenario = SCENARIOS[run.scenario]

    async def connect_and_measure(addresses: Sequence[str], throwaway: Throwaway | None) -> list[Row]:
        async with connect(addresses, throwaway) as subject:
            print_note(f"{name}: measuring ({scenario.summary})")
            rows = await scenario.measure(subject, replace(run, server_cpu_s=subject.cpu_time_s))
            if not scenario.throwaway_only and (leader_id := await subject.fetch_leader_id()) != subject.leader_id:
                print_note(
                    f"Warning: the leader changed from {subject.leader_id} to {leader_id or 'nobody'}:"
                    " discard these figures"
                )
            return rows

    if endpoints is not None:
        return uvloop.run(connect_and_measure(parse_endpoints(endpoints), None))
    throwaway = Throwaway(
        scenario.storage,
        closed=run.target == "closed",
        handlers=scenario.handlers,
        with_folders=scenario.folders,
        with_minio=scenario.minio,
        python=_python_for_target(run.target),
    )
    try:
        print_note(f"{name}: starting a throw-away cluster")
        throwaway.start()
        return uvloop.run(connect_and_measure([node.api for node in throwaway.nodes.values()], throwaway))
    finally:
        with override_signal_handler(
            [signal.SIGINT, *TERMINATION_SIGNALS], signal.SIG_IGN
        ):  # a second Ctrl-C must not leave the nodes running
            throwaway.stop()
