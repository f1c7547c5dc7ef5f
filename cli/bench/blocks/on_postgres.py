"""Runs the scenarios of this folder on PostgreSQL with two standbys, and the reaper of `bench/postgres.py`.

The primary and the reaper count as the leader, and the standbys as the followers.
"""

import sys
from dataclasses import replace

from garbagetruck.cli.bench import postgres
from garbagetruck.cli.bench.blocks.callers import start_callers
from garbagetruck.cli.bench.blocks.processor import tree_cpu_s
from garbagetruck.cli.bench.blocks.workload import System, measure_rates
from garbagetruck.cli.bench.load import Row, Run

CALLER = "import sys; from garbagetruck.cli.bench.blocks.postgres_caller import main; main(*sys.argv[1:])"


async def measure(run: Run) -> list[Row]:
    with postgres.run_servers_and_reaper(postgres.STANDBYS) as rival:
        standbys = rival.read_standby_pids()
        system = System(
            leader_cpu_s=lambda: tree_cpu_s([rival.pid]) - tree_cpu_s(standbys),
            followers_cpu_s=lambda: tree_cpu_s(standbys),
            count_entries=None,
        )
        arguments = [run.scenario, rival.files, rival.dsn, rival.password_file]
        with start_callers(sys.executable, CALLER, arguments, rival.folder / "callers.log") as callers:
            run.print_progress(f"measuring PostgreSQL {callers.version} with {len(standbys)} standbys")
            return await measure_rates(replace(run, target="postgres-standbys"), system, callers)
