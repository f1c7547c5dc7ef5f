"""A client on the real API and machine, with a cluster that goes away and clocks that a test moves."""

import asyncio
from contextlib import asynccontextmanager

from garbagetruck.client import Brake, CleanupSettings, connect
from garbagetruck.cluster.errors import NoLeader
from tests.support.waiting import eventually
from tests.unit.api.stand import stand
from tests.unit.client.fake_cluster import world

TTL_S = 60.0
GRACE_S = 5.0
BEAT_S = 21.0
PATIENCE_S = 30.0


class Gone(NoLeader):
    """Ends a call at once, so that no test waits for a timeout."""

    retry_after_ms = 3_600_000


class Scene:
    def __init__(self, api, truck, clock):
        self.api, self.truck, self.clock = api, truck, clock
        self.gateway, self.machine = api.gateway, api.gateway.machine

    def session(self, *, resume=False):
        return self.truck.session(holder="resizer-7", ttl=TTL_S, resume=resume)

    def pass_in_cluster(self, seconds):
        self.gateway.apply(at_ms=self.gateway.clock_ms + round(seconds * 1_000))
        self.gateway.apply()  # sweeps the leases of a session that has just expired

    def calls(self, method):
        return sum(name.endswith(f"/{method}") for name, _ in self.api.tally.finished)

    async def outage(self, session):
        """The cluster is away for six TTLs, in which its time stands still. It stays away until `recover`."""
        self.gateway.failure = Gone("no leader")
        before = self.calls("RenewSession")
        self.clock.advance(6 * TTL_S)
        await eventually(lambda: self.calls("RenewSession") > before)
        assert session.remaining == 0

    async def cut_off(self, session, for_s=TTL_S + 1):
        """Only the holder is away, so its session expires."""
        await self.outage(session)
        self.pass_in_cluster(for_s)

    def recover(self):
        self.gateway.failure = None

    async def live(self, session, beats):
        """Both clocks run from heartbeat to heartbeat. Each has to renew the session."""
        for _ in range(beats):
            self.pass_in_cluster(BEAT_S)

            def is_renewed():
                self.clock.advance(BEAT_S / 4)
                return self.machine.session(session.id, self.gateway.clock_ms).remaining_ms == TTL_S * 1_000

            await eventually(is_renewed, PATIENCE_S)

    def leased(self):
        return sorted(
            each for each in ("a", "b", "c") if getattr(self.machine.resource("default", each), "leases", None)
        )

    def due(self, after_s=0.0):
        """What the cluster would clean now."""
        self.pass_in_cluster(after_s)
        return sorted(each.name for each in self.machine.ready(100))

    async def is_kept(self, name):
        return (await self.truck.resources.explain(name)).kept


def thing(name):
    return {"resource": name, "cleanup": f"file:path={name}", "grace": GRACE_S}


async def hold(session, name, until, **more):
    """Start a task with a block that ends with `until`. Returns the task and its lease."""
    entered = asyncio.get_running_loop().create_future()

    async def block():
        async with session.lease(**thing(name), **more) as lease:
            entered.set_result(lease)
            await until.wait()

    task = asyncio.create_task(block())
    return task, await entered


@asynccontextmanager
async def scene_of(clock, *, timeout=PATIENCE_S):
    async with (
        stand() as api,
        connect(f"127.0.0.1:{api.port}", world=world(clock), timeout=timeout) as truck,
    ):
        cleanup = CleanupSettings(silence_wait_ms=0)  # so that a cut ends a session
        await truck.namespaces.set(brake=Brake(enabled=False), cleanup=cleanup)
        yield Scene(api, truck, clock)
