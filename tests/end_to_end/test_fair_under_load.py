"""Small forms of the load scenarios, on one cluster. Latency and elections are not judged."""

import pytest
import pytest_asyncio

from garbagetruck.chaos.faults.loads import Batches, EmptyLists, MemoryFill, SilentConnections
from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.history import Disturbance, Finding, History
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.settings import PRODUCTION
from garbagetruck.chaos.scenarios.loads import run_load_test_sessions
from garbagetruck.chaos.stage import Plan, Stage
from garbagetruck.chaos.workload.caller import RunContext
from garbagetruck.client.world import boottime_ns
from tests.cluster_fixtures.local import STEADY_RAFT
from tests.cluster_fixtures.ports import free_base_port

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]

PLAN = Plan(seed=1, duration_s=0.0, outage_s=0.0, times=1, nodes=3, clients=0, size=0)
SETTINGS = {**PRODUCTION, "raft": {**PRODUCTION["raft"], **STEADY_RAFT}}


@pytest.fixture(scope="module", autouse=True)
def _ports_of_this_worker():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("garbagetruck.chaos.processes.cluster.free_base_port", free_base_port)
        yield


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def loads(tmp_path_factory):
    async with Cluster(tmp_path_factory.mktemp("loads") / "any/../cluster", settings=SETTINGS) as cluster:
        context = RunContext(nodes=cluster.apis, history=History(), now_ns=boottime_ns)
        stage = Stage(cluster=cluster, context=context, object_folder=None, plan=PLAN, say=print)
        async with run_load_test_sessions(stage, 20) as loads:
            loads.timed = False
            yield loads


def assert_passed(loads):
    history = loads.stage.caller.context.history
    assert [each.what for each in history.records_of(Finding) if not each.holds] == []
    assert [each.fault for each in history.records_of(Disturbance) if not each.proof] == []
    assert history.figures.pop("renewals") > 0
    assert history.figures.pop("sessions_lost") == 0


async def test_sessions_survive_callers_of_full_batches(loads):
    await loads.run(Batches(3, total=1_000))
    assert_passed(loads)


async def test_sessions_survive_unfiltered_watches(loads):
    await loads.run_watchers_under_load(50, leases=1_000)
    assert_passed(loads)


async def test_sessions_survive_lists_that_find_nothing(loads):
    await loads.run(EmptyLists(8))
    assert_passed(loads)


async def test_sessions_survive_silent_connections(loads):
    await loads.run(SilentConnections(100))
    assert_passed(loads)


async def test_full_node_refuses_and_restarts_within_cap(loads):
    """The scenario `load-memory` has cgroups. Here a stall could make the kernel kill a node for its backlog."""
    capped = [await loads.stage.pick_follower()]
    loads.stage.cluster.nodes[capped[0]].prelude = "export GARBAGETRUCK_MEMORY_LIMIT=176MiB"
    await loads.stage.run_fault(Kill(capped), 0)
    await loads.fill_memory_and_restart_nodes(MemoryFill(1, label_bytes=960), capped)
    assert_passed(loads)
