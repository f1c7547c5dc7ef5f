"""Calls one handler as a node does, and reads its answers as the executor does.

Unlike a node, this waits until a cancelled call has ended, and does not ask `may_proceed` on the handler's behalf. Both
would hide a handler's mistakes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from garbagetruck.cluster.cleanup.attempt import IDENTITY_CHARACTERS_MAX
from garbagetruck.cluster.cleanup.registry import HandlerFaultError, HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.reports import is_valid_result
from garbagetruck.cluster.handlers.groups import GroupHandler, NotStarted, OnAnswer, open_call_task_group
from garbagetruck.cluster.handlers.interface import (
    CleanupCall,
    CleanupResult,
    Handler,
    InvalidParametersError,
    Keep,
    NotYet,
    ObservationError,
    WrongStore,
)
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation, ObserveCall
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.testing.conformance.loops import BackgroundLoop
from garbagetruck.testing.conformance.rules import Rule, fail_handler, fail_rig

_Answer = tuple[object, BaseException | None]
"""What a call returned, and what it raised."""
_SETTINGS = HandlerSettings(name="under-test", kind="any", options={})


@dataclass(frozen=True, slots=True)
class Running[T]:
    """A group of calls that has been started."""

    method: str
    answers: Future[list[_Answer]]
    ends_within_s: float
    interpret: Callable[[object, BaseException | None], T]

    def finish(self) -> list[T]:
        """Wait for the outcome of each call."""
        if not wait([self.answers], self.ends_within_s).done:
            fail_handler(Rule.DEADLINE, f"`{self.method}` still ran long after its deadline")
        return [self.interpret(*each) for each in self.answers.result()]


class Node:
    """One handler on its own event loop."""

    def __init__(self, handler: Handler, loop: BackgroundLoop, patience_s: float) -> None:
        self._handler = handler
        self._registered = Registered(_SETTINGS, handler)
        self._loop = loop
        self._patience_s = patience_s
        self._has_started = False
        self._has_probed = False
        self.store_ids: Mapping[str, str] = {}

    def enable(self) -> str:
        """Start and probe the handler until that has succeeded, and identify its stores. Return the problem, or ""."""
        return self._run_alone("start, probe or identify_stores", self._start_and_identify)

    def stop(self) -> None:
        """Stop the handler if it has started."""
        if self._has_started and (problem := self._run_alone("stop", self._handler.stop)):
            fail_handler(Rule.WORKS, f"`stop` raised {problem}")

    def derive_target(self, parameters: Mapping[str, str]) -> str:
        """Return the cleanup's target, after the checks that a node applies to it."""
        try:
            return HandlerRegistry([self._registered]).canonical_target(_SETTINGS.name, parameters)
        except InvalidParametersError as error:
            fail_rig("parameters", f"the handler refuses {dict(parameters)}: {error}")
        except HandlerFaultError as error:
            fail_handler(Rule.TARGETS, str(error))

    def fences(self, parameters: Mapping[str, str], identity: str) -> bool:
        """Return True if the cluster would let the target be leased again at once after its cleanup."""
        return self._registered.embargo_ms(parameters, identity) == 0

    def observe(self, parameters: Sequence[Mapping[str, str]]) -> list[str | CleanupResult]:
        """Return the identity of each target, or the result with which its attempt ends instead."""
        handler = self._handler
        # A plug-in's own `observe` is always called, also if the plug-in inherits from a built-in handler.
        if isinstance(handler, GroupHandler) and type(handler).observe is InspectingHandler.observe:
            work = partial(handler.observe_all, [ObserveCall(parameters=each, witness=None) for each in parameters])
        else:
            work = partial(_call_each, [partial(handler.observe, each) for each in parameters])
        return self._start("observe", work, len(parameters), self._patience_s, _interpret_observation).finish()

    def start_cleaning(self, calls: Sequence[CleanupCall], timeout_s: float) -> Running[CleanupResult]:
        """Start a group of cleanups, which is cancelled after `timeout_s`."""
        if isinstance(self._handler, GroupHandler):
            work = partial(self._handler.clean_all, calls)
        else:
            work = partial(_call_each, [partial(self._handler.clean, call) for call in calls])
        return self._start("clean", work, len(calls), timeout_s, _interpret_cleanup)

    async def _start_and_identify(self) -> None:
        if not self._has_started:
            await self._handler.start()
            self._has_started = True
        if not self._has_probed:
            await self._handler.probe()
            self._has_probed = True
        self.store_ids = dict(await self._handler.identify_stores())

    def _run_alone(self, method: str, call: Callable[[], Awaitable[None]]) -> str:
        running = self._start(method, partial(_call_each, [call]), 1, self._patience_s, lambda _, error: error)
        (error,) = running.finish()
        return "" if error is None else repr(error)

    def _start[T](
        self,
        method: str,
        work: Callable[[OnAnswer], Awaitable[None]],
        count: int,
        timeout_s: float,
        interpret: Callable[[object, BaseException | None], T],
    ) -> Running[T]:
        answers = self._loop.submit(_collect_answers(work, count, timeout_s))
        return Running(method, answers, timeout_s + self._patience_s, interpret)


async def _call_each(calls: Sequence[Callable[[], Awaitable[object]]], answer: OnAnswer) -> None:
    async with open_call_task_group(answer) as start:
        for position, call in enumerate(calls):
            start(position, call)


async def _collect_answers(work: Callable[[OnAnswer], Awaitable[None]], count: int, timeout_s: float) -> list[_Answer]:
    answers: list[_Answer] = [(None, TimeoutError("no answer before the deadline"))] * count

    def record(position: int, result: object, error: BaseException | None) -> None:
        if not isinstance(error, asyncio.CancelledError):
            answers[position] = (result, error)

    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await work(record)
    return answers


def _interpret_observation(found: object, error: BaseException | None) -> str | CleanupResult:
    if error is None:
        identity = found.identity if isinstance(found, Observation) else found
        if not (isinstance(identity, str) and identity.isprintable() and len(identity) <= IDENTITY_CHARACTERS_MAX):
            fail_handler(Rule.ANSWERS, f"`observe` returned {identity!r}")
        return str(identity)
    problem = f"`observe` raised {error!r}"
    if isinstance(error, Keep):
        fail_handler(Rule.KEEP, problem)
    if isinstance(error, NotYet):
        return CleanupResult.accepted(problem, put_off=True, untouched=True)
    if isinstance(error, ObservationError):
        return CleanupResult.failed(problem, retryable=error.retryable, of_target=error.of_target, untouched=True)
    return CleanupResult.failed(problem, untouched=True)


def _interpret_cleanup(result: object, error: BaseException | None) -> CleanupResult:
    if error is None:
        if not is_valid_result(result):
            fail_handler(Rule.ANSWERS, f"`clean` returned {result!r}")
        return result
    problem = f"`clean` raised {error!r}"
    if isinstance(error, NotYet):
        fail_handler(Rule.NOT_YET, problem)
    if isinstance(error, Keep):
        fail_handler(Rule.KEEP, problem)
    return CleanupResult.failed(problem, untouched=isinstance(error, NotStarted | WrongStore))
