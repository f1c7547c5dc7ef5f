"""The steps of one attempt as a worker goes through them, and how to recognise them in its calls."""

from collections.abc import Iterator
from enum import StrEnum

from garbagetruck.v1 import worker_pb2


class Step(StrEnum):
    """Where a fault meets a worker."""

    IDLE = "idle"
    """It waits in a Poll, and holds no task."""
    OBSERVING = "observing"
    """The OBSERVE task has arrived."""
    OBSERVED = "observed"
    """The leader has the answer to it."""
    OFFERED = "offered"
    """The CLEAN task has arrived, and Begin is not sent yet."""
    BEGUN = "begun"
    """Begin has granted it."""
    DELETING = "deleting"
    """The worker has checked its deadline for the last time, and has not deleted yet. No call shows this step."""
    DELETED = "deleted"
    """The target is gone, and the answer is not sent yet."""


class Mishap(StrEnum):
    """What happens to a worker."""

    KILLED = "killed"
    FROZEN = "frozen"
    CUT_OFF = "cut-off"


BEFORE_BEGIN = (Step.IDLE, Step.OBSERVING, Step.OBSERVED, Step.OFFERED)

Reached = Iterator[tuple[Step, worker_pb2.Task]]


class StepReader:
    """Reads the calls of one worker. It remembers every task, so it suits short runs only."""

    def __init__(self) -> None:
        self._tasks: dict[str, worker_pb2.Task] = {}
        self._held: set[str] = set()

    @property
    def holds_nothing(self) -> bool:
        return not self._held

    def sending(self, request: object) -> Reached:
        if isinstance(request, worker_pb2.BeginRequest):
            yield from ((Step.OFFERED, self._tasks[each]) for each in request.task_ids)
        elif isinstance(request, worker_pb2.AnswerRequest):
            yield from self._answered(request, worker_pb2.TASK_OUTCOME_DONE, Step.DELETED)

    def received(self, request: object, response: object) -> Reached:
        if isinstance(response, worker_pb2.PollResponse):
            self._tasks.update((task.id, task) for task in response.tasks)
            self._held.update(task.id for task in response.tasks)
            for task in response.tasks:  # CLEAN can overtake the response to the answer that caused it
                yield Step.OBSERVING if task.kind == worker_pb2.TASK_KIND_OBSERVE else Step.OBSERVED, task
        elif isinstance(request, worker_pb2.BeginRequest) and isinstance(response, worker_pb2.BeginResponse):
            for task_id, remaining_ms in zip(request.task_ids, response.remaining_ms, strict=True):
                if remaining_ms:
                    yield Step.BEGUN, self._tasks[task_id]
                else:
                    self._held.discard(task_id)
        elif isinstance(request, worker_pb2.AnswerRequest):
            self._held -= {each.task_id for each in request.answers}
            yield from self._answered(request, worker_pb2.TASK_OUTCOME_OBSERVED, Step.OBSERVED)

    def _answered(self, request: worker_pb2.AnswerRequest, outcome: int, step: Step) -> Reached:
        return ((step, self._tasks[each.task_id]) for each in request.answers if each.outcome == outcome)
