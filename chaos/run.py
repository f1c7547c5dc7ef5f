"""Runs one scenario: starts the cluster, clients and observers, plays the scenario, drains the work, and judges.

Everything that was started is stopped. A failure to drain is a violation; a failure to start is an error.
"""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.checkers.nodes import indexes_compared
from garbagetruck.chaos.checkers.objects import LATENESS_MS_MAX, kept_keys
from garbagetruck.chaos.history import Attempt, Finding, History, Verb
from garbagetruck.chaos.judge import doubts_of, verdict_of, violations_of
from garbagetruck.chaos.observing import notice_standstills, observe
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed
from garbagetruck.chaos.processes.waiting import within
from garbagetruck.chaos.report import Report, counts_of, timeline_of
from garbagetruck.chaos.scenarios.scenario import Scenario
from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.stage import GRACE_MS, FaultUnavailable, Plan, Stage, set_up_namespace
from garbagetruck.chaos.workload.caller import NAMESPACES, RunContext
from garbagetruck.chaos.workload.clients import TTLS_MS, Client
from garbagetruck.chaos.workload.holders import Holder, working
from garbagetruck.chaos.workload.long_holder import LongHolder
from garbagetruck.chaos.workload.object_folder import ObjectFolder
from garbagetruck.chaos.workload.survey import survey
from garbagetruck.client.world import boottime_ns

FOREIGN = ("foreign-1", "foreign-2", "foreign-3")
WARM_UP_LEASES = 10
WARM_UP_TIMEOUT_S = 60.0
INDEXES_COMPARED_MIN = 3
REST_TIMEOUT_S = 60.0
POLL_S = 0.2


async def run_scenario(
    scenario: Scenario, plan: Plan, *, folder: Path, repeat: str, say: Callable[[str], None]
) -> Report:
    """Run a scenario in `folder`, which is kept. Raises `ClusterFailed` if the cluster does not come up."""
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
        async with _watched(cluster, history) as object_folder:
            stage = Stage(cluster=cluster, context=context, object_folder=object_folder, plan=plan, say=say)
            clients: list[Holder] = [LongHolder("hoarder", plan.seed, context)]
            clients += (
                Client(f"c{number}", plan.seed, context, object_folder, namespace=NAMESPACES[number % len(NAMESPACES)])
                for number in range(1, plan.clients + 1)
            )
            try:
                async with working(clients):
                    await _warm_up(history)
                    await scenario.play(stage)
                if scenario.ends_serving:
                    await _drain(cluster, context, clients, object_folder, plan.seed)
                history.add(_survivors(cluster))
            # Task groups wrap their exceptions.
            except* FaultUnavailable:
                pass  # the history tells of it: undecided
            except* ClusterFailed as errors:
                for error in _leaves(errors):
                    history.add(Finding(what=f"the run goes on: {error}", holds=False, at_ns=boottime_ns()))
    report = _judged(scenario, plan, history, began_ns, repeat)
    history.write(folder / "history.jsonl")
    (folder / "report.json").write_text(json.dumps(report.fields(), indent=1) + "\n", encoding="utf-8")
    if report.verdict is RunOutcome.PASSED:
        # The data folders of a passed run are not needed.
        await asyncio.to_thread(shutil.rmtree, folder / "cluster", ignore_errors=True)
    return report


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in _leaves(each)]
    return [error]


def _judged(scenario: Scenario, plan: Plan, history: History, began_ns: int, repeat: str) -> Report:
    violations = violations_of(history)
    doubts = doubts_of(history)
    return Report(
        scenario=scenario.name,
        seed=plan.seed,
        verdict=verdict_of(violations, doubts),
        violations=tuple(violations),
        doubts=tuple(doubts),
        repeat=repeat,
        seconds=(boottime_ns() - began_ns) / NS_PER_S,
        counts=counts_of(history),
        timeline=timeline_of(history, began_ns),
    )


@asynccontextmanager
async def _watched(cluster: Cluster, history: History) -> AsyncIterator[ObjectFolder]:
    """Observe the object folder and the nodes during the block. A failing observer fails the run."""
    drafts = cluster.folder / "drafts"
    drafts.mkdir()
    object_folder = ObjectFolder(cluster.files, drafts, history, boottime_ns)
    for key in FOREIGN:
        object_folder.put_foreign(key)
    async with asyncio.TaskGroup() as observers:
        tasks = [
            observers.create_task(object_folder.watch(), name="chaos-shelf"),
            observers.create_task(observe(cluster, history, boottime_ns), name="chaos-observer"),
            observers.create_task(notice_standstills(history, boottime_ns), name="chaos-standstills"),
        ]
        yield object_folder
        for task in tasks:
            task.cancel()
    object_folder.close()


async def _warm_up(history: History) -> None:
    """Wait until the clients have something that a fault could lose. Raises `ClusterFailed`."""

    def warm() -> bool:
        return sum(each.ok and each.verb is Verb.ACQUIRE for each in history.of(Attempt)) >= WARM_UP_LEASES

    if not await within(WARM_UP_TIMEOUT_S, warm, poll_s=POLL_S):
        raise ClusterFailed(f"fewer than {WARM_UP_LEASES} leases in {WARM_UP_TIMEOUT_S:g} s")


async def _drain(
    cluster: Cluster, context: RunContext, clients: Sequence[Holder], object_folder: ObjectFolder, seed: int
) -> None:
    """Count what is there, release the rest, and wait for the last orphan, and for nodes that can be compared."""
    await cluster.leader()
    await survey(context, seed)
    await asyncio.gather(*(client.let_go() for client in clients))
    stays = context.history.foreign | kept_keys(context.history)  # nobody keeps anything from now on
    rest_s = max(TTLS_MS) / 1_000 + (GRACE_MS + LATENESS_MS_MAX) / 1_000 + 1.0
    await within(rest_s, lambda: stays.issuperset(object_folder.keys), poll_s=POLL_S)
    await within(REST_TIMEOUT_S, lambda: indexes_compared(context.history) >= INDEXES_COMPARED_MIN, poll_s=POLL_S)
    status = await cluster.status(await cluster.leader())
    dead = status.cleanup.dead_letter if status is not None else -1
    context.history.add(Finding(what=f"I4: no dead letters; there are {dead}", holds=dead == 0, at_ns=boottime_ns()))


def _survivors(cluster: Cluster) -> Finding:
    """Check for nodes that exited after the last fault. No other check notices that, because the rest keep serving."""
    gone = [node_id for node_id in cluster.ids if cluster.nodes[node_id].ended_by_itself]
    return Finding(
        what=f"no node ended by itself; gone: {', '.join(gone) or 'none'}", holds=not gone, at_ns=boottime_ns()
    )
