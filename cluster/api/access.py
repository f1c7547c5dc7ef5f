"""The access checks that depend on the cluster's state, and the methods of AccessService.

A lease or session belongs to every caller that may use its holder name. The holder of a lease or session never changes,
so the receiving node can check it before the operation enters the Raft log.

A "sign of life" is a `NoteRefusal` operation. It records that a holder's call was refused, which shows that the holder
is alive. The holder's resources then get a hold when its leases expire, instead of being deleted.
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
from garbagetruck.base.object_stores import OBJECT_STORES
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.access.grants import ALL, LEASE, OPERATE, ROLES, Grant, Grants, GrantsError, parse_grants
from garbagetruck.cluster.api import errors, tickets, worker
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import check_count
from garbagetruck.cluster.api.rights import Scope, is_reserved_holder_name
from garbagetruck.cluster.api.signs_of_life import Owns
from garbagetruck.cluster.errors import NoLeader, Overloaded
from garbagetruck.cluster.ids import ID_LENGTH
from garbagetruck.cluster.machine.leasing import build_lease_not_found_refusal
from garbagetruck.cluster.machine.reads import LeaseFilter
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE, CleanupSpec, Resource
from garbagetruck.cluster.machine.records.operations import NoteRefusal
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.records.validation import (
    HOLDER_BYTES_MAX,
    ITEMS_PER_OPERATION_MAX,
    PARAMETERS_MAX,
    RESOURCE_BYTES_MAX,
)
from garbagetruck.v1 import access_pb2, cleanup_spec_pb2, lease_pb2, session_pb2, temporary_pb2, worker_pb2

LEASES_PER_SLICE = 250
COMPARISONS_PER_SLICE = 5_000
"""The most comparisons of a holder with a credential that `CheckGrants` makes before it yields to the event loop.

Each new holder is compared with every credential in the grants file. So with a large file, fewer leases are checked at
a time.
"""
CHANGES_MAX = 1_000
NOT_RENEWED = Refused(
    Reason.PERMISSION_DENIED, "no grant may renew a ticket; to keep its resource longer, use `resource hold --for`"
)
PLACE_PARAMETERS = ("path", "root", "key", "prefix", *(each.bucket_word for each in OBJECT_STORES))
PLACE_FIELDS = frozenset(f"cleanup.parameters[{each}]" for each in PLACE_PARAMETERS)


async def authorize(call: Call, request: Any) -> None:
    """Check the caller's access to the method, and its rate limit. Raise `CallError` if the call is refused.

    Even a refused call can show that its holder is still running. So for some calls, the cluster records that the
    holder is alive before it refuses the call. The record prevents the deletion of the holder's resources. It is made
    for renewals, releases with `keep_resource`, and the other calls that a holder uses to stay alive.

    No record is made for the holder name that is reserved for tickets, because that name does not belong to a running
    program.
    """
    rights = call.rights
    try:
        rights.check_method_access(request)
        if rights.right.verbs == (LEASE,):
            rights.check_holder_name(getattr(request, "holder", ""))
    except CallError:
        if is_reserved_holder_name(getattr(request, "holder", "")):
            raise
        if rights.is_renewal_or_keep(request):
            named = {f"{field}s": _read_ids_from_request(request, field) for field in ("lease_id", "session_id")}
            await wait_for_sign_of_life_commit(
                call, queue_sign_of_life(call, holder=getattr(request, "holder", ""), **named)
            )
        elif rights.right.sustains:
            signs = (*_signs_of_life_for_named_items(call, request), *_signs_of_life_for_former_grants(call, request))
            for sign in [call.node.signs.add(each) for each in signs]:
                await wait_for_sign_of_life_commit(call, sign)
        elif isinstance(request, worker_pb2.PollRequest):
            await worker.report_refused_worker(call, request)
        raise
    if not is_exempt_from_limits(call, request):
        rights.check_rate_limit()


def is_exempt_from_limits(call: Call, request: Any) -> bool:
    """Return True if the request is exempt from rate and load limits, according to this node's state (I12).

    A request is exempt if it only regains expired leases or sessions, or uses a ticket that is still valid.
    """
    machine = call.node.machine
    namespace = getattr(request, "namespace", "") or DEFAULT_NAMESPACE

    def is_exempt_by_ticket(ticket: str, resource: str | None = None, session_id: str = "") -> bool:
        if not ticket:
            return False
        lease_id = tickets.ticket_to_lease_id(ticket)
        if resource == "" and (lease := machine.lease(lease_id, machine.clock_ms)):  # see `ticket_acquires`
            resource = lease.resource
        return machine.ticket_admits(namespace, lease_id, resource, session_id)

    if isinstance(request, session_pb2.OpenSessionRequest):
        return resumes_expired_session(call, request) or is_exempt_by_ticket(request.ticket)
    if isinstance(request, temporary_pb2.FindOwnerRequest):
        return is_exempt_by_ticket(request.ticket)
    if not isinstance(request, lease_pb2.AcquireRequest | lease_pb2.BatchAcquireRequest):
        return False

    def is_reacquire(item: Any) -> bool:
        return bool(item.generation) and machine.is_comeback_attempt(
            namespace, item.resource, item.generation, item.holder, item.session_id
        )

    items = request.items if isinstance(request, lease_pb2.BatchAcquireRequest) else [request]
    return all(is_reacquire(each) or is_exempt_by_ticket(each.ticket, each.resource, each.session_id) for each in items)


def resumes_expired_session(call: Call, request: session_pb2.OpenSessionRequest) -> bool:
    """Return True if the requested session replaces an expired session, according to this node's state."""
    may_resume = request.resumes or not request.HasField("resumes")
    return may_resume and call.node.machine.needs_session_for_comeback(
        request.namespace or DEFAULT_NAMESPACE, request.holder
    )


def _signs_of_life_for_named_items(call: Call, request: Any) -> Iterator[NoteRefusal]:
    """Yield `NoteRefusal` operations for the resources, the ticket or the leases that a refused request names.

    These operations record that the holder is still alive. Unlike `_signs_of_life_for_former_grants`, this function
    also applies to callers whose credentials were never valid.
    """
    if isinstance(request, lease_pb2.AcquireRequest):
        yield _build_sign_of_life_for_acquires(call, (request,))
    elif isinstance(request, lease_pb2.BatchAcquireRequest):
        yield _build_sign_of_life_for_acquires(call, request.items[:ITEMS_PER_OPERATION_MAX])
    elif isinstance(request, temporary_pb2.KeepRequest) and is_lost_keep(call, request):
        yield from signs_of_life_for_lost_keep(call, request)
    elif isinstance(request, temporary_pb2.FindOwnerRequest) and request.ticket:
        yield NoteRefusal(
            0, call.namespace, call.rights.caller.grant.name, (tickets.ticket_to_lease_id(request.ticket),)
        )
    elif isinstance(request, lease_pb2.ListLeasesRequest):
        blank = NoteRefusal(0, call.namespace, call.rights.caller.grant.name)
        if not (call.rights.caller.problem or call.rights.had_lease_grant):
            return  # An authenticated caller that was never allowed to lease is not a holder.
        if request.session_id:
            yield replace(blank, session_ids=(request.session_id,))
        elif request.resource:
            yield _build_sign_of_life_for_acquires(call, (request,))
        elif request.holder:
            yield replace(blank, holder=request.holder)


def _signs_of_life_for_former_grants(call: Call, request: Any) -> Iterator[NoteRefusal]:
    """Yield `NoteRefusal` operations for a refused caller whose credentials used to be allowed to lease.

    These operations record that the holders named in the request are still alive. If the request names no holder, they
    apply to all holders of the caller's former grant.
    """
    if not call.rights.had_lease_grant:
        return
    items = request.items[:ITEMS_PER_OPERATION_MAX] if isinstance(request, lease_pb2.BatchAcquireRequest) else [request]
    holders = dict.fromkeys(getattr(each, "holder", "") for each in items)
    everywhere = call.rights.right.scope is Scope.ANYWHERE or getattr(request, "all_namespaces", False)
    namespaces = [each.name for each in call.node.machine.namespaces()] if everywhere else [call.namespace]
    for namespace in namespaces:
        for holder in holders:
            for grant in call.rights.former_grants(namespace, holder):
                if holder:
                    yield NoteRefusal(0, namespace, grant.name, holder=holder, proven=True)
                    continue
                for name in grant.holders:
                    if not name.endswith(ALL):
                        yield NoteRefusal(0, namespace, grant.name, holder=name, proven=False)
                prefixes = tuple(each[:-1] for each in grant.holders if each.endswith(ALL))
                if prefixes:
                    yield NoteRefusal(0, namespace, grant.name, prefixes=prefixes)


def _build_sign_of_life_for_acquires(call: Call, items: Sequence[Any]) -> NoteRefusal:
    """Build the `NoteRefusal` operation which records that a holder is alive although its acquires were refused.

    Overlong names are truncated, so that the operation takes little memory while it is queued.
    """
    named = tuple((each.resource[: RESOURCE_BYTES_MAX + 1], each.holder[: HOLDER_BYTES_MAX + 1]) for each in items)
    lost = _names_to_hold_after_restore(call, (each.resource for each in items if getattr(each, "lost_generation", 0)))
    return NoteRefusal(0, call.namespace, call.rights.caller.grant.name, resources=named, lost=lost)


def is_lost_keep(call: Call, request: temporary_pb2.KeepRequest) -> bool:
    """Return True if the request repeats a keep that was lost when the cluster was restored from a backup."""
    key = (call.namespace, request.resource)
    token = request.earlier_token
    return token > 0 and call.node.machine.was_keep_lost_in_restore(token, request.earlier_lease_id, key)


def signs_of_life_for_lost_keep(call: Call, request: temporary_pb2.KeepRequest) -> Iterator[NoteRefusal]:
    """Yield the operation that puts a hold on a resource after a request to keep it again was refused.

    Clients repeat their keeps after the cluster is restored from a backup. Nothing is yielded unless there was a recent
    restore, and the caller has or had a grant for the namespace.
    """
    if lost := _names_to_hold_after_restore(call, (request.resource,)):
        yield NoteRefusal(0, call.namespace, call.rights.caller.grant.name, keep=True, lost=lost)


def _names_to_hold_after_restore(call: Call, names: Iterable[str]) -> tuple[str, ...]:
    """Return the resource names that should get a hold, because a recent restore may have lost their lease or keep.

    The cluster cannot verify that the caller really had such a lease or keep. So the result is empty unless the caller
    has, or once had, a grant for the namespace.
    """
    rights = call.rights
    is_known = rights.grant.covers_namespace(call.namespace) or rights.former_grants(call.namespace, "")
    if not (is_known and call.node.machine.was_restored_recently):
        return ()
    return tuple(each for each in names if 0 < len(each) <= RESOURCE_BYTES_MAX)


async def record_sign_of_life_for_denied_acquires(call: Call, items: Sequence[Any], *, has_allowed_items: bool) -> None:
    """Record that the holder is alive, although the caller's grant does not allow these acquires.

    If the request also has allowed items, do not wait until the record is committed. Waiting could delay those items,
    or make them fail.
    """
    if not has_allowed_items:
        await wait_for_sign_of_life_commit(call, call.node.signs.add(_build_sign_of_life_for_acquires(call, items)))
    else:
        with suppress(Overloaded):
            call.node.signs.add(_build_sign_of_life_for_acquires(call, items))


def _read_ids_from_request(request: Any, field: str) -> tuple[str, ...]:
    """Return the ids in a request's singular field, such as `lease_id`, or else in its plural field, `lease_ids`."""
    one = getattr(request, field, "")
    return (one,) if one else tuple(getattr(request, f"{field}s", ())[:ITEMS_PER_OPERATION_MAX])


def queue_sign_of_life(call: Call, owns: Owns | None = None, /, **named: Any) -> asyncio.Event:
    """Queue a record that a holder is alive although its renewal or keep was refused.

    Return an event that is set once the record is committed. The record is a `NoteRefusal` operation, and `named`
    supplies its fields that identify the leases, the sessions or the holder. Renewals of tickets are not recorded.
    """
    grant = call.rights.caller.grant.name
    keep = not call.rights.right.renews
    if not keep and "lease_ids" in named:
        named["lease_ids"] = tuple(each for each in named["lease_ids"] if not _is_ticket(call, each))
    return call.node.signs.add(NoteRefusal(0, call.namespace, grant, keep=keep, **named), owns)


def _is_ticket(call: Call, lease_id: str) -> bool:
    lease = call.node.machine.lease(lease_id, 0)
    return lease is not None and lease.kind is LeaseKind.TICKET


async def wait_for_sign_of_life_commit(call: Call, sign: asyncio.Event) -> None:
    """Wait until a queued `NoteRefusal`, which records that a refused holder is alive, has been committed.

    If the call's deadline passes first, raise `NoLeader`, so that the caller tries another node.
    """
    try:
        async with asyncio.timeout_at(call.deadline):
            await sign.wait()
    except TimeoutError:
        raise NoLeader("the call was refused, and no leader recorded the refusal in time; try another node") from None


def resolve_cleanup(call: Call, spec: cleanup_spec_pb2.CleanupSpec) -> CleanupSpec:
    """Validate a cleanup through its handler, and return it with its canonical target.

    Raise `CallError` if it is invalid. The error's message omits any details of handlers that the caller may not see.
    """
    handler = spec.handler
    parameters = spec.parameters
    check_count("cleanup.parameters", parameters, PARAMETERS_MAX)
    try:
        return call.node.cleanups.resolve_cleanup(handler, {key: parameters[key] for key in parameters})
    except CallError as error:
        grant = call.rights.effective_grant
        unknown = error.answer.reason == "UNKNOWN_HANDLER"
        is_own = handler in grant.handlers and not unknown
        is_other_handler = grant.handlers and not is_own
        may_reveal_places = ALL not in grant.cleanups and (not is_own or error.field in PLACE_FIELDS)
        if is_other_handler or may_reveal_places:
            # The message may list other handlers, or the roots, buckets and prefixes of other tenants.
            problem = "is not registered" if unknown else "does not accept this cleanup"
            error.message = f"{error.field or 'cleanup'}: the handler {handler!r} {problem}; ask the operator"
        raise


async def find_positions_of_other_holders(call: Call, ids: Sequence[str]) -> list[int]:
    """Return the positions in `ids` of the leases or sessions whose holder name the caller may not use.

    Unknown ids are not included, because they are refused later. The result is empty if access control is off.
    """
    if not call.rights.checked:
        return []
    holders = call.node.machine.holders_by_id(call.namespace, ids)
    names = set(holders)
    if None in names:  # A new lease or session may not have been replicated to this node yet.
        holders = (await call.read()).machine.holders_by_id(call.namespace, ids)
        names = set(holders)
    others = {name for name in names if name is not None and not call.rights.owns(name)}
    call.rights.for_others = bool(others)
    return [position for position, name in enumerate(holders) if name in others] if others else []


async def refuse_renewals_of_other_holders(call: Call, field: str, ids: tuple[str, ...]) -> dict[int, Refused]:
    """Return a refusal, by position, for each lease or session id that the caller may not renew.

    Also record in the cluster that the holders of these ids are still alive.
    """
    try:
        positions = await find_positions_of_other_holders(call, ids)
    except asyncio.CancelledError:  # The caller disconnected before the access check was finished.
        if call.rights.enforced:
            with suppress(Overloaded):
                queue_sign_of_life(call, call.rights.owns, **{field: ids})
        raise
    denied = _build_permission_refusals(call, "renew", positions)
    await record_sign_of_life_for_denied_ids(call, field, ids, denied)
    return {at: NOT_RENEWED if _is_ticket(call, ids[at]) else refusal for at, refusal in denied.items()}


def refuse_releases_of_other_holders(call: Call, ids: tuple[str, ...], positions: list[int]) -> dict[int, Refused]:
    """Return a refusal, by position, for each lease that belongs to another holder and that the caller may not release.

    Releasing such a lease requires an operator's permissions. `positions` are the positions of these leases in `ids`.
    """
    grant = call.rights.grant
    machine = call.node.machine
    operates = grant.can(OPERATE) and not call.rights.caller.problem

    def has_operator_access_to_lease(lease_id: str) -> bool:
        lease = machine.lease(lease_id, machine.clock_ms)
        return operates and grant.covers(call.namespace, lease.resource if lease is not None else "")

    return _build_permission_refusals(
        call, "release", [position for position in positions if not has_operator_access_to_lease(ids[position])]
    )


def refuse_unknown_leases(call: Call, ids: tuple[str, ...]) -> dict[int, Refused]:
    """Return a "not found" refusal, by position, for each lease id that this node does not know.

    This node cannot check who holds an unknown lease, so a release with that id must not reach the state machine. Lease
    ids can be computed in advance, and another holder could acquire the lease just before the release is applied.

    Call `find_positions_of_other_holders` first, because it makes this node catch up with the leader. If access control
    is not enforced, the result is empty.
    """
    if not call.rights.enforced:
        return {}
    holders = call.node.machine.holders_by_id(call.namespace, ids)
    unknown = (at for at, holder in enumerate(holders) if holder is None and len(ids[at]) == ID_LENGTH)
    return {at: build_lease_not_found_refusal(ids[at], call.namespace) for at in unknown}


def _build_permission_refusals(call: Call, action: str, positions: list[int]) -> dict[int, Refused]:
    """Return a PERMISSION_DENIED refusal for each of these positions in the request.

    If access control is not enforced, refuse nothing, and only count that the call would have been refused.
    """
    try:
        if positions:
            call.rights.deny(f"{action} for this holder", call.rights.grant.holders)
    except CallError as error:
        return dict.fromkeys(positions, Refused(Reason.PERMISSION_DENIED, error.message))
    return {}


async def record_sign_of_life_for_denied_ids(
    call: Call, field: str, ids: tuple[str, ...], denied: dict[int, Refused]
) -> None:
    """Record that the holders of the denied lease or session ids are still alive.

    If the request also has allowed ids, do not wait until the record is committed. Waiting could delay those ids, or
    make them fail.
    """
    if len(denied) == len(ids):
        await wait_for_sign_of_life_commit(call, queue_sign_of_life(call, **{field: ids}))
    elif denied:
        with suppress(Overloaded):
            queue_sign_of_life(call, **{field: tuple(ids[position] for position in denied)})


# -- AccessService -----------------------------------------------------------------------------------------------------


async def who_am_i(call: Call, _request: access_pb2.WhoAmIRequest) -> access_pb2.WhoAmIResponse:
    grant = call.rights.grant
    response = access_pb2.WhoAmIResponse(mode=call.node.access.mode, expires_wall_ms=call.rights.caller.expires_ms)
    if grant.name:
        lists = {key: getattr(grant, key) for key in ("namespaces", "resources", "cleanups", "holders")}
        response.grant.CopyFrom(access_pb2.Grant(name=grant.name, role=grant.role, verbs=ROLES[grant.role], **lists))
    return response


async def check_grants(call: Call, request: access_pb2.CheckGrantsRequest) -> access_pb2.CheckGrantsResponse:
    """Report what would change, and which leases could no longer be renewed, if a new grants file were installed."""
    try:
        old = call.node.access.grants
        new = await asyncio.to_thread(parse_grants, request.content)
    except GrantsError as error:
        raise errors.invalid("content", str(error)) from None
    warnings = await asyncio.to_thread(call.node.access.find_ineffective_cleanup_entries, new)
    leases, resources = await _find_unrenewable_leases(call, old, new)
    changes = dict(_describe_changes(old, new))
    for name, by_holder in leases.items():
        change = changes.get(name) or f"no grant allows holder names such as {min(by_holder)!r}"
        changes[name] = (
            f"{change}: "
            f"{counted(by_holder.total(), 'lease')} of {counted(len(by_holder), 'holder')} cannot be renewed; "
            f"{counted(len(resources[name]), 'resource')} would be held"
        )
    return access_pb2.CheckGrantsResponse(
        changes=[changes[name] for name in sorted(changes, key=lambda name: name not in leases)][:CHANGES_MAX],
        leases_refused=sum(each.total() for each in leases.values()),
        resources_held=len(set().union(*resources.values())),
        warnings=[each[: errors.TEXT_BYTES_MAX] for each in warnings],
    )


def _credentials_by_grant(grants: Grants) -> defaultdict[str, dict[str, int]]:
    """Return, by grant name, the credentials (token hashes and certificate names) and their expiry times."""
    found: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for proof, (grant, expires_ms) in grants.by_proof.items():
        found[grant.name][proof] = expires_ms
    return found


def _describe_changes(old: Grants, new: Grants) -> Iterator[tuple[str, str]]:
    """Yield (grant name, description) for each grant that is added, removed or changed in `new`."""
    old_proofs = _credentials_by_grant(old)
    new_proofs = _credentials_by_grant(new)
    for name in sorted({*old.by_name, *new.by_name}):
        before = old.by_name.get(name)
        after = new.by_name.get(name)
        if before is None or after is None:
            change = "is new" if before is None else "goes"
            yield name, f"{name} {change}"
            continue
        keys = [each.name for each in fields(Grant) if each.compare]
        keys = [each for each in keys if _normalize_grant_field(before, each) != _normalize_grant_field(after, each)]
        keys = list(dict.fromkeys("holders" if each == "longer" else each for each in keys))
        if old_proofs[name] != new_proofs[name]:
            keys.append("proofs")
        lost = len(old_proofs[name].keys() - new_proofs[name].keys())
        if keys:
            losing = f", and loses {counted(lost, 'proof')}" if lost else ""
            yield name, f"{name} changes its {', '.join(keys)}{losing}"


def _normalize_grant_field(grant: Grant, key: str) -> object:
    """Return a field of the grant, reduced to the parts that matter when two versions of the grant are compared."""
    if key == "longer":
        return {(each.name, each.namespaces, each.holders) for each in grant.longer}
    return getattr(grant, key)


async def _find_unrenewable_leases(
    call: Call, old: Grants, new: Grants
) -> tuple[dict[str, Counter[str]], dict[str, set[int]]]:
    """Find the leases that could not be renewed under the `new` grants.

    Return two mappings, whose keys are the names of the grants that allow those leases now. The first gives the number
    of such leases for each holder. The second gives the generations of the leased resources that have a cleanup to run.
    """
    machine = (await call.read()).machine
    now_ms = call.node.access.wall_ms()

    def grants_allowing_renewal(grants: Grants, namespace: str, holder: str) -> dict[str, Grant]:
        """Return the grants that may renew this holder's leases, keyed by each of their unexpired credentials.

        If `grants` are the grants from before the change, and an ordinary grant among them allows the holder, then
        operators' grants are left out.
        """
        found = {
            proof: grant
            for proof, (grant, expires_ms) in grants.by_proof.items()
            if grant.covers_namespace(namespace)
            and grant.can(LEASE)
            and grant.owns(namespace, holder)
            and not 0 < expires_ms <= now_ms
        }
        if grants is not old:
            return found
        without_admins = {proof: each for proof, each in found.items() if not each.can(OPERATE)}
        return without_admins or found

    @cache
    def grant_name_if_renewal_denied(namespace: str, holder: str) -> str | None:
        """Return the name of the holder's current grant if the holder could not renew under `new`, or else None.

        Return "" if neither the old nor the new grants let the holder renew.
        """
        before = grants_allowing_renewal(old, namespace, holder)
        after = grants_allowing_renewal(new, namespace, holder)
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
                if (
                    lease.kind is not LeaseKind.TICKET
                    and (name := grant_name_if_renewal_denied(lease.namespace, lease.holder)) is not None
                ):
                    leases[name][lease.holder] += 1
                    resource = machine.resource(lease.namespace, lease.resource)
                    if isinstance(resource, Resource) and machine.may_lose_target(resource):
                        resources[name].add(resource.generation)
    return leases, resources
