"""What happens to the leader and the database during the races. Each fault returns only once it has bitten."""

import asyncio
import os
import signal
from contextlib import suppress

import grpc.aio

from garbagetruck.v1 import cluster_pb2
from tests.cluster_fixtures.local import has_exited
from tests.support.waiting import eventually

RAFT = {
    "GARBAGETRUCK_RAFT_ELECTION_TIMEOUT_MIN": "1500ms",
    "GARBAGETRUCK_RAFT_ELECTION_TIMEOUT_MAX": "2500ms",
    "GARBAGETRUCK_RAFT_LEADER_FALLBACK": "2500ms",
}
"""Elections are short, and yet a busy machine seldom deposes the leader."""


async def kill_leader(site, _chance):
    cluster = site.cluster
    leader = await find_leader(cluster)
    cluster.signal(leader, signal.SIGKILL)
    await find_leader(cluster, without=leader)
    cluster.serve(leader)
    await _until_voting(cluster, leader)


async def freeze_leader(site, chance):
    """It wakes up under the next leader, with whatever deletions it had begun."""
    cluster = site.cluster
    leader = await find_leader(cluster)
    cluster.signal(leader, signal.SIGSTOP)
    await find_leader(cluster, without=leader)
    await asyncio.sleep(chance.uniform(0, 4))
    cluster.signal(leader, signal.SIGCONT)
    await _until_voting(cluster, leader)


async def crash_database(site, _chance):
    """This is `pg_ctl stop --mode immediate`."""
    server = site.database.server
    proof = "automatic recovery in progress"
    before = server.log_file.read_text().count(proof)
    pid, port = server.pid, server.port
    os.kill(pid, signal.SIGQUIT)
    await eventually(lambda: has_exited(pid))
    await asyncio.to_thread(server.stop)
    await asyncio.to_thread(server.start)
    assert server.port == port
    assert server.log_file.read_text().count(proof) > before


async def find_leader(cluster, without=""):
    """Unlike `LocalCluster.leader`, this does not ask the node `without`, which may be frozen."""

    async def find():
        for node_id in cluster.nodes.keys() - {without}:
            with suppress(grpc.aio.AioRpcError):
                nodes = (await cluster.status(node_id)).nodes
                if any(each.id == node_id and each.role == cluster_pb2.NODE_ROLE_LEADER for each in nodes):
                    return node_id
        return None

    return await eventually(find, period_s=0.1)


async def _until_voting(cluster, node_id):
    def follows(status):
        return status.leader_id and sum(each.reachable for each in status.nodes) == cluster.size

    await cluster.until_status(node_id, follows)
