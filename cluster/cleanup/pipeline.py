"""Runs cleanup attempts in groups through four steps: observe, claim, clean, report.

The attempts of one handler and namespace that become ready for a step in the same iteration of the event loop form a
group, which runs in one task. They share one Raft proposal, one timeout and, if the handler supports it, one handler
call. No attempt is delayed to fill a group. An attempt leaves its group as soon as its result arrives, so an attempt
that hangs does not delay the others.

Invariants:

- Each attempt is in one group at a time, and ends exactly once, even if its group is cancelled.
- An attempt has stopped before the next leader may claim the cleanup (I1, I5, I8). The attempt's time limit starts when
  its claim is *proposed*, and is measured on a local clock that includes suspended time. The claim starts at the time
  of its log entry, which is never earlier, and lasts `MARGIN_MS` longer than that limit.
- Leadership and the deadline are checked before the handler starts, and before each deletion
  (`CleanupCall.may_proceed`). A report deletes nothing, so a leader that briefly cannot confirm its leadership still
  proposes it.
- A cleanup in or around a place whose files are held by rows needs the gate's ruling between its claim and its deletion
  (I19).

This module does not deal with interpreting results (`attempt.py`), or with choosing which attempts run and how many
(`executor.py`).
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
from garbagetruck.cluster.cleanup.references.gate import Gate
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.handlers.groups import OnAnswer, clean_all, observe_all
from garbagetruck.cluster.machine.state.indexes import parent_paths

Group = list[Attempt]
Step = Callable[[Group], Coroutine[None, None, None]]


class Pipeline:
    """Runs cleanup attempts through their steps, for as long as this node stays the leader in one Raft term.

    Use it on the executor's event loop. `spawn` starts a task that is cancelled when the leadership ends. `on_end` is
    called whenever an attempt ends.
    """

    def __init__(
        self,
        context: AttemptContext,
        *,
        random: random.Random,
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
        on_end: Callable[[Attempt, Next], None],
        gate: Gate | None,
    ) -> None:
        self._gate = gate
        self._context = context
        self._random = random
        self._spawn = spawn
        self._on_end = on_end
        self._forming: dict[tuple[Step, object], Group] = {}
        """The groups of cleanup attempts that more attempts can still join, because their task has not started.

        The key is the group's step and its `Attempt.group_key`.
        """
        self._groups: dict[Attempt, Group] = {}
        """The group that each running attempt is currently in."""

    def start(self, attempt: Attempt) -> None:
        self._enqueue_for_step(attempt, self._observe)

    # -- the steps --------------------------------------------------------------------------------------------

    async def _observe(self, group: Group) -> None:
        """Let the handler inspect each attempt's target in the store, and move the attempts on to the claim step."""

        def on_observed(attempt: Attempt, result: object, error: BaseException | None) -> None:
            if attempt.handle_observation(result, error):
                self._enqueue_for_step(attempt, self._claim)
            else:
                self._end_attempt(attempt, Next.REST)

        to_call: Group = []
        for attempt in group:
            if attempt.needs_observing():
                to_call.append(attempt)
            else:
                self._enqueue_for_step(attempt, self._claim)
        gate = self._gate
        is_in_place = gate.is_in_place if gate is not None and gate.has_places() else None
        call_handler = partial(
            observe_all, [each.handler for each in to_call], [each.build_observe_call(is_in_place) for each in to_call]
        )
        await self._call_handler(to_call, call_handler, self._context.settings.observe_timeout_ms / 1_000, on_observed)

    async def _claim(self, group: Group) -> None:
        """Propose each attempt's next operation: a claim, a postponement or a keep.

        Run the cleanups whose claims succeed.
        """
        leads = self._context.leads()
        for attempt in group:
            if not (leads and attempt.is_handler_unchanged()):
                self._end_attempt(attempt, Next.REST)
        group = [each for each in group if each in self._groups]
        if not group:
            return
        until_ns = self._context.monotonic_ns() + group[0].timeout_ms * NS_PER_MS
        try:
            outcomes = await self._context.ledger.propose([each.operation for each in group])
        except ProposalError as error:
            for attempt in group:
                attempt.record_failed_claim(type(error).__name__)
                self._end_attempt(attempt, Next.REST)
            return
        claimed: Group = []
        for attempt, outcome in zip(group, outcomes, strict=True):
            if (then := attempt.handle_claim_outcome(outcome, until_ns)) is None:
                claimed.append(attempt)
            else:
                self._end_attempt(attempt, then)
        if self._gate is not None and self._gate.has_places():
            claimed = [each for each in claimed if self._passes(self._gate, each)]
        await self._clean(claimed, until_ns)

    def _passes(self, gate: Gate, attempt: Attempt) -> bool:
        """Return True if the gate lets the attempt clean. Otherwise move the attempt on to reporting."""
        claimed = attempt.describe_for_gate()
        if claimed is None or attempt.handle_ruling(gate.decide(claimed)):
            return True
        self._enqueue_for_step(attempt, self._report)
        return False

    async def _clean(self, group: Group, until_ns: int) -> None:
        """Let the handler clean each claimed target before `until_ns`, and move the attempts on to reporting."""

        def on_cleaned(attempt: Attempt, result: object, error: BaseException | None) -> None:
            attempt.handle_clean_result(result, error)
            self._enqueue_for_step(attempt, self._report)

        remaining_s = partial(self._remaining_s, until_ns)
        is_in_time = remaining_s() > 0 and self._context.leads()
        to_call: Group = []
        for attempt in group:
            if attempt.needs_cleaning(is_in_time=is_in_time):
                to_call.append(attempt)
            else:
                self._enqueue_for_step(attempt, self._report)
        ledger = self._context.ledger
        cluster_id = ledger.cluster_id()
        founded_ms = ledger.founded_ms()
        clock_ms = ledger.clock_ms()
        nearest_kept = cache(self._find_nearest_kept_target)  # the targets of a group often share their folder
        gate = self._gate
        removable = cache(gate.count_removable_folders) if gate is not None and gate.has_places() else None
        calls = [
            each.build_call(cluster_id, founded_ms, clock_ms, remaining_s, nearest_kept, removable) for each in to_call
        ]
        await self._call_handler(
            to_call, partial(clean_all, [each.handler for each in to_call], calls), remaining_s(), on_cleaned
        )

    async def _report(self, group: Group) -> None:
        """Propose the result of each cleanup attempt to the Raft log, and retry until each proposal's outcome is known.

        An attempt stops retrying when its claim expires or this node stops being the leader.
        """
        settings = self._context.settings
        backoff = Backoff(
            settings.report_retry_ms_min / 1_000, settings.report_retry_ms_max / 1_000, jitter=self._random
        )
        while True:
            with contextlib.suppress(ProposalError):
                outcomes = await self._context.ledger.propose([each.operation for each in group])
                break
            delay_s = backoff.next_s()
            for attempt in group:
                if self._context.is_over() or self._remaining_s(attempt.report_until_ns) <= delay_s:
                    self._end_attempt(attempt, attempt.handle_report_outcome(None, 0))
            group = [each for each in group if each in self._groups]
            if not group:
                return
            await asyncio.sleep(delay_s)
        clock_ms = self._context.ledger.clock_ms()
        for attempt, outcome in zip(group, outcomes, strict=True):
            self._end_attempt(attempt, attempt.handle_report_outcome(outcome, clock_ms))

    async def _call_handler(
        self,
        group: Sequence[Attempt],
        call_handler: Callable[[OnAnswer], Awaitable[None]],
        within_s: float,
        on_result: Callable[[Attempt, object, BaseException | None], None],
    ) -> None:
        """Call the handler for a group with a timeout, and pass each attempt's result or error to `on_result` once.

        An attempt that has no result after `within_s` gets the error `TIMED_OUT`.
        """
        if not group:
            return
        unanswered = dict(enumerate(group))
        limit = asyncio.timeout(within_s)

        def on_answer(position: int, result: object, error: BaseException | None) -> None:
            if error is None:
                on_result(unanswered.pop(position), result, None)
            elif isinstance(error, asyncio.CancelledError) and self._context.is_over():
                self._end_attempt(unanswered.pop(position), Next.FREE)
            elif isinstance(error, asyncio.CancelledError | TimeoutError) and limit.expired():
                on_result(unanswered.pop(position), None, TIMED_OUT)
            else:
                on_result(unanswered.pop(position), None, error)

        with contextlib.suppress(TimeoutError):
            async with limit:
                await call_handler(on_answer)
        assert limit.expired() or not unanswered, "a handler must answer every call unless it times out"
        for attempt in unanswered.values():
            on_result(attempt, None, TIMED_OUT)

    def _find_nearest_kept_target(self, target: str) -> str:
        """Return the target itself if it is kept, or else the closest kept folder above it, or else ""."""
        if self._context.ledger.has_lost_keeps():
            return target  # an earlier cluster may have kept any folder, and its records are lost
        return next(filter(self._context.ledger.is_kept, (target, *parent_paths(target))), "")

    def _remaining_s(self, until_ns: int) -> float:
        return (until_ns - self._context.monotonic_ns()) / NS_PER_S

    # -- between the steps ------------------------------------------------------------------------------------

    def _enqueue_for_step(self, attempt: Attempt, step: Step) -> None:
        """Add the attempt to the group that is forming for `step`, or start a new group."""
        if self._context.is_over():  # the leadership has ended, but the handler ignored its cancellation
            self._end_attempt(attempt, Next.FREE)
            return
        key = (step, attempt.group_key)
        group = self._forming.get(key)
        if group is None or len(group) == GROUP_MAX:
            group = self._forming[key] = []
            self._spawn(self._run_group(key, group)).add_done_callback(partial(self._end_remaining_attempts, group))
        group.append(attempt)
        self._groups[attempt] = group

    async def _run_group(self, key: tuple[Step, object], group: Group) -> None:
        """Close the group to further attempts, and run its step."""
        if self._forming.get(key) is group:
            del self._forming[key]
        step, _ = key
        await step(group)

    def _end_remaining_attempts(self, group: Group, _task: asyncio.Task[None]) -> None:
        """End the attempts that are still in the group when its task is done, because it was cancelled."""
        for attempt in group:
            if self._groups.get(attempt) is group:
                self._end_attempt(attempt, Next.FREE)

    def _end_attempt(self, attempt: Attempt, then: Next) -> None:
        self._groups.pop(attempt, None)
        attempt.end()
        self._on_end(attempt, then)
