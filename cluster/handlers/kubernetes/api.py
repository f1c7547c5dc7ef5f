"""What the handler asks of the Kubernetes API, and what the answers mean.

Invariants:

- An object is missing only if the API server says so of exactly this kind and name. Any other 404 is a failure.
- A deletion carries the UID and the resource version that were read. So it spares an object that was re-created or
  has lost its label since.
- No object is read or deleted before the server has shown that it is the cluster that targets name. It shows that
  again after each reading, since a balancer may lead elsewhere at any time (I16).
- Only metadata are requested, so the content of a Secret never arrives here.

Must not know: leases, claims, labels, how requests are authenticated.
"""

from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Literal, TypeVar

import msgspec

from garbagetruck.cluster.handlers.interface import WrongStore
from garbagetruck.cluster.handlers.kubernetes.answers import ApiError, ApiResponse
from garbagetruck.cluster.handlers.kubernetes.options import NAMESPACES, KubernetesOptions, Place
from garbagetruck.cluster.handlers.services import shown

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.kubernetes.connection import ApiConnection

T = TypeVar("T")

_JSON = "application/json"
_METADATA = f"{_JSON};as=PartialObjectMetadata;g=meta.k8s.io;v=v1, {_JSON}"
_SYSTEM = Place(NAMESPACES, "kube-system", "kube-system")


class BusyError(ApiError):
    """The server asks for a delay."""

    def __init__(self, error: str, again_in_s: float | None, *, untouched: bool) -> None:
        super().__init__(error, untouched=untouched)
        self.again_in_s = again_in_s


class Metadata(msgspec.Struct, frozen=True, rename="camel"):
    uid: str
    resource_version: str
    creation_timestamp: datetime
    deletion_timestamp: datetime | None = None
    labels: dict[str, str] = {}
    finalizers: list[str] = []


@dataclass(frozen=True, slots=True)
class FoundObject:
    metadata: Metadata
    age_s: float | None
    """By the server's own clock, to a second; None if it did not tell the time."""


class _Object(msgspec.Struct):
    metadata: Metadata


class _Details(msgspec.Struct, frozen=True):
    name: str = ""
    group: str = ""
    kind: str = ""


class _Status(msgspec.Struct):
    kind: Literal["Status"]
    status: str = ""
    reason: str = ""
    message: str = ""
    details: _Details = _Details()


class _Version(msgspec.Struct):
    version: str


class _Group(msgspec.Struct):
    versions: list[_Version]


class _Resource(msgspec.Struct):
    name: str
    namespaced: bool


class _Resources(msgspec.Struct):
    resources: list[_Resource]


class _Decision(msgspec.Struct):
    allowed: bool


class _Review(msgspec.Struct):
    status: _Decision


class Api:
    """One cluster's API. Every method raises `ApiError`."""

    def __init__(self, connection: "ApiConnection", options: KubernetesOptions) -> None:
        self.connection = connection
        self._required_uid = options.cluster if options.verify_cluster else ""
        self._uid = ""
        """Of the cluster that was identified last; empty if there is none."""
        self._bases = {NAMESPACES: "/api/v1"}
        """By kind, the path of a version that serves it."""

    async def verify_cluster(self) -> None:
        if self._required_uid and not self._uid:
            await self.identify_cluster()

    async def identify_cluster(self) -> str:
        """The cluster's UID. Empty if the account may not read it, and need not."""
        uid = await self._read_uid()
        expected = self._required_uid
        if expected and not uid:
            remedy = "allow `get` of that namespace, or set verify_cluster = false"
            raise ApiError(f"the account may not read the UID of kube-system, which identifies the cluster; {remedy}")
        if expected and uid != expected:
            remedy = "point the handler at that cluster, or correct `cluster`"
            raise ApiError(f"the server belongs to the cluster {uid}, not to {expected}; {remedy}")
        self._uid = uid
        return uid

    async def _read_uid(self) -> str:
        answer = await self.connection.request("GET", await self._path(_SYSTEM), _METADATA)
        is_denied = answer.status == HTTPStatus.FORBIDDEN and _decode(answer, _Status) is not None
        return "" if is_denied else _expect(answer, _Object).metadata.uid

    async def get(self, place: Place) -> FoundObject | None:
        """Raises `WrongStore`, too."""
        await self.verify_cluster()
        expected = self._uid
        answer = await self.connection.request("GET", await self._path(place), _METADATA)
        if expected and await self._read_uid() != expected:
            raise WrongStore(f"the server no longer shows that it belongs to the cluster {expected}")
        if self._is_missing(place, answer):
            return None
        metadata = _expect(answer, _Object).metadata
        age_s = None if answer.date_s is None else answer.date_s - metadata.creation_timestamp.timestamp()
        return FoundObject(metadata, age_s)

    async def delete(self, place: Place, seen: Metadata) -> bool:
        """Request the deletion of what `get` has returned. False if it has changed or gone since."""
        request = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": seen.uid, "resourceVersion": seen.resource_version},
            # A Job would leave its pods behind by default. In the foreground it stays until they are gone.
            "propagationPolicy": "Background" if place.kind == NAMESPACES else "Foreground",
        }
        answer = await self.connection.request("DELETE", await self._path(place), _METADATA, request)
        status = _decode(answer, _Status)
        if self._is_missing(place, answer) or (status is not None and status.reason == "Conflict"):
            return False
        if answer.status in (HTTPStatus.OK, HTTPStatus.ACCEPTED) and (status or _decode(answer, _Object)):
            return True
        error = _failure(answer)
        if answer.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY) and status:
            error.of_target = await self.may("delete", place)  # then an admission policy protects this object
        raise error

    async def may(self, verb: str, place: Place) -> bool:
        """Whether the account has this right."""
        asked = {"verb": verb, "group": place.group, "resource": place.plural, "namespace": place.namespace}
        body = {"spec": {"resourceAttributes": asked | {"name": place.name}}}
        path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
        return _expect(await self.connection.request("POST", path, _JSON, body), _Review).status.allowed

    async def discover(self, kind: str) -> str:
        """Find the path of a version that serves this kind. All versions show the same objects."""
        if kind in self._bases:
            return self._bases[kind]
        plural, _, group = kind.partition(".")
        for base in await self._versions(group):
            for each in _expect(await self.connection.request("GET", base, _JSON), _Resources).resources:
                if each.name == plural and each.namespaced:
                    return self._bases.setdefault(kind, base)
        remedy = "install it, or write it in `kinds` as `kubectl api-resources --namespaced -o name` does"
        raise ApiError(f"the server has no kind {kind} in namespaces; {remedy}")

    async def _versions(self, group: str) -> list[str]:
        if not group:
            return ["/api/v1"]
        answer = await self.connection.request("GET", f"/apis/{group}", _JSON)
        versions = [] if answer.status == HTTPStatus.NOT_FOUND else _expect(answer, _Group).versions
        return [f"/apis/{group}/{each.version}" for each in versions]

    async def _path(self, place: Place) -> str:
        namespace = f"{await self.discover(place.kind)}/namespaces/{place.namespace}"
        return namespace if place.kind == NAMESPACES else f"{namespace}/{place.plural}/{place.name}"

    def _is_missing(self, place: Place, answer: ApiResponse) -> bool:
        if answer.status != HTTPStatus.NOT_FOUND:
            return False
        status = _decode(answer, _Status)
        if status and status.reason == "NotFound" and status.details == _Details(place.name, place.group, place.plural):
            return True
        if place.kind != NAMESPACES:
            self._bases.pop(place.kind, None)  # an upgrade may have removed this version
        return False


def _decode(answer: ApiResponse, into: type[T]) -> T | None:
    try:
        return msgspec.json.decode(answer.body, type=into)
    except (msgspec.DecodeError, UnicodeError):
        return None


def _expect(answer: ApiResponse, into: type[T]) -> T:
    if answer.status not in (HTTPStatus.OK, HTTPStatus.CREATED) or (read := _decode(answer, into)) is None:
        raise _failure(answer)
    return read


def _failure(answer: ApiResponse) -> ApiError:
    """Only the API server's own refusal proves that nothing has happened. A proxy may have passed the request on."""
    status = _decode(answer, _Status)
    detail = shown(status.message, answer.secrets) if status else ", without a status of the Kubernetes API"
    message = f"the server answered {answer.status}{detail}"
    refused = status is not None and HTTPStatus.BAD_REQUEST <= answer.status < HTTPStatus.INTERNAL_SERVER_ERROR
    if answer.status == HTTPStatus.TOO_MANY_REQUESTS:
        return BusyError(
            f"the server answered {answer.status}, and asks for a delay", answer.again_in_s, untouched=refused
        )
    return ApiError(message, untouched=refused)
