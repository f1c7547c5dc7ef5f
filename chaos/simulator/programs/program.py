"""A simulated application process, whose concurrent tasks run random jobs in one session.

The tasks report what they do to the oracles, which check the simulation's invariants.
"""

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
from garbagetruck.chaos.simulator.programs.erasure_oracle import ErasureOracle
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, Block, Intent
from garbagetruck.chaos.simulator.programs.stores import DATABASE, ROW, Stores
from garbagetruck.chaos.simulator.raft.host import DRIFT_PPM_MAX
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World
from garbagetruck.client import Cleanup, GarbageTruckError, Lease, LeaseLost, Refused, Session, Truck
from garbagetruck.client.errors import ResourceBeingCleaned, ResourceNotFound

OPERATOR = "operator"
CONFINED = ("p3", "p4")
"""The programs whose grants cover only some resource names.

They need a ticket to use another program's temporary file.
"""
TTL_S = 4.0
BEAT_S = TTL_S / 3
"""The heartbeat interval, and thus how old a program's last heartbeat can be when it is cut off."""
RETURN_S = 0.9 * TTL_S
"""How long a program may need to take its leases again after it has been reconnected."""
TIMEOUTS_S = (0.5, 5.0)
"""The possible timeouts of a program's calls.

With the shorter timeout, a call's outcome can stay unknown while its session survives.
"""
WORKERS = 3
"""The number of jobs that each program runs concurrently."""
WORK_S = (0.0, 0.01, 0.1, 0.5, 1.0, 2.0, 4 * TTL_S)
"""The possible times for which a job holds its lease.

The longest outlasts an outage and the cleanups that follow it.
"""
PAUSE_S = (0.1, 1.0)
PATIENCE_S = (0.003, 0.01, 0.3, 2.0)
"""The possible upper bounds for the timeout of a job that is meant to be cancelled.

They vary so that the cancellation can hit the job while it acquires, uses or releases its lease.
"""
FAILURE_SHARE = 0.3
"""The share of jobs that fail with `JobFailed`."""
IMPATIENT_SHARE = 0.25
"""The share of jobs that run under a short timeout, in runs that cancel jobs."""
GUARD_SHARE = 0.2
"""The share of jobs that use `lease.guard()`, and so stop when their lease is lost."""
SHARED_NAMES = 3
"""The number of names in each folder that jobs share at any one time."""
NEW_NAME_S = 3
"""The interval at which the oldest shared name is replaced by a new name."""


class JobFailed(Exception):
    """Raised when a simulated job fails in the application's own code, rather than with an error from the client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Application:
    """The state and settings that all programs of a run share.

    `bitten` counts the injected faults by kind. A fault that takes several actions of the operator counts only if it
    had an effect.
    """

    world: World
    stores: Stores
    oracle: ApplicationOracle
    leases: Oracle
    erasures: ErasureOracle
    jobs: Sequence[Callable[[Program], Awaitable[None]]]
    cancels: bool
    by_workers: bool
    grace_s: float
    silence_wait_s: float
    ticket_ttls_s: Sequence[float]
    quit_ns: int
    bitten: Counter[str]


def access_token_for(name: str) -> str:
    """Return the access token of the client with this name."""
    return f"token-of-{name}"


def is_refused_by_erasure(error: GarbageTruckError) -> bool:
    return "erasure" in error.metadata


def connect(process: Process, endpoints: Sequence[str], timeout_s: float = TIMEOUTS_S[-1], grant: str = "") -> Truck:
    """Create a real client that uses the process's clock and seeded randomness.

    The client uses the access token of `grant`, which defaults to the process's name.
    """
    chance = process.world.random(f"client-{process.name}-{process.world.now_ns}")
    world = client.World(process.clock.monotonic_ns, chance, lambda: f"{chance.getrandbits(64):016x}")
    world = replace(world, new_secret=chance.randbytes)
    return client.connect(
        endpoints, timeout=timeout_s, world=world, token=access_token_for(grant or process.name), tls=False
    )


class Program:
    """One simulated application process, from its start to its exit. After `quit_ns` it idles with its session open."""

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
        self._alone_since_ns = -math.inf
        """When this program was last cut off from the cluster.

        Outages less than `RETURN_S` apart count as one outage.
        """
        self._alone_until_ns = -math.inf
        """The end of the latest period in which this program was cut off from the cluster."""
        self._away_until_ns = -math.inf
        """The end of this program's latest disconnection that was too long for the option `resume` to cover.

        After such a disconnection, the program's files may be deleted.
        """
        self._given_up_until_ns = -math.inf
        """When this program's latest disconnection ended that outlasted even the cluster's wait for silent programs.

        A session with an open stream to a node gets that extra wait before its leases expire, and so normally survives
        longer.
        """
        self._wait_s = 0.0
        self.troubled_until_ns = -math.inf
        """The end of the latest fault of any kind that hit this program."""
        self.stopped_ns = -math.inf
        """When this program was last killed or terminated, or the operator may have closed one of its sessions.

        Each of these events makes the program's client drop the background calls that it still had to make.
        """
        self.ended_sessions: list[Session | str] = []
        """The sessions that were closed or revoked on purpose. The client's implicit sessions are listed by id."""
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

    def record_disconnection(self, last_s: float, *, looks_like_exit: bool) -> None:
        """Record that this program is cut off for the next `last_s` seconds, and decide if its files must survive that.

        With the option `resume`, the files in use must survive if the program is back within a time limit: the TTL plus
        the grace. If the session has an open stream to a node, the limit also includes the cluster's extra wait for a
        silent program, unless the disconnection looks like an exit.
        """
        now_ns = self._world.now_ns
        if now_ns > self._alone_until_ns + RETURN_S * NS_PER_S:
            self._alone_since_ns = now_ns
            self._wait_s = self.application.silence_wait_s
        if looks_like_exit:
            self._wait_s = 0.0
        self._alone_until_ns = now_ns + last_s * NS_PER_S
        silent_s = BEAT_S + (self._alone_until_ns - self._alone_since_ns) / NS_PER_S + RETURN_S
        if silent_s > TTL_S + self.application.grace_s:
            self._away_until_ns = self._alone_until_ns
        if silent_s > TTL_S + self._wait_s + self.application.grace_s:
            self._given_up_until_ns = self._alone_until_ns

    def terminate(self) -> None:
        """Shut down as on SIGTERM: start no more jobs, and close the session while jobs are still running."""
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
                    await self._run_session()
                await asyncio.sleep(self.chance.uniform(*PAUSE_S))
            await self._closing
        self.is_idle = True

    async def _run_session(self) -> None:
        """Open a session and run jobs in it. If the session is lost, return after the running jobs have ended."""
        self.session = await self.truck.session(holder=self.name, ttl=TTL_S, resume=self.resume)
        self.is_idle = False
        await asyncio.gather(*(self._run_random_jobs() for _ in range(WORKERS)))
        if self._closing is None:
            self.is_idle = True
            await self.session.lost
            await self.session.close()

    async def _run_random_jobs(self) -> None:
        """Run random jobs in turn, until the program is terminated, loses its session, or it is time to quit."""
        application = self.application
        while self._closing is None and not self.session.lost.is_set() and self._world.now_ns < application.quit_ns:
            job = self.chance.choice(application.jobs)
            is_impatient = application.cancels and self.chance.happens(IMPATIENT_SHARE)
            timeout_s = self.chance.uniform(0, self.chance.choice(PATIENCE_S)) if is_impatient else None
            try:
                async with asyncio.timeout(timeout_s):
                    await job(self)
            except client.ServerFault as error:
                self._world.fail(f"{self.name} {job.__name__} meets a bug: {error.message}")
            except (GarbageTruckError, JobFailed) as error:
                self._world.note(f"{self.name} {job.__name__} fails: {error!r}")
            except TimeoutError:
                self._world.note(f"{self.name} {job.__name__} is cancelled")
                application.bitten["cancel"] += 1
            await asyncio.sleep(self.chance.uniform(*PAUSE_S))

    # -- building blocks of jobs --------------------------------------------------------------------------------------

    def new_name(self, folder: str) -> str:
        """Return a name in `folder` that no other job uses."""
        return f"{folder}/{self.name}-{next(self._numbers)}"

    def pick_shared_name(self, folder: str) -> str:
        """Return one of the few names in `folder` that jobs currently share."""
        oldest = self._world.now_ns // NS_PER_S // NEW_NAME_S
        return f"{folder}/{oldest + self.chance.randrange(SHARED_NAMES)}"

    def write(self, thing: str, lease: Lease) -> None:
        """Write an object under a lease, unless it exists. Raise `JobFailed` if the store rejects the fencing token."""
        if thing not in self.store.objects and not self.store.write(thing, lease.fencing_token):
            raise JobFailed("the store refused the write")
        self.oracle.written[thing] = lease.fencing_token

    async def simulate_work(self, lease: Lease | None) -> None:
        """Simulate a job's work: sleep for a random time, and sometimes raise `JobFailed`.

        Most jobs do not use `lease.guard()`, and so continue even if their lease is lost.
        """
        guard = lease.guard() if lease and self.chance.happens(GUARD_SHARE) else nullcontext()
        async with guard:
            await asyncio.sleep(self.chance.choice(WORK_S))
        if self.chance.happens(FAILURE_SHARE):
            raise JobFailed("bad luck")

    def commit_to_database(self, row: str, token: int, things: Sequence[str]) -> None:
        """Confirm objects in the application's database, by updating the row that was written with `token`.

        Raise `JobFailed` if that row has been deleted or replaced.
        """
        if self.store.objects.get(row) != token:
            raise JobFailed("the row was cleaned")
        self._world.note(f"{self.name} commits {row}")
        self.store.confirmed.add(row)
        self.oracle.commit(things)

    def forbid_cleanup_for(self, thing: str, why: str, last_s: float, *, delays_erasure: bool = True) -> None:
        """Tell the lease oracle that no cleanup of the object may begin during the next `last_s`."""
        until_ns = self.now_ns + int(last_s * NS_PER_S)
        self.application.leases.forbid_cleanup(thing, why, until_ns, delays_erasure=delays_erasure)

    def create_operator_client(self) -> Truck:
        """Return a new client in this process that has the operator's permissions."""
        return connect(self.process, self.endpoints, grant=OPERATOR)

    def build_cleanups(self, things: Sequence[str]) -> list[Cleanup]:
        """Build one cleanup step for each object. Rows use the database's handler, and files a handler of the store."""
        handler = self.chance.choice(self.application.stores.names)
        return [Cleanup(DATABASE if each.endswith(ROW) else handler, path=each) for each in things]

    @asynccontextmanager
    async def block(
        self, resource: str, things: Sequence[str], *, keep: bool = False, existing: bool = False, unkeep: Any = False
    ) -> AsyncIterator[Lease]:
        """Run a `session.lease` block with a cleanup for each object, and report its progress to the oracle."""
        world = self._world
        oracle = self.oracle
        session = self.session
        intent = Intent(resource, things, world.now_ns, ends_all=unkeep == "all")
        asked_ns = world.now_ns
        cleanup = None if existing else self.build_cleanups(things)
        world.note(f"{self.name} asks for {' '.join(things)}: {keep=} {existing=} {unkeep=}")
        for thing in things:
            oracle.names[thing].add(resource)
        if unkeep:
            oracle.erasures.append(intent)
        block: Block | None = None
        terms = {"existing": existing, "unkeep": unkeep}
        try:
            async with session.lease(resource, cleanup=cleanup, keep_resource=keep, **terms) as lease:
                self.application.erasures.check_grant("a block", things, asked_ns)
                if unkeep:
                    intent.answered_ns = world.now_ns
                block = Block(
                    self.name,
                    things,
                    self.make_deletion_allowed_predicate(asked_ns, session, lease, things, reads=existing),
                )
                with self.track_block(block, resource):
                    yield lease
                if keep:
                    intent.sent_ns = world.now_ns
                    intent.may_be_undone = block.is_void
                    intent.outlasts_restore = lambda: (
                        self.must_have_resent_keep(intent, asked_ns) and not session.lost.is_set()
                    )
                    oracle.confirmations.append(intent)
        except LeaseLost:
            if intent in oracle.confirmations and not intent.may_be_undone:
                oracle.confirmations.remove(intent)
            raise
        except Refused as error:
            if unkeep and block is None and not intent.may_be_undone:
                oracle.erasures.remove(intent)
            if intent in oracle.confirmations and is_refused_by_erasure(error) and not intent.may_be_undone:
                oracle.confirmations.remove(intent)
            if existing and block is None and isinstance(error, ResourceBeingCleaned | ResourceNotFound):
                oracle.check_read_refusal(
                    resource, asked_ns, error.message, self.application.leases.repeated_ns[resource]
                )
            raise
        if keep:
            world.note(f"{self.name} has confirmed {resource}")
            self.application.erasures.check_grant("a keep", things, intent.sent_ns)
            oracle.record_confirmation(intent, world.now_ns)

    def must_have_resent_keep(self, keep: Intent, since_ns: int) -> bool:
        """Return True if this program's client should by now have repeated a keep that a restore may have lost.

        Two conditions must hold. The program has had no fault since `since_ns`. And its client has not logged that the
        cluster refused the repeated keep for a legitimate reason.
        """
        warnings = (line for line in self._world.history if f"may have lost the keep of {keep.name!r}" in line)
        if self.name not in CONFINED and not self.oracle.is_shared_with_other_resource(keep.name, keep.things):
            # No other resource can own the target, so a running cleanup is the only legitimate reason for a refusal.
            warnings = (each for each in warnings if "is being cleaned" in each)
        return self.troubled_until_ns < since_ns and not any("a restore has lost that" in each for each in warnings)

    @contextmanager
    def track_block(self, block: Block, name: str) -> Iterator[None]:
        """Register `block` with the oracle as running, for the duration of the `with` statement."""
        block.began_ns = self.now_ns
        self.oracle.blocks.append(block)
        self.note(f"enters {name}")
        try:
            yield
        finally:
            self.note(f"leaves {name}")
            self.oracle.blocks.remove(block)

    def make_deletion_allowed_predicate(
        self, asked_ns: int, session: Session | None, lease: Lease, things: Sequence[str], *, reads: bool
    ) -> Callable[[], bool]:
        """Return a function that tells whether the objects of this lease may now be deleted without that being a bug.

        Injected faults can make such a deletion acceptable. `session` is None for a lease in the session that the
        client opens by itself, which always takes its leases again after an expiry.
        """
        oracle = self.oracle
        token = lease.fencing_token
        resumes = self.resume or session is None

        def is_excused() -> bool:
            is_lost = lease.lost.is_set()
            is_missing = token in oracle.lost_tokens
            had_stream = lease.session_id in self.application.leases.attached
            away_until_ns = self._given_up_until_ns if had_stream else self._away_until_ns
            was_away = (away_until_ns if resumes else self._alone_until_ns) >= asked_ns
            was_closed = (session or lease.session_id) in self.ended_sessions
            if was_away or (was_closed and (is_lost or lease.in_doubt)):
                return True
            if is_missing and is_lost and not resumes:
                return True  # The lease was reported as lost before the restored cluster learned of it.
            # The client cannot take a lost lease again if the object has been kept, and so has no resource any more.
            # It also cannot if a restore lost the lease, and another resource has since been created for the object.
            is_permanent = (is_missing or self._alone_until_ns >= asked_ns) and oracle.was_confirmed(things)
            is_taken = is_missing and oracle.is_shared_with_other_resource(lease.resource, things)
            return (is_lost or reads) and (is_permanent or is_taken)

        return is_excused
