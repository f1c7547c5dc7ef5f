"""Grants for tests, callers that use them, and the check of every role against every method."""

import grpc
from google.protobuf.message_factory import GetMessageClass

from garbagetruck.cluster.access.grants import token_proof
from tests.unit.api.stand import Told
from tests.unit.api.valid_requests import GOOD, methods

METHODS = {method.name: method for method in methods()}
DENIED = grpc.StatusCode.PERMISSION_DENIED.value[0]


def token(name):
    return f"gtk_{name:x<43}"


def grant(name, role, namespaces=("*",), **more):
    keys = {"role": role, "proofs": [token_proof(token(name))], "namespaces": list(namespaces), **more}
    return f"[{name}]\n" + "".join(f"{key} = {value!r}\n" for key, value in keys.items())


def file(path):
    return {"handler": "file", "parameters": {"path": path}}


class Caller:
    """Calls methods by name, with the token of the grant `name`, or without one."""

    def __init__(self, channel, name=""):
        self._channel, self._name = channel, name

    def start(self, name, /, **fields):
        method = METHODS[name]
        asked, answer = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
        kind = "_".join("stream" if each else "unary" for each in (method.client_streaming, method.server_streaming))
        path = f"/{method.containing_service.full_name}/{name}"
        metadata = [("authorization", f"Bearer {token(self._name)}")] if self._name else []
        request = (iter([asked(**fields)]) if fields else None) if method.client_streaming else asked(**fields)
        return getattr(self._channel, kind)(path, asked.SerializeToString, answer.FromString)(
            request, metadata=metadata
        )

    async def __call__(self, name, /, **fields):
        """The answer, or the first one of a stream."""
        call = self.start(name, **fields)
        try:
            return await (call.read() if METHODS[name].server_streaming else call)
        finally:
            call.cancel()

    async def reason(self, name, /, **fields):
        """Why the call fails, or "OK". A stream of renewals is denied in its items."""
        try:
            answer = await self(name, **fields)
        except grpc.aio.AioRpcError as error:
            return Told(error).reason
        denied = (
            name.startswith("Keep") and name != "Keep" and any(each.status.code == DENIED for each in answer.errors)
        )
        return "PERMISSION_DENIED" if denied else "OK"

    async def acquire(self, resource, **more):
        fields = {"holder": self._name, "ttl_ms": 0 if "session_id" in more else 60_000} | more
        return (await self("Acquire", resource=resource, **fields)).lease


RENEWALS = "Renew BatchRenew KeepAlive RenewSession KeepSessionAlive AttachSession"
ANYWHERE = "GetStatus ListMembers List WhoAmI ListHandlers"
ALLOWED = {
    "monitor viewer client worker operator admin stranger": ANYWHERE,
    "monitor viewer client worker operator admin": "Get",
    "worker admin stranger": "Poll Begin Answer",
    "viewer client operator admin": "GetLease ListLeases ListHolders GetSession ListSessions GetResource ListResources "
    "Explain ListCleanups ListHistory GetCleanup Preview Watch ListEvents",
    "viewer client operator admin stranger": "InspectTargets",
    "client admin": f"Acquire BatchAcquire CheckAcquires OpenSession FindFolder FindOwner Keep HandOver EndTicket "
    f"NoteCopy {RENEWALS}",
    "client operator admin": "Release BatchRelease CloseSession CloseSilentSession Hold Unhold",
    "operator admin": "Forget Retry Discard Settle BatchSettle Pause Resume CloseBreaker TransferLeadership "
    "CreateSnapshot ListSnapshots VerifySnapshot SaveSnapshot CheckGrants Erase GetErasure CancelErasure ListPrefix",
    "admin": "AcceptStores Approve BoundStories SetFleetBrake AddMember RemoveMember SetLimits Set Delete",
}
ROLES = ("monitor", "viewer", "client", "worker", "operator", "admin")
BY_ROLE = "".join(grant(role, role, holders=["h"], cleanups=["*"]) for role in ROLES)
BY_ROLE += grant("stranger", "admin", ["elsewhere"], holders=["*"], cleanups=["*"])
HARMLESS = {"AddMember": {}, "RemoveMember": {}, "TransferLeadership": {"member_id": "nobody"}}


async def check_every_method(channel):
    """The node enforces `BY_ROLE`. A new method fails here until `ALLOWED` has it."""
    allowed = {name: roles.split() for roles, names in ALLOWED.items() for name in names.split()}
    for name, method in METHODS.items():
        fields = HARMLESS.get(name, GOOD.get(f"{method.containing_service.name}.{name}", {}))
        for role in (*ROLES, "stranger", ""):
            reason = await Caller(channel, role).reason(name, **fields)
            if role in allowed[name]:
                assert reason not in ("PERMISSION_DENIED", "UNAUTHENTICATED", "INTERNAL"), (name, role)
            else:
                assert reason == ("PERMISSION_DENIED" if role or name in RENEWALS.split() else "UNAUTHENTICATED"), (
                    name,
                    role,
                )
