"""One attempt at one cleanup, given to one worker. To the attempt it is a handler like any other.

Invariants:

- The worker answers `observe` first, so nothing is claimed for a worker that is not there. One that observes nothing is
  not asked while it is sent attempts ahead, since it has then just finished others.
- The worker that observes also cleans, so whether it fences is known before the claim.
- Only a begun task can count as deleted (I13). Silence after Begin is a failure, and only once its time is over,
  however long that is: a worker that is cut off may still be deleting.

Must not know: how tasks reach a worker, how the worker was chosen.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

from typing_extensions import override

from garbagetruck.cluster.cleanup.reports import Unanswered
from garbagetruck.cluster.cleanup.workers.roster import Roster, Worker, WorkerTask
from garbagetruck.cluster.handlers.batches import NotStarted
from garbagetruck.cluster.handlers.interface import (
    ERROR_CHARACTERS_MAX,
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    Handler,
    Keep,
    NotYet,
    ObservationError,
    SizedIdentity,
    Verdict,
)
from garbagetruck.cluster.handlers.witnesses import CachedIdentity, Doubted, Locked
from garbagetruck.cluster.machine.model import WORKER_SCHEME, Resource
from garbagetruck.v1 import worker_pb2

BEGIN_WITHIN_S = 5.0
"""A claim is given back if its worker does not begin in this time, so that the resource can be leased again."""
WORKER_SHARE = 0.8
LEADER_SHARE = 0.9
"""Of the time for observing, the worker gets the first share. Without an answer the leader gives up after the second,
before the attempt would claim the cleanup and report a failure."""
EARLIER_S_MAX = 0.1
"""A task ends this much before its attempt, so that the failure can name the worker."""
DRIFT_SHARE = 0.001
"""At least this share of an attempt is not granted. Over hours, a worker's clock may fall behind by seconds."""
BYTES_MAX = 2**53 - 1


class StandIn(Handler):
    """Stands in for the registered handler during one attempt."""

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
    """Postpones or fails a cleanup for which there is no worker, by raising `answer`."""

    def __init__(self, registered: Handler, answer: NotYet | ObservationError) -> None:
        super().__init__(registered)
        self._answer = answer

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        raise self._answer

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        raise AssertionError("nothing was observed")


class Assignment(StandIn):
    """`observe` and `clean` raise `NotStarted` if the worker did not take the task. `clean` raises `Unanswered`."""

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
    async def observe(self, parameters: Mapping[str, str]) -> str:
        worker = self._worker
        if worker.offer.observes_nothing and worker.free < 0 and worker.ahead:
            return NOT_OBSERVED
        task = self._task(worker_pb2.TASK_KIND_OBSERVE, parameters)
        task.message.timeout_ms = int(self._observe_timeout_s * WORKER_SHARE * 1_000)
        if isinstance(parameters, Doubted):
            task.message.quiet_ms = parameters.quiet_ms
            task.message.orphaned_for_ms = parameters.orphaned_for_ms
        time_s = self._observe_timeout_s * LEADER_SHARE
        answer = await self._ask(task, time_s, time_s)
        assert answer is not None, "observing is never begun"
        match answer.outcome:
            case worker_pb2.TASK_OUTCOME_OBSERVED:
                is_sized = answer.HasField("size_bytes") and 0 <= answer.size_bytes <= BYTES_MAX
                if answer.is_cached:
                    return CachedIdentity(answer.identity, answer.size_bytes if is_sized else None)
                return SizedIdentity(answer.identity, answer.size_bytes) if is_sized else answer.identity
            case worker_pb2.TASK_OUTCOME_NOT_YET if answer.is_locked:
                raise Locked
            case worker_pb2.TASK_OUTCOME_NOT_YET:
                raise NotYet(self._reason(answer), again_in_s=_again_in_s(answer))
            case _:
                worker.pace.failed()
                failure = self._failure(answer)
                raise ObservationError(failure.error, retryable=failure.retryable, of_target=failure.of_target)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        task = self._task(worker_pb2.TASK_KIND_CLEAN, call.parameters)
        message = task.message
        message.id = claim_task_id(call.generation, call.fencing_token, call.idempotency_key)
        message.identity, message.fencing_token, message.attempt = call.identity, call.fencing_token, call.attempt
        message.idempotency_key, message.cluster_id, message.erase = call.idempotency_key, call.cluster_id, call.erase
        message.founded_ms = call.founded_ms
        message.within_kept = call.within_kept[len(call.target) - len(message.path) :]  # a target ends with its path
        earlier_s = min(EARLIER_S_MAX, call.remaining_s() / 4)
        withheld_s = max(earlier_s, call.remaining_s() * DRIFT_SHARE)
        task.remaining_s = lambda: call.remaining_s() - withheld_s if call.may_proceed() else 0.0
        time_s = call.remaining_s() - earlier_s
        try:
            answer = await self._ask(task, min(BEGIN_WITHIN_S, time_s), time_s)
        except asyncio.CancelledError:
            if not task.begun and call.remaining_s() <= 0:  # after a stall, the attempt's own timeout fires, too
                raise self._not_started() from None
            raise
        if answer is None:
            self._worker.pace.failed()
            raise Unanswered(self._reason(worker_pb2.TaskAnswer(reason=f"no answer within {time_s:.1f} s")))
        result = self._result(answer, begun=task.begun)
        if result.verdict is Verdict.FAILED:
            self._worker.pace.failed()
        else:
            self._worker.pace.finished(self._busy_us / 1_000_000, asyncio.get_running_loop().time())
        return result

    def _task(self, kind: worker_pb2.TaskKind.ValueType, parameters: Mapping[str, str]) -> WorkerTask:
        resource = self._resource
        assert resource.cleanup is not None, "a due resource has a cleanup"
        message = worker_pb2.Task(
            kind=kind,
            path=parameters["path"],
            namespace=resource.namespace,
            resource=resource.name,
            generation=resource.generation,
        )
        return WorkerTask(message, resource.cleanup.target)

    async def _ask(
        self, task: WorkerTask, begin_within_s: float, answer_within_s: float
    ) -> worker_pb2.TaskAnswer | None:
        worker = self._worker
        answer = await self._roster.ask(worker, task, begin_within_s=begin_within_s, answer_within_s=answer_within_s)
        if answer is None:
            return None
        self._busy_us += answer.duration_us
        if answer.outcome == worker_pb2.TASK_OUTCOME_NOT_STARTED:
            worker.pace.not_started()
            raise self._not_started()
        if answer.outcome == worker_pb2.TASK_OUTCOME_KEEP:
            raise Keep(self._reason(answer))
        return answer

    def _result(self, answer: worker_pb2.TaskAnswer, *, begun: bool) -> CleanupResult:
        if not begun:
            return self._failure(worker_pb2.TaskAnswer(reason="it answered a task that it had not begun"))
        return result_of(answer, self._reason(answer))

    def _failure(self, answer: worker_pb2.TaskAnswer) -> CleanupResult:
        return _failed(answer, self._reason(answer))

    def _reason(self, answer: worker_pb2.TaskAnswer) -> str:
        return reason_of(answer, f"worker {self._worker.offer.name}")

    def _not_started(self) -> NotStarted:
        return NotStarted(f"worker {self._worker.offer.name} did not begin the cleanup")


def claim_task_id(generation: int, token: int, idempotency_key: str) -> str:
    """The id of the CLEAN task under a claim. The key tells it from the tasks of other clusters."""
    return f"{generation:x}.{token:x}.{idempotency_key}"


def reason_of(answer: worker_pb2.TaskAnswer, who: str) -> str:
    reason = "".join(each if each.isprintable() else " " for each in answer.reason[:ERROR_CHARACTERS_MAX])
    return f"{who}: {reason.strip() or 'it gave no reason'}"


def result_of(answer: worker_pb2.TaskAnswer, reason: str) -> CleanupResult:
    """The result of a task that was begun, and not answered with a keep. `reason` replaces the answer's own."""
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
            return replace(CleanupResult.accepted(reason, again_in_s=_again_in_s(answer)), removed_bytes=removed_bytes)
        case worker_pb2.TASK_OUTCOME_NOT_YET:
            return CleanupResult.accepted(reason, again_in_s=_again_in_s(answer), put_off=True, untouched=True)
        case _:
            return replace(_failed(answer, reason), removed_bytes=removed_bytes)


def _failed(answer: worker_pb2.TaskAnswer, reason: str) -> CleanupResult:
    return CleanupResult.failed(
        reason,
        retryable=answer.outcome != worker_pb2.TASK_OUTCOME_FAILED_PERMANENTLY,
        again_in_s=_again_in_s(answer),
        of_target=answer.of_target,
        untouched=answer.untouched,
    )


def _again_in_s(answer: worker_pb2.TaskAnswer) -> float | None:
    return answer.retry_after_ms / 1_000 or None
