"""Turns the answer to an earlier leader's task into a report, so that a long attempt survives an election.

The id of a CLEAN task names its claim. An answer counts only while that very claim is open, and only from a worker
whose grant covers the target.

Must not know: which workers are connected, how a report is proposed.
"""

import re

import structlog
from msgspec.structs import replace

from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.cleanup.attempt import idempotency_key
from garbagetruck.cluster.cleanup.reports import keep_report_of, not_attempted, report_of
from garbagetruck.cluster.cleanup.workers.assignment import claim_task_id, reason_of, result_of
from garbagetruck.cluster.cleanup.workers.dispatch import covers
from garbagetruck.cluster.handlers.interface import Keep
from garbagetruck.cluster.machine.cleanups import OUTCOMES
from garbagetruck.cluster.machine.model import WORKER_SCHEME, CleanupSpec, ResourceKey, ResourceState
from garbagetruck.cluster.machine.operations import ReportCleanup
from garbagetruck.cluster.machine.queries import Queries
from garbagetruck.v1 import worker_pb2

_GENERATION = re.compile(r"[0-9a-f]{1,14}(?=\.)")

_log = structlog.get_logger(__name__)


def inherited_report(machine: Queries, answer: worker_pb2.TaskAnswer, grant: Grant) -> ReportCleanup | None:
    """None unless the answer belongs to an open claim of an earlier leader."""
    if not machine.features.long_claims or (generation := _GENERATION.match(answer.task_id)) is None:
        return None
    for resource in machine.cleanups(None, [ResourceState.CLAIMED], int(generation[0], 16) - 1, 1).items:
        claim = resource.claim
        cleanup = resource.cleanup
        assert claim is not None, "a claimed resource has its claim"
        assert cleanup is not None, "what is claimed has a cleanup"
        key = idempotency_key(machine.cluster_id, *resource.key, resource.generation, resource.step)
        is_meant = answer.task_id == claim_task_id(resource.generation, claim.token, key)
        is_inherited = claim.epoch != machine.epoch and cleanup.target.startswith(f"{WORKER_SCHEME}:")
        if is_meant and is_inherited and covers(grant, resource):
            return _report_of(resource.key, cleanup, claim.token, answer)
    return None


def _report_of(key: ResourceKey, cleanup: CleanupSpec, token: int, answer: worker_pb2.TaskAnswer) -> ReportCleanup:
    reason = reason_of(answer, "a worker of an earlier leader")
    if answer.outcome == worker_pb2.TASK_OUTCOME_NOT_STARTED:
        return not_attempted(key, token, "its worker did not begin the cleanup")
    if answer.outcome == worker_pb2.TASK_OUTCOME_KEEP:
        return keep_report_of(key, token, Keep(reason))
    result = result_of(answer, reason)
    report = replace(report_of(key, token, result), removed_bytes=result.removed_bytes)
    if (outcome := OUTCOMES.get(report.result)) is not None:
        names = {"namespace": key[0], "resource": key[1], "handler": cleanup.handler}
        _log.info("cleanup_done", **names, target=cleanup.target, token=token, outcome=outcome.value)
    return report
