"""Asks a handler or a worker whether a target exists, for a job that is about to lease it. Nothing is changed."""

from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.cleanup.workers.assignment import format_worker_reason
from garbagetruck.cluster.cleanup.workers.roster import Roster, WorkerTask
from garbagetruck.cluster.gateway import StoreUnavailable, TargetUnobservable
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    NOT_OBSERVED,
    Handler,
    InvalidParametersError,
    Keep,
    NotYet,
    ObservationError,
    WrongStore,
)
from garbagetruck.cluster.handlers.observations import Observation, ObserveCall, observe_one
from garbagetruck.cluster.handlers.witnesses import Locked, Retained
from garbagetruck.v1 import lease_pb2, worker_pb2

NO_OBSERVE = "it has no `observe`, which an sql statement, a worker's function or a plug-in can be given"
WORKER_SHARE = 0.4
"""The fraction of the caller's timeout for which the leader waits for a worker."""


@runtime_checkable
class Stub(Protocol):
    """A test cluster's stand-in for a handler. Its `observe` lets every target exist, although it stores nothing."""

    def has_target(self, parameters: Mapping[str, str]) -> bool: ...


async def ask_handler(handler: Handler, parameters: Mapping[str, str]) -> bool:
    """Return True if the target exists. Raises `TargetUnobservable` or `StoreUnavailable`.

    A target that the handler would never delete, such as a link, counts as one that exists.
    """
    if isinstance(handler, Stub):
        return handler.has_target(parameters)
    try:
        found = await observe_one(handler, ObserveCall(parameters=parameters, witness=None, asks_only_existence=True))
    except Keep, Locked, Retained:
        return True
    except InvalidParametersError as error:
        raise TargetUnobservable(str(error)) from error
    except ObservationError as error:
        if error.of_target and not error.retryable:
            return True
        if error.of_target or not error.retryable:
            raise TargetUnobservable(str(error)) from error
        raise StoreUnavailable(str(error)) from error
    except (NotYet, WrongStore) as error:
        raise StoreUnavailable(str(error)) from error
    except Exception as error:  # A plug-in may raise anything, and its message may have a secret.
        raise StoreUnavailable(f"it raised {type(error).__name__}") from error
    if not isinstance(found, Observation) or found.identity == NOT_OBSERVED:
        raise TargetUnobservable(NO_OBSERVE)
    return found.identity != ABSENT


async def ask_worker(
    registry: HandlerRegistry, roster: Roster, acquire: lease_pb2.AcquireRequest, timeout_s: float
) -> worker_pb2.TaskAnswer:
    """Have a worker observe the target of the acquire's `cleanup`. Runs on the leader.

    A worker that does not look at targets counts as failed permanently.
    """
    handler = acquire.cleanup.handler
    parameters = dict(acquire.cleanup.parameters)
    workers = [each for each in roster.hosts(handler).get(parameters.get("host", ""), ()) if each.is_available]
    if not workers or registry.find(handler) is None:
        return _build_failure("none of its workers is connected")
    wait_s = timeout_s * WORKER_SHARE
    message = worker_pb2.Task(
        kind=worker_pb2.TASK_KIND_OBSERVE,
        path=parameters["path"],
        namespace=acquire.namespace,
        resource=acquire.resource,
        timeout_ms=max(1, int(wait_s * 1_000)),
    )
    task = WorkerTask(message, registry.canonical_target(handler, parameters))
    covering = [each for each in workers if task.is_covered_by(each.grant)]
    if not covering:
        return _build_failure("none of its workers has a grant that covers this cleanup")
    worker = max(covering, key=lambda each: (not each.offer.observes_nothing, each.free_capacity))
    answer = await roster.send_task(worker, task, begin_within_s=wait_s, answer_within_s=wait_s)
    who = f"worker {worker.offer.name}"
    if answer is None or answer.outcome == worker_pb2.TASK_OUTCOME_NOT_STARTED:
        return _build_failure(f"{who} is busy, or does not answer")
    if answer.identity == NOT_OBSERVED:
        return worker_pb2.TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_FAILED_PERMANENTLY, reason=NO_OBSERVE)
    answer.reason = format_worker_reason(answer, who)
    return answer


def _build_failure(reason: str) -> worker_pb2.TaskAnswer:
    return worker_pb2.TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_FAILED, reason=reason)
