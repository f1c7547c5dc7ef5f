"""Tracks whether the cluster is unavailable, so that each call does not have to wait for its own timeout.

- An outage is *suspected* once a `with` block that has the option `fallback` has timed out. Further blocks with that
  option then do not wait at all.
- With the option `fail_fast`, the cluster is *down* once a call has used the client's whole timeout. New leases then
  fail immediately.
- Both states last only while a background task (the *probe*) polls for the end of the outage. A client that uses
  neither option never starts that task.
- Clients of one process share this state if their settings are equal, since a web server may connect for each request.

Any thread may read the state. Only the client's thread changes it.
"""

import asyncio
import math
from collections.abc import Coroutine, Hashable
from contextlib import ExitStack, suppress
from functools import lru_cache
from itertools import count
from typing import Any

from garbagetruck.base.variables import read_flag
from garbagetruck.client.connection.failures import is_outage, is_outage_or_overload
from garbagetruck.client.connection.portal import Portal
from garbagetruck.client.connection.probe import Probe
from garbagetruck.client.connection.process import PROCESS
from garbagetruck.client.errors import GarbageTruckError, Unavailable
from garbagetruck.client.logs import get_client_logger

FAIL_FAST_VARIABLE = "GARBAGETRUCK_FAIL_FAST"
PROBE_EVERY_S = 0.5
PROBE_WITHOUT_CLIENT_S_MAX = 600.0
"""How long the process keeps polling for the end of an outage after its last client has closed."""
BRIEF_WAIT_S = 0.9
"""How long `temp_file` or `temp_dir` with `fallback=True` waits for the cluster.

These functions promise to take at most one second, and need the rest of that second for their other work.
"""
REFUSAL_REMEMBERED_S = 2.0
"""How long `Outage.was_refused_recently` stays True after a node has refused a call.

This is longer than the pause between two retries of a refused call.
"""
WHOLE_TIMEOUT_SHARE_MIN = 0.85
"""A call whose timeout is at least this fraction of the client's default counts as having had the full timeout.

The fraction is below 1, because a call that first waited for a batch is sent with a slightly shorter timeout.
"""
OVERRUN_S_MAX = 0.5
"""If a call ends more than this many seconds after its deadline, this process is assumed to have been stalled.

The call's timeout then does not count as evidence of an outage.
"""
TIMEOUTS_BEFORE_HINT = 3
"""The number of timeouts after which the client logs the advice to use `fail_fast`."""
CLUSTERS_REMEMBERED_MAX = 64
HINT = (
    f"several calls to the cluster have timed out. In a server, set {FAIL_FAST_VARIABLE}=1, so that calls fail at "
    "once during an outage and do not hold up other requests; see `garbagetruck docs outages`"
)

logger = get_client_logger("outage")
fallback_logger = get_client_logger("fallback")


def resolve_fail_fast_setting(given: object) -> bool:
    """Validate and return the `fail_fast` argument, or read it from the environment if it is None.

    Raises `ValueError` for an invalid value.
    """
    if isinstance(given, bool):
        return given
    if given is not None:
        raise ValueError(f"fail_fast: is {given!r}; write True or False")
    return read_flag(FAIL_FAST_VARIABLE, default=False)


class Outage:
    """Tracks whether one cluster is available.

    During an outage, a background task (the *probe*) polls the cluster until it responds again. With `is_shared`, the
    probe keeps running after the last client has closed, because the next client relies on its result. `timeout_s` is
    the default timeout of the cluster's clients.
    """

    def __init__(self, timeout_s: float = math.inf, *, fail_fast: bool = False, is_shared: bool = False) -> None:
        self.timeout_s = timeout_s
        self.fail_fast = fail_fast
        self.is_suspected = False
        self.is_down = False
        """True while new leases fail immediately. This is only set with `fail_fast`, and implies `is_suspected`."""
        self.cause = ""
        """The error message of the latest attempt that got no answer."""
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

    # -- Queries -------------------------------------------------------------------------------------------------------

    def raise_if_down(self, timeout: float | None = None) -> None:
        """Raise `Unavailable` if the cluster is down and a new lease should fail fast.

        A call with an explicit `timeout` never fails fast.
        """
        self._takes_leases = True
        if self.is_down and timeout is None:
            raise Unavailable(f"the cluster is down, so this call was not sent (fail_fast): {self.cause}")

    @property
    def was_refused_recently(self) -> bool:
        """True if a node has recently refused a call with an error that the client retries."""
        return _now_s() < self._refused_s + REFUSAL_REMEMBERED_S

    @property
    def has_just_timed_out(self) -> bool:
        """True if a call has recently used its whole timeout, and no call has been answered since."""
        return self._timed_out_s > max(self._answered_s, _now_s() - self.timeout_s)

    async def wait_for_end(self) -> None:
        """Wait until no outage is suspected."""
        while self.is_suspected:
            await self._ended.wait()

    def warn_of_fallback(self, waited_since_s: float) -> None:
        """Log a warning that the system's temporary folder is used because the cluster did not respond.

        The warning is logged once for each outage. `waited_since_s` is the time at which the caller began to wait. An
        outage counts as a new one only if the cluster responded after the last warning and before that time.
        """
        if self._warned_s is None or self._warned_s < self._answered_s < waited_since_s:
            self._warned_s = _now_s()
            fallback_logger.warning(
                "the cluster does not answer, so the client falls back to the system's temporary folder, where files "
                "stay if this program is killed: %s",
                self.cause or "no answer within a second",
            )

    # -- Results of calls ----------------------------------------------------------------------------------------------

    def record_cluster_available(self) -> None:
        """Mark any outage as over, because the cluster has given a response that needs a working leader."""
        self._answered_s = _now_s()
        self.cause = ""
        if self.is_suspected:
            logger.info("the cluster answers again")
            self._end_outage()

    def record_failed_attempt(self, error: GarbageTruckError) -> None:
        """Record a failed attempt, either as the cause of a possible outage or as a recent refusal."""
        if is_outage_or_overload(error):
            self.cause = error.message
        else:
            self._refused_s = _now_s()

    def record_call_timeout(
        self, error: GarbageTruckError, timeout_s: float, deadline_s: float, *, renews: bool
    ) -> None:
        """Record that a call has timed out, and with `fail_fast` mark the cluster as down if that shows an outage.

        `error` is the error of the call's last attempt.
        """
        now_s = _now_s()
        had_whole_timeout = timeout_s >= self.timeout_s * WHOLE_TIMEOUT_SHARE_MIN
        was_stalled = now_s > deadline_s + OVERRUN_S_MAX
        started_s = deadline_s - timeout_s
        waited_s = min(now_s - started_s, self.timeout_s)
        others_were_answered = self._answered_s > now_s - waited_s / 2
        if not (is_outage(error) and had_whole_timeout) or was_stalled or others_were_answered:
            return
        self._timed_out_s = now_s
        if self.fail_fast:
            self._begin_outage()
            self.is_down = self.is_suspected
        elif self._takes_leases and not renews:
            self._timeouts += 1
            if self._timeouts == TIMEOUTS_BEFORE_HINT:
                logger.warning("%s", HINT)

    def record_fallback_timeout(self, waited_since_s: float) -> None:
        """Assume an outage, because `temp_file` or `temp_dir` with `fallback=True` got no response in time.

        This does nothing if other calls have received responses since `waited_since_s`.
        """
        if self._answered_s < waited_since_s:
            self._begin_outage()

    def continue_after_fork(self, *, is_down: bool) -> None:
        """Assume that the outage goes on which a fork has interrupted, until the cluster answers."""
        self._begin_outage()
        self.is_down |= is_down and self.is_suspected

    # -- The probe -----------------------------------------------------------------------------------------------------

    def add_client(self, client: Probe) -> None:
        self._clients.append(client)

    async def remove_client(self, client: Probe) -> None:
        with suppress(ValueError):  # The client may never have been opened, or be closed twice.
            self._clients.remove(client)
        self._closed_s = _now_s()
        if not self._is_shared:
            await self._stop_probe_if_unused()

    def _begin_outage(self) -> None:
        """Record that the cluster seems to be unavailable, and start polling for its return in the background.

        This does nothing if the polling has already started, or if no client is open.
        """
        if self.is_suspected or not self._clients:
            return
        self.is_suspected = True
        self._ended = asyncio.Event()
        task = asyncio.create_task(self._run_probe(self._clients[-1], self._ended), name="probe")
        self._probing.add(task)
        task.add_done_callback(self._probing.discard)
        if self._is_shared:
            self._keep_thread_alive_for_probe(task)

    def _end_outage(self) -> None:
        self.is_down = False
        self.is_suspected = False
        self._ended.set()

    async def _run_probe(self, client: Probe, ended: asyncio.Event) -> None:
        """Poll the nodes in turn until the outage ends.

        The requests overlap, so that an unresponsive node does not delay the others.
        """
        requests: set[asyncio.Task[None]] = set()
        turns = count()
        try:
            while not ended.is_set() and self._is_probe_needed():
                if self._clients:
                    client = self._clients[-1]
                request = asyncio.create_task(self._poll_node(client, next(turns)))
                requests.add(request)
                request.add_done_callback(requests.discard)
                with suppress(TimeoutError):
                    async with asyncio.timeout(PROBE_EVERY_S):
                        await ended.wait()
        finally:
            if not ended.is_set():
                self._end_outage()
            for request in requests:
                request.cancel()
            await asyncio.gather(*requests, return_exceptions=True)

    def _is_probe_needed(self) -> bool:
        return bool(self._clients) or _now_s() < self._closed_s + PROBE_WITHOUT_CLIENT_S_MAX

    async def _poll_node(self, client: Probe, turn: int) -> None:
        """Poll one node. If the cluster is available, switch all clients to that node and end the outage."""
        address = await client.poll_node(turn)
        if address and self.is_suspected:
            for each in self._clients:
                each.reconnect(address)
            self.record_cluster_available()

    def _keep_thread_alive_for_probe(self, probing: asyncio.Task[None]) -> None:
        """Keep the client's thread running until the task `probing`, which polls for the outage's end, is done.

        If no client is open, a fork or the program's exit stops that task.
        """

        def stop_probe() -> None:
            # `RuntimeError` means that the probe has just ended, and that no new thread can be started.
            with suppress(RuntimeError), Portal() as portal:
                portal.run(self._stop_probe_if_unused())

        stack = ExitStack()
        stack.enter_context(Portal())
        PROCESS.probe_stoppers.add(stop_probe)
        stack.callback(PROCESS.probe_stoppers.discard, stop_probe)
        probing.add_done_callback(lambda _: stack.close())

    async def _stop_probe_if_unused(self) -> None:
        if self._probing and not self._clients:
            self._end_outage()
            await asyncio.wait(self._probing)


@lru_cache(CLUSTERS_REMEMBERED_MAX)
def get_shared_outage_tracker(_route: Hashable, timeout_s: float, *, fail_fast: bool) -> Outage:
    """Return the `Outage` that this process's clients share if they have equal endpoints, credentials and settings."""
    return Outage(timeout_s, fail_fast=fail_fast, is_shared=True)


class NoAnswerInTime(Unavailable):
    """Raised when the cluster does not answer within a `BriefWait`, a deliberately short wait.

    The client always catches this error itself.
    """


class BriefWait:
    """The short time budget within which a block with `fallback` waits for the cluster.

    All calls that enter the block share one budget, and all calls that exit it share another.

    Args:
        outage: The cluster's outage state.
        falls_back: Whether the block uses the system's temporary folder after a timeout, which is logged as a warning.
        is_simulated: Whether a test has made the cluster unavailable. The test ends that outage, so no probe is needed.
    """

    def __init__(self, outage: Outage, *, falls_back: bool = False, is_simulated: bool = False) -> None:
        self._outage = outage
        self._falls_back = falls_back
        self._is_simulated = is_simulated
        self._remaining_s = BRIEF_WAIT_S

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` for the waiting time that is left. If that runs out, cancel it and raise `NoAnswerInTime`.

        Call this only on the client's background thread.
        """
        outage = self._outage
        began_s = _now_s()
        if outage.is_suspected or outage.has_just_timed_out:
            work.close()
        else:
            try:
                return await self._run_with_timeout(work)
            except GarbageTruckError as error:
                if not is_outage_or_overload(error):
                    raise
                outage.record_failed_attempt(error)
            except TimeoutError:
                pass
            finally:
                self._remaining_s -= _now_s() - began_s
        if not self._is_simulated:
            outage.record_fallback_timeout(began_s)
        if self._falls_back:
            outage.warn_of_fallback(began_s)
        raise NoAnswerInTime("the cluster did not answer within a second")

    async def _run_with_timeout[T](self, work: Coroutine[Any, Any, T]) -> T:
        def time_out_unless_recently_refused() -> None:
            # A node that refuses calls is reachable, so this is not an outage. The refused call is retried for its
            # whole timeout, and then raises its error.
            if not self._outage.was_refused_recently:
                scope.reschedule(0)

        async with asyncio.timeout(None) as scope:
            timer = asyncio.get_running_loop().call_later(self._remaining_s, time_out_unless_recently_refused)
            try:
                return await work
            finally:
                timer.cancel()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
