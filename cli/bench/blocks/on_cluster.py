"""Runs the scenarios `block` and `upload` on a cluster. The callers run in the same Python as its nodes."""

import inspect

from garbagetruck.cli.bench.blocks import caller
from garbagetruck.cli.bench.blocks.callers import start_callers
from garbagetruck.cli.bench.blocks.processor import tree_cpu_s
from garbagetruck.cli.bench.blocks.workload import System, measure_rates
from garbagetruck.cli.bench.load import Row, Run
from garbagetruck.cli.bench.subject import Subject


async def measure(subject: Subject, run: Run) -> list[Row]:
    cluster = subject.processes
    leader = cluster.nodes[subject.leader_id].pid
    followers = [node.pid for node in cluster.nodes.values() if node.pid != leader]

    async def count_entries() -> int:
        return max(node.applied_index for node in (await subject.status()).nodes)

    system = System(lambda: tree_cpu_s([leader]), lambda: tree_cpu_s(followers), count_entries)
    term = (await subject.status()).term
    arguments = [run.scenario, cluster.endpoints]
    log = cluster.files.with_name("callers.log")
    with start_callers(cluster.python, inspect.getsource(caller), arguments, log) as callers:
        rows = await measure_rates(run, system, callers)
    if (await subject.status()).term != term:
        run.print_progress("Warning: there was an election: discard these figures")
    return rows
