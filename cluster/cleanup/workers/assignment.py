"""Runs one attempt at one cleanup on one worker, behind the `Handler` interface that every attempt uses.

Invariants:

- Before the claim, the worker must answer `observe` (a request to inspect the target), so nothing is claimed for a
  worker that is gone. The request is skipped only if the worker does not inspect targets and attempts are queued for
  it. Such a worker has just finished other attempts.
- The worker that observes also cleans, so whether it fences is known before the claim.
- An erasure waits while its worker is too old to purge earlier copies from the trash of its root (I20).
- A task can count as deleted only if the worker called Begin for it (I13). If no result follows Begin, the attempt
  fails only once the task's deadline has passed, however late that is: a disconnected worker may still be deleting.

This module does not deal with choosing the worker, or with delivering tasks to it.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar, override

from garbagetruck.base.printing import truncate_message
from garbagetruck.cluster.cleanup.reports import Unanswered
from garbagetruck.cluster.cleanup.workers.roster import Roster, Worker, WorkerTask
from garbagetruck.cluster.handlers.groups import NotStarted
from garbagetruck.cluster.handlers.interface import (
    ERROR_CHARACTERS_MAX,
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    Handler,
    Keep,
    NotYet,
    ObservationError,
    Verdict,
)
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation, ObserveCall
from garbagetruck.cluster.handlers.witnesses import Locked
from garbagetruck.cluster.machine.records import WORKER_SCHEME, Resource
from garbagetruck.v1 import worker_pb2

BEGIN_WITHIN_S = 5.0
"""How long a worker has to begin a task. After that the claim is released, so the resource can be leased again."""
WORKER_SHARE = 0.8
"""The time that a worker is given to inspect a target, as a fraction of the timeout for that inspection."""
LEADER_SHARE = 0.9
"""How long the leader waits for a worker to inspect a target, as a fraction of the timeout for that inspection.

The fraction is below 1 because reaching the full timeout would count as a failed cleanup attempt.
"""
EARLIER_S_MAX = 0.1
"""The most by which a worker's task times out before the cleanup attempt that it belongs to.

The task must time out first, so that the error message can name the worker.
"""
DRIFT_SHARE = 0.001
"""The margin for clock drift: a worker's time limit is shorter than the attempt's by at least this fraction.

The margin is needed because a worker's clock may fall seconds behind over several hours.
"""
BYTES_MAX = 2**53 - 1
TOO_OLD_TO_ERASE = "it is too old to erase, and could leave copies in the trash of its root; upgrade this worker"


class StandIn(Handler):
    """The base class for objects that replace the registered worker handler during one attempt."""

    scheme: ClassVar[str] = WORKER_SCHEME

    def __init__(self, registered: Handler) -> None:
        self._registered = registered

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return self._registered.canonical_target(parameters)

    @override
    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        return self._registered.may_keep(parameters)


class NoWorker(StandIn):
    """A placeholder handler for a cleanup that has no worker.

    Its `observe` method raises the exception `answer`, which postpones or fails the cleanup.
    """

    def __init__(self, registered: Handler, answer: NotYet | ObservationError) -> None:
        super().__init__(registered)
        self._answer = answer

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        raise self._answer

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        raise AssertionError("nothing was observed")


class Assignment(StandIn, InspectingHandler):
    """A handler that runs one attempt by sending tasks to one worker.

    `inspect_target` and `clean` raise `NotStarted` if the worker did not start the task. `clean` raises `Unanswered` if
    the worker began but returned no result in time.
    """

    def __init__(
        self, registered: Handler, roster: Roster, worker: Worker, resource: Resource, observe_timeout_s: float
    ) -> None:
        super().__init__(registered)
        self._roster = roster
        self._worker = worker
        self._resource = resource
        self._observe_timeout_s = observe_timeout_s
        self._busy_us = 0

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return self._worker.offer.fences

    @override
    async def inspect_target(self, call: ObserveCall) -> Observation:
        worker = self._worker
        if self._resource.erasure_id and _may_leave_copies(worker.offer):
            raise NotYet(self._format_reason(worker_pb2.TaskAnswer(reason=TOO_OLD_TO_ERASE)))
        if worker.offer.observes_nothing and worker.free_capacity < 0 and worker.queue_limit:
            return Observation(NOT_OBSERVED)
        task = self._build_task(worker_pb2.TASK_KIND_OBSERVE, call.parameters)
        task.message.timeout_ms = int(self._observe_timeout_s * WORKER_SHARE * 1_000)
        if call.witness is not None:
            task.message.quiet_ms = call.witness.quiet_ms
            task.message.orphaned_for_ms = call.witness.orphaned_for_ms
        time_s = self._observe_timeout_s * LEADER_SHARE
        answer = await self._send_task(task, time_s, time_s)
        assert answer is not None, "a task that only observes must end with an answer or an error"
        match answer.outcome:
            case worker_pb2.TASK_OUTCOME_OBSERVED:
                is_sized = answer.HasField("size_bytes") and 0 <= answer.size_bytes <= BYTES_MAX
                size_bytes = answer.size_bytes if is_sized else None
                return Observation(answer.identity, size_bytes, answer.is_cached)
            case worker_pb2.TASK_OUTCOME_NOT_YET if answer.is_locked:
                raise Locked
            case worker_pb2.TASK_OUTCOME_NOT_YET:
                raise NotYet(self._format_reason(answer), again_in_s=_retry_delay_s(answer))
            case _:
                worker.pace.record_failure()
                failure = self._convert_failure(answer)
                raise ObservationError(failure.error, retryable=failure.retryable, of_target=failure.of_target)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        task = self._build_task(worker_pb2.TASK_KIND_CLEAN, call.parameters)
        message = task.message
        message.id = claim_task_id(call.generation, call.fencing_token, call.idempotency_key)
        message.identity = call.identity
        message.fencing_token = call.fencing_token
        message.attempt = call.attempt
        message.idempotency_key = call.idempotency_key
        message.cluster_id = call.cluster_id
        message.erase = call.erase
        message.founded_ms = call.founded_ms
        # A target is a prefix followed by the path, and the worker needs only the path.
        prefix_length = len(call.target) - len(message.path)
        message.within_kept = call.within_kept[prefix_length:]
        earlier_s = min(EARLIER_S_MAX, call.remaining_s() / 4)
        withheld_s = max(earlier_s, call.remaining_s() * DRIFT_SHARE)
        task.remaining_s = lambda: call.remaining_s() - withheld_s if call.may_proceed() else 0.0
        time_s = call.remaining_s() - earlier_s
        try:
            answer = await self._send_task(task, min(BEGIN_WITHIN_S, time_s), time_s)
        except asyncio.CancelledError:
            # If the event loop stalled, the attempt's timeout can fire together with the task's and cancel this call.
            if not task.begun and call.remaining_s() <= 0:
                raise self._not_started_error() from None
            raise
        if answer is None:
            self._worker.pace.record_failure()
            raise Unanswered(self._format_reason(worker_pb2.TaskAnswer(reason=f"no answer within {time_s:.1f} s")))
        result = self._convert_answer(answer, begun=task.begun)
        if result.verdict is Verdict.FAILED:
            self._worker.pace.record_failure()
        else:
            self._worker.pace.record_success(self._busy_us / 1_000_000, asyncio.get_running_loop().time())
        return result

    def _build_task(self, kind: worker_pb2.TaskKind.ValueType, parameters: Mapping[str, str]) -> WorkerTask:
        resource = self._resource
        assert resource.cleanup is not None, "a resource that is due must have a cleanup"
        message = worker_pb2.Task(
            kind=kind,
            path=parameters["path"],
            namespace=resource.namespace,
            resource=resource.name,
            generation=resource.generation,
            is_final=resource.erasure_id > 0,
        )
        return WorkerTask(message, resource.cleanup.target)

    async def _send_task(
        self, task: WorkerTask, begin_within_s: float, answer_within_s: float
    ) -> worker_pb2.TaskAnswer | None:
        """Send the task to the worker, and return its answer, or None if it began the task but did not answer in time.

        Raises `NotStarted` or `Keep` if that is the task's outcome.
        """
        worker = self._worker
        answer = await self._roster.send_task(
            worker, task, begin_within_s=begin_within_s, answer_within_s=answer_within_s
        )
        if answer is None:
            return None
        self._busy_us += answer.duration_us
        if answer.outcome == worker_pb2.TASK_OUTCOME_NOT_STARTED:
            worker.pace.record_not_started()
            raise self._not_started_error()
        if answer.outcome == worker_pb2.TASK_OUTCOME_KEEP:
            raise Keep(self._format_reason(answer))
        return answer

    def _convert_answer(self, answer: worker_pb2.TaskAnswer, *, begun: bool) -> CleanupResult:
        if not begun:
            return self._convert_failure(
                worker_pb2.TaskAnswer(reason="the worker reported a result for a task that it had not begun")
            )
        return convert_worker_answer(answer, self._format_reason(answer))

    def _convert_failure(self, answer: worker_pb2.TaskAnswer) -> CleanupResult:
        return _build_failed_result(answer, self._format_reason(answer))

    def _format_reason(self, answer: worker_pb2.TaskAnswer) -> str:
        return format_worker_reason(answer, f"worker {self._worker.offer.name}")

    def _not_started_error(self) -> NotStarted:
        return NotStarted(f"worker {self._worker.offer.name} did not begin the cleanup")


def _may_leave_copies(offer: worker_pb2.PollRequest) -> bool:
    """Return True if the worker may be a `garbagetruck worker --root` from before erasures. Those always observe.

    Other workers have always had to empty their own trash of a target whose task has the flag `erase`.
    """
    return bool(offer.host) and not offer.observes_nothing and not offer.knows_erasures


def claim_task_id(generation: int, token: int, idempotency_key: str) -> str:
    """Return the id of the CLEAN task for a claim. The idempotency key distinguishes it from other clusters' tasks."""
    return f"{generation:x}.{token:x}.{idempotency_key}"


def format_worker_reason(answer: worker_pb2.TaskAnswer, who: str) -> str:
    """Return the reason in a worker's answer as printable text of limited length, prefixed with `who`."""
    shortened = truncate_message(answer.reason, ERROR_CHARACTERS_MAX)
    reason = "".join(each if each.isprintable() else " " for each in shortened)
    return f"{who}: {reason.strip() or 'it gave no reason'}"


def convert_worker_answer(answer: worker_pb2.TaskAnswer, reason: str) -> CleanupResult:
    """Convert a worker's answer to a `CleanupResult`, with `reason` as its message.

    The worker must have begun the task, and must not have answered that the target is to be kept.
    """
    is_sized = answer.HasField("removed_bytes") and 0 <= answer.removed_bytes <= BYTES_MAX
    removed_bytes = answer.removed_bytes if is_sized else None
    match answer.outcome:
        case worker_pb2.TASK_OUTCOME_DONE if answer.trash_until_wall_ms:
            return CleanupResult.trashed(answer.trash_until_wall_ms / 1_000, removed_bytes=removed_bytes)
        case worker_pb2.TASK_OUTCOME_DONE:
            return CleanupResult.done(removed_bytes=removed_bytes, because=reason if answer.reason else "")
        case worker_pb2.TASK_OUTCOME_ALREADY_GONE:
            return CleanupResult.already_gone()
        case worker_pb2.TASK_OUTCOME_GOES_ON:
            return CleanupResult.goes_on(reason, removed_bytes=removed_bytes)
        case worker_pb2.TASK_OUTCOME_ACCEPTED:
            return replace(
                CleanupResult.accepted(reason, again_in_s=_retry_delay_s(answer)), removed_bytes=removed_bytes
            )
        case worker_pb2.TASK_OUTCOME_NOT_YET:
            return CleanupResult.accepted(reason, again_in_s=_retry_delay_s(answer), put_off=True, untouched=True)
        case _:
            return replace(_build_failed_result(answer, reason), removed_bytes=removed_bytes)


def _build_failed_result(answer: worker_pb2.TaskAnswer, reason: str) -> CleanupResult:
    return CleanupResult.failed(
        reason,
        retryable=answer.outcome != worker_pb2.TASK_OUTCOME_FAILED_PERMANENTLY,
        again_in_s=_retry_delay_s(answer),
        of_target=answer.of_target,
        untouched=answer.untouched,
    )


def _retry_delay_s(answer: worker_pb2.TaskAnswer) -> float | None:
    return answer.retry_after_ms / 1_000 if answer.retry_after_ms else None
