"""The simulated object store, the handler that deletes from it, and a long outage of the store.

Each object has a slash-separated key, and the fencing token of the lease that wrote it. The store enforces fencing: a
delete removes only objects with a lower token, and a write is refused if its token is lower than that of the key's
highest delete. Every removal is reported to the oracle. A handler's delete leaves an old version, unless it is final.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import override

from garbagetruck.base.traces import Traces
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.world import Process, World
from garbagetruck.cluster.handlers.buckets import sight_key
from garbagetruck.cluster.handlers.erasing import TraceListing
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    Handler,
    Keep,
    NotYet,
    ObservationError,
)

STORE = "store"
KEPT = "kept"
"""The store's response to a delete if the application has marked the key as permanent, so that it is not deleted."""
CALL_S_MAX = 1.0
HANGS = 0.03
"""The share of cleanup attempts in which the handler hangs."""
RAISES = 0.05
"""The share of cleanup attempts in which the handler raises an exception."""
DECLINES = 0.08
"""The share of cleanup attempts that fail with the guarantee that nothing was deleted."""
PUTS_OFF = 0.05
"""The probability that the handler postpones a cleanup.

It applies both to the check before a deletion, which then raises `NotYet`, and to the deletion, which is then reported
as still in progress.
"""

Version = tuple[str, int]
"""The key of an object, and the fencing token with which it was written."""


class ObjectStore:
    """An in-memory object store that enforces fencing tokens.

    `on_removed` is called for each deleted object with its key, its token, the token of the delete request, and the
    time at which that request was sent.
    """

    def __init__(self, world: World, on_removed: Callable[[str, int, int, int], None]) -> None:
        self._world = world
        self._on_removed = on_removed
        self.objects: dict[str, int] = {}
        self.old_versions: set[Version] = set()
        """What deletes have left behind, as in a trash or a bucket with versioning."""
        self._highest_delete: dict[str, int] = {}
        self.not_yet: set[str] = set()
        """The keys for which the handler raises `NotYet`, which postpones their cleanup."""
        self.confirmed: set[str] = set()
        """The keys that a cleanup must keep instead of deleting, like the rows that `keep_if` finds."""
        self.requests_in_flight = 0
        """The number of requests from handlers that have not reached the store yet."""
        self.on_request: Callable[[], None] = lambda: None
        """The callback for each request that the `STORE` handler sends for a cleanup, whether or not it arrives."""
        self.fenced = 0
        """The number of deletes and writes that were refused because their fencing token was too low."""

    def write(self, key: str, token: int) -> bool:
        """Write an object, and return True.

        Return False if a write or delete with a higher fencing token came first.
        """
        if token < self._highest_delete.get(key, 0) or token < self.objects.get(key, 0):
            self.fenced += 1
            self._world.note(f"store fences write {key} token={token}")
            return False
        self.objects[key] = token
        self._world.note(f"store write {key} token={token}")
        return True

    def identity(self, key: str) -> str:
        """Return the object's version, `KEPT` if it is permanent, or `ABSENT` if it does not exist."""
        if key in self.confirmed:
            return KEPT
        return f"v{self.objects[key]}" if key in self.objects else ABSENT

    def list_versions(self) -> set[Version]:
        """Return all objects and old versions."""
        return self.old_versions.union(self.objects.items())

    def find_versions(self, keys: Collection[str]) -> set[Version]:
        """Return the objects and old versions that are at or below these keys."""
        folders = tuple(f"{key}/" for key in keys)
        return {each for each in self.list_versions() if f"{each[0]}/".startswith(folders)}

    def delete_with_versions(self, key: str, token: int, asked_ns: int, *, is_final: bool) -> str:
        """Do what `delete` does, and leave old versions. A final delete removes those with lower tokens instead."""
        doomed = {each for each in self.find_versions([key]) if each[1] < token}
        answer = self.delete(key, token, asked_ns)
        if answer == KEPT:
            return answer
        if not is_final:
            self.old_versions |= doomed
            return answer
        self.old_versions -= doomed
        return "removed" if doomed and answer == "absent" else answer

    def delete(self, key: str, token: int, asked_ns: int) -> str:
        """Delete the key and all keys below it. Return `removed`, `absent`, `fenced` or `KEPT`."""
        if key in self.confirmed:
            return KEPT
        found = [each for each in self.objects if each == key or each.startswith(f"{key}/")]
        removed = [each for each in found if self.objects[each] < token]
        for each in removed:
            self._world.note(f"store delete {each} token={token} bearing={self.objects[each]}")
            self._on_removed(each, self.objects.pop(each), token, asked_ns)
        self._highest_delete[key] = max(token, self._highest_delete.get(key, 0))
        if len(removed) < len(found):
            self.fenced += 1
            self._world.note(f"store fences delete {key} token={token}")
            return "fenced"
        return "removed" if removed else "absent"


class StoreHandler(Handler):
    """A handler that deletes one key over the simulated network.

    A request may take effect after its attempt has timed out.
    """

    def __init__(self, *, name: str, world: World, network: Network, process: Process, store: ObjectStore) -> None:
        self._world = world
        self._network = network
        self._process = process
        self._store = store
        self._random = world.random(f"handler-{name}-{process.name}-{world.now_ns}")

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        answer = await self._send_request(lambda store: store.identity(parameters["path"]))
        if answer is None:
            raise ObservationError("the store did not answer")
        if self._random.happens(PUTS_OFF) or parameters["path"] in self._store.not_yet:
            raise NotYet("the simulated store asks to postpone this cleanup", again_in_s=0.2)
        return answer

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        if self._random.happens(0.2):
            await asyncio.sleep(self._random.uniform(0.0, 1.5))
        roll = self._random.random()
        if roll < HANGS:
            await asyncio.get_running_loop().create_future()
        if roll < HANGS + RAISES:
            raise OSError("a simulated error occurred inside the handler")
        if roll < HANGS + RAISES + DECLINES:
            return CleanupResult.failed("the store declines", of_target=True, untouched=True)
        if not call.may_proceed():
            return CleanupResult.failed("the attempt is over")
        self._world.note(f"handler {self._process.name} deletes {call.target} token={call.fencing_token}")
        asked_ns = self._world.now_ns
        answer = await self._send_request(
            lambda store: store.delete_with_versions(
                call.parameters["path"], call.fencing_token, asked_ns, is_final=call.is_final
            )
        )
        if answer is None:
            return CleanupResult.failed("the store did not answer")
        if answer == "fenced":
            return CleanupResult.failed(
                "the object at this path was created after the cleanup was claimed", retryable=True
            )
        if answer == "removed" and self._random.happens(PUTS_OFF):
            return self._random.choice((CleanupResult.goes_on(), CleanupResult.accepted("queued", again_in_s=0.2)))
        return CleanupResult.done() if answer == "removed" else CleanupResult.already_gone()

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:
        """Search the store as a `TraceFinder` does. The application has only one namespace."""
        del namespace
        key = parameters["path"]
        if not self._network.can_reach(self._process.name, STORE):
            raise ObservationError("the store did not answer")
        found = self._store.find_versions([key])
        old = found & self._store.old_versions
        is_folder = "prefix" in parameters or any(each != key for each, _ in found)
        return Traces(exists=found != old, is_folder=is_folder, versions=len(old))

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:
        """List the store as a `TraceFinder` does."""
        del namespace
        folder = parameters["path"]
        if not self._network.can_reach(self._process.name, STORE):
            raise ObservationError("the store did not answer")
        listing = TraceListing(limit)
        for key, version in sorted(self._store.find_versions([folder])):
            if key != folder:
                listing.extend(sight_key(f"{folder}/", key, is_current=(key, version) not in self._store.old_versions))
        return listing.traces

    def _select_store(self) -> ObjectStore:
        """Return the store that the next request is sent to."""
        return self._store

    async def _send_request(self, effect: Callable[[ObjectStore], str]) -> str | None:
        """Send a request to the store, and return the response. Raise `Keep` if the key is permanent.

        Return None on a timeout. In that case the request may have taken effect, or still may.
        """
        store = self._select_store()
        answered: asyncio.Future[str] = asyncio.get_running_loop().create_future()

        def execute_at_store() -> None:
            store.requests_in_flight -= 1
            answer = effect(store)
            self._process.post(NS_PER_MS, lambda: self._process.loop.call_soon(deliver_response, answer))

        def deliver_response(answer: str) -> None:
            if not answered.done():
                answered.set_result(answer)

        late = self._random.happens(0.05)
        delay_ms = self._random.uniform(1_000.0, 8_000.0) if late else self._random.uniform(0.2, 3.0)
        if self._network.can_reach(self._process.name, STORE):
            store.requests_in_flight += 1
            self._world.after(int(delay_ms * NS_PER_MS), execute_at_store)
        try:
            async with asyncio.timeout(CALL_S_MAX):
                answer = await answered
        except TimeoutError:
            return None
        if answer == KEPT:
            raise Keep("it is confirmed")
        return answer


BEGINS_MS = (2_500, 4_000)
LASTS_MS = (9_000, 11_000)
FIRST_ATTEMPTS_MAX = 16
"""How many cleanup attempts may fail at the start of a store outage, before the circuit breaker has opened."""
ATTEMPTS_OF_A_LEADER_MAX = 6
"""How many more cleanup attempts may fail during a store outage for each change of leader.

A new leader counts failures from zero, so some attempts must fail before it opens the circuit breaker. By then, further
attempts have already started, and they fail too.
"""
COMMITS_WITHIN_NS = 500 * NS_PER_MS
"""A failed cleanup attempt is counted only if the cluster has committed an entry within this time.

A cluster that cannot commit cannot open the circuit breaker, so it is not to blame for further attempts.
"""


class Outage:
    """A long outage of the store, during which the handler's circuit breaker must open.

    `tried` counts the failed cleanup attempts, which shows whether the breaker has opened. Without a breaker, each of
    the concurrent cleanups retries about once a second. With a breaker, attempts come one at a time after the first
    seconds.

    At the end of the run, a check confirms that the backlog from the outage was cleaned (I4). The argument `log`
    returns the checker of the current Raft log.
    """

    def __init__(self, world: World, network: Network, store: ObjectStore, log: Callable[[], RaftOracle]) -> None:
        self._world = world
        self._network = network
        self._store = store
        self._log = log
        self._term_before = 0
        self._chance = world.random("outage")
        self._seen = (0, 0)
        """The highest applied index, and the time at which this index was first seen."""
        self.tried = 0

    def schedule_outage(self) -> None:
        self._world.after(self._chance.randint(*BEGINS_MS) * NS_PER_MS, self._begin_outage)

    def _begin_outage(self) -> None:
        last_ms = self._chance.randint(*LASTS_MS)
        self._world.note(f"the store is down for {last_ms} ms")
        self._term_before = self._log().term_max
        self._network.apart.add(STORE)
        self._store.on_request = self._count_attempt
        self._world.after(last_ms * NS_PER_MS, lambda: self._end_outage(last_ms))

    def _count_attempt(self) -> None:
        """Count an attempt to reach the store, unless the cluster has not committed anything recently."""
        now_ns = self._world.now_ns
        applied = self._log().applied_max
        if applied != self._seen[0]:
            self._seen = (applied, now_ns)
        if now_ns - self._seen[1] < COMMITS_WITHIN_NS:
            self.tried += 1

    def _end_outage(self, last_ms: int) -> None:
        self._world.note(f"the store is back, and was tried {self.tried} times")
        self._network.apart.discard(STORE)
        self._store.on_request = lambda: None
        leaders = abs(self._log().term_max - self._term_before)
        most = FIRST_ATTEMPTS_MAX + leaders * ATTEMPTS_OF_A_LEADER_MAX + last_ms * NS_PER_MS // NS_PER_S
        if self.tried > most:
            self._world.fail(
                f"I4: a store that was down for {last_ms} ms was tried {self.tried} times; the limit is {most}"
            )
