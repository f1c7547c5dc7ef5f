"""Short forms of the scenarios of workers. `make chaos` runs them whole."""

from dataclasses import replace
from functools import partial

import pytest

from garbagetruck.chaos.processes.workers import FUNCTION
from garbagetruck.chaos.run import run_scenario
from garbagetruck.chaos.scenarios import workers
from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.stage import Plan
from garbagetruck.chaos.worker_steps import Step
from tests.cluster_fixtures.local import processes_of

pytestmark = pytest.mark.long


async def report_of(scenario, program, steps, folder, seed):
    plan = Plan(seed=seed, duration_s=1.0, outage_s=1.0, times=1, nodes=3, clients=1, size=0)
    short = replace(scenario, play=partial(workers.run_worker_fault_rounds, program=program, steps=steps))
    report = await run_scenario(short, plan, folder=folder, repeat="again", say=print)
    print(*report.format_lines(), sep="\n")
    assert not processes_of(folder)
    return report


async def test_i1_i4_i13_hold_under_worker_faults(tmp_path, seed):
    report = await report_of(workers.worker_functions, FUNCTION, (Step.BEGUN,), tmp_path, seed)
    assert report.verdict is RunOutcome.PASSED
    assert report.counts["workers_hit"] == 3


async def test_i1_frozen_worker_is_unsafe_without_embargo(tmp_path, seed):
    handlers = {name: {**table, "embargo": "0s"} for name, table in workers.FUNCTIONS["handlers"].items()}
    unguarded = replace(workers.worker_functions, settings={**workers.FUNCTIONS, "handlers": handlers})
    report = await report_of(unguarded, FUNCTION, (Step.DELETING,), tmp_path, seed)
    assert any(each.startswith("I1: frozen-deleting-1 ") for each in report.violations)
