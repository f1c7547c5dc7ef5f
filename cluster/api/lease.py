"""The first stage of a write: LeaseService and SessionService turn requests into operations for the Raft log.

`acquire` shows the steps that a write takes: build the operation, check it, submit it (`replication/submit.py`),
and convert the outcome to a response. `errors.py` converts refusals and errors to a gRPC status.

A "foreign" lease or session is one whose holder name the caller's grant does not allow it to use.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from garbagetruck.base.durations import format_duration
from garbagetruck.base.targets import is_location
from garbagetruck.base.tickets import has_ticket
from garbagetruck.cluster.access.grants import LEASE, OPERATE, READ
from garbagetruck.cluster.api import (
    access,
    earlier_things,
    errors,
    leased_files,
    marked_things,
    owners,
    pages,
    permanent_uses,
    places,
    silent_sessions,
    ticket_acquires,
    tickets,
    translate,
)
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE, STALE, Call, expect_outcome, require
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, REQUEST_ID_BYTES_MAX, check_count, check_text
from garbagetruck.cluster.api.references import acquires, entry
from garbagetruck.cluster.api.references.acquires import AnyAcquireRequest
from garbagetruck.cluster.api.rights import is_reserved_holder_name
from garbagetruck.cluster.ids import ID_LENGTH, encode_id
from garbagetruck.cluster.machine.reads import LeaseFilter
from garbagetruck.cluster.machine.records import CleanupSpec, EndReason, Labels, Namespace, Resource, Session
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    CloseSession,
    OpenSession,
    ReleaseHolder,
    ReleaseLeases,
    RenewLeases,
    RenewSessions,
)
from garbagetruck.cluster.machine.records.outcomes import (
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
from garbagetruck.cluster.machine.records.validation import CLEANUPS_MAX, HANDLER_BYTES_MAX, LABELS_MAX
from garbagetruck.v1 import cleanup_spec_pb2, lease_pb2, session_pb2, temporary_pb2

MESSAGES_AHEAD_MAX = 32
"""The most messages that are read ahead on one keep-alive stream. Beyond this, the sender has to wait."""
ITEM_REQUEST_ID_BYTES_MIN = REQUEST_ID_BYTES_MAX + 1
POSITION_DIGITS_MIN = 3
RESPONSE_BYTES_MAX = 4 * 1024 * 1024 - 1_024
"""The largest response that a client with gRPC's default limit can receive, minus room for the header.

A batch response with a thousand results always fits if the labels are left out of the results.
"""
NO_ID = "-"
"""The placeholder for a denied id in a batch call, so that the others keep their positions. It matches no real id."""
UNNOTICED_GRACE_MS = 2_000
"""When a namespace's minimum grace overrides a request, the program is warned only if that minimum exceeds this.

A program that requests an even shorter grace wants an immediate deletion, and a delay this short is close enough.
"""
TICKET_AS_NAME = (
    "contains a ticket, and a lease on that name does not protect the ticket's file;"
    ' call `use(ticket)`, or run `garbagetruck lease exec "$TICKET" -- COMMAND` without --cleanup'
)
USE_SESSION = "use a session of this holder"

_CheckedItem = tuple[lease_pb2.AcquireResult, AcquireLease, lease_pb2.AcquireItem]


async def acquire(call: Call, request: lease_pb2.AcquireRequest) -> lease_pb2.AcquireResponse:
    await _prefetch_state_for_acquires(call, (request,))
    place = ticket_acquires.complete(call, request) if ticket_acquires.is_incomplete(request) else None
    try:
        operation = _build_acquire_operation(call, request, call.request_id)
    except CallError as error:
        if _is_access_denied_error(error):
            await access.record_sign_of_life_for_denied_acquires(call, (request,), has_allowed_items=False)
        raise
    if (
        request.session_id
        and call.rights.checked
        and await access.find_positions_of_other_holders(call, (request.session_id,))
    ):
        call.rights.deny(USE_SESSION, call.rights.grant.holders)
    await call.require_namespace()
    if request.keeps_on_success:
        await earlier_things.keep(call, operation)
    outcome: Outcome | CallError
    if call.node.references.list_places():
        (outcome,) = await acquires.commit(call, (request,), (operation,))
    else:
        (outcome,) = await call.commit((operation,))
    lease = _acquired_lease_message(call, request, operation, outcome)
    if place:
        lease.place.CopyFrom(place)
    return lease_pb2.AcquireResponse(lease=lease)


async def batch_acquire(call: Call, request: lease_pb2.BatchAcquireRequest) -> lease_pb2.BatchAcquireResponse:
    call.check_item_count("items", len(request.items))
    await _prefetch_state_for_acquires(call, request.items)
    await call.require_namespace()
    limited_items = 0 if access.is_exempt_from_limits(call, request) else len(request.items)
    async with call.node.batches.reserve(limited_items, call.timeout_s / 2):
        response = await _acquire_batch_items(call, request.items)
    if response.ByteSize() > RESPONSE_BYTES_MAX:
        for result in response.results:
            if result.HasField("lease"):
                result.lease.ClearField("labels")
    return response


async def _prefetch_state_for_acquires(call: Call, items: Sequence[AnyAcquireRequest]) -> None:
    """Fetch what this node needs to check these acquires: the current state, their tickets, and their roots."""
    await call.catch_up()
    if call.rights.checked and any(each.ticket and not tickets.find_ticket_lease(call, each.ticket) for each in items):
        await call.read()  # The ticket may not have been replicated to this node yet.
    fetched = set()
    for each in items:
        if each.HasField("root") and (seen := (each.root.id, each.root.machine)) not in fetched:
            fetched.add(seen)
            await places.prefetch_root_info(call, *seen)


async def _acquire_batch_items(call: Call, items: Sequence[lease_pb2.AcquireItem]) -> lease_pb2.BatchAcquireResponse:
    """Check and commit the items of a batch acquire, and return a lease or an error for each item."""
    sessions = list({item.session_id for item in items} - {""}) if call.rights.checked else []
    foreign = {sessions[position] for position in await access.find_positions_of_other_holders(call, sessions)}
    response = lease_pb2.BatchAcquireResponse()
    sent: list[_CheckedItem] = []
    denied: list[lease_pb2.AcquireItem] = []
    places_by_ticket: dict[str, temporary_pb2.Place] = {}
    for position, item in enumerate(items):
        if position % ITEMS_PER_SLICE == 0:
            await call.node.budget.wait()
        result = response.results.add()
        try:
            if ticket_acquires.is_incomplete(item):
                places_by_ticket[item.ticket] = ticket_acquires.complete(call, item)
            operation = _build_item_operation(call, item, position)
            if operation.session_id in foreign:
                call.rights.deny(USE_SESSION, call.rights.grant.holders)
            sent.append((result, operation, item))
        except CallError as error:
            result.error.CopyFrom(error.status())
            if _is_access_denied_error(error):
                denied.append(item)
    if denied:
        await access.record_sign_of_life_for_denied_acquires(call, denied, has_allowed_items=bool(sent))
    sent = await _keep_earlier_things(call, sent)
    if sent and not call.request_id and all(operation.request_id for _, operation, _ in sent):
        # Every item has its own request id, so mark the whole call as safe to retry.
        call.request_id = sent[0][1].request_id
    operations = [operation for _, operation, _ in sent]
    outcomes: Sequence[Outcome | CallError]
    if call.node.references.list_places():
        outcomes = await acquires.commit(call, [item for _, _, item in sent], operations)
    else:
        outcomes = await call.commit_items(operations)
    await _fill_in_results(call, sent, outcomes, places_by_ticket)
    return response


async def _fill_in_results(
    call: Call,
    sent: Sequence[_CheckedItem],
    outcomes: Sequence[Outcome | CallError],
    places_by_ticket: Mapping[str, temporary_pb2.Place],
) -> None:
    for position, (result, operation, item) in enumerate(sent):
        if position % ITEMS_PER_SLICE == 0:
            await call.node.budget.wait()
        try:
            result.lease.CopyFrom(_acquired_lease_message(call, item, operation, outcomes[position]))
        except CallError as error:
            result.error.CopyFrom(error.status())
        else:
            if places_by_ticket and item.ticket in places_by_ticket:
                result.lease.place.CopyFrom(places_by_ticket[item.ticket])


async def _keep_earlier_things(call: Call, items: list[_CheckedItem]) -> list[_CheckedItem]:
    """Prepare the items that keep on success. Return all items but those that this refuses, which get their errors."""

    async def keep(result: lease_pb2.AcquireResult, operation: AcquireLease) -> None:
        try:
            await earlier_things.keep(call, operation)
        except CallError as error:
            result.error.CopyFrom(error.status())

    keeps = [keep(result, operation) for result, operation, item in items if item.keeps_on_success]
    if not keeps:
        return items
    await asyncio.gather(*keeps)
    return [(result, operation, item) for result, operation, item in items if not result.HasField("error")]


async def check_acquires(call: Call, request: lease_pb2.CheckAcquiresRequest) -> lease_pb2.CheckAcquiresResponse:
    """Validate the items of a batch acquire without acquiring anything, and return the errors."""
    call.check_item_count("items", len(request.items))
    await call.require_namespace()
    valid: dict[int, AcquireLease] = {}
    problems: dict[int, CallError] = {}
    async with call.node.batches.reserve(len(request.items), call.timeout_s / 2):
        for position, item in enumerate(request.items):
            if position % ITEMS_PER_SLICE == 0:
                await call.node.budget.wait()
            try:
                valid[position] = _build_item_operation(call, item, position)
            except CallError as error:
                problems[position] = error
    positions = list(valid)
    for index, refusal in (await entry.find_refusals(call, list(valid.values()))).items():
        problems[positions[index]] = errors.from_refusal(refusal)
    response = lease_pb2.CheckAcquiresResponse()
    for position in sorted(problems):
        response.errors.add(index=position, status=problems[position].status())
    return response


def _build_item_operation(call: Call, item: lease_pb2.AcquireItem, position: int) -> AcquireLease:
    """Validate one item of a batch acquire, and return its operation."""
    if request_id := item.request_id:
        check_text("request_id", request_id, REQUEST_ID_BYTES_MAX)
    if ticket := item.ticket:
        check_text("ticket", ticket, OTHER_BYTES_MAX)
    return _build_acquire_operation(call, item, request_id or derive_item_request_id(call.request_id, position))


def _is_access_denied_error(error: CallError) -> bool:
    """Return True if the error denies access. GONE counts too, since it is raised for a ticket that a restore lost."""
    return error.answer.reason in ("PERMISSION_DENIED", "GONE")


async def renew(call: Call, request: lease_pb2.RenewRequest) -> lease_pb2.RenewResponse:
    require("lease_id", request.lease_id)
    outcome = await _renew_leases(call, (request.lease_id,), request.ttl_ms)
    for _, refused in outcome.refusals:
        raise errors.from_refusal(refused)
    return lease_pb2.RenewResponse(remaining_ms=outcome.remaining_ms[0])


async def batch_renew(call: Call, request: lease_pb2.BatchRenewRequest) -> lease_pb2.BatchRenewResponse:
    if request.holder or request.page_token:
        return await _renew_holder_leases(call, request)
    call.check_item_count("lease_ids", len(request.lease_ids))
    lease_ids = tuple(request.lease_ids)
    outcome = await _renew_leases(call, lease_ids, request.ttl_ms)
    return lease_pb2.BatchRenewResponse(
        remaining_ms=translate.clamp_remaining_times(outcome.remaining_ms),
        errors=await call.build_item_errors(outcome.refusals),
    )


async def _renew_holder_leases(call: Call, request: lease_pb2.BatchRenewRequest) -> lease_pb2.BatchRenewResponse:
    """Renew one page of a holder's leases.

    This node looks up the leases' ids first, so that the Raft log gets an ordinary renewal by id.
    """
    if request.lease_ids:
        raise errors.invalid("lease_ids", "is given together with holder; give one of the two")
    require("holder", request.holder)
    if is_reserved_holder_name(request.holder):
        raise errors.invalid("holder", "is the reserved holder of all tickets; renew single tickets by lease id")
    listed = lease_pb2.ListLeasesRequest(namespace=request.namespace, holder=request.holder)
    after = pages.parse_numeric_page_token(listed, request.page_token)
    wanted = LeaseFilter(call.namespace, holder=request.holder)
    await call.require_namespace()
    view = await call.read()
    page = view.machine.leases(wanted, after, call.node.limits.items_per_request_max, view.clock_ms)
    lease_ids = tuple(each.id for each in page.items)
    outcome = await _renew_leases(call, lease_ids, request.ttl_ms)
    return lease_pb2.BatchRenewResponse(
        remaining_ms=translate.clamp_remaining_times(outcome.remaining_ms),
        errors=await call.build_item_errors(outcome.refusals),
        lease_ids=lease_ids,
        next_page_token=pages.next_page_token(listed, page.next_after),
    )


async def release(call: Call, request: lease_pb2.ReleaseRequest) -> lease_pb2.ReleaseResponse:
    require("lease_id", request.lease_id)
    outcome = await _release_leases(call, request, (request.lease_id,))
    for _, refused in outcome.refusals:
        raise errors.from_refusal(refused)
    return lease_pb2.ReleaseResponse()


async def batch_release(call: Call, request: lease_pb2.BatchReleaseRequest) -> lease_pb2.BatchReleaseResponse:
    if request.holder:
        outcome = await _release_holder_leases(call, request)
    elif request.acquire_request_ids or request.session_id:
        outcome = await _release_leases(call, request, _lease_ids_of_acquires(call, request), request.reason)
    else:
        call.check_item_count("lease_ids", len(request.lease_ids))
        outcome = await _release_leases(call, request, tuple(request.lease_ids), request.reason)
    return lease_pb2.BatchReleaseResponse(
        released=outcome.released, errors=await call.build_item_errors(outcome.refusals), remaining=outcome.remaining
    )


async def _release_leases(
    call: Call,
    request: lease_pb2.ReleaseRequest | lease_pb2.BatchReleaseRequest,
    ids: tuple[str, ...],
    reason: str = "",
) -> LeasesReleased:
    """Release the leases that the caller may release, and return the outcome with a refusal for each other id."""
    foreign = await access.find_positions_of_other_holders(call, ids)
    denied = access.refuse_releases_of_other_holders(call, ids, foreign) if foreign else {}
    unknown = access.refuse_unknown_leases(call, ids)
    revokes_foreign = len(foreign) > len(denied)
    if request.keep_resource:
        await access.record_sign_of_life_for_denied_ids(call, "lease_ids", ids, denied)
    denied |= unknown
    if len(denied) == len(ids):
        await call.require_namespace()
        return LeasesReleased(0, tuple(sorted(denied.items())))
    operation = ReleaseLeases(call.entered_ms, call.namespace, _mask_denied_ids(ids, denied), request.keep_resource)
    if _is_revocation(call, on_behalf=request.on_behalf, foreign=revokes_foreign):
        operation = replace(
            operation, on_behalf=True, actor=_resolve_revoking_actor_name(call, request, revokes_foreign), reason=reason
        )
        if getattr(request, "acquire_request_ids", ()):
            operation = replace(operation, unanswered=True)
    elif request.moved_away:
        operation = replace(operation, moved_away=True, kept_as=request.kept_as)
    elif request.keep_resource and request.lease_stays:
        operation = _let_leases_stay(call, operation)
    unsafe = (
        await _refuse_keeps_in_contested_roots(call, ids)
        if request.keep_resource and places.roots_of_other_clusters(call)
        else None
    )
    outcome = _merge_denied_refusals(await _submit_release(call, operation, request), denied)
    if request.keep_resource and outcome.refusals:
        outcome = marked_things.reword_refused_keeps(outcome)
    return replace(outcome, refusals=tuple(sorted((unsafe | dict(outcome.refusals)).items()))) if unsafe else outcome


async def _submit_release(
    call: Call, release: ReleaseLeases, request: lease_pb2.ReleaseRequest | lease_pb2.BatchReleaseRequest
) -> LeasesReleased:
    """Commit the release, and in the same log entry end the request's ticket, if it has one."""
    if not (isinstance(request, lease_pb2.ReleaseRequest) and request.ticket_to_end):
        return await call.submit(release, LeasesReleased)
    call.check(release)
    await call.require_namespace()
    ending = ReleaseLeases(call.entered_ms, call.namespace, (tickets.ticket_to_lease_id(request.ticket_to_end),))
    _, outcome = await call.commit((ending, release))
    return expect_outcome(outcome, LeasesReleased)


def _let_leases_stay(call: Call, keep: ReleaseLeases) -> ReleaseLeases:
    """Return the keep with `lease_stays`, or unchanged if a member could not read that. It must keep in any case."""
    staying = replace(keep, lease_stays=True)
    return keep if call.node.machine.check_feature_level((staying,)) else staying


async def _refuse_keeps_in_contested_roots(call: Call, ids: tuple[str, ...]) -> dict[int, Refused]:
    """Return a refusal, by position, for each file that cannot be kept because another cluster cleans its root."""
    machine = (await call.read()).machine
    found = {}
    for position, lease_id in enumerate(ids):
        lease = machine.lease(lease_id, machine.clock_ms)
        resource = lease and machine.resource(call.namespace, lease.resource)
        known_cleanups = resource.cleanups if isinstance(resource, Resource) else ()
        if refusal := places.root_conflict_refusal(call, known_cleanups):
            found[position] = refusal
    return found


def _lease_ids_of_acquires(call: Call, request: lease_pb2.BatchReleaseRequest) -> tuple[str, ...]:
    """Return the ids of the leases that the acquires in `acquire_request_ids` have created, or would create."""
    call.check_item_count("acquire_request_ids", len(request.acquire_request_ids))
    if request.lease_ids:
        raise errors.invalid("lease_ids", "is given together with acquire_request_ids; give one of the two")
    if request.keep_resource:
        raise errors.invalid("keep_resource", "can be used only with lease_ids, not with acquire_request_ids")
    require("session_id", request.session_id)
    return tuple(_derive_lease_id(request.session_id, each) for each in request.acquire_request_ids)


def _derive_lease_id(session_id: str, request_id: str) -> str:
    """Derive the lease id for an acquire from its session id and its unique request id.

    Every node derives the same id, so a caller that got no response can still release the lease later. To anybody who
    does not know the session id, the lease id is as hard to guess as a random id. Nobody can make two lease ids
    collide.
    """
    return encode_id(hashlib.blake2b(f"{session_id}\n{request_id}".encode(), digest_size=ID_LENGTH).digest())


async def _release_holder_leases(call: Call, request: lease_pb2.BatchReleaseRequest) -> LeasesReleased:
    """Release a limited number of a holder's leases. The outcome says how many remain."""
    if request.lease_ids or request.acquire_request_ids:
        field = "lease_ids" if request.lease_ids else "acquire_request_ids"
        raise errors.invalid(field, "is given together with holder; give one of the two")
    if request.keep_resource:
        raise errors.invalid("keep_resource", "can be used only with lease_ids, not with holder")
    if is_reserved_holder_name(request.holder):
        raise errors.invalid("holder", "is the reserved holder of all tickets; release single tickets by lease id")
    foreign = not call.rights.owns(request.holder)
    if foreign:
        _require_operator(call, f'release the leases of "{request.holder}"')
        call.rights.require_reason(request.reason, "end another holder's leases")
    operation = ReleaseHolder(call.entered_ms, call.namespace, request.holder, call.node.limits.items_per_request_max)
    if _is_revocation(call, on_behalf=request.on_behalf, foreign=foreign):
        operation = replace(
            operation, on_behalf=True, actor=call.resolve_actor_name(request.actor), reason=request.reason
        )
    return await call.submit(operation, LeasesReleased)


def _require_operator(call: Call, action: str) -> None:
    """Deny `action` unless the caller's grant may operate on the whole namespace."""
    if not call.rights.grant.can(OPERATE):
        call.rights.deny(action, call.rights.grant.holders)
    call.rights.require_access(OPERATE, call.namespace)


def _is_revocation(call: Call, *, on_behalf: bool, foreign: bool) -> bool:
    """Return True if someone other than the holder is ending the lease.

    The cleanup must then wait for the lease's deadline, because the holder may still be using the resource.
    """
    return on_behalf or (foreign and call.rights.enforced)


def _resolve_revoking_actor_name(call: Call, request: object, is_foreign: bool) -> str:
    """Return the name to record as the one who ended a lease or session on behalf of its holder.

    Return "" if the caller is a client that is tidying up after its own program, rather than an operator. The
    difference matters because a `with` block protects its file with a file lock. Only a release by an operator
    overrides that lock.
    """
    claimed = getattr(request, "actor", None)
    reason = getattr(request, "reason", "")
    if claimed == "" and not (is_foreign or reason):
        return ""
    return call.resolve_actor_name(claimed or "")


def _mask_denied_ids(ids: tuple[str, ...], denied: Mapping[int, Refused]) -> tuple[str, ...]:
    """Return the ids with each denied id replaced by `NO_ID`."""
    return tuple(NO_ID if position in denied else each for position, each in enumerate(ids)) if denied else ids


def _merge_denied_refusals[ItemsT: LeasesReleased | LeasesRenewed | SessionsRenewed](
    outcome: ItemsT, denied: Mapping[int, Refused]
) -> ItemsT:
    """Return the outcome of a batch call with the access refusals in `denied` filled in at their positions.

    The denied ids were sent to the state machine as the placeholder `NO_ID`, whose refusals are replaced here.
    """
    if not denied:
        return outcome
    return replace(outcome, refusals=tuple((at, denied.get(at, refused)) for at, refused in outcome.refusals))


async def get_lease(call: Call, request: lease_pb2.GetLeaseRequest) -> lease_pb2.GetLeaseResponse:
    require("lease_id", request.lease_id)
    await call.require_namespace()
    view = await call.read(request.consistency)
    lease = view.machine.lease(request.lease_id, view.clock_ms)
    if lease is None or lease.namespace != call.namespace:
        raise errors.from_reason(
            "LEASE_NOT_FOUND",
            f"no lease {request.lease_id!r} in namespace {call.namespace!r}: it never existed here, or ended too "
            "long ago",
            field="lease_id",
        )
    if not call.rights.owns(lease.holder) and not call.rights.grant.covers(lease.namespace, lease.resource):
        call.rights.deny("read this lease", call.rights.grant.resources)
    message = translate.lease_message(lease, view.machine)
    files = leased_files.locate(call, lease)
    return lease_pb2.GetLeaseResponse(lease=message, files=files, knows_files=files is not None)


async def list_leases(call: Call, request: lease_pb2.ListLeasesRequest) -> lease_pb2.ListLeasesResponse:
    size = pages.page_size(request.page_size)
    after = pages.parse_numeric_page_token(request, request.page_token)
    wanted = LeaseFilter(
        call.namespace, request.resource, request.holder, request.session_id, translate.labels(request.labels)
    )
    await call.require_namespace()
    view = await call.read_for_expensive_query(request.consistency)
    find = partial(
        view.machine.leases,
        wanted,
        clock_ms=view.clock_ms,
        matches=lambda each: call.rights.may_see(each.namespace, each.resource, each.holder),
    )
    build_message = partial(translate.listed_lease_message, machine=view.machine)
    leases, after = await pages.read_page(
        call, call.namespace, find, build_message, lambda each: each.fencing_token, after=after, size=size
    )
    return lease_pb2.ListLeasesResponse(leases=leases, next_page_token=pages.next_page_token(request, after))


async def list_holders(call: Call, request: lease_pb2.ListHoldersRequest) -> lease_pb2.ListHoldersResponse:
    size = pages.page_size(request.page_size)
    after = pages.parse_name_page_token(request, request.page_token)
    await call.require_namespace()
    view = await call.read_for_expensive_query(request.consistency)
    seen = partial(call.rights.may_see, call.namespace, "")
    find = partial(
        view.machine.list_holders, call.namespace, clock_ms=view.clock_ms, holder=request.holder, matches=seen
    )
    holders, after = find(after, size)
    if not seen(""):
        # A page must not end at a holder that the caller may not see, because the page token would reveal its name.
        # `pages.read_page` follows the same rule.
        while after and len(holders) <= size:
            await call.node.budget.wait("lists")
            more, after = find(after, size)
            holders += more
        after = holders[size - 1].name if len(holders) > size else ""
        holders = holders[:size]
    response = lease_pb2.ListHoldersResponse(next_page_token=pages.next_page_token(request, after))
    for each in holders:
        response.holders.add(**each._asdict())
    return response


def keep_alive(
    call: Call, requests: AsyncIterator[lease_pb2.KeepAliveRequest]
) -> AsyncIterator[lease_pb2.KeepAliveResponse]:
    return _serve_keep_alive_stream(call, requests, "lease_ids", RenewLeases, lease_pb2.KeepAliveResponse)


async def _renew_leases(call: Call, lease_ids: tuple[str, ...], ttl_ms: int) -> LeasesRenewed | SessionsRenewed:
    if not lease_ids:
        return LeasesRenewed((), ())
    if call.rights.enforced and call.rights.caller.problem:
        ttl_ms = 0  # An expired token may only renew. Letting it shorten the TTL would amount to a release.
    return await _commit_renewal(call, RenewLeases(call.entered_ms, call.namespace, lease_ids, ttl_ms), "lease_ids")


def _get_stored_cleanups(call: Call, request: AnyAcquireRequest) -> Sequence[CleanupSpec]:
    """Return the cleanups that the cluster has stored for the resource that the acquire names.

    Return () if the acquire does not name the resource's current generation. A stored cleanup can be reused even if
    this node lacks its handler.
    """
    resource = call.node.machine.resource(call.namespace, request.resource) if request.generation else None
    return resource.cleanups if isinstance(resource, Resource) and resource.generation == request.generation else ()


def authorize_cleanup(call: Call, spec: cleanup_spec_pb2.CleanupSpec, recorded: Sequence[CleanupSpec]) -> CleanupSpec:
    """Return the cleanup with its canonical target. Raise `CallError` if it is invalid, or the grant forbids it.

    Access to the handler is checked before the parameters are parsed. `recorded` has the cleanups that the cluster
    already stores for the resource. If one of them equals the requested cleanup, it is reused.
    """
    rights = call.rights
    grant = call.rights.grant
    if not grant.cleanups or (grant.handlers and spec.handler not in grant.handlers):
        action = f"use the handler {spec.handler[:HANDLER_BYTES_MAX]!r}"
        rights.deny(action, grant.cleanups and grant.handlers, for_undo=not grant.cleanups)
    same = (each for each in recorded if (each.handler, dict(each.parameters)) == (spec.handler, dict(spec.parameters)))
    try:
        cleanup = next(same, None) or access.resolve_cleanup(call, spec)
    except CallError as error:
        if error.field in access.PLACE_FIELDS and (choices := places.format_usable_folders(call, handler=spec.handler)):
            error.message += f"; you may use: {choices}"
        raise
    if not grant.may_clean(cleanup.target):
        rights.deny(f'have "{cleanup.target}" deleted', grant.explained or grant.cleanups)
    return cleanup


def _authorize_cleanups(call: Call, request: AnyAcquireRequest) -> list[CleanupSpec]:
    """Validate and authorize the request's list of `cleanups`, and return them with their canonical targets."""
    check_count("cleanups", request.cleanups, CLEANUPS_MAX)
    found: list[CleanupSpec] = []
    recorded = _get_stored_cleanups(call, request)
    try:
        for spec in request.cleanups:
            found.append(authorize_cleanup(call, spec, recorded))  # noqa: PERF401 - the error needs its length
    except CallError as error:
        if error.field:
            field = error.field.replace("cleanup", f"cleanups[{len(found)}]", 1)
            error.field, error.message = field, error.message.replace(error.field, field, 1)
        raise
    if request.HasField("cleanup"):
        raise errors.invalid("cleanups", "is given together with cleanup; give one of the two")
    for position, spec in enumerate(request.cleanups[1:], 1):
        if found[position] not in recorded and call.node.cleanups.may_keep(spec.handler, spec.parameters):
            problem = (
                "may decide to keep the resource (keep_if), so it must run before any other cleanup deletes something;"
                " put it first in the list"
            )
            raise errors.invalid(f"cleanups[{position}]", problem)
    return found


def _build_acquire_operation(call: Call, request: AnyAcquireRequest, request_id: str) -> AcquireLease:
    """Validate and authorize an acquire, and return its `AcquireLease` operation."""
    if has_ticket(request.resource):
        raise errors.invalid("resource", TICKET_AS_NAME)
    rights = call.rights
    generation = request.generation
    if rights.checked and request.ticket and not rights.grant.covers(call.namespace, request.resource):
        generation = acquires.generation_allowed_by_ticket(call, request)
    elif rights.checked:
        rights.require_access(LEASE, call.namespace, request.resource)
    if rights.checked or is_reserved_holder_name(request.holder):
        rights.check_holder_name(request.holder)
    labels: Labels = ()
    if request.labels:
        check_count("labels", request.labels, LABELS_MAX)
        labels = translate.labels(request.labels)
    cleanup: CleanupSpec | None = None
    later: Sequence[CleanupSpec] = ()
    if request.cleanups:
        cleanup, *later = _authorize_cleanups(call, request)
    elif request.HasField("cleanup"):
        cleanup = authorize_cleanup(call, request.cleanup, _get_stored_cleanups(call, request))
        if request.HasField("root"):
            places.check_root(call, request.root, cleanup)
    is_resolvable = request.unique_request_id and request.session_id and request.request_id
    asked = AcquireLease(
        entered_ms=call.entered_ms,
        namespace=call.namespace,
        request_id=request_id,
        lease_id=_derive_lease_id(request.session_id, request.request_id) if is_resolvable else call.node.draw_id(),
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
        unkeep_all=request.unkeep_all,
        lost_generation=request.lost_generation,
        ticket_id=tickets.ticket_to_lease_id(ticket) if (ticket := request.ticket) else "",
        is_drawn=request.drawn,
        reads=request.reads,
    )
    call.check(asked)
    if asked.reads:
        permanent_uses.authorize(call, asked)
    return call.with_certificate_expiry(asked)


def _acquired_lease_message(
    call: Call, request: AnyAcquireRequest, operation: AcquireLease, outcome: Outcome | CallError
) -> lease_pb2.Lease:
    """Convert an acquire's outcome to a `Lease` message. Raise `CallError` if the outcome is a refusal.

    Neither the message nor the error names a resource that the caller may not see.
    """
    machine = call.node.machine
    namespace = operation.namespace
    sees = call.rights.may_see
    if not isinstance(outcome, LeaseGranted):
        if isinstance(outcome, CallError):
            raise outcome
        assert isinstance(outcome, Refused), outcome
        missing = outcome.reason is Reason.RESOURCE_NOT_FOUND
        metadata = dict(outcome.metadata)
        if missing and (other := machine.find_similar_name(namespace, operation.resource)) and sees(namespace, other):
            message = f"{outcome.message}; did you mean {other!a} in place of {operation.resource!a}?"
            outcome = replace(outcome, message=message, metadata=(*outcome.metadata, ("similar_resource", other)))
        elif missing and not operation.generation:
            outcome = _name_owner_of_path(call, operation.resource, outcome)
        elif "target" in metadata and not sees(metadata.get("owner_namespace", ""), metadata.get("owner", "")):
            message = (
                f"the cleanup's target {metadata['target']!r} overlaps that of another resource; choose another target"
            )
            outcome = replace(outcome, message=message, metadata=(("target", metadata["target"]),))
        raise errors.from_refusal(outcome)
    lease = translate.lease_message(outcome.lease)
    lease.generation = outcome.generation
    lease.kept = outcome.kept
    lease.contains_kept = outcome.contains_kept
    if (other := machine.find_similar_name(namespace, operation.resource, lease.fencing_token)) and sees(
        namespace, other
    ):
        lease.similar_resource = other
    if request.HasField("grace_ms") and (settings := machine.namespace(namespace)):
        lease.grace_warning = _describe_grace_override(request, settings)
    return lease


def _name_owner_of_path(call: Call, name: str, missing: Refused) -> Refused:
    """If the missing name is the path or URL of another resource's file, add that to the refusal."""
    found = owners.find_owner_or_keep(call, call.node.machine, name) if is_location(name) else None
    if found is None or found.owner is None:
        return missing
    hint = f"taken as a path or URL, {found.describe_owner()}; lease that name, or call `use` on the path"
    return replace(missing, message=f"{missing.message}; {hint}")


def _describe_grace_override(request: AnyAcquireRequest, namespace: Namespace) -> str:
    """Return a warning if the namespace's minimum grace overrides the requested grace, or else ""."""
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


def derive_item_request_id(batch: str, position: int) -> str:
    """Derive the `request_id` of one item from the id of its batch call. Return "" if the call has no id.

    The result is longer than any id that a caller may send, so it never collides with a caller's id. The digits after
    the last slash are the item's position, so the items of two calls never collide either.
    """
    if not batch:
        return ""
    digits = max(POSITION_DIGITS_MIN, ITEM_REQUEST_ID_BYTES_MIN - len(batch.encode()) - 1)
    return f"{batch}/{position:0{digits}}"


# -- Sessions ----------------------------------------------------------------------------------------------------------


async def open_session(call: Call, request: session_pb2.OpenSessionRequest) -> session_pb2.OpenSessionResponse:
    call.rights.check_holder_name(request.holder)
    operation = OpenSession(
        call.entered_ms, call.namespace, request.request_id, call.node.draw_id(), request.holder, request.ttl_ms
    )
    if request.resumes or access.resumes_expired_session(call, request):
        operation = replace(operation, resumes=True)
    if request.ticket:
        operation = replace(operation, ticket_id=tickets.ticket_to_lease_id(request.ticket))
    outcome = await call.submit(call.with_certificate_expiry(operation), SessionOpened)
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
    """Renew a session, and return its remaining time in milliseconds. Raise `CallError` if the renewal is refused."""
    outcome = await _commit_renewal(call, operation, "session_ids")
    for _, refused in outcome.refusals:
        raise errors.from_refusal(refused)
    call.node.stream_closes.cancel_reports(operation.session_ids[0])
    return outcome.remaining_ms[0]


async def close_session(call: Call, request: session_pb2.CloseSessionRequest) -> session_pb2.CloseSessionResponse:
    foreign = bool(await access.find_positions_of_other_holders(call, (request.session_id,)))
    if foreign:
        _require_operator(call, "close a session of this holder")
    on_behalf = _is_revocation(call, on_behalf=request.on_behalf, foreign=foreign)
    operation = CloseSession(call.entered_ms, call.namespace, request.session_id, on_behalf=on_behalf)
    if on_behalf:
        operation = replace(operation, actor=_resolve_revoking_actor_name(call, request, foreign))
    outcome = await call.submit(operation, SessionClosed)
    return session_pb2.CloseSessionResponse(lease_count=outcome.leases_ending)


async def close_silent_session(
    call: Call, request: session_pb2.CloseSilentSessionRequest
) -> session_pb2.CloseSilentSessionResponse:
    """Close a session, but only if its holder is silent and has no open stream to any node."""
    if await access.find_positions_of_other_holders(call, (request.session_id,)):
        _require_operator(call, "close a session of this holder")
    actor = call.resolve_actor_name(request.actor)
    operation = CloseSession(0, call.namespace, request.session_id, on_behalf=True, actor=actor, if_silent_since_ms=0)
    call.check(operation)
    heard_ms = await silent_sessions.require_holder_disconnected(call, request.session_id)
    operation = replace(operation, entered_ms=call.entered_ms, if_silent_since_ms=heard_ms)
    outcome = await call.submit(operation, SessionClosed)
    return session_pb2.CloseSilentSessionResponse(lease_count=outcome.leases_ending)


async def get_session(call: Call, request: session_pb2.GetSessionRequest) -> session_pb2.GetSessionResponse:
    require("session_id", request.session_id)
    await call.require_namespace()
    view = await call.read(request.consistency)
    session = view.machine.session(request.session_id, view.clock_ms)
    if session is None or session.namespace != call.namespace:
        raise errors.from_reason(
            "SESSION_NOT_FOUND",
            f"no session {request.session_id!r} in namespace {call.namespace!r}: it never existed here, or ended too "
            "long ago",
            field="session_id",
        )
    if not call.rights.owns(session.holder):
        call.rights.require_access(READ, call.namespace)
    return session_pb2.GetSessionResponse(session=session_message(session))


async def list_sessions(call: Call, request: session_pb2.ListSessionsRequest) -> session_pb2.ListSessionsResponse:
    size = pages.page_size(request.page_size)
    after = pages.parse_numeric_page_token(request, request.page_token)
    await call.require_namespace()
    view = await call.read_for_expensive_query(request.consistency)
    tokens: dict[str, int] = {}  # Paging needs each session's `token` number, which `SessionView` lacks.

    def is_visible(session: Session) -> bool:
        tokens[session.id] = session.token
        return call.rights.may_see(session.namespace, "", session.holder)

    find = partial(view.machine.sessions, call.namespace, request.holder, clock_ms=view.clock_ms, matches=is_visible)
    sessions, after = await pages.read_page(
        call, call.namespace, find, session_message, lambda each: tokens[each.id], after=after, size=size
    )
    return session_pb2.ListSessionsResponse(sessions=sessions, next_page_token=pages.next_page_token(request, after))


def keep_session_alive(
    call: Call, requests: AsyncIterator[session_pb2.KeepSessionAliveRequest]
) -> AsyncIterator[session_pb2.KeepSessionAliveResponse]:
    return _serve_keep_alive_stream(call, requests, "session_ids", RenewSessions, session_pb2.KeepSessionAliveResponse)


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
    """A validated renewal: the operation to commit (None if every id was denied), and the refusals of denied ids."""

    operation: RenewLeases | RenewSessions | None
    denied: Mapping[int, Refused]

    def take_outcome(self, outcomes: Iterator[Outcome]) -> LeasesRenewed | SessionsRenewed:
        """Return the renewal's outcome, including the denied ids.

        If the renewal has an operation, its outcome is consumed from `outcomes`.
        """
        if self.operation is None:
            return LeasesRenewed((0,) * len(self.denied), tuple(self.denied.items()))
        outcome = next(outcomes)
        renewed = outcome if isinstance(outcome, SessionsRenewed) else expect_outcome(outcome, LeasesRenewed)
        return _merge_denied_refusals(renewed, self.denied)


async def _prepare_renewal(call: Call, operation: RenewLeases | RenewSessions, field: str) -> Renewal:
    """Validate a renewal, and separate the ids that the caller may not renew. `field` names the operation's ids."""
    call.check(operation)
    ids = getattr(operation, field)
    denied = await access.refuse_renewals_of_other_holders(call, field, ids) if call.rights.checked else {}
    if len(denied) == len(ids):
        return Renewal(None, denied)
    await call.require_namespace()
    allowed = replace(operation, **{field: _mask_denied_ids(ids, denied)}) if denied else operation
    return Renewal(call.with_certificate_expiry(allowed), denied)


async def _commit_renewal(
    call: Call, operation: RenewLeases | RenewSessions, field: str
) -> LeasesRenewed | SessionsRenewed:
    """Validate and commit a single renewal operation, and return its outcome."""
    renewal = await _prepare_renewal(call, operation, field)
    return renewal.take_outcome(iter(await call.commit(() if renewal.operation is None else (renewal.operation,))))


async def _prepare_stream_renewal(
    call: Call, request: Any, field: str, kind: type[RenewLeases | RenewSessions]
) -> Renewal:
    """Validate one message of a keep-alive stream, and authorize it against the current grants.

    If access is denied, every id in the message is refused, but the stream stays open.
    """
    call.begin(request)
    ids = tuple(getattr(request, field))
    call.check_item_count(field, len(ids))
    if call.rights.checked:
        call.rights.identify()
        try:
            await access.authorize(call, request)
        except CallError as error:
            return Renewal(None, dict.fromkeys(range(len(ids)), Refused(Reason.PERMISSION_DENIED, error.message)))
    return await _prepare_renewal(call, kind(call.entered_ms, call.namespace, ids), field)


async def _serve_keep_alive_stream[R](
    call: Call,
    requests: AsyncIterator[Any],
    field: str,
    kind: type[RenewLeases | RenewSessions],
    response: Callable[..., R],
) -> AsyncIterator[R]:
    """Serve a keep-alive stream: renew the ids in each request, and yield the responses in order.

    If a whole request fails, the stream ends after the earlier requests have been answered. Requests that arrive during
    a commit are committed together in the next one. Beyond `MESSAGES_AHEAD_MAX`, HTTP/2 flow control blocks the sender.
    """
    checked: asyncio.Queue[tuple[int, Renewal] | None] = asyncio.Queue()
    room = asyncio.Semaphore(MESSAGES_AHEAD_MAX)

    async def read_ahead() -> None:
        try:
            async for request in requests:
                await room.acquire()
                checked.put_nowait((request.sequence, await _prepare_stream_renewal(call, request, field, kind)))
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
                renewed = renewal.take_outcome(outcomes)
                refused = await call.build_item_errors(renewed.refusals)
                yield response(
                    sequence=sequence,
                    remaining_ms=translate.clamp_remaining_times(renewed.remaining_ms),
                    errors=refused,
                )
        await reader
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)
