"""Checks what the caller of one call may do and see. The method table in `server.py` gives each method its `Right`.

Invariants:
- Access to the names in a request is checked before any lookup, so a refusal does not reveal what exists. If a request
  identifies its resource by a ticket or a file's location, the method itself checks access to the resource.
- `observe` mode runs the same checks as `enforce` mode. It counts refusals, but raises no error and hides nothing.
"""

from enum import Enum, auto
from functools import cache
from typing import Any, NamedTuple

from garbagetruck.base.targets import is_location
from garbagetruck.cluster.access.grants import ADMIN, ALL, LEASE, ROLES, Grant, Mode
from garbagetruck.cluster.access.guard import Access, Caller, Credentials
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE, TICKET_HOLDER, Event

EVERYTHING = Grant("", "admin", (ALL,), holders=(ALL,), cleanups=(ALL,))
"""The grant that allows everything. It is used in place of the caller's grant when access is not restricted."""
_ADMIN_LINES = '; "The admin\'s grant" in `garbagetruck docs undo` has the lines to add to grants.toml'


def is_reserved_holder_name(holder: str) -> bool:
    """Return True if this holder name is reserved, so that no caller may use it.

    Do not use this to find out whether a lease is a ticket: check the lease's kind.
    """
    return holder == TICKET_HOLDER


class Scope(Enum):
    """How much of the cluster a grant must cover to call a method."""

    ANYWHERE = auto()
    """The grant need not cover any particular namespace."""
    PART = auto()
    """The grant must cover part of the namespace, including the resource if the request names one.

    The method itself checks or filters each item.
    """
    NAMESPACE = auto()
    """The grant must cover the whole namespace, or the whole cluster if the request sets `all_namespaces`."""
    CLUSTER = auto()


class Right(NamedTuple):
    """The access that a method requires, and how its calls are limited and audited."""

    verbs: tuple[str, ...]
    """The kinds of action, such as "read", of which the grant must allow at least one.

    If empty, any grant is enough.
    """
    scope: Scope
    rated: bool = True
    """True if calls count toward the grant's rate limit."""
    renews: bool = False
    """True if the method renews leases or sessions."""
    sustains: bool = False
    """True for a method that holders call instead of a renewal, or before one.

    A call of such a method shows that its holder is alive, even if the call is refused. See `access.authorize`.
    """
    waits: bool = False
    """True if the method is a long poll.

    Such a call counts toward the limit on streams, and ends when the server begins to shut down.
    """
    reads: bool = False
    """True if the method changes nothing, so that its calls are not written to the audit log."""
    routine: bool = False
    """True if holders call the method routinely.

    A call is then audited only if it acts on behalf of another holder, or on all leases of a holder.
    """
    takes_locations: bool = False
    """True if the request's `resource` may also be a path or URL. The method then checks access to the resource."""


class Rights:
    """The access checks for one call.

    A failed check raises `CallError` only if access control is enforced, as it is in every mode for a user whom the
    node does not serve. The exception is the use of a reserved holder name, which is always refused.
    """

    __slots__ = (
        "_access",
        "_counted",
        "_credentials",
        "_method",
        "_namespace",
        "caller",
        "checked",
        "effective_grant",
        "enforced",
        "for_others",
        "grant",
        "right",
    )

    def __init__(self, access: Access, credentials: Credentials, method: str, right: Right) -> None:
        self._access = access
        self._credentials = credentials
        self._method = method
        self.right = right
        self.enforced = access.mode is Mode.ENFORCE or credentials.is_stranger
        self.checked = self.enforced or access.mode is Mode.OBSERVE
        self.for_others = False
        """True if the request names a lease or session of another holder."""
        self._namespace = DEFAULT_NAMESPACE
        self.identify()

    def identify(self, *, is_use: bool = True) -> None:
        """Authenticate the caller against the current grants. A stream repeats this for each message."""
        self.caller: Caller = self._access.identify(self._credentials, is_use=is_use)
        self.grant = self.caller.grant if self.checked else EVERYTHING
        self.effective_grant = self.grant if self.enforced else EVERYTHING
        """The grant that limits what responses show: the caller's grant if access is enforced, or else `EVERYTHING`."""
        self._counted = False

    def is_lease_access_revoked(self, namespace: str) -> bool:
        """Return True if the current grants no longer let the caller lease in the namespace.

        This only checks. It neither raises nor counts a refused call.
        """
        if not self.enforced:
            return False
        self.identify()
        return not (self.grant.can(LEASE) and self.grant.covers_namespace(namespace))

    def is_renewal_or_keep(self, request: Any) -> bool:
        """Return True if the request renews a lease or keeps a resource, so that refusing it could cause a deletion."""
        return self.right.renews or getattr(request, "keep_resource", False)

    def former_grants(self, namespace: str, holder: str) -> list[Grant]:
        """Return the caller's earlier grants that allowed it to use this holder name in the namespace.

        Return [] if the caller can still use the name, because its credentials are valid and its current grant allows
        the name. An empty `holder` matches any holder name.
        """
        grant = self.grant
        is_still_allowed = (
            grant.can(LEASE) and grant.covers_namespace(namespace) and (not holder or grant.owns(namespace, holder))
        )
        if is_still_allowed and not self.caller.problem:
            return []
        known = self._access.current_and_former_grants(self._credentials)
        return [
            each for each in known if each.covers_namespace(namespace) and (not holder or each.owns(namespace, holder))
        ]

    @property
    def had_lease_grant(self) -> bool:
        """True if the caller's credentials belong, or recently belonged, to a grant that may lease."""
        return bool(self._access.current_and_former_grants(self._credentials))

    def check_method_access(self, request: Any) -> None:
        """Refuse the request unless the caller is authenticated, and its grant allows this method.

        The grant needs one of the method's permissions (verbs), and must cover enough of the cluster (the `Scope`).
        A credential that expired recently is still accepted for renewals, and for releases with `keep_resource`.
        """
        if not self.checked:
            return
        grant = self.grant
        right = self.right
        if right.scope is Scope.PART:
            self._namespace = request.namespace or DEFAULT_NAMESPACE
        if self._credentials.is_stranger:
            self.refuse(self.caller.problem, served="own_user")
        if self.caller.problem and not (grant.name and self.is_renewal_or_keep(request)):
            self.refuse(self.caller.problem, "PERMISSION_DENIED" if right.renews else "UNAUTHENTICATED")
        if right.scope is Scope.ANYWHERE:
            if right.verbs and not grant.can(verb := _choose_verb_to_check(right.verbs, grant.role)):
                self.deny(verb, ROLES[grant.role] or ("see the status",))
            return
        resource = getattr(request, "resource", "")
        verb = _choose_verb_to_check(right.verbs, grant.role)
        if resource and (getattr(request, "ticket", "") or (hasattr(request, "place") and request.HasField("place"))):
            resource = ""  # Given a ticket or a file's location, the method itself checks access to the resource.
        if right.takes_locations and is_location(resource):
            resource = ""
        everywhere = right.scope is Scope.CLUSTER or (
            _has_all_namespaces_field(request.__class__) and request.all_namespaces
        )
        namespace = "" if everywhere else request.namespace or DEFAULT_NAMESPACE
        if right.scope is not Scope.PART or (resource and namespace):
            self.require_access(verb, namespace, resource)
        elif (verb and not grant.can(verb)) or (namespace and not grant.covers_namespace(namespace)):
            self._deny_missing_access(verb, namespace, "anything")

    def check_rate_limit(self) -> None:
        """Count the request against the grant's rate limit, and refuse it if the limit is exceeded."""
        grant = self.grant
        if grant.name and self.right.rated and not self._access.allow_request(grant):
            rate = grant.requests_per_second
            message = f'grant "{grant.name}" is over its requests_per_second of {rate}; slow down, or send batches'
            self.refuse(message, "RATE_LIMITED", retry_after_ms=max(100, 1_000 // rate))

    def require_access(self, verb: str, namespace: str, resource: str = "") -> None:
        """Refuse the call unless the grant has `verb` on the resource, or on the whole namespace if none is given."""
        if not (self.grant.can(verb) and self.grant.covers(namespace, resource)):
            self._deny_missing_access(verb, namespace, f'"{resource}"' if resource else "everything")

    def check_holder_name(self, holder: str) -> None:
        """Refuse the call if the holder name is reserved, or the caller's grant may not use it."""
        if is_reserved_holder_name(holder):
            raise errors.invalid("holder", f"{holder!r} is reserved for tickets; choose another name")
        if holder and not self.owns(holder):
            longer = self.grant.find_other_grant_for_holder(self._namespace, holder)
            whose = f', which belongs to grant "{longer}"' if longer else ""
            self.deny(f'use the holder name "{holder}"{whose}', self.grant.holders, for_undo=holder == "undo")

    def owns(self, holder: str) -> bool:
        """Return True if the caller may use this holder name in the request's namespace."""
        return (
            self.grant.can(LEASE) and self.grant.owns(self._namespace, holder) and not is_reserved_holder_name(holder)
        )

    def require_reason(self, reason: str, action: str) -> None:
        """Refuse the call if access control is on, and the operator gave no reason for `action`."""
        if self.checked and not reason.strip():
            self.refuse(f"reason: is empty; say why you {action}", "INVALID_ARGUMENT", field="reason")

    def _deny_missing_access(self, verb: str, namespace: str, what: str) -> None:
        """Deny the call because the grant does not cover the action, the namespace or the resource.

        The message lists what the grant does allow.
        """
        grant = self.grant
        if verb and not grant.can(verb):
            allowed = ROLES[grant.role] or ("see the status",)
        elif grant.covers_namespace(namespace):
            allowed = grant.resources
        else:
            allowed = tuple(f"in {each}" for each in grant.namespaces)
        where = f'namespace "{namespace}"' if namespace else "the cluster"
        self.deny(f"{verb or 'see'} {what} in {where}", allowed)

    def deny(self, action: str, allowed: tuple[str, ...], *, for_undo: bool = False, **details: Any) -> None:
        """Refuse `action` with a message that lists what the caller's grant allows instead.

        Set `for_undo` if an admin needs the action to undo a mistake. The message then points to the lines that the
        admin's grant lacks in the grants file.
        """
        message = f'grant "{self.grant.name}" may not {action} (it may: {", ".join(allowed) or "none"})'
        if for_undo and self.grant.can(ADMIN):
            message += _ADMIN_LINES
        self.refuse(message, **details)

    def refuse(self, message: str, reason: str = "PERMISSION_DENIED", **details: Any) -> None:
        """Count a refusal, at most once for each request, and raise `CallError` if access is enforced."""
        # The message may quote a very long name, because an item of a batch call is authorized before its length is
        # checked.
        message = message[: errors.TEXT_BYTES_MAX]
        if not self._counted:
            self._counted = True
            self._access.count_refusal(self.grant.name, self._method, message, is_enforced=self.enforced)
        if self.enforced:
            raise errors.from_reason(reason, message, **details)

    def may_see(self, namespace: str, resource: str = "", holder: str = "") -> bool:
        """Return True if a response may show the resource, or a lease or session of `holder`, to the caller.

        The caller's grant must cover the resource, or allow the caller to use that holder name.
        """
        grant = self.effective_grant
        if grant is EVERYTHING or grant.covers(namespace, resource):
            return True
        return bool(holder) and grant.covers_namespace(namespace) and grant.can(LEASE) and grant.owns(namespace, holder)

    def may_see_event(self, event: Event) -> bool:
        return self.may_see(event.namespace, event.resource, event.holder if event.lease_id or event.session_id else "")


@cache
def _choose_verb_to_check(verbs: tuple[str, ...], role: str) -> str:
    """Return the first permission in `verbs` that the role has.

    If the role has none of them, return the first of `verbs`, or "" if `verbs` is empty.
    """
    return next((each for each in verbs if each in ROLES[role]), verbs[0] if verbs else "")


@cache
def _has_all_namespaces_field(request: Any) -> bool:
    """Return True if this request class has an `all_namespaces` field.

    The result is cached by class, because `getattr` on a protobuf message is slow for a missing field.
    """
    return "all_namespaces" in request.DESCRIPTOR.fields_by_name


UNCHECKED = Rights(Access(), Credentials(), "", Right((), Scope.ANYWHERE))
"""The rights that all served calls share on a node that has neither access control nor TLS."""
