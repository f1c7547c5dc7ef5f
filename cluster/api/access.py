"""The checks of access that need the state, and AccessService.

A lease or session belongs to whoever may use its holder's name. Its holder never changes, so the receiving node can
compare it before the operation enters the log.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import cache
from typing import Any

from msgspec.structs import replace

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.access.grants import ALL, LEASE, OPERATE, ROLES, Grant, Grants, GrantsError, parse_grants
from garbagetruck.cluster.api import errors, tickets, worker
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import check_count
from garbagetruck.cluster.api.rights import Scope, is_reserved
from garbagetruck.cluster.api.signs_of_life import Owns
from garbagetruck.cluster.errors import NoLeader, Overloaded
from garbagetruck.cluster.ids import ID_LENGTH
from garbagetruck.cluster.machine.leases import lease_not_found
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, CleanupSpec, Resource
from garbagetruck.cluster.machine.operations import NoteRefusal
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.machine.queries import LeaseFilter
from garbagetruck.cluster.machine.validation import (
    HOLDER_BYTES_MAX,
    ITEMS_PER_OPERATION_MAX,
    PARAMETERS_MAX,
    RESOURCE_BYTES_MAX,
)
from garbagetruck.v1 import access_pb2, cleanup_spec_pb2, lease_pb2, session_pb2, temporary_pb2, worker_pb2

LEASES_PER_SLICE = 250
COMPARISONS_PER_SLICE = 5_000
"""Each new holder is compared with every proof, so large files get shorter slices."""
CHANGES_MAX = 1_000
NOT_RENEWED = Refused(
    Reason.PERMISSION_DENIED, "no grant may renew a ticket; to keep its thing longer, use `resource hold --for`"
)
PLACE_FIELDS = frozenset(f"cleanup.parameters[{each}]" for each in ("path", "root", "bucket", "key", "prefix"))


async def authorize(call: Call, request: Any) -> None:
    """Judge a request by its method's row.

    A refused renewal is a sign of life. So is a refused `keep_resource`, whose lease would otherwise end in a cleanup,
    and so are the other calls by which a holder stays alive. A ticket has no holder that could be alive.
    """
    rights = call.rights
    try:
        rights.need_method(request)
        if rights.right.verbs == (LEASE,):
            rights.need_holder(getattr(request, "holder", ""))
    except CallError:
        if is_reserved(getattr(request, "holder", "")):
            raise
        if rights.protects(request):
            named = {f"{field}s": _ids(request, field) for field in ("lease_id", "session_id")}
            await recorded(call, sign_of_life(call, holder=getattr(request, "holder", ""), **named))
        elif rights.right.sustains:
            signs = (*_signs_by_name(call, request), *_signs_by_grant(call, request))
            for sign in [call.node.signs.add(each) for each in signs]:
                await recorded(call, sign)
        elif isinstance(request, worker_pb2.PollRequest):
            await worker.note_refused(call, request)
        raise
    if not passes_limits(call, request):
        rights.need_rate()


def passes_limits(call: Call, request: Any) -> bool:
    """Whether no limit may refuse the request, as far as this node knows (I12).

    Such a request only takes back what expired, or receives the thing of an open ticket.
    """
    machine = call.node.machine
    namespace = getattr(request, "namespace", "") or DEFAULT_NAMESPACE

    def is_admitted(ticket: str, resource: str | None = None, session_id: str = "") -> bool:
        return bool(ticket) and machine.ticket_admits(namespace, tickets.lease_id_of(ticket), resource, session_id)

    if isinstance(request, session_pb2.OpenSessionRequest):
        return resumes(call, request) or is_admitted(request.ticket)
    if isinstance(request, temporary_pb2.FindOwnerRequest):
        return is_admitted(request.ticket)
    if not isinstance(request, lease_pb2.AcquireRequest | lease_pb2.BatchAcquireRequest):
        return False
    return all(
        (
            each.generation
            and machine.is_comeback_attempt(namespace, each.resource, each.generation, each.holder, each.session_id)
        )
        or is_admitted(each.ticket, each.resource, each.session_id)
        for each in (request.items if isinstance(request, lease_pb2.BatchAcquireRequest) else [request])
    )


def resumes(call: Call, request: session_pb2.OpenSessionRequest) -> bool:
    """Whether the session replaces one that expired, as far as this node knows."""
    may_resume = request.resumes or not request.HasField("resumes")
    return may_resume and call.node.machine.needs_session_for_comeback(
        request.namespace or DEFAULT_NAMESPACE, request.holder
    )


def _signs_by_name(call: Call, request: Any) -> Iterator[NoteRefusal]:
    """What anybody's refused call keeps: the resources that it acquires, its ticket, or the leases that it lists."""
    if isinstance(request, lease_pb2.AcquireRequest):
        yield _acquiring(call, (request,))
    elif isinstance(request, lease_pb2.BatchAcquireRequest):
        yield _acquiring(call, request.items[:ITEMS_PER_OPERATION_MAX])
    elif isinstance(request, temporary_pb2.KeepRequest) and is_lost_keep(call, request):
        yield from signs_of_lost_keep(call, request)
    elif isinstance(request, temporary_pb2.FindOwnerRequest) and request.ticket:
        yield NoteRefusal(0, call.namespace, call.rights.caller.grant.name, (tickets.lease_id_of(request.ticket),))
    elif isinstance(request, lease_pb2.ListLeasesRequest):
        blank = NoteRefusal(0, call.namespace, call.rights.caller.grant.name)
        if not (call.rights.caller.problem or call.rights.was_known):
            return  # a grant that never leased only looks
        if request.session_id:
            yield replace(blank, session_ids=(request.session_id,))
        elif request.resource:
            yield _acquiring(call, (request,))
        elif request.holder:
            yield replace(blank, holder=request.holder)


def _signs_by_grant(call: Call, request: Any) -> Iterator[NoteRefusal]:
    """What credentials keep that were valid: the holder that the call names, or else all holders of their grant."""
    if not call.rights.was_known:
        return
    items = request.items[:ITEMS_PER_OPERATION_MAX] if isinstance(request, lease_pb2.BatchAcquireRequest) else [request]
    holders = dict.fromkeys(getattr(each, "holder", "") for each in items)
    everywhere = call.rights.right.scope is Scope.ANYWHERE or getattr(request, "all_namespaces", False)
    for namespace in [each.name for each in call.node.machine.namespaces()] if everywhere else [call.namespace]:
        for holder in holders:
            for grant in call.rights.lost_grants(namespace, holder):
                prefixes = () if holder else tuple(each[:-1] for each in grant.holders if each.endswith(ALL))
                for name in (holder,) if holder else (each for each in grant.holders if not each.endswith(ALL)):
                    yield NoteRefusal(0, namespace, grant.name, holder=name, proven=bool(holder))
                if prefixes:
                    yield NoteRefusal(0, namespace, grant.name, prefixes=prefixes)


def _acquiring(call: Call, items: Sequence[Any]) -> NoteRefusal:
    """A name that is too long is cut, so that a sign that waits takes little memory."""
    named = tuple((each.resource[: RESOURCE_BYTES_MAX + 1], each.holder[: HOLDER_BYTES_MAX + 1]) for each in items)
    lost = _lost(call, (each.resource for each in items if getattr(each, "lost_generation", 0)))
    return NoteRefusal(0, call.namespace, call.rights.caller.grant.name, resources=named, lost=lost)


def is_lost_keep(call: Call, request: temporary_pb2.KeepRequest) -> bool:
    key = (call.namespace, request.resource)
    token = request.earlier_token
    return token > 0 and call.node.machine.was_keep_lost_in_restore(token, request.earlier_lease_id, key)


def signs_of_lost_keep(call: Call, request: temporary_pb2.KeepRequest) -> Iterator[NoteRefusal]:
    if lost := _lost(call, (request.resource,)):
        yield NoteRefusal(0, call.namespace, call.rights.caller.grant.name, keep=True, lost=lost)


def _lost(call: Call, names: Iterable[str]) -> tuple[str, ...]:
    """The names that get a hold, because a restore may have lost the caller's claim on them.

    The state cannot confirm that claim, so the caller has to have a grant in the namespace, or to have had one.
    """
    rights = call.rights
    is_known = rights.grant.enters(call.namespace) or rights.lost_grants(call.namespace, "")
    if not (is_known and call.node.machine.was_restored_recently):
        return ()
    return tuple(each for each in names if 0 < len(each) <= RESOURCE_BYTES_MAX)


async def note_denied_acquires(call: Call, items: Sequence[Any], *, others_go_on: bool) -> None:
    """Record signs of life for acquires that the grant does not allow. Allowed ones neither wait nor fail with that."""
    if not others_go_on:
        await recorded(call, call.node.signs.add(_acquiring(call, items)))
    else:
        with suppress(Overloaded):
            call.node.signs.add(_acquiring(call, items))


def _ids(request: Any, field: str) -> tuple[str, ...]:
    one = getattr(request, field, "")
    return (one,) if one else tuple(getattr(request, f"{field}s", ())[:ITEMS_PER_OPERATION_MAX])


def sign_of_life(call: Call, owns: Owns | None = None, /, **named: Any) -> asyncio.Event:
    """A call that leaves a sign either renews or keeps."""
    grant = call.rights.caller.grant.name
    keep = not call.rights.right.renews
    if not keep and "lease_ids" in named:
        named["lease_ids"] = tuple(each for each in named["lease_ids"] if not _is_ticket(call, each))
    return call.node.signs.add(NoteRefusal(0, call.namespace, grant, keep=keep, **named), owns)


def _is_ticket(call: Call, lease_id: str) -> bool:
    lease = call.node.machine.lease(lease_id, 0)
    return lease is not None and lease.kind is LeaseKind.TICKET


async def recorded(call: Call, sign: asyncio.Event) -> None:
    """A node that cannot record the sign is unavailable, so that the caller tries one that can."""
    try:
        async with asyncio.timeout_at(call.deadline):
            await sign.wait()
    except TimeoutError:
        raise NoLeader("no leader recorded the call in time; ask another node") from None


def completed(call: Call, spec: cleanup_spec_pb2.CleanupSpec) -> CleanupSpec:
    """The cleanup with its canonical target. An error tells only what the caller may know of the handlers."""
    handler = spec.handler
    parameters = spec.parameters
    check_count("cleanup.parameters", parameters, PARAMETERS_MAX)
    try:
        return call.node.cleanups.resolve_cleanup(handler, {key: parameters[key] for key in parameters})
    except CallError as error:
        sight, unknown = call.rights.sight, error.answer.reason == "UNKNOWN_HANDLER"
        is_own = handler in sight.handlers and not unknown
        if (sight.handlers and not is_own) or (
            ALL not in sight.cleanups and (not is_own or error.field in PLACE_FIELDS)
        ):
            # The message may list other handlers, or the roots, buckets and prefixes of other tenants.
            problem = "is not registered" if unknown else "does not accept it"
            error.message = f"{error.field or 'cleanup'}: the handler {handler!r} {problem}; ask the operator"
        raise


async def foreign(call: Call, ids: Sequence[str]) -> list[int]:
    """The positions of the leases or sessions of other holders. An id that does not exist is left to the machine."""
    if not call.rights.checked:
        return []
    holders = call.node.machine.holders_by_id(call.namespace, ids)
    names = set(holders)
    if None in names:  # it may not have reached this node yet
        holders = (await call.read()).machine.holders_by_id(call.namespace, ids)
        names = set(holders)
    others = {name for name in names if name is not None and not call.rights.owns(name)}
    call.rights.for_others = bool(others)
    return [position for position, name in enumerate(holders) if name in others] if others else []


async def denied_renewals(call: Call, field: str, ids: tuple[str, ...]) -> dict[int, Refused]:
    """The refusals of other holders' ids, by position. Each is a sign of life."""
    try:
        positions = await foreign(call, ids)
    except asyncio.CancelledError:  # the caller hung up before it was judged
        if call.rights.enforced:
            with suppress(Overloaded):
                sign_of_life(call, call.rights.owns, **{field: ids})
        raise
    denied = _denied(call, "renew", positions)
    await note_denied(call, field, ids, denied)
    return {at: NOT_RENEWED if _is_ticket(call, ids[at]) else refusal for at, refusal in denied.items()}


def denied_releases(call: Call, ids: tuple[str, ...], positions: list[int]) -> dict[int, Refused]:
    """Of other holders' leases at `positions`, the refusals of those that the caller may not operate."""
    grant = call.rights.grant
    machine = call.node.machine
    operates = grant.can(OPERATE) and not call.rights.caller.problem

    def may_operate(lease_id: str) -> bool:
        lease = machine.lease(lease_id, machine.clock_ms)
        return operates and grant.covers(call.namespace, lease.resource if lease is not None else "")

    return _denied(call, "release", [position for position in positions if not may_operate(ids[position])])


def unknown_leases(call: Call, ids: tuple[str, ...]) -> dict[int, Refused]:
    """The refusals of the ids that `foreign` has just not found, by position.

    They must not reach the machine: a lease's id can be derived in advance, and its acquire may get there first.
    """
    if not call.rights.enforced:
        return {}
    holders = call.node.machine.holders_by_id(call.namespace, ids)
    unknown = (at for at, holder in enumerate(holders) if holder is None and len(ids[at]) == ID_LENGTH)
    return {at: lease_not_found(ids[at], call.namespace) for at in unknown}


def _denied(call: Call, action: str, positions: list[int]) -> dict[int, Refused]:
    try:
        if positions:
            call.rights.deny(f"{action} for this holder", call.rights.grant.holders)
    except CallError as error:
        return dict.fromkeys(positions, Refused(Reason.PERMISSION_DENIED, error.message))
    return {}


async def note_denied(call: Call, field: str, ids: tuple[str, ...], denied: dict[int, Refused]) -> None:
    """Record signs of life. The allowed items of a batch neither wait for that nor fail with it."""
    if len(denied) == len(ids):
        await recorded(call, sign_of_life(call, **{field: ids}))
    elif denied:
        with suppress(Overloaded):
            sign_of_life(call, **{field: tuple(ids[position] for position in denied)})


def note_last_renewal(call: Call, field: str, ids: tuple[str, ...]) -> None:
    """Below feature level 7 no expiry is recorded, so a renewal that outlasts its certificate counts as refused."""
    machine = call.node.machine
    left_ms = call.rights.caller.certificate_expires_ms - call.node.access.wall_ms()
    views = (machine.lease(each, 0) or machine.session(each, 0) for each in ids)
    if any(each is not None and each.ttl_ms >= left_ms for each in views):
        with suppress(Overloaded):
            sign_of_life(call, **{field: ids})


# -- AccessService -----------------------------------------------------------------------------------------------------


async def who_am_i(call: Call, _request: access_pb2.WhoAmIRequest) -> access_pb2.WhoAmIResponse:
    grant = call.rights.grant
    response = access_pb2.WhoAmIResponse(mode=call.node.access.mode, expires_wall_ms=call.rights.caller.expires_ms)
    if grant.name:
        lists = {key: getattr(grant, key) for key in ("namespaces", "resources", "cleanups", "holders")}
        response.grant.CopyFrom(access_pb2.Grant(name=grant.name, role=grant.role, verbs=ROLES[grant.role], **lists))
    return response


async def check_grants(call: Call, request: access_pb2.CheckGrantsRequest) -> access_pb2.CheckGrantsResponse:
    try:
        old, new = call.node.access.grants, await asyncio.to_thread(parse_grants, request.content)
    except GrantsError as error:
        raise errors.invalid("content", str(error)) from None
    warnings = await asyncio.to_thread(call.node.access.warnings_of, new)
    leases, resources = await _stranded(call, old, new)
    changes = dict(_changes(old, new))
    for name, by_holder in leases.items():
        changes[name] = (
            f"{changes.get(name) or f'no grant has holders such as {min(by_holder)!r}'}: "
            f"{counted(by_holder.total(), 'lease')} of {counted(len(by_holder), 'holder')} cannot be renewed; "
            f"{counted(len(resources[name]), 'resource')} would be held"
        )
    return access_pb2.CheckGrantsResponse(
        changes=[changes[name] for name in sorted(changes, key=lambda name: name not in leases)][:CHANGES_MAX],
        leases_refused=sum(each.total() for each in leases.values()),
        resources_held=len(set().union(*resources.values())),
        warnings=[each[: errors.TEXT_BYTES_MAX] for each in warnings],
    )


def _proofs(grants: Grants) -> defaultdict[str, dict[str, int]]:
    found: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for proof, (grant, expires_ms) in grants.by_proof.items():
        found[grant.name][proof] = expires_ms
    return found


def _changes(old: Grants, new: Grants) -> Iterator[tuple[str, str]]:
    old_proofs = _proofs(old)
    new_proofs = _proofs(new)
    for name in sorted({*old.by_name, *new.by_name}):
        before = old.by_name.get(name)
        after = new.by_name.get(name)
        if before is None or after is None:
            yield name, f"{name} {'is new' if before is None else 'goes'}"
            continue
        keys = [each.name for each in fields(Grant) if each.compare]
        keys = [each for each in keys if _setting(before, each) != _setting(after, each)]
        keys = list(dict.fromkeys("holders" if each == "longer" else each for each in keys))
        keys += ["proofs"] if old_proofs[name] != new_proofs[name] else []
        lost = len(old_proofs[name].keys() - new_proofs[name].keys())
        if keys:
            losing = f", and loses {counted(lost, 'proof')}" if lost else ""
            yield name, f"{name} changes its {', '.join(keys)}{losing}"


def _setting(grant: Grant, key: str) -> object:
    return (
        {(each.name, each.namespaces, each.holders) for each in grant.longer}
        if key == "longer"
        else getattr(grant, key)
    )


async def _stranded(call: Call, old: Grants, new: Grants) -> tuple[dict[str, Counter[str]], dict[str, set[int]]]:
    """By present grant: the leases of each holder that `new` would refuse, and the generations of their resources."""
    machine = (await call.read()).machine
    now_ms = call.node.access.wall_ms()

    def renewing(grants: Grants, namespace: str, holder: str) -> dict[str, Grant]:
        """By proof. An admin that may use every name does not stand in for the holder's own grant."""
        found = {
            proof: grant
            for proof, (grant, expires_ms) in grants.by_proof.items()
            if grant.enters(namespace)
            and grant.can(LEASE)
            and grant.owns(namespace, holder)
            and not 0 < expires_ms <= now_ms
        }
        return (grants is old and {proof: each for proof, each in found.items() if not each.can(OPERATE)}) or found

    @cache
    def loser(namespace: str, holder: str) -> str | None:
        before = renewing(old, namespace, holder)
        after = renewing(new, namespace, holder)
        if not before:
            return None if after else ""
        return None if before.keys() & after.keys() else min(grant.name for grant in before.values())

    leases: dict[str, Counter[str]] = defaultdict(Counter)
    resources: dict[str, set[int]] = defaultdict(set)
    size = min(LEASES_PER_SLICE, 1 + COMPARISONS_PER_SLICE // (len(old.by_proof) + len(new.by_proof)))
    for namespace in machine.namespaces():
        after: int | None = None
        while after != 0:
            await call.node.budget.wait()
            page = machine.leases(LeaseFilter(namespace.name), after or 0, size, machine.clock_ms)
            after = page.next_after
            for lease in page.items:
                if lease.kind is not LeaseKind.TICKET and (name := loser(lease.namespace, lease.holder)) is not None:
                    leases[name][lease.holder] += 1
                    resource = machine.resource(lease.namespace, lease.resource)
                    if isinstance(resource, Resource) and machine.will_be_cleaned(resource):
                        resources[name].add(resource.generation)
    return leases, resources
