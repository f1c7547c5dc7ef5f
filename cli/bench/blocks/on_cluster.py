"""Runs the scenarios of this folder on a cluster. The callers run in the same Python as its nodes."""

import inspect
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from garbagetruck.cli.bench.blocks import caller
from garbagetruck.cli.bench.blocks.callers import start_callers
from garbagetruck.cli.bench.blocks.processor import tree_cpu_s
from garbagetruck.cli.bench.blocks.workload import System, measure_rates
from garbagetruck.cli.bench.load import Row, Run
from garbagetruck.cli.bench.subject import Subject

NODE_CALLER = Path(__file__).with_name("caller.cjs")
BECOME_PROGRAM = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"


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
    if run.scenario == "scratch" and run.target == "self" and (node := _find_node_with_client(run)):
        with start_callers(sys.executable, BECOME_PROGRAM, [node, NODE_CALLER, cluster.endpoints], log) as callers:
            rows += await measure_rates(replace(run, target="self-node"), system, callers)
    if (await subject.status()).term != term:
        run.print_progress("Warning: there was an election: discard these figures")
    return rows


def _find_node_with_client(run: Run) -> str | None:
    """Return the path of Node.js if it can load our client. Otherwise say that its rows are left out."""
    node = shutil.which("node")
    check = [node or "", "--eval", "require.resolve('garbagetruck-cluster')"]
    if node and subprocess.run(check, cwd="/", capture_output=True, check=False).returncode == 0:  # noqa: S603
        return node
    run.print_progress("Node.js is left out; put `node` on the PATH, and the package garbagetruck-cluster on NODE_PATH")
    return None
