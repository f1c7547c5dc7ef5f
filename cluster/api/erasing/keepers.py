"""The handlers that may keep a file, as with `keep_if`: whether one holds it now, and whether one has kept it.

Invariants:
- A handler that cannot be asked is never taken for one that lets the file go.
- Asking only spares the caller an erasure that would wait. The leader asks again before it deletes.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile

from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import history_rows, plans
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import StoreUnavailable
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.outcomes import Reason
from garbagetruck.v1 import history_pb2

QUESTION_SHARE = 0.5
"""The fraction of a call's remaining time that a handler may take to answer."""


async def refuse_held(call: Call, cleanups: Sequence[CleanupSpec]) -> None:
    """Raise `CallError` if the handler of one of the cleanups would keep the resource now, or cannot say."""
    for each in cleanups:
        if (because := await _ask(call, each)) is not None:
            why = f"nothing was marked, because the handler {each.handler!r} still needs it ({because})"
            raise plans.refuse(Reason.TARGET_IN_USE, f"{why}; delete or change what holds it, and erase it again")


async def _ask(call: Call, cleanup: CleanupSpec) -> str | None:
    try:
        async with asyncio.timeout(call.timeout_s * QUESTION_SHARE):
            return await call.node.cleanups.find_reason_to_keep(cleanup)
    except TimeoutError:
        problem = "it did not answer in time"
    except StoreUnavailable as error:
        problem = str(error)
    handler = cleanup.handler
    message = f"nothing was marked, because it is not known whether the handler {handler!r} still needs it: {problem}"
    raise errors.from_reason("HANDLER_DISABLED", message, retry_after_ms=errors.HANDLER_RETRY_MS, handler=handler)


async def describe_keeper(call: Call, target: str) -> str:
    """Return a clause that says which handler has kept the target or a folder around it, or may have. Else ""."""
    machine = call.node.machine
    keepers = call.node.cleanups.list_keepers()
    kept = machine.find_nearest_keep(call.namespace, target) if keepers else ""
    if not kept:
        return ""
    await call.node.budget.wait("lists")
    recent = machine.find_recent_keep(call.namespace, kept)
    if recent is not None:
        first = recent.cleanups[0]
        if recent.is_by_handler:
            return _describe_keep(keepers, first.handler)
        if not call.node.cleanups.may_keep(first.handler, dict(first.parameters)):
            return ""
    with suppress(OperatingError):
        if (told := await _describe_from_history(call, keepers, kept)) is not None:
            return told
    return f"{' or '.join(sorted(set(keepers.values())))} may have kept it, and is not asked"


async def _describe_from_history(call: Call, keepers: Mapping[str, str], target: str) -> str | None:
    """Return what `describe_keeper` returns, or None if the history does not have the keep."""
    rows = (each for each in await history_rows.read(call, target=target) if each.target == target)
    keeps = list(takewhile(lambda each: each.outcome == history_pb2.HISTORY_OUTCOME_KEPT, rows))
    for keep in filter(_is_by_handler, keeps):
        for each in await history_rows.read(call, resource=keep.resource):
            if each.generation == keep.generation and each.handler in keepers:
                return _describe_keep(keepers, each.handler)
    return "" if keeps else None


def _is_by_handler(keep: history_pb2.HistoryRow) -> bool:
    """A program gives no reason for a keep, and an operator's reason comes with an actor."""
    return keep.cause == history_pb2.HISTORY_CAUSE_KEPT and bool(keep.reason) and not keep.actor


def _describe_keep(keepers: Mapping[str, str], handler: str) -> str:
    return f"{keepers.get(handler, 'a handler')} kept it (handler {handler!r}), and is not asked again"
