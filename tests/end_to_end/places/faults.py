"""What happens to the leader and the database during the races. Each fault returns only once it has bitten."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager, suppress

import grpc.aio

from garbagetruck.v1 import cluster_pb2
from tests.cluster_fixtures.local import has_exited
from tests.support.references import CLEANER, OWNER
from tests.support.waiting import eventually

DECIDING = """SELECT pid FROM pg_locks waiting
    WHERE relation = 'garbagetruck.tombstones'::regclass AND NOT granted AND EXISTS (
        SELECT FROM pg_locks WHERE pid = waiting.pid AND locktype = 'advisory' AND mode = 'ExclusiveLock')"""
"""The session that has locked some values, and waits to write their tombstones."""
STATE = "SELECT state FROM pg_stat_activity WHERE pid = $1"
CATCH_S_MAX = 1.0
"""How long the tombstones are locked at a time. Writers under a stricter isolation wait, too."""


class Faults:
    def __init__(self, site, chance):
        self._cluster = site.cluster
        self._database = site.database
        self._server = site.database.server
        self._chance = chance

    async def kill_leader(self):
        leader = await self._find_leader()
        self._cluster.signal(leader, signal.SIGKILL)
        await self._replace(leader)

    async def freeze_leader_in_decision(self):
        """It may wake up with its transaction still open."""
        leader = await self._freeze_in_decision()
        await self._thaw_under_next_leader(leader)

    async def crash_database(self):
        """This is `pg_ctl stop --mode immediate`."""
        proof = "automatic recovery in progress"
        before = self._server.log_file.read_text().count(proof)
        pid, port = self._server.pid, self._server.port
        os.kill(pid, signal.SIGQUIT)
        await eventually(lambda: has_exited(pid))
        await asyncio.to_thread(self._server.stop)
        await asyncio.to_thread(self._server.start)
        assert self._server.port == port
        assert self._server.log_file.read_text().count(proof) > before

    async def _freeze_in_decision(self):
        """Freeze the leader and return it, once its session has written tombstones but not committed them."""
        async with self._database.connect(OWNER) as owner, self._database.connect(CLEANER) as cleaner:

            async def catch():
                leader = await self._find_leader()
                async with _holding_up_decision(owner) as session:
                    if session is None:
                        return None
                    self._cluster.signal(leader, signal.SIGSTOP)
                while (state := await cleaner.fetchval(STATE, session)) == "active":  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                if state == "idle in transaction":
                    return leader
                self._cluster.signal(leader, signal.SIGCONT)
                return None

            return await eventually(catch, period_s=0.2)

    async def _thaw_under_next_leader(self, frozen):
        await self._find_leader(without=frozen)
        await asyncio.sleep(self._chance.uniform(0, 1))
        self._cluster.signal(frozen, signal.SIGCONT)
        await self._until_voting(frozen)

    async def _replace(self, killed):
        await self._find_leader(without=killed)
        self._cluster.serve(killed)
        await self._until_voting(killed)

    async def _until_voting(self, node_id):
        def follows(status):
            return status.leader_id and sum(each.reachable for each in status.nodes) == self._cluster.size

        await self._cluster.until_status(node_id, follows)

    async def _find_leader(self, without=""):
        async def find():
            for node_id in self._cluster.nodes.keys() - {without}:
                with suppress(grpc.aio.AioRpcError):
                    nodes = (await self._cluster.status(node_id)).nodes
                    if any(each.id == node_id and each.role == cluster_pb2.NODE_ROLE_LEADER for each in nodes):
                        return node_id
            return None

        return await eventually(find, period_s=0.1)


@asynccontextmanager
async def _holding_up_decision(owner):
    """Lock the tombstones, and give the session of a decision that waits for them, or None."""
    async with owner.transaction():
        await owner.execute("LOCK TABLE garbagetruck.tombstones IN SHARE MODE")
        session = None
        until_s = asyncio.get_running_loop().time() + CATCH_S_MAX
        while session is None and asyncio.get_running_loop().time() < until_s:
            await asyncio.sleep(0.02)
            session = await owner.fetchval(DECIDING)
        yield session
