"""One process of an application. Its workers run jobs in one session, and it tells the oracle what it sees."""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Any

from garbagetruck import client
from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, Block, Intent
from garbagetruck.chaos.simulator.programs.stores import DATABASE, ROW, Stores
from garbagetruck.chaos.simulator.raft.host import DRIFT_PPM_MAX
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World
from garbagetruck.client import Cleanup, GarbageTruckError, Lease, LeaseLost, Refused, Session, Truck
from garbagetruck.client.errors import ResourceBeingCleaned, ResourceNotFound

OPERATOR = "operator"
CONFINED = ("p3", "p4")
"""These programs need a ticket for the temporary things of others."""
TTL_S = 4.0
BEAT_S, RETURN_S = TTL_S / 3, 0.9 * TTL_S
"""How old the last heartbeat may be when a cut begins, and how long a program may need after it to take leases back."""
TIMEOUTS_S = (0.5, 5.0)
"""Of calls. With the shorter one, an outcome can stay unknown in a session that lives on."""
WORKERS = 3
WORK_S = (0.0, 0.01, 0.1, 0.5, 1.0, 2.0, 4 * TTL_S)
"""How long a block runs. The longest outlasts an outage, and the cleanups after it."""
PAUSE_S = (0.1, 1.0)
PATIENCE_S = (0.003, 0.01, 0.3, 2.0)
"""An impatient job is cancelled within one of these, which may be in its acquire, its block, or its release."""
FAILS, IMPATIENT, GUARDS = 0.3, 0.25, 0.2
"""The shares of jobs that fail, that may be cancelled, and that stop when their lease is lost."""
SHARED_NAMES, NEW_NAME_S = 3, 3
"""Jobs share so many names of each kind. The oldest is replaced after this time."""


class JobFailed(Exception):
    """A job failed for a reason of its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Application:
    """What all programs share. `bitten` counts the faults that met a running job."""

    world: World
    stores: Stores
    oracle: ApplicationOracle
    leases: Oracle
    jobs: Sequence[Callable[["Program"], Awaitable[None]]]
    cancels: bool
    by_workers: bool
    grace_s: float
    silence_wait_s: float
    ticket_ttls_s: Sequence[float]
    quit_ns: int
    bitten: Counter[str]


def token_of(name: str) -> str:
    return f"token-of-{name}"


def connect(process: Process, endpoints: Sequence[str], timeout_s: float = TIMEOUTS_S[-1], grant: str = "") -> Truck:
    """The real client, with the process's clock, and by default the token of its name."""
    chance = process.world.random(f"client-{process.name}-{process.world.now_ns}")
    world = client.World(process.clock.monotonic_ns, chance, lambda: f"{chance.getrandbits(64):016x}")
    world = replace(world, new_secret=chance.randbytes)
    return client.connect(endpoints, timeout=timeout_s, world=world, token=token_of(grant or process.name), tls=False)


class Program:
    """One run of a program, from its start to its exit. After `quit_ns` it stays idle, with its session open."""

    truck: Truck
    session: Session

    def __init__(self, application: Application, name: str, endpoints: Sequence[str], *, resume: bool) -> None:
        self.application = application
        self._world = world = application.world
        self.name = name
        self.endpoints = endpoints
        self.resume = resume
        self.store = application.stores.own
        self.oracle = application.oracle
        self.chance = world.random(f"program-{name}-{world.now_ns}")
        drift_ppm = self.chance.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX)
        self.process = Process(world, name, ProcessClock(world, offset_ns=NS_PER_S, drift_ppm=drift_ppm))
        self._alone_since_ns = self._alone_until_ns = -math.inf
        """When it was last cut off alone. Cuts without the time to return between them count as one."""
        self._away_until_ns = -math.inf
        """The end of the last cut that its blocks need not survive, even with `resume`."""
        self._given_up_until_ns = -math.inf
        """The same for the blocks whose session has had a stream."""
        self._wait_s = 0.0
        self.troubled_until_ns = -math.inf
        """The end of its last fault of any kind."""
        self.stopped_ns = -math.inf
        """When it was last killed or terminated, or lost a session to an operator. It then drops the calls it owes."""
        self.ended_sessions: list[Session | str] = []
        """Those that were closed or revoked on purpose. The client's own are known only by their ids."""
        self.is_idle = False
        self._closing: asyncio.Task[None] | None = None
        self._numbers = itertools.count(world.now_ns // 1_000_000)

    @property
    def blocks(self) -> list[Block]:
        return [each for each in self.oracle.blocks if each.program == self.name]

    @property
    def now_ns(self) -> int:
        return self._world.now_ns

    def note(self, what: str) -> None:
        self._world.note(f"{self.name} {what}")

    def start(self) -> None:
        self._world.note(f"{self.name} starts with resume={self.resume} at {','.join(self.endpoints)}")
        self.process.loop.start(self._run())

    def kill(self) -> None:
        self.process.kill()
        self.stopped_ns = self.now_ns
        self.oracle.blocks[:] = [each for each in self.oracle.blocks if each.program != self.name]

    def note_cut(self, last_s: float, *, looks_like_exit: bool) -> None:
        """It is cut off alone from now on. With `resume`, its blocks are safe if it is back within TTL and grace.

        A stream adds the silence wait to that, unless the cut looks like an exit.
        """
        now_ns = self._world.now_ns
        if now_ns > self._alone_until_ns + RETURN_S * NS_PER_S:
            self._alone_since_ns, self._wait_s = now_ns, self.application.silence_wait_s
        self._wait_s = 0.0 if looks_like_exit else self._wait_s
        self._alone_until_ns = now_ns + last_s * NS_PER_S
        silent_s = BEAT_S + (self._alone_until_ns - self._alone_since_ns) / NS_PER_S + RETURN_S
        if silent_s > TTL_S + self.application.grace_s:
            self._away_until_ns = self._alone_until_ns
        if silent_s > TTL_S + self._wait_s + self.application.grace_s:
            self._given_up_until_ns = self._alone_until_ns

    def terminate(self) -> None:
        """What a handler of SIGTERM does: take no more jobs, and close the session under those that run."""
        self.stopped_ns = self.now_ns
        self._closing = self._closing or self.process.loop.create_task(self._close())

    async def _close(self) -> None:
        self.ended_sessions.append(self.session)
        with suppress(GarbageTruckError):
            await self.session.close()

    async def _run(self) -> None:
        async with connect(self.process, self.endpoints, self.chance.choice(TIMEOUTS_S)) as self.truck:
            while self._closing is None:
                with suppress(GarbageTruckError):
                    await self._serve()
                await asyncio.sleep(self.chance.uniform(*PAUSE_S))
            await self._closing
        self.is_idle = True

    async def _serve(self) -> None:
        """Work in one session. If it is lost, let the running jobs end before the next one is opened."""
        self.session = await self.truck.session(holder=self.name, ttl=TTL_S, resume=self.resume)
        self.is_idle = False
        await asyncio.gather(*(self._work_loop() for _ in range(WORKERS)))
        if self._closing is None:
            self.is_idle = True
            await self.session.lost
            await self.session.close()

    async def _work_loop(self) -> None:
        application = self.application
        while self._closing is None and not self.session.lost.is_set() and self._world.now_ns < application.quit_ns:
            job = self.chance.choice(application.jobs)
            is_impatient = application.cancels and self.chance.happens(IMPATIENT)
            try:
                async with asyncio.timeout(
                    self.chance.uniform(0, self.chance.choice(PATIENCE_S)) if is_impatient else None
                ):
                    await job(self)
            except client.ServerFault as error:
                self._world.fail(f"{self.name} {job.__name__} meets a bug: {error.message}")
            except (GarbageTruckError, JobFailed) as error:
                self._world.note(f"{self.name} {job.__name__} fails: {error!r}")
            except TimeoutError:
                self._world.note(f"{self.name} {job.__name__} is cancelled")
                application.bitten["cancel"] += 1
            await asyncio.sleep(self.chance.uniform(*PAUSE_S))

    # -- what jobs are made of -----------------------------------------------------------------------------------------

    def new_name(self, folder: str) -> str:
        return f"{folder}/{self.name}-{next(self._numbers)}"

    def shared_name(self, folder: str) -> str:
        return f"{folder}/{self._world.now_ns // NS_PER_S // NEW_NAME_S + self.chance.randrange(SHARED_NAMES)}"

    def write(self, thing: str, lease: Lease) -> None:
        """Write a thing, unless it exists. The store refuses a write that comes after the thing's cleanup."""
        if thing not in self.store.objects and not self.store.write(thing, lease.fencing_token):
            raise JobFailed("the store refused the write")
        self.oracle.written[thing] = lease.fencing_token

    async def work(self, lease: Lease | None) -> None:
        """Take some time, and perhaps fail. Most jobs never look at their lease."""
        async with lease.guard() if lease and self.chance.happens(GUARDS) else nullcontext():
            await asyncio.sleep(self.chance.choice(WORK_S))
        if self.chance.happens(FAILS):
            raise JobFailed("bad luck")

    def commit(self, row: str, token: int, things: Sequence[str]) -> None:
        """Confirm things in the application's database, by an update of the row that was written with that token."""
        if self.store.objects.get(row) != token:
            raise JobFailed("the row was cleaned")
        self._world.note(f"{self.name} commits {row}")
        self.store.confirmed.add(row)
        self.oracle.commit(things)

    def spare(self, thing: str, why: str, last_s: float) -> None:
        """No cleanup of the thing may begin for that long."""
        self.application.leases.spare(thing, why, self.now_ns + int(last_s * NS_PER_S))

    def as_operator(self) -> Truck:
        return connect(self.process, self.endpoints, grant=OPERATOR)

    def cleanups(self, things: Sequence[str]) -> list[Cleanup]:
        handler = self.chance.choice(self.application.stores.names)
        return [Cleanup(DATABASE if each.endswith(ROW) else handler, path=each) for each in things]

    @asynccontextmanager
    async def block(
        self, resource: str, things: Sequence[str], *, keep: bool = False, existing: bool = False, unkeep: Any = False
    ) -> AsyncIterator[Lease]:
        """`session.lease` with a cleanup for each thing, as the oracle sees it."""
        world = self._world
        oracle = self.oracle
        session = self.session
        intent = Intent(resource, things, world.now_ns, ends_all=unkeep == "all")
        asked_ns = world.now_ns
        cleanup = None if existing else self.cleanups(things)
        world.note(f"{self.name} asks for {' '.join(things)}: {keep=} {existing=} {unkeep=}")
        for thing in things:
            oracle.names[thing].add(resource)
        if unkeep:
            oracle.erasures.append(intent)
        block: Block | None = None
        terms = {"existing": existing, "unkeep": unkeep}
        try:
            async with session.lease(resource, cleanup=cleanup, keep_resource=keep, **terms) as lease:
                if unkeep:
                    intent.answered_ns = world.now_ns
                block = Block(self.name, things, self.excuse(asked_ns, session, lease, things, reads=existing))
                with self.running(block, resource):
                    yield lease
                if keep:
                    intent.sent_ns, intent.may_be_undone = world.now_ns, block.is_void
                    intent.outlasts_restore = lambda: self.repeats(intent, asked_ns) and not session.lost.is_set()
                    oracle.confirmations.append(intent)
        except LeaseLost:
            if intent in oracle.confirmations and not intent.may_be_undone:
                oracle.confirmations.remove(intent)
            raise
        except Refused as error:
            if unkeep and block is None and not intent.may_be_undone:
                oracle.erasures.remove(intent)
            if existing and block is None and isinstance(error, ResourceBeingCleaned | ResourceNotFound):
                oracle.reader_refused(resource, asked_ns, error.message, self.application.leases.repeated_ns[resource])
            raise
        if keep:
            world.note(f"{self.name} has confirmed {resource}")
            oracle.confirmed(intent, world.now_ns)

    def repeats(self, keep: Intent, since_ns: int) -> bool:
        """Whether it lives on undisturbed, and so repeats a keep after a restore, unless a thing in doubt bars it."""
        warnings = (line for line in self._world.history if f"may have lost the keep of {keep.name!r}" in line)
        if self.name not in CONFINED and not self.oracle.has_other_names(keep.name, keep.things):
            warnings = (each for each in warnings if "is being cleaned" in each)  # no other owner can be in its way
        return self.troubled_until_ns < since_ns and not any("a restore has lost that" in each for each in warnings)

    @contextmanager
    def running(self, block: Block, name: str) -> Iterator[None]:
        block.began_ns = self.now_ns
        self.oracle.blocks.append(block)
        self.note(f"enters {name}")
        try:
            yield
        finally:
            self.note(f"leaves {name}")
            self.oracle.blocks.remove(block)

    def excuse(
        self, asked_ns: int, session: Session | None, lease: Lease, things: Sequence[str], *, reads: bool
    ) -> Callable[[], bool]:
        """Return what says whether a block's things may be deleted under it now. No `session`: the client's own."""
        oracle = self.oracle
        token = lease.fencing_token
        resumes = self.resume or session is None

        def is_excused() -> bool:
            is_lost = lease.lost.is_set()
            is_missing = token in oracle.lost_tokens
            had_stream = lease.session_id in self.application.leases.attached
            away_until_ns = self._given_up_until_ns if had_stream else self._away_until_ns
            was_away = (away_until_ns if resumes else self._alone_until_ns) >= asked_ns
            if was_away or ((session or lease.session_id) in self.ended_sessions and (is_lost or lease.in_doubt)):
                return True
            if is_missing and is_lost and not resumes:
                return True  # it was told to stop before a restored cluster knew of it
            # A kept thing has no resource to take back. And after a restore, another name may own the target.
            is_permanent = (is_missing or self._alone_until_ns >= asked_ns) and oracle.was_confirmed(things)
            is_taken = is_missing and oracle.has_other_names(lease.resource, things)
            return (is_lost or reads) and (is_permanent or is_taken)

        return is_excused
