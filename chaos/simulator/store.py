"""The simulated object store, and the handler that cleans it.

Each object has a slash-separated key, and the token of the lease that wrote it. The store fences: a delete removes only
objects with a lower token, and a write is refused if its token is below the key's highest delete. Every removal is
reported to the oracle.
"""

import asyncio
from collections.abc import Callable, Mapping

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.world import Process, World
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
"""The store's answer about a confirmed key."""
CALL_S_MAX = 1.0
HANGS, RAISES, DECLINES = 0.03, 0.05, 0.08
"""The shares of calls in which the handler hangs, raises, and fails with the promise that it touched nothing."""
PUTS_OFF = 0.05
"""The share of calls that answer "not yet". As many answer that the cleanup goes on or was accepted."""


class ObjectStore:
    """Objects by key. `on_removed` hears (key, token of the object, token of the delete, when that was asked for)."""

    def __init__(self, world: World, on_removed: Callable[[str, int, int, int], None]) -> None:
        self._world = world
        self._on_removed = on_removed
        self.objects: dict[str, int] = {}
        self._highest_delete: dict[str, int] = {}
        self.not_yet: set[str] = set()
        """The keys whose cleanup the store puts off."""
        self.confirmed: set[str] = set()
        """The keys that a cleanup leaves alone, like rows that `keep_if` finds."""
        self.under_way = 0
        """The handlers' requests that are still in flight."""
        self.on_asked: Callable[[], None] = lambda: None
        """Called when a cleanup asks for something, whether that arrives or not."""
        self.fenced = 0
        """Deletes and writes that were refused for their token."""

    def write(self, key: str, token: int) -> bool:
        if token < self._highest_delete.get(key, 0) or token < self.objects.get(key, 0):
            self.fenced += 1
            self._world.note(f"store fences write {key} token={token}")
            return False
        self.objects[key] = token
        self._world.note(f"store write {key} token={token}")
        return True

    def identity(self, key: str) -> str:
        if key in self.confirmed:
            return KEPT
        return f"v{self.objects[key]}" if key in self.objects else ABSENT

    def delete(self, key: str, token: int, asked_ns: int) -> str:
        """Remove the key and all below it; the answer is `removed`, `absent`, `fenced` or `KEPT`."""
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
    """Deletes one key over the network. A request may take effect after its attempt was given up."""

    def __init__(self, *, name: str, world: World, network: Network, process: Process, store: ObjectStore) -> None:
        self._world = world
        self._network = network
        self._process = process
        self._store = store
        self._random = world.random(f"handler-{name}-{process.name}-{world.now_ns}")

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        answer = await self._ask(lambda store: store.identity(parameters["path"]))
        if answer is None:
            raise ObservationError("the store did not answer")
        if self._random.happens(PUTS_OFF) or parameters["path"] in self._store.not_yet:
            raise NotYet("the store says so", again_in_s=0.2)
        return answer

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        if self._random.happens(0.2):
            await asyncio.sleep(self._random.uniform(0.0, 1.5))
        mishap = self._random.random()
        if mishap < HANGS:
            await asyncio.get_running_loop().create_future()
        if mishap < HANGS + RAISES:
            raise OSError("the handler's own trouble")
        if mishap < HANGS + RAISES + DECLINES:
            return CleanupResult.failed("the store declines", of_target=True, untouched=True)
        if not call.may_proceed():
            return CleanupResult.failed("the attempt is over")
        self._world.note(f"handler {self._process.name} deletes {call.target} token={call.fencing_token}")
        asked_ns = self._world.now_ns
        answer = await self._ask(lambda store: store.delete(call.parameters["path"], call.fencing_token, asked_ns))
        if answer is None:
            return CleanupResult.failed("the store did not answer")
        if answer == "fenced":
            return CleanupResult.failed("what is there was made later", retryable=True)
        if answer == "removed" and self._random.happens(PUTS_OFF):
            return self._random.choice((CleanupResult.goes_on(), CleanupResult.accepted("queued", again_in_s=0.2)))
        return CleanupResult.done() if answer == "removed" else CleanupResult.already_gone()

    def _reach(self) -> ObjectStore:
        """The store to which a request goes now."""
        return self._store

    async def _ask(self, effect: Callable[[ObjectStore], str]) -> str | None:
        """Send a request to the store. None means no answer: the request may have taken effect, or still may."""
        store = self._reach()
        answered: asyncio.Future[str] = asyncio.get_running_loop().create_future()

        def arrive() -> None:
            store.under_way -= 1
            answer = effect(store)
            self._process.post(NS_PER_MS, lambda: self._process.loop.call_soon(resolve, answer))

        def resolve(answer: str) -> None:
            if not answered.done():
                answered.set_result(answer)

        late = self._random.happens(0.05)
        delay_ms = self._random.uniform(1_000.0, 8_000.0) if late else self._random.uniform(0.2, 3.0)
        if self._network.passes(self._process.name, STORE):
            store.under_way += 1
            self._world.after(int(delay_ms * NS_PER_MS), arrive)
        try:
            async with asyncio.timeout(CALL_S_MAX):
                answer = await answered
        except TimeoutError:
            return None
        if answer == KEPT:
            raise Keep("it is confirmed")
        return answer


# A long outage of the store, during which the handler's circuit breaker must open.
#
# It counts the failed attempts. Without a breaker, every slot tries about once a second. With one, attempts come one at
# a time after the first seconds. The end of the run checks that the backlog was cleaned (I4).

BEGINS_MS = (2_500, 4_000)
LASTS_MS = (9_000, 11_000)
FIRST_ATTEMPTS_MAX = 16
"""The attempts until enough have failed, and the opening of the breaker is committed."""
ATTEMPTS_OF_A_LEADER_MAX = 6
"""A new leader counts afresh: this allows for the failures that open the breaker, and the attempts in flight."""
COMMITS_WITHIN_NS = 500 * NS_PER_MS
"""After a longer time without commits, the breaker cannot have been opened either."""


class Outage:
    """`log` returns the oracle of the present log. `tried` counts the failed attempts."""

    def __init__(self, world: World, network: Network, store: ObjectStore, log: Callable[[], RaftOracle]) -> None:
        self._world = world
        self._network = network
        self._store = store
        self._log = log
        self._term_before = 0
        self._chance = world.random("outage")
        self._seen = (0, 0)
        """(applied index, when it was first seen)"""
        self.tried = 0

    def schedule(self) -> None:
        self._world.after(self._chance.randint(*BEGINS_MS) * NS_PER_MS, self._begin)

    def _begin(self) -> None:
        last_ms = self._chance.randint(*LASTS_MS)
        self._world.note(f"the store is down for {last_ms} ms")
        self._term_before = self._log().term_max
        self._network.apart.add(STORE)
        self._store.on_asked = self._asked
        self._world.after(last_ms * NS_PER_MS, lambda: self._end(last_ms))

    def _asked(self) -> None:
        now_ns = self._world.now_ns
        applied = self._log().applied_max
        if applied != self._seen[0]:
            self._seen = (applied, now_ns)
        self.tried += now_ns - self._seen[1] < COMMITS_WITHIN_NS

    def _end(self, last_ms: int) -> None:
        self._world.note(f"the store is back, and was tried {self.tried} times")
        self._network.apart.discard(STORE)
        self._store.on_asked = lambda: None
        leaders = abs(self._log().term_max - self._term_before)
        most = FIRST_ATTEMPTS_MAX + leaders * ATTEMPTS_OF_A_LEADER_MAX + last_ms * NS_PER_MS // NS_PER_S
        if self.tried > most:
            self._world.fail(
                f"I4: a store that was down for {last_ms} ms was tried {self.tried} times, {most} are enough"
            )
