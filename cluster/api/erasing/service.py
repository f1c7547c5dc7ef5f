"""The methods of `ErasureService` (I20).

Invariants:
- An erasure is reported as erased only from the record of its end. A thing needs no mark only if a tombstone and its
  store both show that nothing is left.
- A mark is committed only for the generation that the look-up saw. If that has changed, the thing is looked up again.
- A retry is answered from the table of requests before any look-up, so it never marks a newer thing (I6).
"""

import asyncio

from msgspec.structs import replace

from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call, expect_outcome, require
from garbagetruck.cluster.api.erasing import folders, keepers, locations, messages, plans, things
from garbagetruck.cluster.api.erasing.plans import Plan
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.missing_handlers import MissingHandlers, find_missing_handlers
from garbagetruck.cluster.api.references import erasures
from garbagetruck.cluster.errors import OperatingError, OutcomeUnknown
from garbagetruck.cluster.machine.records import TOKEN_LIMIT, Tombstone
from garbagetruck.cluster.machine.records.operations import CancelErasure, EraseResource
from garbagetruck.cluster.machine.records.outcomes import ErasureChanged, Outcome, Reason, Refused
from garbagetruck.v1 import erasure_pb2
from garbagetruck.v1.erasure_pb2 import Erasure, Thing

LOOKS_MAX = 4
"""How often one call looks a thing up, if the state keeps changing between the look-up and the commit."""
STALE_REASONS = frozenset(
    {Reason.RESOURCE_CHANGED, Reason.RESOURCE_NOT_FOUND, Reason.TARGET_IN_USE, Reason.TARGET_OVERLAPS}
)
"""The refusals that may only mean that the look-up is out of date."""
RENAME_POLL_S = 0.1
RENAME_TIMEOUT_S_MIN = 0.5
"""With less time than this left, a call that waits for a `keep_as` ends, and the client sends it again."""
WAIT_SHARE = 0.8
"""The fraction of its timeout for which `GetErasure` waits at most."""
WAIT_MS_MAX = 2**53
UNRESOLVED = "unresolved"
"""The resource of an operation whose thing has not been looked up yet."""


async def erase(call: Call, request: erasure_pb2.EraseRequest) -> erasure_pb2.EraseResponse:
    thing = request.thing
    things.check(call, thing)
    asked = EraseResource(
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(request.actor),
        UNRESOLVED,
        reason=request.reason,
        thing=things.fingerprint(thing),
        generation=0,
    )
    await _check_and_catch_up(call, asked)
    first = None if request.dry_run else call.node.machine.find_first_outcome(asked)
    if first is None:
        erasure = await _find_and_mark(call, thing, asked, is_dry_run=request.dry_run)
    else:
        erasure = _describe_outcome(call, first)
    await erasures.add_mentions(call, erasure.targets)
    return erasure_pb2.EraseResponse(erasure=erasure)


async def _find_and_mark(call: Call, thing: Thing, asked: EraseResource, *, is_dry_run: bool) -> Erasure:
    looks = 0
    while True:
        find = folders.plan_for_emptied_folder if thing.is_emptied_folder else things.find
        found = await find(call, thing)
        if isinstance(found, Tombstone):
            return messages.describe_tombstone(call, found)
        if found.awaits_rename and not is_dry_run:
            await _wait_for_rename(call, thing)
        else:
            await _refuse_needed_files(call, found, thing)
            operation = _build_operation(call, asked, found, thing)
            outcome = call.node.machine.check_erasure(operation) if is_dry_run else await _commit(call, operation)
            if outcome is None:
                return await messages.describe_plan(call, found, operation)
            looks += 1
            if looks == LOOKS_MAX or not (isinstance(outcome, Refused) and outcome.reason in STALE_REASONS):
                return _describe_outcome(call, outcome)
        await call.read()


async def _refuse_needed_files(call: Call, plan: Plan, thing: Thing) -> None:
    """A thing that is marked already is not refused. Its erasure says which row it waits for."""
    resource = plans.find_tracked(call, plan.resource)
    if resource is not None and resource.erasure_id:
        return
    if not thing.rows_were_read:
        files = {each.target: locations.describe_location(call, each) for each in plan.cleanups}
        await erasures.refuse_needed_files(call, files)
    await keepers.refuse_held(call, plan.cleanups)


def _build_operation(call: Call, asked: EraseResource, plan: Plan, thing: Thing) -> EraseResource:
    operation = replace(
        asked,
        entered_ms=call.entered_ms,
        resource=plan.resource,
        generation=plan.generation,
        cleanups=plan.cleanups if plan.gives_cleanups else (),
        is_by_path=plan.is_by_path,
        is_listed=thing.generation > 0 and not plan.gives_cleanups,
        may_be_folder=plan.may_be_folder,
        must_find=plan.must_find,
    )
    call.check(operation)
    return operation


async def _wait_for_rename(call: Call, thing: Thing) -> None:
    if call.timeout_s < RENAME_TIMEOUT_S_MIN:
        message = f"{things.describe(thing)!r} was kept a moment ago, and its file may be about to arrive; try again"
        raise errors.from_reason("OWNER_UNKNOWN", message, retry_after_ms=errors.HANDLER_RETRY_MS)
    await asyncio.sleep(RENAME_POLL_S)


async def get_erasure(call: Call, request: erasure_pb2.GetErasureRequest) -> erasure_pb2.GetErasureResponse:
    require("resource", request.resource)
    errors.require_range("id", request.id, TOKEN_LIMIT)
    errors.require_range("wait_ms", request.wait_ms, WAIT_MS_MAX)
    if not request.id:
        raise errors.invalid("id", "is 0; give the id that Erase has returned")
    await call.require_namespace()
    await call.read()
    await _wait_for_end(call, request.resource, request.id, min(request.wait_ms / 1_000, call.timeout_s * WAIT_SHARE))
    erasure = messages.find_erasure(call, request.resource, request.id, await find_missing_handlers(call))
    if erasure is None:
        raise _unknown_erasure_error(request.resource)
    return erasure_pb2.GetErasureResponse(erasure=erasure)


async def _wait_for_end(call: Call, name: str, erasure_id: int, wait_s: float) -> None:
    """Wait until the resource has lost this mark, or for `wait_s`. Every end of an erasure is an event."""
    machine = call.node.machine
    time_s = asyncio.get_running_loop().time
    until_s = time_s() + wait_s
    while time_s() < until_s:
        record = machine.resource(call.namespace, name)
        if record is None or isinstance(record, Tombstone) or record.erasure_id != erasure_id:
            return
        with call.node.feed.cursor(call.namespace, name, machine.event_index) as cursor:
            await call.node.feed.wait(cursor, until_s)


async def cancel_erasure(call: Call, request: erasure_pb2.CancelErasureRequest) -> erasure_pb2.CancelErasureResponse:
    things.check(call, request.thing)
    asked = CancelErasure(
        call.entered_ms,
        call.namespace,
        request.request_id,
        call.resolve_actor_name(request.actor),
        UNRESOLVED,
        reason=request.reason,
        thing=things.fingerprint(request.thing),
        erasure_id=1,
    )
    await _check_and_catch_up(call, asked)
    machine = call.node.machine
    outcome = None if request.dry_run else machine.find_first_outcome(asked)
    if outcome is None:
        marked = await things.find_marked(call, request.thing)
        operation = replace(asked, entered_ms=call.entered_ms, resource=marked.name, erasure_id=marked.erasure_id)
        if request.dry_run:
            outcome = machine.check_cancellation(operation) or ErasureChanged(marked.erasure_id, marked.name)
        else:
            outcome = await _commit(call, operation)
    return erasure_pb2.CancelErasureResponse(erasure=_describe_outcome(call, outcome))


async def _check_and_catch_up(call: Call, asked: EraseResource | CancelErasure) -> None:
    call.check(asked)
    await call.require_namespace()
    await call.read()


async def _commit(call: Call, operation: EraseResource | CancelErasure) -> Outcome:
    """Commit the operation, and wait until this node has its effect. A follower gets the outcome before the entry."""
    (outcome,) = await call.commit([operation])
    if not isinstance(outcome, Refused):
        try:
            await call.read()
        except OperatingError as error:  # Its own code would tell the client that nothing was changed.
            raise OutcomeUnknown(f"the change is recorded, but this node cannot read it yet: {error}") from error
    return outcome


def _describe_outcome(call: Call, outcome: Outcome) -> Erasure:
    """Return the erasure that an operation has made or ended. Raise `CallError` for a refusal."""
    changed = expect_outcome(outcome, ErasureChanged)
    erasure = messages.find_erasure(call, changed.resource, changed.id, MissingHandlers(call.node.cleanups, ()))
    if erasure is None:
        raise _unknown_erasure_error(changed.resource)
    return erasure


def _unknown_erasure_error(name: str) -> CallError:
    message = f"this erasure of {name!r} is not known: a restore has lost it, or it ended too long ago; erase it again"
    return errors.from_reason("RESOURCE_NOT_FOUND", message, field="id")
