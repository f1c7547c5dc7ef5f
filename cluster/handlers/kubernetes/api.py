"""The Kubernetes API calls that the handler makes, and the interpretation of their responses.

Invariants:

- An object counts as missing only if the API server reports that for exactly its kind and name. Any other 404 is a
  failure.
- A deletion succeeds only if the object's UID and resource version are still the ones that were read. It therefore
  spares an object that has since been re-created or lost its label.
- With `verify_cluster`, no target is read or deleted before the server has been verified to belong to the configured
  cluster. Once the cluster's UID is known, it is compared again after each read, because a load balancer may switch to
  another cluster at any time (I16).
- Requests ask for metadata, so the content of a Secret is received only from a server that cannot send metadata alone.

This module does not deal with leases, claims, the label that permits a deletion, or how requests are authenticated.
"""

from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from typing import Literal

import msgspec

from garbagetruck.cluster.handlers.interface import WrongStore
from garbagetruck.cluster.handlers.kubernetes.answers import ApiError, ApiResponse
from garbagetruck.cluster.handlers.kubernetes.options import NAMESPACES, KubernetesOptions, Place
from garbagetruck.cluster.handlers.services import format_response_excerpt
lazy from garbagetruck.cluster.handlers.kubernetes.connection import ApiConnection

_JSON = "application/json"
_METADATA = f"{_JSON};as=PartialObjectMetadata;g=meta.k8s.io;v=v1, {_JSON}"
_SYSTEM = Place(NAMESPACES, "kube-system", "kube-system")


class BusyError(ApiError):
    """The Kubernetes API server is throttling requests (HTTP 429)."""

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
    """The object's age in seconds, by the API server's clock. None if the response had no valid `Date` header."""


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
    """A client for the API of one Kubernetes cluster. Every method raises `ApiError` if a request fails."""

    def __init__(self, connection: ApiConnection, options: KubernetesOptions) -> None:
        self.connection = connection
        self._required_uid = options.cluster if options.verify_cluster else ""
        self._uid = ""
        """The UID of the Kubernetes cluster, as `identify_cluster` last read it. Empty if it is unknown."""
        self._bases = {NAMESPACES: "/api/v1"}
        """A cache of the API base path for each kind of object, such as `/apis/batch/v1`."""

    async def verify_cluster(self) -> None:
        """Check that the server belongs to the configured cluster, unless this is disabled or already done."""
        if self._required_uid and not self._uid:
            await self.identify_cluster()

    async def identify_cluster(self) -> str:
        """Return the cluster's UID, which is the UID of its `kube-system` namespace.

        With `verify_cluster`, raise `ApiError` unless it is the configured UID. Without it, return "" if the account
        may not read the UID.
        """
        uid = await self._read_cluster_uid()
        expected = self._required_uid
        if expected and not uid:
            remedy = "allow `get` of that namespace, or set verify_cluster = false"
            raise ApiError(f"the account may not read the UID of kube-system, which identifies the cluster; {remedy}")
        if expected and uid != expected:
            remedy = "point the handler at that cluster, or correct `cluster`"
            raise ApiError(f"the server belongs to the cluster {uid}, not to {expected}; {remedy}")
        self._uid = uid
        return uid

    async def _read_cluster_uid(self) -> str:
        response = await self.connection.request("GET", await self._build_object_path(_SYSTEM), _METADATA)
        is_denied = response.status == HTTPStatus.FORBIDDEN and _try_decode(response, _Status) is not None
        return "" if is_denied else _decode_or_raise(response, _Object).metadata.uid

    async def get(self, place: Place) -> FoundObject | None:
        """Return an object's metadata and age, or None if the object does not exist.

        Raise `WrongStore` if the server no longer identifies itself as the same cluster.
        """
        await self.verify_cluster()
        expected = self._uid
        response = await self.connection.request("GET", await self._build_object_path(place), _METADATA)
        if expected and await self._read_cluster_uid() != expected:
            raise WrongStore(f"the API server no longer identifies itself as the Kubernetes cluster {expected}")
        if self._is_missing(place, response):
            return None
        metadata = _decode_or_raise(response, _Object).metadata
        age_s = None if response.date_s is None else response.date_s - metadata.creation_timestamp.timestamp()
        return FoundObject(metadata, age_s)

    async def delete(self, place: Place, seen: Metadata) -> bool:
        """Request the deletion of an object, on condition that it still matches the metadata `seen`.

        Return False if the object has changed or disappeared since it was read.
        """
        request = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": seen.uid, "resourceVersion": seen.resource_version},
            # By default, deleting a Job orphans its pods. With foreground deletion, the Job stays until they are gone.
            "propagationPolicy": "Background" if place.kind == NAMESPACES else "Foreground",
        }
        response = await self.connection.request("DELETE", await self._build_object_path(place), _METADATA, request)
        status = _try_decode(response, _Status)
        has_changed = status is not None and status.reason == "Conflict"
        if self._is_missing(place, response) or has_changed:
            return False
        if response.status in (HTTPStatus.OK, HTTPStatus.ACCEPTED) and (status or _try_decode(response, _Object)):
            return True
        error = _build_api_error(response)
        if (
            response.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY)
            and status
        ):
            # If RBAC allows the deletion, an admission policy must be protecting this particular object.
            error.of_target = await self.is_authorized("delete", place)
        raise error

    async def is_authorized(self, verb: str, place: Place) -> bool:
        """Ask the API server whether the account is authorized to perform `verb` on the object."""
        attributes = {"verb": verb, "group": place.group, "resource": place.plural, "namespace": place.namespace}
        body = {"spec": {"resourceAttributes": attributes | {"name": place.name}}}
        path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
        response = await self.connection.request("POST", path, _JSON, body)
        return _decode_or_raise(response, _Review).status.allowed

    async def discover_api_path(self, kind: str) -> str:
        """Return the base path of an API version that serves this kind of object.

        Any version will do, because all versions expose the same objects.
        """
        if kind in self._bases:
            return self._bases[kind]
        plural, _, group = kind.partition(".")
        for base in await self._list_version_paths(group):
            response = await self.connection.request("GET", base, _JSON)
            for each in _decode_or_raise(response, _Resources).resources:
                if each.name == plural and each.namespaced:
                    return self._bases.setdefault(kind, base)
        remedy = "install that kind, or write it in `kinds` as `kubectl api-resources --namespaced -o name` prints it"
        raise ApiError(f"the server has no namespaced kind {kind}; {remedy}")

    async def _list_version_paths(self, group: str) -> list[str]:
        if not group:
            return ["/api/v1"]
        response = await self.connection.request("GET", f"/apis/{group}", _JSON)
        versions = [] if response.status == HTTPStatus.NOT_FOUND else _decode_or_raise(response, _Group).versions
        return [f"/apis/{group}/{each.version}" for each in versions]

    async def _build_object_path(self, place: Place) -> str:
        namespace = f"{await self.discover_api_path(place.kind)}/namespaces/{place.namespace}"
        return namespace if place.kind == NAMESPACES else f"{namespace}/{place.plural}/{place.name}"

    def _is_missing(self, place: Place, response: ApiResponse) -> bool:
        """Return True if the response is the API server's "NotFound" for exactly this object.

        After any other 404, the cached API path of the object's kind is dropped.
        """
        if response.status != HTTPStatus.NOT_FOUND:
            return False
        status = _try_decode(response, _Status)
        if status and status.reason == "NotFound" and status.details == _Details(place.name, place.group, place.plural):
            return True
        if place.kind != NAMESPACES:
            self._bases.pop(place.kind, None)  # a Kubernetes upgrade may have removed the cached API version
        return False


def _try_decode[T](response: ApiResponse, into: type[T]) -> T | None:
    try:
        return msgspec.json.decode(response.body, type=into)
    except msgspec.DecodeError, UnicodeError:
        return None


def _decode_or_raise[T](response: ApiResponse, into: type[T]) -> T:
    """Decode the body of a successful response as `into`. Raise `ApiError` if the status or the body is unexpected."""
    if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
        raise _build_api_error(response)
    decoded = _try_decode(response, into)
    if decoded is None:
        raise _build_api_error(response)
    return decoded


def _build_api_error(response: ApiResponse) -> ApiError:
    """Convert an unexpected response into an `ApiError`.

    Only a 4xx `Status` from the API server itself proves that the request had no effect. A proxy that reports an error
    may still have forwarded the request.
    """
    status = _try_decode(response, _Status)
    detail = (
        format_response_excerpt(status.message, response.secrets)
        if status
        else ", but its response is not a Kubernetes Status object"
    )
    message = f"the server answered {response.status}{detail}"
    refused = status is not None and HTTPStatus.BAD_REQUEST <= response.status < HTTPStatus.INTERNAL_SERVER_ERROR
    if response.status == HTTPStatus.TOO_MANY_REQUESTS:
        return BusyError(
            f"the server answered {response.status}, and asks for a later retry", response.again_in_s, untouched=refused
        )
    return ApiError(message, untouched=refused)
