"""Matches the paths that clients send with the handlers' roots, and lists the folders that a caller may use.

A "place" is a file, folder or object as the client sees it: a root and a path in it (`temporary_pb2.Place`).

Invariants:
- A client's local path belongs to one of the nodes' roots only if the root's id matches the recorded id (I16).
- A new temporary file is leased only if its cleanup points into the same root that the creating program sees.
- A place is reported as outside all roots only if the cluster's state agrees, because this node may lack a handler.
- Only folders in which the caller's grant allows cleanups are shown to the caller.
"""

import asyncio
import posixpath
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote

from garbagetruck.base.hosts import HOST_FORM
from garbagetruck.base.object_stores import ObjectUrl, advise_on_url, find_store_of_url, is_object_url, parse_object_url
from garbagetruck.base.roots import DRAWN_NAME, TemporaryRoot
from garbagetruck.cluster.api import access, errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.errors import Overloaded
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.records import (
    ANY_HANDLER,
    CleanupSpec,
    Conflict,
    MemberRecord,
    MemberRole,
    Resource,
    StoreRecord,
    worker_prefix,
)
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.targets import Standing
from garbagetruck.cluster.store_comparison import Sights
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, lease_pb2, temporary_pb2

ANY_NAME = "x"
"""A placeholder for the name of a file that has not been created yet."""
PLAIN_BUCKET = re.compile(r"(?!.*\.s3[.-])[a-z0-9._-]+")
"""Matches what may be a bucket's name, but not the host name of a bucket."""
MOUNT_DEVICE = re.compile(r"^/dev/[^[]*|^[^/]+|[\[\]]")
"""Matches everything except the folder in a `Place.mount` such as `/dev/sda[/folder]` or `server:/folder`."""
WORKERS_KNOWN_S = 1.0
"""How long a node caches the leader's information about which root a host's workers clean."""
HOSTS_KNOWN_MAX = 10_000
ASK_VOTER_S_MAX = 1.0


@dataclass(frozen=True, slots=True)
class Match:
    """A path inside one of a handler's roots."""

    handler: str
    root: TemporaryRoot
    path: str

    @property
    def location(self) -> str:
        """The full path or URL, as a program would write it."""
        return f"{self.root.location}/{self.path}" if self.path else self.root.location

    @property
    def is_in_bucket(self) -> bool:
        return is_object_url(self.root.location)

    def to_place(self) -> temporary_pb2.Place:
        root = self.root
        host = root.parameters.get("host", "")
        store = find_store_of_url(root.location)
        root_id = store.root_id if store else root.id
        return temporary_pb2.Place(root=root.location, path=self.path, root_id=root_id, host=host, handler=self.handler)

    def child(self, name: str) -> Match:
        return replace(self, path=f"{self.path}/{name}" if self.path else name)

    def path_parameter_name(self, *, is_folder: bool) -> str:
        """Return the name of the cleanup parameter that holds the path: "path", or "key" or "prefix" in a bucket."""
        if not self.is_in_bucket:
            return "path"
        return "prefix" if is_folder else "key"

    def cleanup_spec(self, *, is_folder: bool) -> cleanup_spec_pb2.CleanupSpec:
        """Return the cleanup that would delete this path."""
        parameters = {**self.root.parameters, self.path_parameter_name(is_folder=is_folder): self.path}
        return cleanup_spec_pb2.CleanupSpec(handler=self.handler, parameters=parameters)

    def resolve_cleanup(self, call: Call) -> CleanupSpec:
        """Return the cleanup for this path, with its canonical target. Raise `CallError` if the handler rejects it."""
        try:
            return access.resolve_cleanup(call, self.cleanup_spec(is_folder=self.path.endswith("/")))
        except CallError as error:
            if error.field.startswith("cleanup.parameters"):
                raise errors.invalid("path", f"{self.location}: {error.message.partition(': ')[2]}") from None
            raise


def find_handlers_for_place(call: Call, place: temporary_pb2.Place) -> list[Match]:
    """Return a `Match` for each handler that can delete the file, folder or object at `place`.

    Raise `CallError` if no handler can, although the path appears to be inside a root.
    """
    url = to_object_url(place)
    if place.host:
        root = TemporaryRoot(location=place.root, parameters={"host": place.host})
        found = [Match(each, root, place.path) for each in call.node.cleanups.per_host_handlers()]
    elif url:
        found = list(_find_bucket_matches(call, url))
    else:
        found = [
            Match(handler, replace(root, location=place.root) if place.root == root.real else root, place.path)
            for handler, root in _temporary_roots(call)
            if place.root_id and root.id == place.root_id
        ]
    found = [each for each in found if place.handler in ("", each.handler)]
    if not found:
        if url:
            _refuse_unknown_key(call, url)
        else:
            _refuse_unknown_root(call, place)
    return found


def find_handlers_for_location(call: Call, location: str) -> list[Match]:
    """Return a `Match` for each handler that has this absolute path or object's URL in one of the nodes' roots."""
    if url := parse_object_url(location):
        return list(_find_bucket_matches(call, url))
    return [
        Match(handler, replace(root, location=spelling), location.removeprefix(f"{spelling}/"))
        for handler, root in _temporary_roots(call)
        for spelling in dict.fromkeys((root.location, root.real))
        if spelling and location.startswith(f"{spelling}/")
    ]


def _find_bucket_matches(call: Call, url: ObjectUrl) -> Iterator[Match]:
    """Yield a `Match` for each handler whose root contains this object or prefix."""
    locations = (url.root, url.store.any_bucket)
    for handler, root in _temporary_roots(call):
        if root.location in locations and f"{url.key}/".startswith(root.prefix):
            yield Match(handler, replace(root, location=url.root, parameters=url.root_parameters), url.key)


def _temporary_roots(call: Call) -> Iterator[tuple[str, TemporaryRoot]]:
    """Yield (handler, root) for each of this node's roots for temporary files.

    If the cluster's state records an id for the root, the yielded root has that id.
    """
    for handler, root in call.node.cleanups.temporary_roots():
        recorded = _find_store_record(call, handler, root)
        yield handler, replace(root, id=recorded.id) if recorded and recorded.id else root


def _find_store_record(call: Call, handler: str, root: TemporaryRoot) -> StoreRecord | None:
    """Return the record of this root in the cluster's state, or None if there is none."""
    row = call.node.machine.stores().get(handler)
    return next((each for each in (row.stores if row else ()) if each.name == root.name), None)


def roots_of_other_clusters(call: Call) -> dict[str, str]:
    """Return the roots in which another cluster deletes files, as {prefix of the root's targets: explanation}.

    A copy of this cluster from before or after a restore (another incarnation) also counts as another cluster.
    """
    taken = {}
    for root in call.node.cleanups.built_in_roots():
        conflict = call.node.machine.root_conflict(root.id)
        if root.rival:
            taken[f"file:{root.real}/"] = root.rival
        elif conflict and conflict.kind is not Conflict.AHEAD:
            taken[f"file:{root.real}/"] = (
                f"the root belongs to incarnation {conflict.incarnation} of the cluster; connect to that incarnation"
            )
    return taken


def explain_root_conflict(call: Call, cleanups: Sequence[CleanupSpec]) -> str:
    """Return an error message if any of these cleanups is in a root that another cluster cleans, or else "".

    When a client repeats a keep after a restore, `cleanups` can be empty, so that the file's root is unknown. In that
    case, the error is returned if another cluster cleans any of the roots.
    """
    for start, why in roots_of_other_clusters(call).items():
        if not cleanups or any(call.node.cleanups.to_current_target(each).startswith(start) for each in cleanups):
            return f"this cluster cannot protect anything in {start}: {why}"
    return ""


def root_conflict_refusal(call: Call, cleanups: Sequence[CleanupSpec]) -> Refused | None:
    """Return the refusal for keeping a file in a root that another cluster cleans, or None if there is none.

    Although the caller gets this refusal, the keep is still recorded. It protects the file in case this cluster cleans
    that root again later (I12).
    """
    return Refused(Reason.INVALID_ARGUMENT, why) if (why := explain_root_conflict(call, cleanups)) else None


def missing_handler_error(handler: str) -> CallError:
    """Return the error for a path whose handler this node lacks.

    Clients respond to this error by trying another node.
    """
    return errors.handler_disabled(
        handler, "the cluster uses that handler for this path, but this node's configuration lacks it"
    )


def _lacks_id(root: TemporaryRoot) -> bool:
    """Return True if the root is a folder whose id this node does not know yet. A bucket never has an id."""
    return not root.id and not is_object_url(root.location)


def _root_without_id_error(call: Call, handler: str) -> CallError:
    """Return the error for a root whose id this node does not know yet. Clients then try another node."""
    return errors.handler_disabled(handler, call.node.cleanups.disabled().get(handler, "its root has no id yet"))


def _refuse_unknown_root(call: Call, place: temporary_pb2.Place) -> None:
    """Raise `CallError` if a local path matched no root on this node, but appears to belong to some root."""
    location = full_path_or_url(place)
    for handler, row in call.node.machine.stores().items():
        is_meant = handler == place.handler or any(each.id and each.id == place.root_id for each in row.stores)
        if is_meant and not call.node.cleanups.has_handler(handler):
            raise missing_handler_error(handler)
    if place.host:
        raise invalid_place_error(call, f"{place.root} is a worker's root, but the cluster has no handler for it")
    for handler, root in _temporary_roots(call):
        is_within = any(each and f"{location}/".startswith(f"{each}/") for each in (root.location, root.real))
        if _lacks_id(root) and (is_within or place.root_id):
            raise _root_without_id_error(call, handler)
        if is_within:
            raise invalid_place_error(
                call, f"{root.location} is not the folder that the nodes see there; mount their folder at that path"
            )
    if place.root_id:
        raise invalid_place_error(call, f"{place.root} is a root of another cluster, or is no longer a root")


def _refuse_unknown_key(call: Call, url: ObjectUrl) -> None:
    """Raise `CallError` if an object's key matched no root on this node, but the object may still be temporary.

    That is the case if:
    - some stores treat the key as an alias of a key in a root,
    - the cluster's state shows that the object is leased, or
    - the URL has a host where its bucket should be.
    """
    plain = url._replace(key=_normalize_key(url))
    if plain.key != url.key.removesuffix("/") and any(_find_bucket_matches(call, plain)):
        problem = f"{url} refers to the same object as {plain} in some stores"
        remedy = f"use the normalized key, with one slash after the {url.store.bucket_word} name"
        raise errors.invalid("path", f"{problem}; {remedy}")
    _refuse_leased_key(call, plain)
    if url.store.came_later:  # In the first store, programs may rely on `use` to pass over such a name.
        _refuse_name_of_resource(call, url)
    word = url.store.bucket_word
    if advice := advise_on_url(url.root):  # The rest of such a URL may be a signature, so it is not repeated.
        raise errors.invalid("path", f"{url.store.url_start} is not followed by the name of a {word}; {advice}")
    if DRAWN_NAME.search(plain.key) and not PLAIN_BUCKET.fullmatch(url.bucket):
        problem = f"{url} has a generated temporary name, but {url.bucket!r} is not a {word} name"
        raise errors.invalid("path", f"{problem}; write {url.store.url_form}, without a host or credentials")


def _normalize_key(url: ObjectUrl) -> str:
    """Return the key for which a store, or a proxy before it, may take the URL's key. It has no final slash."""
    key = posixpath.normpath(f"/{unquote(url.key)}".replace("\\", "/")).lstrip("/")
    if url.store.drops_final_dots:
        return "/".join(filter(None, (each.rstrip(".") for each in key.split("/"))))
    return key


def _refuse_leased_key(call: Call, url: ObjectUrl) -> None:
    """Raise `CallError` if the object has a lease through any handler, which this node must then lack."""
    machine = call.node.machine
    start = url.store.target_start
    for handler, row in machine.stores().items():
        stems = {each.spelling.rpartition("/")[0] for each in row.stores if each.spelling.startswith(start)}
        for stem in stems or {start + handler}:
            found = machine.find_ownership(f"{stem}/{url.bucket}/{quote(url.key)}")
            if found.owner is not None or found.is_going or found.contains_owned:
                raise missing_handler_error(handler)


def _refuse_name_of_resource(call: Call, url: ObjectUrl) -> None:
    """Raise `CallError` if the URL is the name of a resource with a cleanup, such as a worker's or a plug-in's."""
    name = str(url)
    resource = call.node.machine.resource(call.namespace, name)
    if not isinstance(resource, Resource) or resource.cleanup is None or not call.rights.may_see(call.namespace, name):
        return
    handler = resource.cleanup.handler
    if not call.node.cleanups.has_handler(handler):
        raise missing_handler_error(handler)
    problem = f"{url} lies in no root, but is the name of a resource that the handler {handler!r} cleans"
    raise errors.invalid("path", f"{problem}; lease that resource by its name")


async def require_no_missing_bucket_handler(call: Call, place: temporary_pb2.Place, *, to_keep: bool = False) -> None:
    """Raise `CallError` if no handler here matches an object's key, but one that this node lacks might delete it.

    If no node has the handler, an operator may have removed it permanently, and it deletes nothing. That raises only in
    two cases:

    - The key contains a generated temporary name.
    - The call is a keep in the bucket that is recorded for that handler, because the handler may be added again.
    """
    url = to_object_url(place)
    if url is None or any(root.location == place.root for _, root in _temporary_roots(call)):
        return
    for handler, row in [*call.node.machine.stores().items()]:
        has_bucket = any(url.is_in_store(each.name, each.prefix) for each in row.stores)
        is_lacking = handler != ANY_HANDLER and not call.node.cleanups.has_handler(handler)
        if is_lacking and (has_bucket or not row.stores):
            is_at_risk = DRAWN_NAME.search(place.path) or (to_keep and has_bucket)
            if is_at_risk or any(each is None or handler in each for each in await _fetch_voter_stores(call)):
                raise missing_handler_error(handler)


async def _fetch_voter_stores(call: Call) -> list[Sights | None]:
    """Fetch from each voter the stores that it sees, by handler.

    The result is None for a voter that does not answer.
    """

    async def fetch_stores(voter: MemberRecord) -> Sights | None:
        with suppress(PeerUnreachable, TimeoutError):
            async with asyncio.timeout(min(ASK_VOTER_S_MAX, call.timeout_s / 2)):
                return dict((await call.node.peers.fetch_status(voter)).stores)
        return None

    return await asyncio.gather(
        *(fetch_stores(each) for each in call.node.machine.members() if each.role is MemberRole.VOTER)
    )


def mount_may_hide_root(call: Call, mount_point: str) -> bool:
    """Return True if a client's mounted folder may lie inside a root, so that the client cannot see the root.

    A mount that contains a root cannot also be inside one, because roots are never nested.
    """
    paths = [each for _, root in _temporary_roots(call) for each in (root.location, root.real) if each.startswith("/")]
    has_root = any(each.startswith(f"{mount_point}/") for each in paths)
    return not has_root and bool(paths or call.node.cleanups.per_host_handlers())


def mounted_path_may_be_leased(call: Call, place: temporary_pb2.Place) -> bool:
    """Return True if a path might have a lease, for a client that has mounted only a subfolder and cannot see the root.

    It is unknown where in the path the root ends. For example, `a/b/c` on the mounted file system may be `b/c` in a
    root that ends in `a`, or `c` in a root that ends in `a/b`. So every split is tried.
    """
    folder = MOUNT_DEVICE.sub("", place.mount).rstrip("/")
    if not folder or not place.path.startswith(place.mount_point):
        return True
    names = f"{folder}{place.path.removeprefix(place.mount_point)}".split("/")
    for handler in call.node.cleanups.per_host_handlers():  # The nodes do not know the paths of workers' roots.
        owners = call.node.machine.overlapping_resources(worker_prefix(handler).removesuffix("/"))
        paths = (dict(each.parameters).get("path", "") for owner in owners for each in owner.cleanups if each.host)
        if any(posixpath.normpath(f"/{each}") + "/" in "/".join((*names, "")) for each in paths):
            return True
    for handler, root in _temporary_roots(call):
        if not root.real:
            continue
        for count in range(1, len(names)):
            cleanup = Match(handler, root, "/".join(names[count:])).resolve_cleanup(call)
            is_tracked = call.node.machine.classify_targets([cleanup]) == [Standing.TRACKED]
            if is_tracked or (count > 1 and root.real.endswith("/".join(names[:count]))):
                return True
    return False


# -- Checking the root of a new temporary file -------------------------------------------------------------------------


def check_root(call: Call, seen: lease_pb2.SeenRoot, cleanup: CleanupSpec) -> None:
    """Raise `CallError` unless the cleanup points into the same root that the caller sees.

    Call `prefetch_root_info` first.
    """
    validate_string_fields("root", seen)
    if cleanup.host:
        machines = call.node.worker_machines.get(seen.id, (0.0, set()))[1]
        # Compare inode numbers only with those of workers that have the client's kernel boot id. A sandbox has its
        # own boot id, and its own inode numbers.
        here = {each for each in machines if each.partition(":")[0] == seen.machine.partition(":")[0]}
        if seen.id != cleanup.host or (here and seen.machine not in here):
            raise invalid_place_error(call, f"{seen.path} is only a copy of the root that its worker cleans now")
        return
    expected = (cleanup.handler, {key: value for key, value in cleanup.parameters if key != "path"}, seen.id)
    roots = (root for handler, root in _temporary_roots(call) if (handler, root.parameters, root.id) == expected)
    if any(seen.path in (root.location, root.real) for root in roots):
        return
    for handler, root in _temporary_roots(call):
        if handler == cleanup.handler and _lacks_id(root) and seen.path in (root.location, root.real):
            raise _root_without_id_error(call, handler)
    raise invalid_place_error(call, f"{seen.path} is not the root that the handler {cleanup.handler!r} cleans now")


async def prefetch_root_info(call: Call, root_id: str, machine: str) -> None:
    """Fetch from other nodes the information that `check_root` needs.

    If this node has the root at a new path, but a majority of the voting nodes does not, raise `CallError`. The client
    then tries another node.
    """
    if machine:
        return await _fetch_worker_roots(call, root_id, machine)
    for handler, root in _temporary_roots(call):
        recorded = _find_store_record(call, handler, root)
        if root.id == root_id and recorded and recorded.place != root.location:
            # Until an operator accepts the move, new files must be created where a majority of voters has the root.
            voter_stores = [(each or {}).get(handler, ()) for each in await _fetch_voter_stores(call)]
            places = [(each.name, each.place) for stores in voter_stores for each in stores]
            if 2 * places.count((root.name, root.location)) <= len(voter_stores):
                raise errors.handler_disabled(
                    handler, f"no majority of the nodes confirms that the handler's root is at {root.location}"
                )
    return None


async def _fetch_worker_roots(call: Call, host: str, machine: str) -> None:
    """Ask the leader which root this host's workers clean, and cache the answer in `worker_machines`.

    Skip the request if a recent answer already lists `machine`, or lists no workers.
    """
    known = call.node.worker_machines
    now_s = asyncio.get_running_loop().time()
    asked_s, machines = known.get(host, (0.0, set()))
    is_fresh = host in known and now_s < asked_s + WORKERS_KNOWN_S
    if not HOST_FORM.fullmatch(host) or (is_fresh and (machine in machines or not machines)):
        return
    with suppress(Overloaded):
        request = cleanup_pb2.ListHandlersRequest(host=host)
        answer = await call.node.workers.call(request, call.rights.effective_grant, timeout_s=call.timeout_s)
        if len(known) >= HOSTS_KNOWN_MAX:
            known.clear()
        workers = (each for handler in answer.handlers for each in handler.workers)
        known[host] = (now_s, {each.machine for each in workers if each.host == host and each.machine})


# -- Names and choices -------------------------------------------------------------------------------------------------


def validate_string_fields(name: str, message: temporary_pb2.Place | lease_pb2.SeenRoot) -> None:
    for field, text in message.ListFields():
        check_text(f"{name}.{field.name}", text, OTHER_BYTES_MAX)


def is_in_bucket(place: temporary_pb2.Place) -> bool:
    return is_object_url(place.root)


def to_object_url(place: temporary_pb2.Place) -> ObjectUrl | None:
    """Return the URL of a place in a bucket, or None for a local place."""
    store = find_store_of_url(place.root)
    return ObjectUrl(store, place.root.removeprefix(store.url_start), place.path) if store else None


def to_bucket_place(url: ObjectUrl) -> temporary_pb2.Place:
    return temporary_pb2.Place(root=url.root, path=url.key)


def full_path_or_url(place: temporary_pb2.Place) -> str:
    """Return the place's full path or URL."""
    return "/".join(filter(None, (place.root, place.path)))


def find_usable_folders(call: Call, *, for_folders: bool = False) -> Iterator[Match]:
    """Yield the outermost folders in the nodes' roots in which the caller may create temporary files."""
    grant = call.rights.effective_grant
    for handler, root in _temporary_roots(call):
        if (for_folders and not root.has_folders) or (grant.handlers and handler not in grant.handlers):
            continue
        folder = Match(handler, root, root.prefix.rstrip("/"))
        try:
            targets = folder.child(ANY_NAME).resolve_cleanup(call).target.removesuffix(ANY_NAME)
        except CallError:
            continue  # The root's handler is disabled.
        if grant.may_clean(targets):
            yield folder
            continue
        for allowed in (*grant.cleanups, *grant.spelled):
            if allowed.startswith(targets) and allowed.endswith("/"):
                below = allowed[len(targets) : -1]
                yield folder.child(unquote(below) if folder.is_in_bucket else below)


def format_usable_folders(call: Call, *, for_folders: bool = False, handler: str = "") -> str:
    """Return the folders that the caller may use, as text for an error message.

    If `handler` is given, list only the folders in that handler's roots.
    """
    grant = call.rights.effective_grant
    folders = [each for each in find_usable_folders(call, for_folders=for_folders) if handler in ("", each.handler)]
    names = [f"{each.location}/" if each.is_in_bucket else each.location for each in folders]
    worker_handlers = () if handler else call.node.cleanups.per_host_handlers()
    for each in worker_handlers:
        prefix = worker_prefix(each)
        may_clean = grant.may_clean(prefix) or any(allowed.startswith(prefix) for allowed in grant.cleanups)
        if may_clean and (not grant.handlers or each in grant.handlers):
            names.append(f"the root of a `garbagetruck worker {each} --root`")
    return ", ".join(dict.fromkeys(names))


def invalid_place_error(call: Call, problem: str, *, for_folders: bool = False) -> CallError:
    """Return an INVALID_ARGUMENT error for a requested location.

    The message lists the folders that the caller may use.
    """
    found = format_usable_folders(call, for_folders=for_folders)
    remedy = f"you may use: {found}" if found else "there is no root that you may use; ask the operator for one"
    return errors.from_reason("INVALID_ARGUMENT", f"{problem}; {remedy}", field="place")
