"""Station 1 of a write: LeaseService and SessionService turn requests into operations.

`acquire` shows the steps that every method takes: build the operation, check it, submit it (`replication/submit.py`),
and translate the outcome. A refusal or an error gets its status in `errors.py`.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from garbagetruck.base.durations import format_duration
from garbagetruck.cluster.access.grants import LEASE, OPERATE, READ
from garbagetruck.cluster.api import access, errors, pages, places, silent_sessions, tickets, translate
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE, STALE, Call, accepted, require
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, REQUEST_ID_BYTES_MAX, check_count, check_text
from garbagetruck.cluster.api.rights import is_reserved
from garbagetruck.cluster.ids import ID_LENGTH, encode_id
from garbagetruck.cluster.machine.model import CleanupSpec, EndReason, Labels, Namespace, Resource, Session
from garbagetruck.cluster.machine.operations import (
    AcquireLease,
    CloseSession,
    OpenSession,
    ReleaseHolder,
    ReleaseLeases,
    RenewLeases,
    RenewSessions,
)
from garbagetruck.cluster.machine.outcomes import (
    LeaseGranted,
    LeasesReleased,
    LeasesRenewed,
    Outcome,
    Reason,
    Refused,
    SessionClosed,
    SessionOpened,
    SessionsRenewed,
    SessionView,
)
from garbagetruck.cluster.machine.queries import LeaseFilter
from garbagetruck.cluster.machine.validation import CLEANUPS_MAX, HANDLER_BYTES_MAX, LABELS_MAX
from garbagetruck.v1 import cleanup_spec_pb2, lease_pb2, session_pb2

R = TypeVar("R")
ItemsT = TypeVar("ItemsT", bound=LeasesReleased | LeasesRenewed | SessionsRenewed)

MESSAGES_AHEAD_MAX = 32
"""Messages read ahead on one keep-alive stream; then the sender has to wait."""
ITEM_REQUEST_ID_BYTES_MIN = REQUEST_ID_BYTES_MAX + 1
POSITION_DIGITS_MIN = 3
RESPONSE_BYTES_MAX = 4 * 1024 * 1024 - 1_024
"""What a client with gRPC's defaults receives, less the header. Without labels, a thousand results always fit."""
NO_ID = "-"
"""Stands in for a denied id, so that the others keep their positions. No lease or session has it."""
UNNOTICED_GRACE_MS = 2_000
"""A program that asks for less than a namespace's default means "at once", and gets that nearly enough."""
USE_SESSION = "use a session of this holder"

Acquiring = lease_pb2.AcquireRequest | lease_pb2.AcquireItem


async def acquire(call: Call, request: lease_pb2.AcquireRequest) -> lease_pb2.AcquireResponse:
    await _catch_up(call, (request,))
    try:
        operation = _checked_acquire(call, request, call.request_id)
    except CallError as error:
        if _is_denial(error):
            await access.note_denied_acquires(call, (request,), others_go_on=False)
        raise
    if request.session_id and call.rights.checked and await access.foreign(call, (request.session_id,)):
        call.rights.deny(USE_SESSION, call.rights.grant.holders)
    await call.require_namespace()
    (outcome,) = await call.commit((operation,))
    return lease_pb2.AcquireResponse(lease=_granted(call, request, operation, outcome))


async def batch_acquire(call: Call, request: lease_pb2.BatchAcquireRequest) -> lease_pb2.BatchAcquireResponse:
    call.check_items("items", len(request.items))
    await _catch_up(call, request.items)
    await call.require_namespace()
    async with call.node.batches.taken(
        0 if access.passes_limits(call, request) else len(request.items), call.timeout_s / 2
    ):
        response = await _acquire_each(call, request.items)
    if response.ByteSize() > RESPONSE_BYTES_MAX:
        for result in response.results:
            if result.HasField("lease"):
                result.lease.ClearField("labels")
    return response


async def _catch_up(call: Call, items: Sequence[Acquiring]) -> None:
    await call.catch_up()
    if call.rights.checked and any(each.ticket and not tickets.lease_of(call, each.ticket) for each in items):
        await call.read()  # the ticket may not have reached this node yet
    for seen in dict.fromkeys((each.root.id, each.root.machine) for each in items if each.HasField("root")):
        await places.learn_root(call, *seen)


async def _acquire_each(call: Call, items: Sequence[lease_pb2.AcquireItem]) -> lease_pb2.BatchAcquireResponse:
    sessions = list({item.session_id for item in items} - {""}) if call.rights.checked else []
    foreign = {sessions[position] for position in await access.foreign(call, sessions)}
    response = lease_pb2.BatchAcquireResponse()
    sent: list[tuple[lease_pb2.AcquireResult, AcquireLease, lease_pb2.AcquireItem]] = []
    denied: list[lease_pb2.AcquireItem] = []
    for position, item in enumerate(items):
        if position % ITEMS_PER_SLICE == 0:
            await call.node.budget.wait()
        result = response.results.add()
        try:
            operation = _checked_item(call, item, position)
            if operation.session_id in foreign:
                call.rights.deny(USE_SESSION, call.rights.grant.holders)
            sent.append((result, operation, item))
        except CallError as error:
            result.error.CopyFrom(error.status())
            denied += [item] if _is_denial(error) else []
    if denied:
        await access.note_denied_acquires(call, denied, others_go_on=bool(sent))
    if sent and not call.request_id and all(operation.request_id for _, operation, _ in sent):
        call.request_id = sent[0][1].request_id  # the batch is safe to repeat, too
    outcomes = await call.commit_items([operation for _, operation, _ in sent])
    for position, (result, operation, item) in enumerate(sent):
        if position % ITEMS_PER_SLICE == 0:
            await call.node.budget.wait()
        try:
            result.lease.CopyFrom(_granted(call, item, operation, outcomes[position]))
        except CallError as error:
            result.error.CopyFrom(error.status())
    return response


async def check_acquires(call: Call, request: lease_pb2.CheckAcquiresRequest) -> lease_pb2.CheckAcquiresResponse:
    call.check_items("items", len(request.items))
    await call.require_namespace()
    response = lease_pb2.CheckAcquiresResponse()
    async with call.node.batches.taken(len(request.items), call.timeout_s / 2):
        for position, item in enumerate(request.items):
            if position % ITEMS_PER_SLICE == 0:
                await call.node.budget.wait()
            try:
                _checked_item(call, item, position)
            except CallError as error:
                response.errors.add(index=position, status=error.status())
    return response


def _checked_item(call: Call, item: lease_pb2.AcquireItem, position: int) -> AcquireLease:
    if request_id := item.request_id:
        check_text("request_id", request_id, REQUEST_ID_BYTES_MAX)
    if ticket := item.ticket:
        check_text("ticket", ticket, OTHER_BYTES_MAX)
    return _checked_acquire(call, item, request_id or item_request_id(call.request_id, position))


def _is_denial(error: CallError) -> bool:
    """A ticket that a restore has lost denies a right, too."""
    return error.answer.reason in ("PERMISSION_DENIED", "GONE")


async def renew(call: Call, request: lease_pb2.RenewRequest) -> lease_pb2.RenewResponse:
    require("lease_id", request.lease_id)
    outcome = await _renew(call, (request.lease_id,), request.ttl_ms)
    for _, refused in outcome.refusals:
        raise errors.of_refusal(refused)
    return lease_pb2.RenewResponse(remaining_ms=outcome.remaining_ms[0])


async def batch_renew(call: Call, request: lease_pb2.BatchRenewRequest) -> lease_pb2.BatchRenewResponse:
    if request.holder or request.page_token:
        return await _renew_holder(call, request)
    call.check_items("lease_ids", len(request.lease_ids))
    lease_ids = tuple(request.lease_ids)
    outcome = await _renew(call, lease_ids, request.ttl_ms)
    return lease_pb2.BatchRenewResponse(
        remaining_ms=translate.remaining(outcome.remaining_ms), errors=await call.item_errors(outcome.refusals)
    )


async def _renew_holder(call: Call, request: lease_pb2.BatchRenewRequest) -> lease_pb2.BatchRenewResponse:
    """Look up the holder's leases and renew them by id, so that the log gets an ordinary renewal."""
    if request.lease_ids:
        raise errors.invalid("lease_ids", "is given together with holder; give one of the two")
    require("holder", request.holder)
    if is_reserved(request.holder):
        raise errors.invalid("holder", "has the tickets of all programs; renew single ones by their lease's id")
    listed = lease_pb2.ListLeasesRequest(namespace=request.namespace, holder=request.holder)
    after = pages.page_after(listed, request.page_token)
    wanted = LeaseFilter(call.namespace, holder=request.holder)
    await call.require_namespace()
    view = await call.read()
    page = view.machine.leases(wanted, after, call.node.limits.items_per_request_max, view.clock_ms)
    lease_ids = tuple(each.id for each in page.items)
    outcome = await _renew(call, lease_ids, request.ttl_ms)
    return lease_pb2.BatchRenewResponse(
        remaining_ms=translate.remaining(outcome.remaining_ms),
        errors=await call.item_errors(outcome.refusals),
        lease_ids=lease_ids,
        next_page_token=pages.next_page_token(listed, page.next_after),
    )


async def release(call: Call, request: lease_pb2.ReleaseRequest) -> lease_pb2.ReleaseResponse:
    require("lease_id", request.lease_id)
    outcome = await _release(call, request, (request.lease_id,))
    for _, refused in outcome.refusals:
        raise errors.of_refusal(refused)
    return lease_pb2.ReleaseResponse()


async def batch_release(call: Call, request: lease_pb2.BatchReleaseRequest) -> lease_pb2.BatchReleaseResponse:
    if request.holder:
        outcome = await _release_holder(call, request)
    elif request.acquire_request_ids or request.session_id:
        outcome = await _release(call, request, _leases_of_acquires(call, request), request.reason)
    else:
        call.check_items("lease_ids", len(request.lease_ids))
        outcome = await _release(call, request, tuple(request.lease_ids), request.reason)
    return lease_pb2.BatchReleaseResponse(
        released=outcome.released, errors=await call.item_errors(outcome.refusals), remaining=outcome.remaining
    )


async def _release(
    call: Call,
    request: lease_pb2.ReleaseRequest | lease_pb2.BatchReleaseRequest,
    ids: tuple[str, ...],
    reason: str = "",
) -> LeasesReleased:
    foreign = await access.foreign(call, ids)
    denied = access.denied_releases(call, ids, foreign) if foreign else {}
    unknown = access.unknown_leases(call, ids)
    revokes_foreign = len(foreign) > len(denied)
    if request.keep_resource:
        await access.note_denied(call, "lease_ids", ids, denied)
    denied |= unknown
    if len(denied) == len(ids):
        await call.require_namespace()
        return LeasesReleased(0, tuple(sorted(denied.items())))
    operation = ReleaseLeases(call.entered_ms, call.namespace, _without(ids, denied), request.keep_resource)
    if _revokes(call, on_behalf=request.on_behalf, foreign=revokes_foreign):
        operation = replace(operation, on_behalf=True, actor=_revoker(call, request, revokes_foreign), reason=reason)
        if getattr(request, "acquire_request_ids", ()) and call.node.machine.features.comebacks:
            operation = replace(operation, unanswered=True)
    elif request.moved_away and call.node.machine.features.moved_things:
        kept_as = request.kept_as and call.node.machine.features.kept_renames
        operation = replace(operation, moved_away=True, kept_as=kept_as)
    unsafe = await _unsafe_keeps(call, ids) if request.keep_resource and places.taken_roots(call) else None
    outcome = _with_denied(await call.submit(operation, LeasesReleased), denied)
    return replace(outcome, refusals=tuple(sorted((unsafe | dict(outcome.refusals)).items()))) if unsafe else outcome


async def _unsafe_keeps(call: Call, ids: tuple[str, ...]) -> dict[int, Refused]:
    machine = (await call.read()).machine
    found = {}
    for position, lease_id in enumerate(ids):
        lease = machine.lease(lease_id, machine.clock_ms)
        resource = lease and machine.resource(call.namespace, lease.resource)
        if refusal := places.rival_refusal(call, resource.cleanups if isinstance(resource, Resource) else ()):
            found[position] = refusal
    return found


def _leases_of_acquires(call: Call, request: lease_pb2.BatchReleaseRequest) -> tuple[str, ...]:
    call.check_items("acquire_request_ids", len(request.acquire_request_ids))
    if request.lease_ids:
        raise errors.invalid("lease_ids", "is given together with acquire_request_ids; give one of the two")
    if request.keep_resource:
        raise errors.invalid("keep_resource", "goes with lease_ids only, not with acquire_request_ids")
    require("session_id", request.session_id)
    return tuple(_lease_id_of(request.session_id, each) for each in request.acquire_request_ids)


def _lease_id_of(session_id: str, request_id: str) -> str:
    """The id of the lease that a session's acquire with a unique request id makes. Every node derives the same.

    So a caller that got no answer can release that lease, however much later. Without the session's id it is as
    unguessable as a drawn one, and nobody can make it equal another id.
    """
    return encode_id(hashlib.blake2b(f"{session_id}\n{request_id}".encode(), digest_size=ID_LENGTH).digest())


async def _release_holder(call: Call, request: lease_pb2.BatchReleaseRequest) -> LeasesReleased:
    if request.lease_ids or request.acquire_request_ids:
        field = "lease_ids" if request.lease_ids else "acquire_request_ids"
        raise errors.invalid(field, "is given together with holder; give one of the two")
    if request.keep_resource:
        raise errors.invalid("keep_resource", "goes with lease_ids only, not with holder")
    if is_reserved(request.holder):
        raise errors.invalid("holder", "has the tickets of all programs; release single ones by their lease's id")
    foreign = not call.rights.owns(request.holder)
    if foreign:
        _need_operator(call, f'release the leases of "{request.holder}"')
        call.rights.need_reason(request.reason, "end another holder's leases")
    operation = ReleaseHolder(call.entered_ms, call.namespace, request.holder, call.node.limits.items_per_request_max)
    if _revokes(call, on_behalf=request.on_behalf, foreign=foreign):
        operation = replace(operation, on_behalf=True, actor=call.actor(request.actor), reason=request.reason)
    return await call.submit(operation, LeasesReleased)


def _need_operator(call: Call, action: str) -> None:
    if not call.rights.grant.can(OPERATE):
        call.rights.deny(action, call.rights.grant.holders)
    call.rights.need(OPERATE, call.namespace)


def _revokes(call: Call, *, on_behalf: bool, foreign: bool) -> bool:
    """Whether somebody other than the holder ends the lease, so that its cleanup must wait for the deadline."""
    return (on_behalf or (foreign and call.rights.enforced)) and call.node.machine.features.releases_on_behalf


def _revoker(call: Call, request: object, is_foreign: bool) -> str:
    """Nobody, if a client tidies up after its own program. Only an operator's word overrules the locks of blocks."""
    claimed = getattr(request, "actor", None)
    reason = getattr(request, "reason", "")
    return "" if claimed == "" and not (is_foreign or reason) else call.actor(claimed or "")


def _without(ids: tuple[str, ...], denied: Mapping[int, Refused]) -> tuple[str, ...]:
    return tuple(NO_ID if position in denied else each for position, each in enumerate(ids)) if denied else ids


def _with_denied(outcome: ItemsT, denied: Mapping[int, Refused]) -> ItemsT:
    if not denied:
        return outcome
    return replace(outcome, refusals=tuple((at, denied.get(at, refused)) for at, refused in outcome.refusals))


async def get_lease(call: Call, request: lease_pb2.GetLeaseRequest) -> lease_pb2.GetLeaseResponse:
    require("lease_id", request.lease_id)
    await call.require_namespace()
    view = await call.read(request.consistency)
    lease = view.machine.lease(request.lease_id, view.clock_ms)
    if lease is None or lease.namespace != call.namespace:
        raise errors.of_reason(
            "LEASE_NOT_FOUND",
            f"no lease {request.lease_id!r} in namespace {call.namespace!r}: it never existed here, or ended too "
            "long ago",
            field="lease_id",
        )
    if not call.rights.owns(lease.holder) and not call.rights.grant.covers(lease.namespace, lease.resource):
        call.rights.deny("read this lease", call.rights.grant.resources)
    return lease_pb2.GetLeaseResponse(lease=translate.lease_message(lease, view.machine))


async def list_leases(call: Call, request: lease_pb2.ListLeasesRequest) -> lease_pb2.ListLeasesResponse:
    size = pages.page_size(request.page_size)
    after = pages.page_after(request, request.page_token)
    wanted = LeaseFilter(
        call.namespace, request.resource, request.holder, request.session_id, translate.labels(request.labels)
    )
    await call.require_namespace()
    view = await call.read_in_turn(request.consistency)
    find = partial(
        view.machine.leases,
        wanted,
        clock_ms=view.clock_ms,
        matches=lambda each: call.rights.sees(each.namespace, each.resource, each.holder),
    )
    leases, after = await pages.read(
        call, call.namespace, find, translate.lease_message, lambda each: each.fencing_token, after=after, size=size
    )
    return lease_pb2.ListLeasesResponse(leases=leases, next_page_token=pages.next_page_token(request, after))


async def list_holders(call: Call, request: lease_pb2.ListHoldersRequest) -> lease_pb2.ListHoldersResponse:
    size = pages.page_size(request.page_size)
    after = pages.page_after_name(request, request.page_token)
    await call.require_namespace()
    view = await call.read_in_turn(request.consistency)
    seen = partial(call.rights.sees, call.namespace, "")
    find = partial(
        view.machine.list_holders, call.namespace, clock_ms=view.clock_ms, holder=request.holder, matches=seen
    )
    holders, after = find(after, size)
    if not seen(""):  # as in `pages.read`, others' holders end no page, and so no token has their names
        while after and len(holders) <= size:
            await call.node.budget.wait("lists")
            more, after = find(after, size)
            holders += more
        holders, after = holders[:size], holders[size - 1].name if len(holders) > size else ""
    response = lease_pb2.ListHoldersResponse(next_page_token=pages.next_page_token(request, after))
    for each in holders:
        response.holders.add(**each._asdict())
    return response


def keep_alive(
    call: Call, requests: AsyncIterator[lease_pb2.KeepAliveRequest]
) -> AsyncIterator[lease_pb2.KeepAliveResponse]:
    return _renew_each(call, requests, "lease_ids", RenewLeases, lease_pb2.KeepAliveResponse)


async def _renew(call: Call, lease_ids: tuple[str, ...], ttl_ms: int) -> LeasesRenewed | SessionsRenewed:
    if not lease_ids:
        return LeasesRenewed((), ())
    if call.rights.enforced and call.rights.caller.problem:
        ttl_ms = 0  # an expired token may only renew, and a shorter TTL would be a release
    return await _renew_once(call, RenewLeases(call.entered_ms, call.namespace, lease_ids, ttl_ms), "lease_ids")


def _recorded(call: Call, request: Acquiring) -> Sequence[CleanupSpec]:
    """The cleanups of the generation that an acquire names. They need no handler on this node."""
    resource = call.node.machine.resource(call.namespace, request.resource) if request.generation else None
    return resource.cleanups if isinstance(resource, Resource) and resource.generation == request.generation else ()


def allowed_cleanup(call: Call, spec: cleanup_spec_pb2.CleanupSpec, recorded: Sequence[CleanupSpec]) -> CleanupSpec:
    """Derive the target, and judge it. The handler's name is judged before its parameters are parsed."""
    rights = call.rights
    grant = call.rights.grant
    if not grant.cleanups or (grant.handlers and spec.handler not in grant.handlers):
        action = f"name a cleanup of the handler {spec.handler[:HANDLER_BYTES_MAX]!r}"
        rights.deny(action, grant.cleanups and grant.handlers, for_undo=not grant.cleanups)
    same = (each for each in recorded if (each.handler, dict(each.parameters)) == (spec.handler, dict(spec.parameters)))
    try:
        cleanup = next(same, None) or access.completed(call, spec)
    except CallError as error:
        if error.field in access.PLACE_FIELDS and (choices := places.choices(call, handler=spec.handler)):
            error.message += f"; you may use: {choices}"
        raise
    if not grant.may_clean(cleanup.target):
        rights.deny(f'have "{cleanup.target}" deleted', grant.explained or grant.cleanups)
    return cleanup


def _cleanups(call: Call, request: Acquiring) -> list[CleanupSpec]:
    check_count("cleanups", request.cleanups, CLEANUPS_MAX)
    found: list[CleanupSpec] = []
    recorded = _recorded(call, request)
    try:
        for spec in request.cleanups:
            found.append(allowed_cleanup(call, spec, recorded))  # noqa: PERF401 - its length says which one failed
    except CallError as error:
        if error.field:
            field = error.field.replace("cleanup", f"cleanups[{len(found)}]", 1)
            error.field, error.message = field, error.message.replace(error.field, field, 1)
        raise
    if request.HasField("cleanup"):
        raise errors.invalid("cleanups", "is given together with cleanup; give one of the two")
    for position, spec in enumerate(request.cleanups[1:], 1):
        if found[position] not in recorded and call.node.cleanups.may_keep(spec.handler, spec.parameters):
            problem = "can keep the resource (keep_if), but only before anything is deleted; put it first in the list"
            raise errors.invalid(f"cleanups[{position}]", problem)
    return found


def _checked_acquire(call: Call, request: Acquiring, request_id: str) -> AcquireLease:
    rights = call.rights
    generation = request.generation
    if rights.checked and request.ticket and not rights.grant.covers(call.namespace, request.resource):
        generation = tickets.generation_for(call, request)
    elif rights.checked:
        rights.need(LEASE, call.namespace, request.resource)
    if rights.checked or is_reserved(request.holder):
        rights.need_holder(request.holder)
    labels: Labels = ()
    if request.labels:
        check_count("labels", request.labels, LABELS_MAX)
        labels = translate.labels(request.labels)
    cleanup: CleanupSpec | None = None
    later: Sequence[CleanupSpec] = ()
    if request.cleanups:
        cleanup, *later = _cleanups(call, request)
    elif request.HasField("cleanup"):
        cleanup = allowed_cleanup(call, request.cleanup, _recorded(call, request))
        if request.HasField("root"):
            places.check_root(call, request.root, cleanup)
    is_resolvable = request.unique_request_id and request.session_id and request.request_id
    features = call.node.machine.features
    asked = AcquireLease(
        entered_ms=call.entered_ms,
        namespace=call.namespace,
        request_id=request_id,
        lease_id=_lease_id_of(request.session_id, request.request_id) if is_resolvable else call.node.draw_id(),
        resource=request.resource,
        holder=request.holder,
        ttl_ms=request.ttl_ms,
        session_id=request.session_id,
        cleanup=cleanup,
        grace_ms=request.grace_ms,
        labels=labels,
        renewed=request.renewed and not request.session_id,
        existing=request.existing,
        later=tuple(later),
        unkeep=request.unkeep or request.unkeep_all,
        generation=generation,
        unkeep_all=request.unkeep_all and features.several_keepers,
        lost_generation=request.lost_generation if features.comebacks else 0,
        ticket_id=_ticket_id(call, ticket) if (ticket := request.ticket) else "",
        is_drawn=request.drawn and (features.scratch_graces or call.node.machine.was_restored_recently),
    )
    call.check(asked)
    return call.with_certificate(asked) if features.generations else _for_older_members(call, asked)


def _ticket_id(call: Call, ticket: str) -> str:
    """The machine judges whether the ticket admits the call."""
    return tickets.lease_id_of(ticket) if ticket and call.node.machine.features.ticket_admissions else ""


def _for_older_members(call: Call, asked: AcquireLease) -> AcquireLease:
    """During an upgrade, drop the options that make no difference yet, and refuse those that do."""
    machine = call.node.machine
    if not machine.readable_features.remembered_keeps:
        asked = replace(asked, unkeep=False)  # no keep is remembered
    refusal = machine.check_feature_level((asked,))
    if refusal is None:
        return call.with_certificate(asked)
    if asked.existing or asked.later or asked.generation:
        raise errors.of_refusal(refusal)
    return replace(asked, renewed=False)  # the lease's first renewal shows the same


def _granted(call: Call, request: Acquiring, operation: AcquireLease, outcome: Outcome) -> lease_pb2.Lease:
    """The acquired lease; a refusal is raised as `CallError`. Neither names what the caller may not see."""
    machine = call.node.machine
    namespace = operation.namespace
    sees = call.rights.sees
    if isinstance(outcome, Refused):
        missing = outcome.reason is Reason.RESOURCE_NOT_FOUND
        told = dict(outcome.metadata)
        if missing and (other := machine.find_similar_name(namespace, operation.resource)) and sees(namespace, other):
            message = f"{outcome.message}; did you mean {other!a} in place of {operation.resource!a}?"
            outcome = replace(outcome, message=message, metadata=(*outcome.metadata, ("similar_resource", other)))
        elif "target" in told and not sees(told.get("owner_namespace", ""), told.get("owner", "")):
            message = f"the cleanup's target {told['target']!r} overlaps that of another resource; choose another"
            outcome = replace(outcome, message=message, metadata=(("target", told["target"]),))
        raise errors.of_refusal(outcome)
    assert isinstance(outcome, LeaseGranted), outcome
    lease = translate.lease_message(outcome.lease)
    lease.generation, lease.kept, lease.contains_kept = outcome.generation, outcome.kept, outcome.contains_kept
    if (other := machine.find_similar_name(namespace, operation.resource, lease.fencing_token)) and sees(
        namespace, other
    ):
        lease.similar_resource = other
    if request.HasField("grace_ms") and (settings := machine.namespace(namespace)):
        lease.grace_warning = _grace_warning(request, settings)
    return lease


def _grace_warning(request: Acquiring, namespace: Namespace) -> str:
    flag = "--grace-min"
    least_ms = namespace.cleanup.grace_ms_min
    if request.drawn and namespace.scratch_grace_ms is not None and namespace.scratch_grace_ms < least_ms:
        flag = "--scratch-grace"
        least_ms = namespace.scratch_grace_ms
    if least_ms <= max(request.grace_ms, UNNOTICED_GRACE_MS):
        return ""
    asked = format_duration(request.grace_ms)
    least = format_duration(least_ms)
    why = f"namespace {namespace.name} waits at least {least}; only `namespace set {flag}` shortens that"
    return f"the grace of {asked} has no effect, because {why}"


def item_request_id(batch: str, position: int) -> str:
    """The `request_id` of one item of a batch; empty if the batch has none.

    It is longer than any id that a caller may give, so it never collides with one. The digits after the last slash are
    the position, so two batches never collide either.
    """
    digits = max(POSITION_DIGITS_MIN, ITEM_REQUEST_ID_BYTES_MIN - len(batch.encode()) - 1)
    return batch and f"{batch}/{position:0{digits}}"


# -- Sessions ----------------------------------------------------------------------------------------------------------


async def open_session(call: Call, request: session_pb2.OpenSessionRequest) -> session_pb2.OpenSessionResponse:
    call.rights.need_holder(request.holder)
    operation = OpenSession(
        call.entered_ms, call.namespace, request.request_id, call.node.draw_id(), request.holder, request.ttl_ms
    )
    if call.node.machine.features.comebacks and (request.resumes or access.resumes(call, request)):
        operation = replace(operation, resumes=True)
    operation = replace(operation, ticket_id=_ticket_id(call, request.ticket))
    outcome = await call.submit(call.with_certificate(operation), SessionOpened)
    return session_pb2.OpenSessionResponse(session=session_message(outcome.session))


async def renew_session(call: Call, request: session_pb2.RenewSessionRequest) -> session_pb2.RenewSessionResponse:
    require("session_id", request.session_id)
    remaining_ms = await renew_one_session(call, RenewSessions(call.entered_ms, call.namespace, (request.session_id,)))
    view = await call.read(STALE)
    seen = view.machine.session(request.session_id, view.clock_ms)
    return session_pb2.RenewSessionResponse(
        remaining_ms=remaining_ms, lease_count=seen.lease_count if seen is not None else None
    )


async def renew_one_session(call: Call, operation: RenewSessions) -> int:
    """Return the time left, in milliseconds. A refusal is raised."""
    outcome = await _renew_once(call, operation, "session_ids")
    for _, refused in outcome.refusals:
        raise errors.of_refusal(refused)
    call.node.stream_closes.withdraw(operation.session_ids[0])
    return outcome.remaining_ms[0]


async def close_session(call: Call, request: session_pb2.CloseSessionRequest) -> session_pb2.CloseSessionResponse:
    foreign = bool(await access.foreign(call, (request.session_id,)))
    if foreign:
        _need_operator(call, "close a session of this holder")
    on_behalf = _revokes(call, on_behalf=request.on_behalf, foreign=foreign)
    operation = CloseSession(call.entered_ms, call.namespace, request.session_id, on_behalf=on_behalf)
    if on_behalf and call.node.machine.features.causes:
        operation = replace(operation, actor=_revoker(call, request, foreign))
    outcome = await call.submit(operation, SessionClosed)
    return session_pb2.CloseSessionResponse(lease_count=outcome.leases_ending)


async def close_silent_session(
    call: Call, request: session_pb2.CloseSilentSessionRequest
) -> session_pb2.CloseSilentSessionResponse:
    if await access.foreign(call, (request.session_id,)):
        _need_operator(call, "close a session of this holder")
    actor = call.actor(request.actor)
    operation = CloseSession(0, call.namespace, request.session_id, on_behalf=True, actor=actor, if_silent_since_ms=0)
    call.check(operation)
    if refusal := call.node.machine.check_feature_level([operation]):
        raise errors.of_refusal(refusal)
    heard_ms = await silent_sessions.require_disconnected(call, request.session_id)
    operation = replace(operation, entered_ms=call.entered_ms, if_silent_since_ms=heard_ms)
    outcome = await call.submit(operation, SessionClosed)
    return session_pb2.CloseSilentSessionResponse(lease_count=outcome.leases_ending)


async def get_session(call: Call, request: session_pb2.GetSessionRequest) -> session_pb2.GetSessionResponse:
    require("session_id", request.session_id)
    await call.require_namespace()
    view = await call.read(request.consistency)
    session = view.machine.session(request.session_id, view.clock_ms)
    if session is None or session.namespace != call.namespace:
        raise errors.of_reason(
            "SESSION_NOT_FOUND",
            f"no session {request.session_id!r} in namespace {call.namespace!r}: it never existed here, or ended too "
            "long ago",
            field="session_id",
        )
    if not call.rights.owns(session.holder):
        call.rights.need(READ, call.namespace)
    return session_pb2.GetSessionResponse(session=session_message(session))


async def list_sessions(call: Call, request: session_pb2.ListSessionsRequest) -> session_pb2.ListSessionsResponse:
    size = pages.page_size(request.page_size)
    after = pages.page_after(request, request.page_token)
    await call.require_namespace()
    view = await call.read_in_turn(request.consistency)
    tokens: dict[str, int] = {}  # a session's view lacks its token

    def is_seen(session: Session) -> bool:
        tokens[session.id] = session.token
        return call.rights.sees(session.namespace, "", session.holder)

    find = partial(view.machine.sessions, call.namespace, request.holder, clock_ms=view.clock_ms, matches=is_seen)
    sessions, after = await pages.read(
        call, call.namespace, find, session_message, lambda each: tokens[each.id], after=after, size=size
    )
    return session_pb2.ListSessionsResponse(sessions=sessions, next_page_token=pages.next_page_token(request, after))


def keep_session_alive(
    call: Call, requests: AsyncIterator[session_pb2.KeepSessionAliveRequest]
) -> AsyncIterator[session_pb2.KeepSessionAliveResponse]:
    return _renew_each(call, requests, "session_ids", RenewSessions, session_pb2.KeepSessionAliveResponse)


def session_message(view: SessionView) -> session_pb2.Session:
    if view.active:
        state = session_pb2.SESSION_STATE_ACTIVE
    elif view.end_reason == EndReason.EXPIRED:
        state = session_pb2.SESSION_STATE_EXPIRED
    else:
        state = session_pb2.SESSION_STATE_CLOSED
    return session_pb2.Session(
        id=view.id,
        namespace=view.namespace,
        holder=view.holder,
        ttl_ms=view.ttl_ms,
        remaining_ms=view.remaining_ms,
        lease_count=view.lease_count,
        state=state,
        end_reason=view.end_reason,
        ended_ms=view.ended_ms,
    )


# -- Renewals of leases and sessions -----------------------------------------------------------------------------------


class Renewal(NamedTuple):
    """A checked renewal: what to commit, if anything, and the items that were denied."""

    operation: RenewLeases | RenewSessions | None
    denied: Mapping[int, Refused]

    def result(self, outcomes: Iterator[Outcome]) -> LeasesRenewed | SessionsRenewed:
        """Takes its outcome from `outcomes`, if it had an operation."""
        if self.operation is None:
            return LeasesRenewed((0,) * len(self.denied), tuple(self.denied.items()))
        outcome = next(outcomes)
        renewed = outcome if isinstance(outcome, SessionsRenewed) else accepted(outcome, LeasesRenewed)
        return _with_denied(renewed, self.denied)


async def _checked_renewal(call: Call, operation: RenewLeases | RenewSessions, field: str) -> Renewal:
    call.check(operation)
    ids = getattr(operation, field)
    denied = await access.denied_renewals(call, field, ids) if call.rights.checked else {}
    if len(denied) == len(ids):
        return Renewal(None, denied)
    await call.require_namespace()
    if call.rights.caller.certificate_expires_ms and not call.node.machine.features.callers:
        access.note_last_renewal(call, field, ids)
    allowed = replace(operation, **{field: _without(ids, denied)}) if denied else operation
    return Renewal(call.with_certificate(allowed), denied)


async def _renew_once(
    call: Call, operation: RenewLeases | RenewSessions, field: str
) -> LeasesRenewed | SessionsRenewed:
    renewal = await _checked_renewal(call, operation, field)
    return renewal.result(iter(await call.commit(() if renewal.operation is None else (renewal.operation,))))


async def _checked_message(call: Call, request: Any, field: str, kind: type[RenewLeases | RenewSessions]) -> Renewal:
    """Judge a message of a stream by the grants of this moment. A denial leaves the stream open."""
    call.begin(request)
    ids = tuple(getattr(request, field))
    call.check_items(field, len(ids))
    if call.rights.checked:
        call.rights.identify()
        try:
            await access.authorize(call, request)
        except CallError as error:
            return Renewal(None, dict.fromkeys(range(len(ids)), Refused(Reason.PERMISSION_DENIED, error.message)))
    return await _checked_renewal(call, kind(call.entered_ms, call.namespace, ids), field)


async def _renew_each(
    call: Call,
    requests: AsyncIterator[Any],
    field: str,
    kind: type[RenewLeases | RenewSessions],
    response: Callable[..., R],
) -> AsyncIterator[R]:
    """Answer each request, in order. One that fails as a whole ends the stream, after the earlier ones were answered.

    Requests that arrive during a commit share the next one. Beyond a bound, HTTP/2 flow control holds the sender back.
    """
    checked: asyncio.Queue[tuple[int, Renewal] | None] = asyncio.Queue()
    room = asyncio.Semaphore(MESSAGES_AHEAD_MAX)

    async def read_ahead() -> None:
        try:
            async for request in requests:
                await room.acquire()
                checked.put_nowait((request.sequence, await _checked_message(call, request, field, kind)))
        finally:
            checked.put_nowait(None)

    reader = asyncio.create_task(read_ahead(), name="read-ahead")
    try:
        taken: list[tuple[int, Renewal] | None] = []
        while None not in taken:
            taken = [await checked.get(), *(checked.get_nowait() for _ in range(checked.qsize()))]
            renewals = [each for each in taken if each is not None]
            for _ in renewals:
                room.release()
            call.restart_timeout()
            outcomes = iter(await call.commit([each.operation for _, each in renewals if each.operation is not None]))
            for sequence, renewal in renewals:
                renewed = renewal.result(outcomes)
                refused = await call.item_errors(renewed.refusals)
                yield response(
                    sequence=sequence, remaining_ms=translate.remaining(renewed.remaining_ms), errors=refused
                )
        await reader
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)
