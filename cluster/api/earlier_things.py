"""Keeps what is already there when a job that keeps on success takes its lease, so that a failure cannot delete it.

Invariants (I21):
- A target that exists and that no resource tracks is kept before the acquire is proposed. So nothing depends on how the
  job ends, and the other targets are still cleaned if it fails.
- So is a target that its handler would never delete, such as a link, in case a later setting allows that.
- Nothing relies on the acquire being refused, because a lease inside the target, or an embargo, may end just before it.
- A tracked target stays temporary. It may be what an earlier attempt of the same job has left.
- If it is not known whether a target exists, the acquire is refused (I17).
- A keep stands even if the acquire is then refused (I11).
"""

import asyncio

from garbagetruck.base.references import Standing
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.references import rows
from garbagetruck.cluster.gateway import StoreUnavailable, TargetUnobservable
from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.records.operations import AcquireLease, KeepTarget
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.v1 import cleanup_spec_pb2, lease_pb2, worker_pb2

ASK_SHARE = 0.5
"""The fraction of a call's timeout that may be spent on asking a store or a worker."""
ONLY_IF_NEW = (
    "if it is always new, lease it without keep_resource, and pass keep_resource when you release the lease;"
    " if a failed job may delete it even though it was kept, pass unkeep (--unkeep)"
)


async def keep(call: Call, acquire: AcquireLease) -> None:
    """Keep the untracked targets of this acquire that exist. Raise `CallError` if that cannot be done."""
    if acquire.cleanup is None or acquire.unkeep or acquire.generation:
        return
    await call.read()
    if acquire.existing and not _is_name_known(call, acquire.resource):
        return  # The acquire will be refused, and a keep would make its name known.
    untracked = [each for each in (acquire.cleanup, *acquire.later) if _is_untracked(call, each)]
    earlier = [each for each in untracked if await _needs_keep(call, acquire.resource, each)]
    if not earlier:
        return
    machine = call.node.machine
    if not machine.get_keep_statistics().remembered:
        problem = f"{earlier[0].target} exists, and a failed job would delete it, because the cluster records no keeps"
        raise errors.invalid("cleanup", f"{problem}; run `namespace limits --keeps-mib-max 64` first")
    session = machine.session(acquire.session_id, machine.clock_ms)
    holder = session.holder if session else acquire.holder
    outcomes = await call.commit(
        [
            KeepTarget(call.entered_ms, call.namespace, holder, acquire.resource, each, labels=acquire.labels)
            for each in earlier
        ]
    )
    # Any other refusal means that somebody has leased the target meanwhile, and it is then a tracked one.
    for each in outcomes:
        if isinstance(each, Refused) and each.reason is Reason.RESOURCE_BEING_CLEANED:
            raise errors.from_refusal(each)


def _is_name_known(call: Call, name: str) -> bool:
    machine = call.node.machine
    return isinstance(machine.resource(call.namespace, name), Resource) or machine.is_name_kept(call.namespace, name)


def _is_untracked(call: Call, cleanup: CleanupSpec) -> bool:
    """Return True if the target is neither kept nor tracked. A kept folder around it does not protect it (I14)."""
    machine = call.node.machine
    return not (machine.find_ownership(cleanup.target).owner or machine.is_kept(cleanup.target))


async def _needs_keep(call: Call, resource: str, cleanup: CleanupSpec) -> bool:
    """Return True if the target exists, and no row is known to name it."""
    try:
        async with asyncio.timeout(call.timeout_s * ASK_SHARE):
            return await _exists(call, resource, cleanup) and not await _is_named_by_rows(call, cleanup)
    except TargetUnobservable as error:
        problem = f"{_describe_question(cleanup)}, and the handler {cleanup.handler!r} cannot tell: {error}"
        raise errors.invalid("cleanup", f"{problem}; {ONLY_IF_NEW}") from None
    except (StoreUnavailable, TimeoutError) as error:
        raise _no_answer_error(cleanup, str(error) or "it did not answer in time") from None


async def _exists(call: Call, resource: str, cleanup: CleanupSpec) -> bool:
    if not call.node.cleanups.has_workers(cleanup.handler):
        return await call.node.cleanups.is_target_there(cleanup)
    spec = cleanup_spec_pb2.CleanupSpec(handler=cleanup.handler, parameters=dict(cleanup.parameters))
    asked = lease_pb2.AcquireRequest(namespace=call.namespace, resource=resource, cleanup=spec)
    answer = await call.node.workers.call(asked, call.rights.effective_grant, timeout_s=call.timeout_s)
    return _read_worker_answer(answer)


def _read_worker_answer(answer: worker_pb2.TaskAnswer) -> bool:
    """Return True if a worker has found the target, wants it kept, or would never delete it. "Not yet" says nothing."""
    if answer.outcome == worker_pb2.TASK_OUTCOME_OBSERVED:
        return bool(answer.identity)
    is_refused_for_good = answer.outcome == worker_pb2.TASK_OUTCOME_FAILED_PERMANENTLY
    if answer.outcome == worker_pb2.TASK_OUTCOME_KEEP or (is_refused_for_good and answer.of_target):
        return True
    if is_refused_for_good or answer.of_target:
        raise TargetUnobservable(answer.reason)
    raise StoreUnavailable(answer.reason)


async def _is_named_by_rows(call: Call, cleanup: CleanupSpec) -> bool:
    """Return True if the last survey saw a row name the file. The file must then stay and go with that row."""
    if call.node.references.find_place_of(cleanup.target) is None:
        return False
    try:
        return (await rows.look_up(call, [cleanup.target]))[cleanup.target].standing is Standing.NAMED
    except RowsUnavailable:
        return False  # Keeping it is safe, and is what the job does anyway if it succeeds.


def _describe_question(cleanup: CleanupSpec) -> str:
    return f"a job with keep_resource must know whether {cleanup.target} exists already, so that a failure spares it"


def _no_answer_error(cleanup: CleanupSpec, why: str) -> CallError:
    message = f"{_describe_question(cleanup)}, and the handler {cleanup.handler!r} cannot tell now: {why}; try again"
    return errors.from_reason(
        "HANDLER_DISABLED", message, retry_after_ms=errors.HANDLER_RETRY_MS, handler=cleanup.handler
    )
