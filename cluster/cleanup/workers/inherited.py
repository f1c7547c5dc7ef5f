"""Accepts a worker's result for a task that an earlier leader assigned, so that a long attempt survives an election.

The result is converted into a report of the attempt's outcome. The id of a CLEAN (delete) task identifies its claim. A
result is accepted only while that claim is still open, and only from a worker whose grant covers the target.

This module does not deal with tracking the connected workers, or with proposing the report to the log.
"""

import re

import structlog
from msgspec.structs import replace

from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.cleanup.attempt import idempotency_key
from garbagetruck.cluster.cleanup.reports import build_keep_report, build_not_attempted_report, build_report
from garbagetruck.cluster.cleanup.workers.assignment import claim_task_id, convert_worker_answer, format_worker_reason
from garbagetruck.cluster.cleanup.workers.dispatch import grant_covers_cleanup
from garbagetruck.cluster.handlers.interface import Keep
from garbagetruck.cluster.machine.cleaning import GONE_OUTCOMES
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import WORKER_SCHEME, CleanupSpec, ResourceKey, ResourceState
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from garbagetruck.v1 import worker_pb2

_GENERATION = re.compile(r"[0-9a-f]{1,14}(?=\.)")

_log = structlog.get_logger(__name__)


def build_inherited_report(machine: Queries, answer: worker_pb2.TaskAnswer, grant: Grant) -> ReportCleanup | None:
    """Convert a worker's result into a report, if it belongs to a still open claim that an earlier leader made.

    Return None for any other result.
    """
    if (id_prefix := _GENERATION.match(answer.task_id)) is None:
        return None
    generation = int(id_prefix[0], 16)
    for resource in machine.cleanups(None, [ResourceState.CLAIMED], generation - 1, 1).items:
        claim = resource.claim
        cleanup = resource.cleanup
        assert claim is not None, "a claimed resource must have a claim"
        assert cleanup is not None, "a claimed resource must have a cleanup"
        key = idempotency_key(machine.cluster_id, *resource.key, resource.generation, resource.step)
        is_same_claim = answer.task_id == claim_task_id(resource.generation, claim.token, key)
        is_inherited = claim.epoch != machine.epoch and cleanup.target.startswith(f"{WORKER_SCHEME}:")
        if is_same_claim and is_inherited and grant_covers_cleanup(grant, resource):
            return _convert_answer_to_report(resource.key, cleanup, claim.token, answer)
    return None


def _convert_answer_to_report(
    key: ResourceKey, cleanup: CleanupSpec, token: int, answer: worker_pb2.TaskAnswer
) -> ReportCleanup:
    reason = format_worker_reason(answer, "a worker of an earlier leader")
    if answer.outcome == worker_pb2.TASK_OUTCOME_NOT_STARTED:
        return build_not_attempted_report(key, token, "the worker did not begin the cleanup")
    if answer.outcome == worker_pb2.TASK_OUTCOME_KEEP:
        return build_keep_report(key, token, Keep(reason))
    result = convert_worker_answer(answer, reason)
    report = replace(build_report(key, token, result), removed_bytes=result.removed_bytes)
    if (outcome := GONE_OUTCOMES.get(report.result)) is not None:
        names = {"namespace": key[0], "resource": key[1], "handler": cleanup.handler}
        _log.info("cleanup_done", **names, target=cleanup.target, token=token, outcome=outcome.value)
    return report
