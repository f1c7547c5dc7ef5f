"""Moves attempts from due to reported in batches: observe, claim, clean, report.

The attempts of one handler and namespace that are ready for a step in the same turn of the loop take it as a batch, in
one task. They share a proposal, a time limit and, if the handler can, a call. Nothing waits for company. An attempt
leaves its batch as soon as its handler has answered, so one that hangs stays behind alone.

Invariants:

- Each attempt is in one batch at a time, and ends exactly once, also when its batch is cancelled.
- The deadline counts from *proposing* the claim, on a local clock that counts suspend. The claim lasts `MARGIN_MS`
  longer, and counts from its stamp, which is never earlier. So an attempt has stopped before the next leader may claim
  (I1, I5, I8).
- Leadership and deadline are checked before the handler starts, and before each effect (`CleanupCall.may_proceed`). A
  report is not an effect, so a leader that briefly cannot prove its leadership still proposes it.

Must not know: what an answer or an outcome means (attempt.py), which resource comes next, how many attempts run.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import cache, partial

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.cleanup.attempt import TIMED_OUT, Attempt, AttemptContext, Next
from garbagetruck.cluster.cleanup.ledger import ProposalError
from garbagetruck.cluster.config.executor import BATCH_MAX
from garbagetruck.cluster.handlers.batches import OnAnswer, clean_all, observe_all
from garbagetruck.cluster.machine.indexes import containers

Batch = list[Attempt]
Step = Callable[[Batch], Coroutine[None, None, None]]


class Pipeline:
    """Runs on the executor's loop, for one leadership.

    `spawn` starts a task that is cancelled when the leadership ends. `on_end` is told of each attempt's end.
    """

    def __init__(
        self,
        context: AttemptContext,
        *,
        random: random.Random,
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
        on_end: Callable[[Attempt, Next], None],
    ) -> None:
        self._context = context
        self._random = random
        self._spawn = spawn
        self._on_end = on_end
        self._forming: dict[tuple[Step, object], Batch] = {}
        """The batches whose tasks have not begun, by their step and `Attempt.line`."""
        self._batches: dict[Attempt, Batch] = {}
        """Where each attempt is."""

    def start(self, attempt: Attempt) -> None:
        self._pass_on(attempt, self._observe)

    # -- the steps --------------------------------------------------------------------------------------------

    async def _observe(self, batch: Batch) -> None:
        def observed(attempt: Attempt, result: object, error: BaseException | None) -> None:
            if attempt.take_observation(result, error):
                self._pass_on(attempt, self._claim)
            else:
                self._end(attempt, Next.REST)

        asked: Batch = []
        for attempt in batch:
            if attempt.needs_observing():
                asked.append(attempt)
            else:
                self._pass_on(attempt, self._claim)
        ask = partial(observe_all, [each.handler for each in asked], [each.observed for each in asked])
        await self._ask(asked, ask, self._context.settings.observe_timeout_ms / 1_000, observed)

    async def _claim(self, batch: Batch) -> None:
        """Propose each attempt's claim, postponement or keep, and clean under the claims that are granted."""
        leads = self._context.leads()
        for attempt in batch:
            if not (leads and attempt.has_its_stores()):
                self._end(attempt, Next.REST)
        if not (batch := [each for each in batch if each in self._batches]):
            return
        until_ns = self._context.monotonic_ns() + batch[0].timeout_ms * NS_PER_MS
        try:
            outcomes = await self._context.ledger.propose([each.operation for each in batch])
        except ProposalError as error:
            for attempt in batch:
                attempt.not_claimed(type(error).__name__)
                self._end(attempt, Next.REST)
            return
        claimed: Batch = []
        for attempt, outcome in zip(batch, outcomes, strict=True):
            if (then := attempt.take_outcome(outcome, until_ns)) is None:
                claimed.append(attempt)
            else:
                self._end(attempt, then)
        await self._clean(claimed, until_ns)

    async def _clean(self, batch: Batch, until_ns: int) -> None:
        def cleaned(attempt: Attempt, result: object, error: BaseException | None) -> None:
            attempt.take_result(result, error)
            self._pass_on(attempt, self._report)

        remaining_s = partial(self._remaining_s, until_ns)
        is_in_time = remaining_s() > 0 and self._context.leads()
        asked: Batch = []
        for attempt in batch:
            if attempt.needs_cleaning(is_in_time=is_in_time):
                asked.append(attempt)
            else:
                self._pass_on(attempt, self._report)
        ledger = self._context.ledger
        cluster_id = ledger.cluster_id()
        founded_ms = ledger.founded_ms()
        clock_ms = ledger.clock_ms()
        nearest_kept = cache(self._nearest_kept)  # the targets of a batch often share their folder
        calls = [each.call(cluster_id, founded_ms, clock_ms, remaining_s, nearest_kept) for each in asked]
        await self._ask(asked, partial(clean_all, [each.handler for each in asked], calls), remaining_s(), cleaned)

    async def _report(self, batch: Batch) -> None:
        """Propose until the outcomes are known. An attempt gives up when its claim or the leadership ends."""
        settings = self._context.settings
        backoff = Backoff(
            settings.report_retry_ms_min / 1_000, settings.report_retry_ms_max / 1_000, jitter=self._random
        )
        while True:
            with contextlib.suppress(ProposalError):
                outcomes = await self._context.ledger.propose([each.operation for each in batch])
                break
            delay_s = backoff.next_s()
            for attempt in batch:
                if self._context.is_over() or self._remaining_s(attempt.report_until_ns) <= delay_s:
                    self._end(attempt, attempt.take_receipt(None, 0))
            if not (batch := [each for each in batch if each in self._batches]):
                return
            await asyncio.sleep(delay_s)
        clock_ms = self._context.ledger.clock_ms()
        for attempt, outcome in zip(batch, outcomes, strict=True):
            self._end(attempt, attempt.take_receipt(outcome, clock_ms))

    async def _ask(
        self,
        batch: Sequence[Attempt],
        ask: Callable[[OnAnswer], Awaitable[None]],
        within_s: float,
        take: Callable[[Attempt, object, BaseException | None], None],
    ) -> None:
        """Give `take` one answer for each attempt: the handler's, or `TIMED_OUT`."""
        if not batch:
            return
        unanswered = dict(enumerate(batch))
        limit = asyncio.timeout(within_s)

        def answer(position: int, result: object, error: BaseException | None) -> None:
            if error is None:
                take(unanswered.pop(position), result, None)
            elif isinstance(error, asyncio.CancelledError) and self._context.is_over():
                self._end(unanswered.pop(position), Next.FREE)
            elif isinstance(error, asyncio.CancelledError | TimeoutError) and limit.expired():
                take(unanswered.pop(position), None, TIMED_OUT)
            else:
                take(unanswered.pop(position), None, error)

        with contextlib.suppress(TimeoutError):
            async with limit:
                await ask(answer)
        assert limit.expired() or not unanswered, "a handler answers every call"
        for attempt in unanswered.values():
            take(attempt, None, TIMED_OUT)

    def _nearest_kept(self, target: str) -> str:
        if self._context.ledger.has_lost_keeps():
            return target  # any folder may have been kept
        return next(filter(self._context.ledger.is_kept, (target, *containers(target))), "")

    def _remaining_s(self, until_ns: int) -> float:
        return (until_ns - self._context.monotonic_ns()) / NS_PER_S

    # -- between the steps ------------------------------------------------------------------------------------

    def _pass_on(self, attempt: Attempt, step: Step) -> None:
        if self._context.is_over():  # its handler has answered although it was cancelled
            self._end(attempt, Next.FREE)
            return
        batch = self._forming.get(key := (step, attempt.line))
        if batch is None or len(batch) == BATCH_MAX:
            batch = self._forming[key] = []
            self._spawn(self._take(key, batch)).add_done_callback(partial(self._end_the_rest, batch))
        batch.append(attempt)
        self._batches[attempt] = batch

    async def _take(self, key: tuple[Step, object], batch: Batch) -> None:
        if self._forming.get(key) is batch:
            del self._forming[key]
        await key[0](batch)

    def _end_the_rest(self, batch: Batch, _task: asyncio.Task[None]) -> None:
        """A task that was cancelled leaves attempts behind."""
        for attempt in batch:
            if self._batches.get(attempt) is batch:
                self._end(attempt, Next.FREE)

    def _end(self, attempt: Attempt, then: Next) -> None:
        self._batches.pop(attempt, None)
        attempt.end()
        self._on_end(attempt, then)
