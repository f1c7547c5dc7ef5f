"""Simulated services that lease, write objects, renew, release, crash and retry.

They report each acknowledgement to the oracle. A client relies on a lease for the answered TTL, counted from when it
*sent* the call. It retries an unknown outcome under the same `request_id`, at any node.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.nodes import SimulatedNode
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.rpc import CLEANED, UNHEARD_OF, UNKNOWN, Build, Port, RpcReply
from garbagetruck.chaos.simulator.store import STORE, ObjectStore
from garbagetruck.chaos.simulator.world import Process, World
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, CleanupSpec, LeaseState
from garbagetruck.cluster.machine.operations import (
    AcquireLease,
    ClientOperation,
    CloseSession,
    ForgetResource,
    OpenSession,
    PlaceHold,
    ReleaseLeases,
    RemoveHold,
    RenewLeases,
    RenewSessions,
)
from garbagetruck.cluster.machine.outcomes import (
    LeaseGranted,
    LeasesRenewed,
    LeaseView,
    Outcome,
    Reason,
    Refused,
    ResourceChanged,
    SessionOpened,
    SessionsRenewed,
)

TRIES_MAX = 12
"""Attempts at one request. Together they take far less time than the cluster remembers answers."""
TTLS_MS = (300, 500, 1_000, 2_000, 5_000)
Make = Callable[[int], ClientOperation]
"""Builds the operation from the cluster time at which it enters."""


class Client:
    """One holder in one process. It runs one usage pattern (a habit) after another until it is stopped."""

    def __init__(
        self,
        *,
        world: World,
        name: str,
        port: Port,
        oracle: Oracle,
        store: ObjectStore,
        process: Process,
        keys: Sequence[str],
        namespace: str = DEFAULT_NAMESPACE,
    ) -> None:
        self.name = name
        self.process = process
        self.granted = 0
        self._world = world
        self._port = port
        self._oracle = oracle
        self._store = store
        self._keys = tuple(keys)
        self._namespace = namespace
        self._random = world.random(f"client-{name}")
        self._stopping = False
        self._serial = 0
        self.has_ended = False
        """The client was stopped and has finished."""

    def start(self) -> None:
        self.process.loop.start(self._run_to_end())

    def stop(self) -> None:
        """Begin no new habit, and let the remaining leases expire."""
        self._stopping = True

    async def _run_to_end(self) -> None:
        await self._work_loop()
        self.has_ended = True

    async def _work_loop(self) -> None:
        while not self._stopping:
            habit = self._random.choices(
                (self._hold_one, self._hold_in_session, self._upload_and_keep), weights=(6, 3, 1)
            )[0]
            await habit()
            await asyncio.sleep(self._random.uniform(0.0, 0.2))

    # -- habits -----------------------------------------------------------------------------------------------

    async def _hold_one(self) -> None:
        lease = await self._acquire(self._random.choice(self._keys), ttl_ms=self._random.choice(TTLS_MS))
        if lease is None:
            return
        self._write(lease)
        if self._random.happens(0.5):
            await self._read(lease)
        renewals = self._random.randrange(0, 6)
        alive = True
        while alive and renewals and not self._stopping:
            renewals -= 1
            await asyncio.sleep(lease.ttl_ms / 1_000 * self._random.uniform(0.2, 0.5))
            alive = await self._renew(lease)
            if alive and self._random.happens(0.4):
                await self._read(lease)
        if alive and self._random.happens(0.6):
            await self._release(lease, keep=False)

    async def _hold_in_session(self) -> None:
        session_id, ttl_ms = await self._open_session()
        if not session_id:
            return
        leases = []
        for key in self._random.sample(self._keys, k=self._random.randint(1, 3)):
            lease = await self._acquire(key, session_id=session_id)
            if lease is not None:
                self._write(lease)
                leases.append(lease)
        for _ in range(self._random.randrange(0, 6)):
            await asyncio.sleep(ttl_ms / 1_000 * self._random.uniform(0.2, 0.5))
            if self._stopping or not await self._renew_session(session_id):
                break
            if leases and self._random.happens(0.4):
                await self._read(self._random.choice(leases))
        if self._random.happens(0.5):
            self._oracle.closing(session_id)
            await self._call(lambda node: (CloseSession(node.gateway.entered_ms(), self._namespace, session_id),))

    async def _upload_and_keep(self) -> None:
        """An upload that became permanent, perhaps while somebody else has a lease on it, which then runs out."""
        self._serial += 1
        key = f"kept/{self.name}/{self._serial}"
        lease = await self._acquire(key, ttl_ms=2_000)
        if self._random.happens(0.5):
            await self._acquire(key, ttl_ms=2_000)
        if lease is not None and self._write(lease):
            await self._release(lease, keep=True)

    # -- calls ------------------------------------------------------------------------------------------------

    def _node(self) -> str:
        return self._random.choice(sorted(self._port.hosts))

    async def _call(self, build: Build) -> RpcReply:
        return await self._port.call(self.process, self._node(), build)

    async def _ask(self, make: Make, tries: int | None) -> Outcome | None:
        """Retry under one request id until there is an answer. Return None when the tries are used up."""

        def build(node: SimulatedNode) -> tuple[ClientOperation, ...]:
            return (make(node.gateway.entered_ms()),)

        tried = 0
        while tries is None or tried < tries:
            tried += 1
            reply = await self._call(build)
            if not reply.error:
                (outcome,) = reply.outcomes
                self._world.note(f"client {self.name} {type(make(0)).__name__}: {_show(outcome)}")
                # A node that is catching up gives requests an old entry time. The resulting refusal asks for a retry.
                if not (isinstance(outcome, Refused) and outcome.reason is Reason.REQUEST_TOO_OLD):
                    return outcome
            await asyncio.sleep(self._random.uniform(0.01, 0.3))
        return None

    def _request_id(self) -> str:
        self._serial += 1
        return f"{self.name}-{self._serial}"

    async def _acquire(self, key: str, *, ttl_ms: int = 0, session_id: str = "") -> LeaseView | None:
        """Acquire, retrying with one request id until there is an answer; None when refused or given up."""
        request_id, first_sent_ns = self._request_id(), self._world.now_ns
        for _ in range(TRIES_MAX):
            drawn: list[str] = []

            def build(node: SimulatedNode, drawn: list[str] = drawn) -> tuple[ClientOperation, ...]:
                operation = self._build_acquire(node, request_id, key, ttl_ms, session_id)
                drawn.append(operation.lease_id)
                return (operation,)

            reply = await self._call(build)
            if not reply.error:
                return self._granted(reply, request_id, key, first_sent_ns, session_id)
            if reply.error != UNKNOWN and drawn:
                self._oracle.not_applied(drawn[0], reply.error)
            await asyncio.sleep(self._random.uniform(0.01, 0.3))
        return None

    def _build_acquire(
        self, node: SimulatedNode, request_id: str, key: str, ttl_ms: int, session_id: str
    ) -> AcquireLease:
        """Build the acquire as a node's API does, with a fresh lease id for each attempt."""
        lease_id, parameters = node.fresh_id(), (("path", key),)
        self._oracle.attempted(request_id, lease_id)
        return AcquireLease(
            entered_ms=node.gateway.entered_ms(),
            namespace=self._namespace,
            request_id=request_id,
            lease_id=lease_id,
            resource=f"thing:{key}",
            holder=self.name,
            ttl_ms=ttl_ms,
            session_id=session_id,
            cleanup=CleanupSpec(STORE, parameters, node.target_of(dict(parameters))),
        )

    def _granted(
        self, reply: RpcReply, request_id: str, key: str, first_sent_ns: int, session_id: str
    ) -> LeaseView | None:
        (outcome,) = reply.outcomes
        self._world.note(f"client {self.name} acquire {key} {request_id}: {_show(outcome)}")
        if not isinstance(outcome, LeaseGranted):
            return None
        self.granted += 1
        lease = outcome.lease
        self._oracle.acquired(
            request_id=request_id,
            lease_id=lease.id,
            key=key,
            token=lease.fencing_token,
            first_sent_ns=first_sent_ns,
            sent_ns=reply.sent_ns,
            remaining_ms=lease.remaining_ms if lease.state is LeaseState.ACTIVE else 0,
            session_id=session_id,
        )
        if self._random.happens(0.1):
            self._world.after(
                self._random.randrange(2_000) * NS_PER_MS, lambda: self._ask_again(request_id, key, lease)
            )
        return lease if self._oracle.protected(lease.id) else None

    def _ask_again(self, request_id: str, key: str, lease: LeaseView) -> None:
        """A duplicate of an answered request, as a network or a library may make one."""
        ttl_ms = 0 if lease.session_id else lease.ttl_ms

        async def ask() -> None:
            reply = await self._call(
                lambda node: (self._build_acquire(node, request_id, key, ttl_ms, lease.session_id),)
            )
            for outcome in reply.outcomes:
                if isinstance(outcome, LeaseGranted) and outcome.lease.id != lease.id:
                    self._world.fail(f"I6: a repeated {request_id} was answered with another lease")

        self.process.loop.start(ask())

    def _write(self, lease: LeaseView) -> bool:
        """Make the leased thing, stamped with the lease's token, unless the lease is over by the client's own clock."""
        if not self._oracle.protected(lease.id):
            return False
        key = lease.resource.removeprefix("thing:")
        return self._store.write(key, lease.fencing_token)

    async def _renew(self, lease: LeaseView) -> bool:
        """Renew until answered, or until the lease must be taken for lost."""
        while self._oracle.protected(lease.id):
            reply = await self._call(
                lambda node: (RenewLeases(node.gateway.entered_ms(), self._namespace, (lease.id,)),)
            )
            if reply.outcomes and isinstance(reply.outcomes[0], LeasesRenewed):
                (remaining_ms,) = reply.outcomes[0].remaining_ms
                if remaining_ms < 0:
                    self._oracle.told_ended(lease.id, reply.outcomes[0].refusals[0][1].reason)
                    return False
                self._oracle.renewed(lease.id, reply.sent_ns, remaining_ms)
                return True
            await asyncio.sleep(self._random.uniform(0.01, 0.1))
        return False

    async def _open_session(self, ttl_ms: int = 0) -> tuple[str, int]:
        """Return the session's id (empty on failure) and its TTL, which is drawn unless one is given."""
        request_id, ttl_ms = self._request_id(), ttl_ms or self._random.choice(TTLS_MS)
        build: Build = lambda node: (  # noqa: E731 - it is an argument
            OpenSession(node.gateway.entered_ms(), self._namespace, request_id, node.fresh_id(), self.name, ttl_ms),
        )
        for _ in range(TRIES_MAX):
            reply = await self._call(build)
            if not reply.error:
                (outcome,) = reply.outcomes
                if not isinstance(outcome, SessionOpened):
                    return "", 0
                self._oracle.session_renewed(outcome.session.id, reply.sent_ns, outcome.session.remaining_ms)
                return outcome.session.id, ttl_ms
            await asyncio.sleep(self._random.uniform(0.01, 0.3))
        return "", 0

    async def _renew_session(self, session_id: str) -> bool:
        for _ in range(TRIES_MAX):
            reply = await self._call(
                lambda node: (RenewSessions(node.gateway.entered_ms(), self._namespace, (session_id,)),)
            )
            if reply.outcomes and isinstance(reply.outcomes[0], SessionsRenewed):
                (remaining_ms,) = reply.outcomes[0].remaining_ms
                if remaining_ms < 0:
                    self._oracle.session_told_ended(session_id, reply.outcomes[0].refusals[0][1].reason)
                    return False
                self._oracle.session_renewed(session_id, reply.sent_ns, remaining_ms)
                return True
            await asyncio.sleep(self._random.uniform(0.01, 0.1))
        return False

    async def _release(self, lease: LeaseView, *, keep: bool) -> None:
        self._oracle.releasing(lease.id)
        key = lease.resource.removeprefix("thing:")
        reply = await self._call(
            lambda node: (ReleaseLeases(node.gateway.entered_ms(), self._namespace, (lease.id,), keep_resource=keep),)
        )
        self._world.note(
            f"client {self.name} release {lease.id} keep={keep}: {reply.error or _show(reply.outcomes[0])}"
        )
        if keep and reply.error:
            self._oracle.maybe_kept.add(key)
        elif keep and not _refused(reply.outcomes[0]):
            self._oracle.kept.add(key)

    async def _read(self, lease: LeaseView) -> None:
        state = await self._port.read_lease(self.process, self._node(), lease.id)
        if state not in ("", LeaseState.ACTIVE.value):
            self._oracle.told_ended(lease.id, f"read as {state}")


def _refused(outcome: Outcome) -> bool:
    return isinstance(outcome, Refused) or bool(getattr(outcome, "refusals", ()))


def _show(outcome: Outcome) -> str:
    if isinstance(outcome, Refused):
        return f"refused {outcome.reason}"
    if isinstance(outcome, LeaseGranted):
        return f"granted {outcome.lease.id} token={outcome.lease.fencing_token} remaining={outcome.lease.remaining_ms}"
    return type(outcome).__name__


# Reads acknowledged leases continuously at random nodes, to find stale reads.
#
# It reports to the oracle when a node answers that a lease has ended or is unknown.

PAUSE_S = (0.02, 0.2)
RECENT = 8
"""How many of the latest leases it looks at."""


class Reader:
    """Reads for as long as the world lasts; several reads may be under way."""

    def __init__(self, world: World, port: Port, oracle: Oracle, process: Process) -> None:
        self._port = port
        self._oracle = oracle
        self._process = process
        self._random = world.random("reader")

    def start(self) -> None:
        self._process.loop.start(self._read_on())

    async def _read_on(self) -> None:
        while True:
            await asyncio.sleep(self._random.uniform(*PAUSE_S))
            recent = [each for each in list(self._oracle.model.by_lease)[-RECENT:] if self._oracle.protected(each)]
            if recent:
                self._process.loop.start(self._read(self._random.choice(recent)))

    async def _read(self, lease_id: str) -> None:
        name = self._random.choice(sorted(self._port.hosts))
        state = await self._port.read_lease(self._process, name, lease_id)
        if state not in ("", LeaseState.ACTIVE.value):
            self._oracle.told_ended(lease_id, f"read as {state} at {name}")


# Imports existing objects, as `garbagetruck resource import` does.
#
# It looks each object up, and acquires trial leases on the unknown ones in one call, whose request id is derived from
# its content. It repeats this later.

TRIAL_MS = 3_000
FOUND = tuple(f"found/{number}" for number in range(1, 13))
"""They are in the store from the beginning, and no resource names them."""


class Importer(Client):
    """Imports the keys that exist in the store."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._first_sent_ns: dict[str, int] = {}
        """By request id: a repetition is answered as the first was."""

    @override
    async def _work_loop(self) -> None:
        await asyncio.sleep(self._random.uniform(0.0, 3.0))
        for _ in range(self._random.randint(1, 3)):
            if not self._stopping:
                await self._import()
                await asyncio.sleep(self._random.uniform(0.2, 3.0))

    async def _import(self) -> None:
        missing = [key for key in self._keys if await self._is_missing(key)]
        if not missing:
            return
        for key in missing:
            self._oracle.may_be_known(key)
        old = await self._take(f"import-{'-'.join(each.rpartition('/')[2] for each in missing)}", missing)
        if old:
            await self._take(self._request_id(), old)

    async def _take(self, batch: str, keys: Sequence[str]) -> list[str]:
        """Lease the keys in one call. Return those that were answered with an earlier lease that has ended."""
        first_sent_ns = self._first_sent_ns.setdefault(batch, self._world.now_ns)
        for _ in range(TRIES_MAX):
            drawn: list[str] = []

            def build(node: SimulatedNode, drawn: list[str] = drawn) -> tuple[ClientOperation, ...]:
                items = [
                    self._build_acquire(node, f"{batch}/{position}", key, TRIAL_MS, "")
                    for position, key in enumerate(keys)
                ]
                drawn.extend(each.lease_id for each in items)
                return tuple(items)

            reply = await self._call(build)
            if not reply.error:
                return self._taken(reply, batch, keys, first_sent_ns)
            if reply.error != UNKNOWN:
                for lease_id in drawn:
                    self._oracle.not_applied(lease_id, reply.error)
            await asyncio.sleep(self._random.uniform(0.01, 0.3))
        return []

    def _taken(self, reply: RpcReply, batch: str, keys: Sequence[str], first_sent_ns: int) -> list[str]:
        """Record that the cluster now tracks these keys."""
        old = []
        for position, (key, outcome) in enumerate(zip(keys, reply.outcomes, strict=True)):
            one = RpcReply((outcome,), "", reply.sent_ns)
            if self._granted(one, f"{batch}/{position}", key, first_sent_ns, "") is not None:
                self._oracle.maybe_kept.discard(key)
            elif isinstance(outcome, LeaseGranted) and outcome.lease.state is not LeaseState.ACTIVE:
                old.append(key)
        return old

    async def _is_missing(self, key: str) -> bool:
        """Whether the cluster answers that it does not know the key. Without an answer, this round skips the key."""
        state = await self._port.read_resource(self.process, self._node(), self._namespace, f"thing:{key}")
        return state in (UNHEARD_OF, CLEANED)


# An operator that places and removes holds, and forgets leased or orphaned resources.
#
# It reports each acknowledgement to the oracle: from then on, no cleanup of that resource may begin.


class ResourceOperator(Client):
    """An operator that also takes leases now and then."""

    @override
    async def _work_loop(self) -> None:
        while not self._stopping:
            await self._random.choice((self._hold, self._hold, self._forget))()
            await asyncio.sleep(self._random.uniform(0.0, 0.4))

    async def _hold(self) -> None:
        """Keep something from being cleaned for a while, whatever its leases say."""
        key, hold_id, request_id = self._random.choice(self._keys), self._request_id(), self._request_id()
        resource, why = f"thing:{key}", f"{hold_id} held it"
        place: Make = lambda now_ms: PlaceHold(  # noqa: E731 - it is an argument
            now_ms, self._namespace, request_id, self.name, resource, hold_id, "to be looked at"
        )
        outcome = await self._ask(place, TRIES_MAX)
        if isinstance(outcome, ResourceChanged):
            self._oracle.spare(key, why)
            self.granted += 1
            await asyncio.sleep(self._random.uniform(0.2, 4.0))
            self._oracle.spare_no_more(key, why)
        if outcome is None or isinstance(outcome, ResourceChanged):
            remove_id = self._request_id()
            await self._ask(
                lambda now_ms: RemoveHold(now_ms, self._namespace, remove_id, self.name, resource, hold_id), None
            )

    async def _forget(self) -> None:
        """Forget a resource, leased or not."""
        self._serial += 1
        key, force = f"left/{self.name}/{self._serial}", self._random.happens(0.5)
        lease = await self._acquire(key, ttl_ms=self._random.choice((500, 5_000)))
        if lease is None or not self._write(lease):
            return
        await asyncio.sleep(self._random.uniform(0.0, 1.5))
        request_id = self._request_id()
        if force:
            self._oracle.releasing(lease.id)
        outcome = await self._ask(
            lambda now_ms: ForgetResource(
                now_ms, self._namespace, request_id, self.name, lease.resource, 0, "it is wanted", force
            ),
            TRIES_MAX,
        )
        if isinstance(outcome, ResourceChanged):
            self._oracle.spare(key, "it was off the books")
        if outcome is None or isinstance(outcome, ResourceChanged):
            self._oracle.maybe_kept.add(key)
