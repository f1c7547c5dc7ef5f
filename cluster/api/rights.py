"""What the caller of one call may do and see. The table in `server.py` gives each method its `Right`.

Invariants:
- What a request names is judged before anything is looked up, so a refusal does not reveal what exists.
- `observe` runs the same checks as `enforce`. It counts refusals, raises none, and hides nothing.
"""

from enum import Enum, auto
from functools import cache
from typing import Any, NamedTuple

from garbagetruck.cluster.access.grants import ADMIN, ALL, LEASE, ROLES, Grant, Mode
from garbagetruck.cluster.access.guard import Access, Caller, Credentials
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, TICKET_HOLDER, Event

EVERYTHING = Grant("", "admin", (ALL,), holders=(ALL,), cleanups=(ALL,))
_ADMIN_LINES = '; "The admin\'s grant" in `garbagetruck docs undo` has the lines to add to grants.toml'


def is_reserved(holder: str) -> bool:
    """Whether no caller may use this name. It says nothing about a lease."""
    return holder == TICKET_HOLDER


class Scope(Enum):
    """What a grant must cover."""

    ANYWHERE = auto()
    PART = auto()
    """Some of the namespace, and the resource if the request names one. The method judges or filters each item."""
    NAMESPACE = auto()
    """All of the namespace, or of the cluster with `all_namespaces`."""
    CLUSTER = auto()


class Right(NamedTuple):
    """What a method needs."""

    verbs: tuple[str, ...]
    """One of these. Empty: any grant will do."""
    scope: Scope
    rated: bool = True
    """Whether the call counts towards the grant's rate."""
    renews: bool = False
    sustains: bool = False
    """A holder may call it to stay alive without a renewal, or before one: see `access.authorize`."""
    waits: bool = False
    """A long poll. Like a stream, it counts among the streams, and ends at a drain."""
    reads: bool = False
    """It changes nothing, so it is not logged as an operator's call."""
    routine: bool = False
    """Holders call it all the time. It is logged only when it is on somebody's behalf, or for a whole holder."""


class Rights:
    """One call's check. Its `need` methods raise `CallError` where access is enforced."""

    __slots__ = (
        "_access",
        "_counted",
        "_credentials",
        "_method",
        "_namespace",
        "caller",
        "checked",
        "enforced",
        "for_others",
        "grant",
        "right",
        "sight",
    )

    def __init__(self, access: Access, credentials: Credentials, method: str, right: Right) -> None:
        self._access = access
        self._credentials = credentials
        self._method = method
        self.right = right
        self.enforced = access.mode is Mode.ENFORCE
        self.checked = self.enforced or access.mode is Mode.OBSERVE
        self.for_others = False
        """Whether the request names a lease or session of another holder."""
        self._namespace = DEFAULT_NAMESPACE
        self.identify()

    def identify(self, *, is_use: bool = True) -> None:
        """Look the caller up in the grants of this moment. A stream does so for each message."""
        self.caller: Caller = self._access.identify(self._credentials, is_use=is_use)
        self.grant = self.caller.grant if self.checked else EVERYTHING
        self.sight = self.grant if self.enforced else EVERYTHING
        """The grant that filters answers."""
        self._counted = False

    def is_revoked(self, namespace: str) -> bool:
        """Whether the caller may no longer lease there, by the grants of this moment. Nothing is logged or counted."""
        if not self.enforced:
            return False
        self.identify()
        return not (self.grant.can(LEASE) and self.grant.enters(namespace))

    def protects(self, request: Any) -> bool:
        """Whether the request renews or keeps, so that refusing it could get something deleted."""
        return self.right.renews or getattr(request, "keep_resource", False)

    def lost_grants(self, namespace: str, holder: str) -> list[Grant]:
        """The grants by which the caller could lease here, if it no longer can. `holder` may be empty."""
        grant = self.grant
        still = grant.can(LEASE) and grant.enters(namespace) and (not holder or grant.owns(namespace, holder))
        if still and not self.caller.problem:
            return []
        known = self._access.known_grants(self._credentials)
        return [each for each in known if each.enters(namespace) and (not holder or each.owns(namespace, holder))]

    @property
    def was_known(self) -> bool:
        return bool(self._access.known_grants(self._credentials))

    def need_method(self, request: Any) -> None:
        """Judge a request by its method's row."""
        if not self.checked:
            return
        grant = self.grant
        right = self.right
        if right.scope is Scope.PART:
            self._namespace = request.namespace or DEFAULT_NAMESPACE
        if self.caller.problem and not (grant.name and self.protects(request)):
            self.refuse(self.caller.problem, "PERMISSION_DENIED" if right.renews else "UNAUTHENTICATED")
        if right.scope is Scope.ANYWHERE:
            if right.verbs and not grant.can(verb := _verb(right.verbs, grant.role)):
                self.deny(verb, ROLES[grant.role] or ("see the status",))
            return
        resource = getattr(request, "resource", "")
        verb = _verb(right.verbs, grant.role)
        if resource and (getattr(request, "ticket", "") or (hasattr(request, "place") and request.HasField("place"))):
            resource = ""  # the method judges it
        everywhere = right.scope is Scope.CLUSTER or (_may_span(request.__class__) and request.all_namespaces)
        namespace = "" if everywhere else request.namespace or DEFAULT_NAMESPACE
        if right.scope is not Scope.PART or (resource and namespace):
            self.need(verb, namespace, resource)
        elif (verb and not grant.can(verb)) or (namespace and not grant.enters(namespace)):
            self._lacks(verb, namespace, "anything")

    def need_rate(self) -> None:
        grant = self.grant
        if grant.name and self.right.rated and not self._access.take_request(grant):
            rate = grant.requests_per_second
            message = f'grant "{grant.name}" is over its requests_per_second of {rate}; slow down, or send batches'
            self.refuse(message, "RATE_LIMITED", retry_after_ms=max(100, 1_000 // rate))

    def need(self, verb: str, namespace: str, resource: str = "") -> None:
        """Without a resource, the verb is needed on the whole namespace."""
        if not (self.grant.can(verb) and self.grant.covers(namespace, resource)):
            self._lacks(verb, namespace, f'"{resource}"' if resource else "everything")

    def need_holder(self, holder: str) -> None:
        if is_reserved(holder):
            raise errors.invalid("holder", f"{holder!r} is reserved for tickets; choose another name")
        if holder and not self.owns(holder):
            longer = self.grant.yields_to(self._namespace, holder)
            whose = f', which belongs to grant "{longer}"' if longer else ""
            self.deny(f'use the holder name "{holder}"{whose}', self.grant.holders, for_undo=holder == "undo")

    def owns(self, holder: str) -> bool:
        """Whether the caller may use this name in the request's namespace."""
        return self.grant.can(LEASE) and self.grant.owns(self._namespace, holder) and not is_reserved(holder)

    def need_reason(self, reason: str, action: str) -> None:
        if self.checked and not reason.strip():
            self.refuse(f"reason: is empty; say why you {action}", "INVALID_ARGUMENT", field="reason")

    def _lacks(self, verb: str, namespace: str, what: str) -> None:
        grant = self.grant
        if verb and not grant.can(verb):
            allowed = ROLES[grant.role] or ("see the status",)
        else:
            allowed = grant.resources if grant.enters(namespace) else tuple(f"in {each}" for each in grant.namespaces)
        where = f'namespace "{namespace}"' if namespace else "the cluster"
        self.deny(f"{verb or 'see'} {what} in {where}", allowed)

    def deny(self, action: str, allowed: tuple[str, ...], *, for_undo: bool = False, **details: Any) -> None:
        """`for_undo`: an admin needs this to undo a mistake, and may not know which lines its grant lacks."""
        message = f'grant "{self.grant.name}" may not {action} (it may: {", ".join(allowed) or "none"})'
        self.refuse(message + (_ADMIN_LINES if for_undo and self.grant.can(ADMIN) else ""), **details)

    def refuse(self, message: str, reason: str = "PERMISSION_DENIED", **details: Any) -> None:
        """Count a refusal, once for each request, and raise it if access is enforced."""
        message = message[: errors.TEXT_BYTES_MAX]  # an item of a batch is judged before its length is checked
        if not self._counted:
            self._counted = True
            self._access.count_refusal(self.grant.name, self._method, message)
        if self.enforced:
            raise errors.of_reason(reason, message, **details)

    def sees(self, namespace: str, resource: str = "", holder: str = "") -> bool:
        """Whether an answer may show it: the grant covers it, or it is the caller's own lease or session."""
        sight = self.sight
        if sight is EVERYTHING or sight.covers(namespace, resource):
            return True
        return bool(holder) and sight.enters(namespace) and sight.can(LEASE) and sight.owns(namespace, holder)

    def sees_event(self, event: Event) -> bool:
        return self.sees(event.namespace, event.resource, event.holder if event.lease_id or event.session_id else "")


@cache
def _verb(verbs: tuple[str, ...], role: str) -> str:
    """The first of these verbs that the role has, or else the first."""
    return next((each for each in verbs if each in ROLES[role]), verbs[0] if verbs else "")


@cache
def _may_span(request: Any) -> bool:
    """Whether this class of request has `all_namespaces`. Asking a message for a field that it lacks is slow."""
    return "all_namespaces" in request.DESCRIPTOR.fields_by_name


UNCHECKED = Rights(Access(), Credentials(), "", Right((), Scope.ANYWHERE))
"""Shared by all calls of a node that does not look at its callers."""
