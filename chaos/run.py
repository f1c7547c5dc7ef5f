"""Runs one scenario from start to finish.

A run starts the cluster, the clients and the observers, plays the scenario, waits for the remaining cleanups, and
checks the history. Everything that was started is stopped again. If the remaining work does not finish, that is a
violation. If the cluster does not start, that is an error.
"""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.checkers.nodes import count_compared_indexes
from garbagetruck.chaos.checkers.objects import LATENESS_MS_MAX, find_kept_keys
from garbagetruck.chaos.history import Attempt, Finding, History, Verb
from garbagetruck.chaos.judge import decide_verdict, find_undecided_reasons, find_violations
from garbagetruck.chaos.observing import record_process_stalls, sample_nodes
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed
from garbagetruck.chaos.processes.waiting import poll_until
from garbagetruck.chaos.report import Report, compute_statistics, format_timeline
from garbagetruck.chaos.scenarios.scenario import Scenario
from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.stage import GRACE_MS, FaultUnavailable, Plan, Stage, set_up_namespace
from garbagetruck.chaos.workload.caller import NAMESPACES, RunContext
from garbagetruck.chaos.workload.clients import TTLS_MS, Client
from garbagetruck.chaos.workload.holders import Holder, run_clients
from garbagetruck.chaos.workload.long_holder import LongHolder
from garbagetruck.chaos.workload.object_folder import ObjectFolder
from garbagetruck.chaos.workload.survey import check_final_leases
from garbagetruck.client.world import boottime_ns

FOREIGN = ("foreign-1", "foreign-2", "foreign-3")
"""The keys of files that are never leased, and so must never be deleted."""
WARM_UP_LEASES = 10
WARM_UP_TIMEOUT_S = 60.0
INDEXES_COMPARED_MIN = 3
COMPARISON_TIMEOUT_S = 60.0
POLL_S = 0.2


async def run_scenario(
    scenario: Scenario, plan: Plan, *, folder: Path, repeat: str, say: Callable[[str], None]
) -> Report:
    """Run a scenario and return its report. The history and the report are also saved in `folder`.

    Raises `ClusterFailed` if the cluster does not start.
    """
    began_ns = boottime_ns()
    history = History(grace_ms=GRACE_MS, grows=scenario.heavy)
    async with Cluster(
        folder / "cluster",
        nodes=plan.nodes,
        spare=scenario.spare,
        feature_level=scenario.feature_level,
        settings=scenario.settings,
        postgres=scenario.postgres,
        enforce=scenario.enforce,
    ) as cluster:
        context = RunContext(nodes=cluster.apis, history=history, now_ns=boottime_ns)
        for namespace in NAMESPACES:
            await set_up_namespace(cluster, namespace)
        async with _run_observers(cluster, history) as object_folder:
            stage = Stage(cluster=cluster, context=context, object_folder=object_folder, plan=plan, say=say)
            clients: list[Holder] = [LongHolder("hoarder", plan.seed, context)]
            clients += (
                Client(f"c{number}", plan.seed, context, object_folder, namespace=NAMESPACES[number % len(NAMESPACES)])
                for number in range(1, plan.clients + 1)
            )
            try:
                async with run_clients(clients):
                    await _wait_for_initial_leases(history)
                    await scenario.play(stage)
                if scenario.ends_serving:
                    await _finish_run_and_await_cleanups(cluster, context, clients, object_folder, plan.seed)
                history.add(_check_no_node_exited(cluster))
            # `except*` is needed because task groups wrap their exceptions in groups.
            except* FaultUnavailable:
                pass  # The history already records that the run can neither pass nor fail.
            except* ClusterFailed as errors:
                for error in _flatten_exceptions(errors):
                    history.add(
                        Finding(
                            what=f"the scenario must run to its end, but was aborted: {error}",
                            holds=False,
                            at_ns=boottime_ns(),
                        )
                    )
    report = _build_report(scenario, plan, history, began_ns, repeat)
    history.write(folder / "history.jsonl")
    (folder / "report.json").write_text(json.dumps(report.to_json_fields(), indent=1) + "\n", encoding="utf-8")
    if report.verdict is RunOutcome.PASSED:
        # The nodes' data and logs are only needed to debug a run that did not pass.
        await asyncio.to_thread(shutil.rmtree, folder / "cluster", ignore_errors=True)
    return report


def _flatten_exceptions(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in _flatten_exceptions(each)]
    return [error]


def _build_report(scenario: Scenario, plan: Plan, history: History, began_ns: int, repeat: str) -> Report:
    violations = find_violations(history)
    doubts = find_undecided_reasons(history)
    return Report(
        scenario=scenario.name,
        seed=plan.seed,
        verdict=decide_verdict(violations, doubts),
        violations=tuple(violations),
        doubts=tuple(doubts),
        repeat=repeat,
        seconds=(boottime_ns() - began_ns) / NS_PER_S,
        counts=compute_statistics(history),
        timeline=format_timeline(history, began_ns),
    )


@asynccontextmanager
async def _run_observers(cluster: Cluster, history: History) -> AsyncIterator[ObjectFolder]:
    """Observe the object folder and the nodes during the block. If an observer raises, the run fails."""
    drafts = cluster.folder / "drafts"
    drafts.mkdir()
    object_folder = ObjectFolder(cluster.files, drafts, history, boottime_ns)
    for key in FOREIGN:
        object_folder.create_unleased_object(key)
    async with asyncio.TaskGroup() as observers:
        tasks = [
            observers.create_task(object_folder.scan_periodically(), name="chaos-shelf"),
            observers.create_task(sample_nodes(cluster, history, boottime_ns), name="chaos-observer"),
            observers.create_task(record_process_stalls(history, boottime_ns), name="chaos-standstills"),
        ]
        yield object_folder
        for task in tasks:
            task.cancel()
    object_folder.close()


async def _wait_for_initial_leases(history: History) -> None:
    """Wait until the clients have acquired enough leases for a fault to put some at risk.

    Raises `ClusterFailed` on timeout.
    """

    def has_enough_leases() -> bool:
        return sum(each.ok and each.verb is Verb.ACQUIRE for each in history.records_of(Attempt)) >= WARM_UP_LEASES

    if not await poll_until(WARM_UP_TIMEOUT_S, has_enough_leases, poll_s=POLL_S):
        raise ClusterFailed(f"the clients acquired fewer than {WARM_UP_LEASES} leases in {WARM_UP_TIMEOUT_S:g} s")


async def _finish_run_and_await_cleanups(
    cluster: Cluster, context: RunContext, clients: Sequence[Holder], object_folder: ObjectFolder, seed: int
) -> None:
    """Finish the run: verify the leases, release the long-lived ones, and wait until all orphans are deleted.

    Then wait until the nodes' states can be compared, which takes enough samples of the nodes at the same log indexes.
    Finally, check that there are no dead letters.
    """
    await cluster.leader()
    await check_final_leases(context, seed)
    await asyncio.gather(*(client.release_long_leases() for client in clients))
    # The clients have stopped, so no more objects can be kept.
    permanent_keys = context.history.foreign | find_kept_keys(context.history)
    cleanup_timeout_s = max(TTLS_MS) / 1_000 + (GRACE_MS + LATENESS_MS_MAX) / 1_000 + 1.0
    await poll_until(cleanup_timeout_s, lambda: permanent_keys.issuperset(object_folder.keys), poll_s=POLL_S)
    await poll_until(
        COMPARISON_TIMEOUT_S, lambda: count_compared_indexes(context.history) >= INDEXES_COMPARED_MIN, poll_s=POLL_S
    )
    status = await cluster.status(await cluster.leader())
    dead = status.cleanup.dead_letter if status is not None else "unknown, as the leader did not respond"
    context.history.add(
        Finding(what=f"I4: there must be no dead letters; found: {dead}", holds=dead == 0, at_ns=boottime_ns())
    )


def _check_no_node_exited(cluster: Cluster) -> Finding:
    """Check that no node exited unexpectedly after the last fault.

    No other check would notice such an exit, because the remaining nodes keep serving.
    """
    gone = [node_id for node_id in cluster.ids if cluster.nodes[node_id].exited_unexpectedly]
    return Finding(
        what=f"no node may exit unexpectedly; exited: {', '.join(gone) or 'none'}", holds=not gone, at_ns=boottime_ns()
    )
