"""Remembers that the cluster does not answer, so that calls need not find that out one by one.

- An outage is *suspected* once a block with `fallback` has waited in vain. Such blocks then do not wait at all.
- With `fail_fast`, the cluster is *down* once a call has waited the client's whole timeout. New leases are refused.
- Either state lasts only while a probe looks for its end. A client that uses neither option never starts one.
- Clients of one process with equal settings share this state, since a web server may connect for each request.

Any thread may read the state. Only the client's thread changes it.
"""

import asyncio
import math
import os
from collections.abc import Coroutine, Hashable
from contextlib import ExitStack, suppress
from functools import lru_cache
from itertools import count
from typing import Any, TypeVar

from garbagetruck.client.connection.failures import is_outage, is_unanswered
from garbagetruck.client.connection.portal import Portal
from garbagetruck.client.connection.probe import Probe
from garbagetruck.client.connection.process import PROCESS
from garbagetruck.client.errors import GarbageTruckError, Unavailable
from garbagetruck.client.logs import logger_of

T = TypeVar("T")

FAIL_FAST_VARIABLE = "GARBAGETRUCK_FAIL_FAST"
PROBE_EVERY_S = 0.5
PROBE_WITHOUT_CLIENT_S_MAX = 600.0
BRIEF_WAIT_S = 0.9
"""How long a block with `fallback` waits for the cluster. The rest of the promised second is for its other work."""
REFUSAL_REMEMBERED_S = 2.0
"""Longer than the pause between two retries of a refused call."""
WHOLE_TIMEOUT_SHARE_MIN = 0.85
"""A call that has waited for a batch is sent with a little less than the client's timeout."""
OVERRUN_S_MAX = 0.5
"""If a wait ends so much too late, this process was stalled. The missing answer then says nothing of the cluster."""
TIMEOUTS_BEFORE_HINT = 3
CLUSTERS_REMEMBERED_MAX = 64
HINT = (
    f"several calls have waited in vain for the cluster. In a server, set {FAIL_FAST_VARIABLE}=1, so that calls fail at "
    "once during an outage and do not hold up other requests; see `garbagetruck docs outages`"
)

logger = logger_of("outage")
fallback_logger = logger_of("fallback")


def read_fail_fast(given: object) -> bool:
    """Check the argument `fail_fast`, or read the variable if that is None. Raises `ValueError`."""
    if isinstance(given, bool):
        return given
    if given is not None:
        raise ValueError(f"fail_fast: is {given!r}; write True or False")
    text = os.environ.get(FAIL_FAST_VARIABLE, "")
    match text.strip().lower():
        case "1" | "true" | "yes" | "on":
            return True
        case "" | "0" | "false" | "no" | "off":
            return False
        case _:
            raise ValueError(f"{FAIL_FAST_VARIABLE}: is {text!r}; write 1 or 0")


class Outage:
    """Whether one cluster answers. `timeout_s` is that of its clients.

    If it `is_shared`, its probe outlives the last client, because the next one relies on it.
    """

    def __init__(self, timeout_s: float = math.inf, *, fail_fast: bool = False, is_shared: bool = False) -> None:
        self.timeout_s = timeout_s
        self.fail_fast = fail_fast
        self.is_suspected = False
        self.is_down = False
        """True only with `fail_fast`. It implies `is_suspected`."""
        self.cause = ""
        """The message of the latest attempt that got no answer."""
        self._is_shared = is_shared
        self._clients: list[Probe] = []
        self._probing: set[asyncio.Task[None]] = set()
        self._ended = asyncio.Event()
        self._answered_s = -math.inf
        self._refused_s = -math.inf
        self._timed_out_s = -math.inf
        self._closed_s = -math.inf
        self._warned_s: float | None = None
        self._takes_leases = False
        self._timeouts = 0

    # -- What calls ask ------------------------------------------------------------------------------------------------

    def admit(self, timeout: float | None = None) -> None:
        """Raise `Unavailable` if a new lease should fail fast. A call with its own `timeout` never does."""
        self._takes_leases = True
        if self.is_down and timeout is None:
            raise Unavailable(f"the cluster is down, so this call was not sent (fail_fast): {self.cause}")

    @property
    def has_just_refused(self) -> bool:
        """Whether a node has just refused a call in a way that the client retries."""
        return _now_s() < self._refused_s + REFUSAL_REMEMBERED_S

    @property
    def has_just_timed_out(self) -> bool:
        """Whether a call has just waited its whole timeout, and none was answered since."""
        return self._timed_out_s > max(self._answered_s, _now_s() - self.timeout_s)

    async def wait_for_end(self) -> None:
        while self.is_suspected:
            await self._ended.wait()

    def warn_of_fallback(self, waited_since_s: float) -> None:
        """Warn once for each outage. A new one has begun if the cluster has answered, and is now silent again."""
        if self._warned_s is None or self._warned_s < self._answered_s < waited_since_s:
            self._warned_s = _now_s()
            fallback_logger.warning(
                "the cluster does not answer, so scratch falls back to the system's temporary folder, where it stays "
                "if this program is killed: %s",
                self.cause or "no answer within a second",
            )

    # -- What calls report ---------------------------------------------------------------------------------------------

    def note_answer(self) -> None:
        """Record an answer that only a cluster with a leader gives."""
        self._answered_s = _now_s()
        self.cause = ""
        if self.is_suspected:
            logger.info("the cluster answers again")
            self._end()

    def note_failed_attempt(self, error: GarbageTruckError) -> None:
        if is_unanswered(error):
            self.cause = error.message
        else:
            self._refused_s = _now_s()

    def note_timeout(self, error: GarbageTruckError, timeout_s: float, deadline_s: float, *, renews: bool) -> None:
        """Record that a call has run out of time. `error` ended its last attempt."""
        now_s = _now_s()
        had_whole_timeout = timeout_s >= self.timeout_s * WHOLE_TIMEOUT_SHARE_MIN
        was_stalled = now_s > deadline_s + OVERRUN_S_MAX
        waited_s = min(now_s - (deadline_s - timeout_s), self.timeout_s)
        others_were_answered = self._answered_s > now_s - waited_s / 2
        if not (is_outage(error) and had_whole_timeout) or was_stalled or others_were_answered:
            return
        self._timed_out_s = now_s
        if self.fail_fast:
            self._begin()
            self.is_down = self.is_suspected
        elif self._takes_leases and not renews:
            self._timeouts += 1
            if self._timeouts == TIMEOUTS_BEFORE_HINT:
                logger.warning("%s", HINT)

    def suspect(self, waited_since_s: float) -> None:
        """Record that a block with `fallback` got no answer. That means nothing if other calls got theirs meanwhile."""
        if self._answered_s < waited_since_s:
            self._begin()

    # -- The probe -----------------------------------------------------------------------------------------------------

    def add_client(self, client: Probe) -> None:
        self._clients.append(client)

    async def remove_client(self, client: Probe) -> None:
        with suppress(ValueError):  # it was never opened, or is closed twice
            self._clients.remove(client)
        self._closed_s = _now_s()
        if not self._is_shared:
            await self._stop_if_unused()

    def _begin(self) -> None:
        if self.is_suspected or not self._clients:
            return
        self.is_suspected = True
        self._ended = asyncio.Event()
        task = asyncio.create_task(self._probe(self._clients[-1], self._ended), name="probe")
        self._probing.add(task)
        task.add_done_callback(self._probing.discard)
        if self._is_shared:
            self._keep_thread_for(task)

    def _end(self) -> None:
        self.is_down = False
        self.is_suspected = False
        self._ended.set()

    async def _probe(self, client: Probe, ended: asyncio.Event) -> None:
        """Ask one node after another. The requests overlap, so that a silent node delays no other."""
        requests: set[asyncio.Task[None]] = set()
        turns = count()
        try:
            while not ended.is_set() and self._is_wanted():
                if self._clients:
                    client = self._clients[-1]
                request = asyncio.create_task(self._ask(client, next(turns)))
                requests.add(request)
                request.add_done_callback(requests.discard)
                with suppress(TimeoutError):
                    async with asyncio.timeout(PROBE_EVERY_S):
                        await ended.wait()
        finally:
            if not ended.is_set():
                self._end()
            for request in requests:
                request.cancel()
            await asyncio.gather(*requests, return_exceptions=True)

    def _is_wanted(self) -> bool:
        return bool(self._clients) or _now_s() < self._closed_s + PROBE_WITHOUT_CLIENT_S_MAX

    async def _ask(self, client: Probe, turn: int) -> None:
        address = await client.ask(turn)
        if address and self.is_suspected:
            for each in self._clients:
                each.reconnect(address)
            self.note_answer()

    def _keep_thread_for(self, probing: asyncio.Task[None]) -> None:
        """Keep the client's thread running until the probe ends. A fork or an exit ends it if no client is open."""

        def stop() -> None:
            with suppress(RuntimeError), Portal() as portal:  # the probe has just ended, and no new thread can start
                portal.run(self._stop_if_unused())

        stack = ExitStack()
        stack.enter_context(Portal())
        PROCESS.probe_stoppers.add(stop)
        stack.callback(PROCESS.probe_stoppers.discard, stop)
        probing.add_done_callback(lambda _: stack.close())

    async def _stop_if_unused(self) -> None:
        if self._probing and not self._clients:
            self._end()
            await asyncio.wait(self._probing)


@lru_cache(CLUSTERS_REMEMBERED_MAX)
def shared_outage(_route: Hashable, timeout_s: float, *, fail_fast: bool) -> Outage:
    """Return the state that this process's clients share if they have the same endpoints, credentials and settings."""
    return Outage(timeout_s, fail_fast=fail_fast, is_shared=True)


class NoAnswerInTime(Unavailable):
    """A `BriefWait` has ended without an answer. It never reaches the program."""


class BriefWait:
    """The time that a block with `fallback` gives the cluster, for all calls of its entry or of its exit.

    `falls_back`: without an answer the block uses the system's temporary folder, which deserves a warning.
    `is_simulated`: a test has made the cluster unavailable. It decides when that ends, so no probe is needed.
    """

    def __init__(self, outage: Outage, *, falls_back: bool = False, is_simulated: bool = False) -> None:
        self._outage = outage
        self._falls_back = falls_back
        self._is_simulated = is_simulated
        self._left_s = BRIEF_WAIT_S

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` on the client's thread, or cancel it and raise `NoAnswerInTime`."""
        outage = self._outage
        began_s = _now_s()
        if outage.is_suspected or outage.has_just_timed_out:
            work.close()
        else:
            try:
                return await self._within_time(work)
            except GarbageTruckError as error:
                if not is_unanswered(error):
                    raise
                outage.note_failed_attempt(error)
            except TimeoutError:
                pass
            finally:
                self._left_s -= _now_s() - began_s
        if not self._is_simulated:
            outage.suspect(began_s)
        if self._falls_back:
            outage.warn_of_fallback(began_s)
        raise NoAnswerInTime("the cluster did not answer within a second")

    async def _within_time(self, work: Coroutine[Any, Any, T]) -> T:
        def give_up() -> None:
            if not self._outage.has_just_refused:  # such a call is retried for its whole timeout, and then raises
                scope.reschedule(0)

        async with asyncio.timeout(None) as scope:
            timer = asyncio.get_running_loop().call_later(self._left_s, give_up)
            try:
                return await work
            finally:
                timer.cancel()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
