"""The steps that a worker goes through in one cleanup attempt, and how to detect them from its gRPC calls."""

from collections.abc import Iterator
from enum import StrEnum

from garbagetruck.v1 import worker_pb2


class Step(StrEnum):
    """A point in a cleanup attempt at which a fault can hit the worker."""

    IDLE = "idle"
    """The worker is waiting in a Poll call, and has no task."""
    OBSERVING = "observing"
    """The worker has received the OBSERVE task, which asks it to inspect the target before the cleanup is claimed."""
    OBSERVED = "observed"
    """The leader has received the result of the worker's inspection of the target (the OBSERVE task)."""
    OFFERED = "offered"
    """The worker has received the task to delete (CLEAN), but has not yet asked for permission to start (Begin)."""
    BEGUN = "begun"
    """The leader has granted the worker's Begin request, so the worker may delete."""
    DELETING = "deleting"
    """The worker has checked its deadline for the last time, and is about to delete.

    This step cannot be detected from the worker's gRPC calls.
    """
    DELETED = "deleted"
    """The worker has deleted the target, but has not reported that yet."""


class Mishap(StrEnum):
    """The kind of fault that hits a worker."""

    KILLED = "killed"
    FROZEN = "frozen"
    CUT_OFF = "cut-off"


BEFORE_BEGIN = (Step.IDLE, Step.OBSERVING, Step.OBSERVED, Step.OFFERED)

Reached = Iterator[tuple[Step, worker_pb2.Task]]
"""The steps that a worker has just reached, each with the task in which it reached the step."""


class StepReader:
    """Detects from one worker's requests and responses which steps the worker has reached.

    The reader keeps every task in memory, so it is only suitable for short runs.
    """

    def __init__(self) -> None:
        self._tasks: dict[str, worker_pb2.Task] = {}
        self._held: set[str] = set()

    @property
    def holds_no_task(self) -> bool:
        return not self._held

    def steps_before_request(self, request: object) -> Reached:
        """Yield the steps that the worker has reached when it is about to send `request`."""
        if isinstance(request, worker_pb2.BeginRequest):
            yield from ((Step.OFFERED, self._tasks[each]) for each in request.task_ids)
        elif isinstance(request, worker_pb2.AnswerRequest):
            yield from self._steps_for_reported_outcome(request, worker_pb2.TASK_OUTCOME_DONE, Step.DELETED)

    def steps_after_response(self, request: object, response: object) -> Reached:
        """Yield the steps that the worker has reached when it receives `response`."""
        if isinstance(response, worker_pb2.PollResponse):
            self._tasks.update((task.id, task) for task in response.tasks)
            self._held.update(task.id for task in response.tasks)
            for task in response.tasks:
                # A CLEAN task proves that the leader has the OBSERVE result, even if it has not acknowledged it yet.
                step = Step.OBSERVING if task.kind == worker_pb2.TASK_KIND_OBSERVE else Step.OBSERVED
                yield step, task
        elif isinstance(request, worker_pb2.BeginRequest) and isinstance(response, worker_pb2.BeginResponse):
            for task_id, remaining_ms in zip(request.task_ids, response.remaining_ms, strict=True):
                if remaining_ms:
                    yield Step.BEGUN, self._tasks[task_id]
                else:
                    self._held.discard(task_id)
        elif isinstance(request, worker_pb2.AnswerRequest):
            self._held -= {each.task_id for each in request.answers}
            yield from self._steps_for_reported_outcome(request, worker_pb2.TASK_OUTCOME_OBSERVED, Step.OBSERVED)

    def _steps_for_reported_outcome(self, request: worker_pb2.AnswerRequest, outcome: int, step: Step) -> Reached:
        """Yield (`step`, task) for each task for which the worker's request reports the given outcome."""
        return ((step, self._tasks[each.task_id]) for each in request.answers if each.outcome == outcome)
