"""Matches a client's `Place` with the handlers' roots, and lists the folders that a caller may use.

Invariants:
- A local path belongs to a root of the nodes only by that root's id, as the cluster has recorded it (I16).
- A caller is told only of folders in which its grant may have things deleted.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from urllib.parse import unquote

from garbagetruck.base.roots import ANY_BUCKET, BUCKET_SCHEME, TemporaryRoot
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.machine.model import CleanupSpec, worker_prefix
from garbagetruck.v1 import cleanup_spec_pb2, temporary_pb2

ANY_NAME = "x"
"""Stands for the name of a thing that is still to be made."""


@dataclass(frozen=True, slots=True)
class Match:
    """A path in a root of one handler."""

    handler: str
    root: TemporaryRoot
    path: str

    @property
    def location(self) -> str:
        """As a program writes it."""
        return f"{self.root.location}/{self.path}" if self.path else self.root.location

    @property
    def is_in_bucket(self) -> bool:
        return self.root.location.startswith(BUCKET_SCHEME)

    def place(self) -> temporary_pb2.Place:
        root, host = self.root, self.root.parameters.get("host", "")
        return temporary_pb2.Place(root=root.location, path=self.path, root_id=root.id, host=host, handler=self.handler)

    def child(self, name: str) -> "Match":
        return replace(self, path=f"{self.path.removesuffix('/')}/{name}" if self.path else name)

    def parameter(self, *, is_folder: bool) -> str:
        """The parameter of a cleanup that has the path."""
        return ("prefix" if is_folder else "key") if self.is_in_bucket else "path"

    def cleanup(self, *, is_folder: bool) -> cleanup_spec_pb2.CleanupSpec:
        parameters = {**self.root.parameters, self.parameter(is_folder=is_folder): self.path}
        return cleanup_spec_pb2.CleanupSpec(handler=self.handler, parameters=parameters)

    def completed(self, call: Call) -> CleanupSpec:
        """Raises `CallError`."""
        try:
            parameters = self.cleanup(is_folder=self.path.endswith("/")).parameters
            return call.node.cleanups.complete(self.handler, dict(parameters))
        except CallError as error:
            if error.field.startswith("cleanup.parameters"):
                raise errors.invalid("path", f"{self.location}: {error.message.partition(': ')[2]}") from None
            raise


def matches(call: Call, place: temporary_pb2.Place) -> list[Match]:
    """The place in each handler that can clean it. Raises if it seems to lie in a root, but none can."""
    if place.host:
        root = TemporaryRoot(location=place.root, parameters={"host": place.host})
        found = [Match(each, root, place.path) for each in call.node.cleanups.per_host_handlers()]
    elif is_in_bucket(place):
        bucket = {"bucket": place.root.removeprefix(BUCKET_SCHEME)}
        found = [
            Match(handler, replace(root, location=place.root, parameters=bucket), place.path)
            for handler, root in _roots(call)
            if root.location in (place.root, ANY_BUCKET) and f"{place.path}/".startswith(root.prefix)
        ]
    else:
        found = [
            Match(handler, replace(root, location=place.root) if place.root == root.real else root, place.path)
            for handler, root in _roots(call)
            if place.root_id and root.id == place.root_id
        ]
    found = [each for each in found if place.handler in ("", each.handler)]
    if not found and not is_in_bucket(place):
        _refuse_unknown_root(call, place)
    return found


def _roots(call: Call) -> Iterator[tuple[str, TemporaryRoot]]:
    for handler, root in call.node.cleanups.temporary_roots():
        row = call.node.machine.stores().get(handler)
        recorded = next((each.id for each in (row.stores if row else ()) if each.name == root.name), "")
        yield handler, replace(root, id=recorded or root.id)


def _refuse_unknown_root(call: Call, place: temporary_pb2.Place) -> None:
    location = location_of(place)
    if place.host:
        raise refusal(call, f"{place.root} is a worker's root, but the cluster has no handler for it")
    for handler, root in _roots(call):
        is_within = any(each and f"{location}/".startswith(f"{each}/") for each in (root.location, root.real))
        if not root.id and not root.location.startswith(BUCKET_SCHEME) and (is_within or place.root_id):
            raise errors.handler_disabled(handler, call.node.cleanups.disabled().get(handler, "its root has no id yet"))
        if is_within:
            raise refusal(
                call, f"this program sees another folder at {root.location} than the nodes; mount theirs there"
            )
    if place.root_id:
        raise refusal(call, f"{place.root} is a root of another cluster, or is no root any more")


def is_in_bucket(place: temporary_pb2.Place) -> bool:
    return place.root.startswith(BUCKET_SCHEME)


def location_of(place: temporary_pb2.Place) -> str:
    return "/".join(filter(None, (place.root, place.path)))


def usable(call: Call, *, for_folders: bool = False) -> Iterator[Match]:
    """The outermost folders of the nodes' roots in which the caller may make things."""
    grant = call.rights.sight
    for handler, root in _roots(call):
        if (for_folders and not root.has_folders) or (grant.handlers and handler not in grant.handlers):
            continue
        folder = Match(handler, root, root.prefix.rstrip("/"))
        try:
            targets = folder.child(ANY_NAME).completed(call).target.removesuffix(ANY_NAME)
        except CallError:
            continue  # its handler is disabled
        if grant.may_clean(targets):
            yield folder
            continue
        for allowed in (*grant.cleanups, *grant.spelled):
            if allowed.startswith(targets) and allowed.endswith("/"):
                below = allowed[len(targets) : -1]
                yield folder.child(unquote(below) if folder.is_in_bucket else below)


def choices(call: Call, *, for_folders: bool = False, handler: str = "") -> str:
    """What the caller may use, for an error's message. `handler`: only in the roots of this one."""
    grant = call.rights.sight
    folders = [each for each in usable(call, for_folders=for_folders) if handler in ("", each.handler)]
    names = [f"{each.location}/" if each.is_in_bucket else each.location for each in folders]
    for each in () if handler else call.node.cleanups.per_host_handlers():
        prefix = worker_prefix(each)
        may_clean = grant.may_clean(prefix) or any(allowed.startswith(prefix) for allowed in grant.cleanups)
        if may_clean and (not grant.handlers or each in grant.handlers):
            names.append(f"the root of a `garbagetruck worker {each} --root`")
    return ", ".join(dict.fromkeys(names))


def refusal(call: Call, problem: str, *, for_folders: bool = False) -> CallError:
    """An error about a place, which ends with the choices."""
    found = choices(call, for_folders=for_folders)
    remedy = f"you may use: {found}" if found else "you may use no root for this; ask the operator for one"
    return errors.of_reason("INVALID_ARGUMENT", f"{problem}; {remedy}", field="place")
