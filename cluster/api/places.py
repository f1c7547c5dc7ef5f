"""Matches a client's `Place` with the handlers' roots, and lists the folders that a caller may use.

Invariants:
- A local path belongs to a root of the nodes only by that root's id, as the cluster has recorded it (I16).
- A new thing is leased only in the root in which its maker sees it.
- A place lies in no root only if the cluster's record agrees. One node may lack a handler.
- A caller is told only of folders in which its grant may have things deleted.
"""

import asyncio
import posixpath
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from urllib.parse import quote, unquote

from garbagetruck.base.hosts import HOST_FORM
from garbagetruck.base.roots import ANY_BUCKET, BUCKET_SCHEME, DRAWN_NAME, TemporaryRoot
from garbagetruck.cluster.api import access, errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.errors import FeatureNotEnabled, Overloaded
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.model import (
    ANY_HANDLER,
    CleanupSpec,
    Conflict,
    MemberRecord,
    MemberRole,
    StoreRecord,
    worker_prefix,
)
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.machine.standings import Standing
from garbagetruck.cluster.store_comparison import Sights
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, lease_pb2, temporary_pb2

ANY_NAME = "x"
"""Stands for the name of a thing that is still to be made."""
BUCKET_TARGETS = "s3:/"
PLAIN_BUCKET = re.compile(r"(?!.*\.s3[.-])[a-z0-9._-]+")
MOUNT_DEVICE = re.compile(r"^/dev/[^[]*|^[^/]+|[\[\]]")
"""All but the folder in `Place.mount`, such as `/dev/sda[/folder]` or `server:/folder`."""
WORKERS_KNOWN_S = 1.0
"""How long a node relies on the leader's word that a worker has the root that clients see."""
HOSTS_KNOWN_MAX = 10_000
ASK_VOTER_S_MAX = 1.0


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
        root = self.root
        host = self.root.parameters.get("host", "")
        return temporary_pb2.Place(root=root.location, path=self.path, root_id=root.id, host=host, handler=self.handler)

    def child(self, name: str) -> "Match":
        return replace(self, path=f"{self.path}/{name}" if self.path else name)

    def parameter(self, *, is_folder: bool) -> str:
        """The parameter of a cleanup that has the path."""
        return ("prefix" if is_folder else "key") if self.is_in_bucket else "path"

    def cleanup(self, *, is_folder: bool) -> cleanup_spec_pb2.CleanupSpec:
        parameters = {**self.root.parameters, self.parameter(is_folder=is_folder): self.path}
        return cleanup_spec_pb2.CleanupSpec(handler=self.handler, parameters=parameters)

    def completed(self, call: Call) -> CleanupSpec:
        """Raises `CallError`."""
        try:
            return access.completed(call, self.cleanup(is_folder=self.path.endswith("/")))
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
        found = list(_in_bucket(call, place.root, place.path))
    else:
        found = [
            Match(handler, replace(root, location=place.root) if place.root == root.real else root, place.path)
            for handler, root in _roots(call)
            if place.root_id and root.id == place.root_id
        ]
    found = [each for each in found if place.handler in ("", each.handler)]
    if not found:
        (_refuse_unknown_key if is_in_bucket(place) else _refuse_unknown_root)(call, place)
    return found


def _in_bucket(call: Call, location: str, key: str) -> Iterator[Match]:
    bucket = {"bucket": location.removeprefix(BUCKET_SCHEME)}
    for handler, root in _roots(call):
        if root.location in (location, ANY_BUCKET) and f"{key}/".startswith(root.prefix):
            yield Match(handler, replace(root, location=location, parameters=bucket), key)


def _roots(call: Call) -> Iterator[tuple[str, TemporaryRoot]]:
    for handler, root in call.node.cleanups.temporary_roots():
        recorded = _recorded(call, handler, root)
        yield handler, replace(root, id=recorded.id) if recorded and recorded.id else root


def _recorded(call: Call, handler: str, root: TemporaryRoot) -> StoreRecord | None:
    row = call.node.machine.stores().get(handler)
    return next((each for each in (row.stores if row else ()) if each.name == root.name), None)


def taken_roots(call: Call) -> dict[str, str]:
    """How the targets begin in each root that another cluster or incarnation cleans, and who that is."""
    taken = {}
    for root in call.node.cleanups.built_in_roots():
        conflict = call.node.machine.root_conflict(root.id)
        if root.rival:
            taken[f"file:{root.real}/"] = root.rival
        elif conflict and conflict.kind is not Conflict.AHEAD:
            taken[f"file:{root.real}/"] = f"the root belongs to incarnation {conflict.incarnation}; connect to that one"
    return taken


def rival_in(call: Call, cleanups: Sequence[CleanupSpec]) -> str:
    """Why these targets lie in one of the `taken_roots`. A repeated keep has no cleanups, so it may be in any."""
    for start, why in taken_roots(call).items():
        if not cleanups or any(call.node.cleanups.to_current_target(each).startswith(start) for each in cleanups):
            return f"this cluster cannot protect anything in {start}: {why}"
    return ""


def rival_refusal(call: Call, cleanups: Sequence[CleanupSpec]) -> Refused | None:
    """The answer to a keep in one of the `taken_roots`. It is recorded anyway, as the root may return (I12)."""
    return Refused(Reason.INVALID_ARGUMENT, why) if (why := rival_in(call, cleanups)) else None


def lacking(handler: str) -> CallError:
    """Clients ask another node after this."""
    return errors.handler_disabled(handler, "the cluster uses it for this place, but this node is not configured so")


def _refuse_unknown_root(call: Call, place: temporary_pb2.Place) -> None:
    location = location_of(place)
    for handler, row in call.node.machine.stores().items():
        is_meant = handler == place.handler or any(each.id and each.id == place.root_id for each in row.stores)
        if is_meant and not call.node.cleanups.has_handler(handler):
            raise lacking(handler)
    if place.host:
        raise refusal(call, f"{place.root} is a worker's root, but the cluster has no handler for it")
    for handler, root in _roots(call):
        is_within = any(each and f"{location}/".startswith(f"{each}/") for each in (root.location, root.real))
        if not root.id and not root.location.startswith(BUCKET_SCHEME) and (is_within or place.root_id):
            raise errors.handler_disabled(handler, call.node.cleanups.disabled().get(handler, "its root has no id yet"))
        if is_within:
            raise refusal(
                call, f"{root.location} is not the folder that the nodes see there; mount theirs at that path"
            )
    if place.root_id:
        raise refusal(call, f"{place.root} is a root of another cluster, or is no root any more")


def _refuse_unknown_key(call: Call, place: temporary_pb2.Place) -> None:
    """Refuse another spelling of a key in a root, which some stores serve, and a key that the record says is owned."""
    machine = call.node.machine
    bucket = place.root.removeprefix(BUCKET_SCHEME)
    key = posixpath.normpath(f"/{unquote(place.path)}".replace("\\", "/")).lstrip("/")
    if key != place.path.removesuffix("/") and any(_in_bucket(call, place.root, key)):
        problem = f"{location_of(place)} is another spelling of {place.root}/{key} in some stores"
        raise errors.invalid("path", f"{problem}; write the key plainly, with one slash before it")
    for handler, row in machine.stores().items():
        stems = {each.spelling.rpartition("/")[0] for each in row.stores if each.spelling.startswith(BUCKET_TARGETS)}
        for stem in stems or {BUCKET_TARGETS + handler}:
            found = machine.ownership(f"{stem}/{bucket}/{quote(key)}")
            if found.owner is not None or found.is_going or found.contains_owned:
                raise lacking(handler)
    if DRAWN_NAME.search(key) and not PLAIN_BUCKET.fullmatch(bucket):
        problem = f"{location_of(place)} has the name of a temporary thing, but {bucket!r} is no bucket"
        raise errors.invalid("path", f"{problem}; write s3://BUCKET/KEY, without a host or credentials")


async def require_bucket_known(call: Call, place: temporary_pb2.Place, *, to_keep: bool = False) -> str:
    """For a key that matches no handler here: raise if a handler that this node lacks may clean it.

    An operator may have removed that handler for good. If no node has it, a plain key gets a doubt, which is returned.
    A keep in its recorded bucket is refused even then, because the handler may come back.
    """
    doubt = ""
    if any(root.location == place.root for _, root in _roots(call)):
        return doubt
    for handler, row in [*call.node.machine.stores().items()]:
        buckets = {BUCKET_SCHEME + each.name for each in row.stores if each.prefix.startswith(BUCKET_TARGETS)}
        is_lacking = handler != ANY_HANDLER and not call.node.cleanups.has_handler(handler)
        if is_lacking and (place.root in buckets or not row.stores):
            is_at_risk = DRAWN_NAME.search(place.path) or (to_keep and place.root in buckets)
            if is_at_risk or any(each is None or handler in each for each in await _ask_voters(call)):
                raise lacking(handler)
            doubt = f"no node has the handler {handler!r} any more, which may have cleaned in {place.root}"
    return doubt


async def _ask_voters(call: Call) -> list[Sights | None]:
    """The stores that each voter sees, by handler. None for one that does not answer."""

    async def ask(voter: MemberRecord) -> Sights | None:
        with suppress(PeerUnreachable, TimeoutError):
            async with asyncio.timeout(min(ASK_VOTER_S_MAX, call.timeout_s / 2)):
                return dict((await call.node.peers.fetch_status(voter)).stores)
        return None

    return await asyncio.gather(*(ask(each) for each in call.node.machine.members() if each.role is MemberRole.VOTER))


def may_hide_root(call: Call, mount_point: str) -> bool:
    """Whether a partial mount may lie in a root. One with a root in it does not, because roots are never nested."""
    paths = [each for _, root in _roots(call) for each in (root.location, root.real) if each.startswith("/")]
    has_root = any(each.startswith(f"{mount_point}/") for each in paths)
    return not has_root and bool(paths or call.node.cleanups.per_host_handlers())


def may_be_leased(call: Call, place: temporary_pb2.Place) -> bool:
    """For a path in such a mount. In a root, the path on its file system would have the root's end, then its own."""
    folder = MOUNT_DEVICE.sub("", place.mount).rstrip("/")
    if not folder or not place.path.startswith(place.mount_point):
        return True
    names = f"{folder}{place.path.removeprefix(place.mount_point)}".split("/")
    for handler in call.node.cleanups.per_host_handlers():  # the nodes do not know where the workers' roots are
        owners = call.node.machine.overlapping_resources(worker_prefix(handler).removesuffix("/"))
        paths = (dict(each.parameters).get("path", "") for owner in owners for each in owner.cleanups if each.host)
        if any(posixpath.normpath(f"/{each}") + "/" in "/".join((*names, "")) for each in paths):
            return True
    for handler, root in _roots(call):
        for count in range(1, len(names)) if root.real else ():
            cleanup = Match(handler, root, "/".join(names[count:])).completed(call)
            is_known = call.node.machine.classify_targets([cleanup]) != [Standing.UNTRACKED]
            if is_known or (count > 1 and root.real.endswith("/".join(names[:count]))):
                return True
    return False


# -- The root of a new thing -------------------------------------------------------------------------------------------


def check_root(call: Call, seen: lease_pb2.SeenRoot, cleanup: CleanupSpec) -> None:
    """Refuse unless the cleanup points into the root that the caller sees. Call `learn_root` first."""
    check_texts("root", seen)
    if cleanup.host:
        machines = call.node.worker_machines.get(seen.id, (0.0, set()))[1]
        # Only one kernel's numbers can be compared: a sandbox has a boot id and inodes of its own.
        here = {each for each in machines if each.partition(":")[0] == seen.machine.partition(":")[0]}
        if seen.id != cleanup.host or (here and seen.machine not in here):
            raise refusal(call, f"{seen.path} is only a copy of the root that its worker cleans now")
        return
    meant = (cleanup.handler, {key: value for key, value in cleanup.parameters if key != "path"}, seen.id)
    roots = (root for handler, root in _roots(call) if (handler, root.parameters, root.id) == meant)
    if not any(seen.path in (root.location, root.real) for root in roots):
        raise refusal(call, f"{seen.path} is not the root that the handler {cleanup.handler!r} cleans now")


async def learn_root(call: Call, root_id: str, machine: str) -> None:
    """Ask other nodes what `check_root` has to know. Raises if this node is not the one to judge."""
    if machine:
        return await _ask_for_workers(call, root_id, machine)
    for handler, root in _roots(call):
        recorded = _recorded(call, handler, root)
        if root.id == root_id and recorded and recorded.place != root.location:
            # Until an operator has accepted the move, new things go where most nodes have the root.
            sights = [(each or {}).get(handler, ()) for each in await _ask_voters(call)]
            places = [(each.name, each.place) for stores in sights for each in stores]
            if 2 * places.count((root.name, root.location)) <= len(sights):
                raise errors.handler_disabled(handler, f"most nodes do not have its root at {root.location}")
    return None


async def _ask_for_workers(call: Call, host: str, machine: str) -> None:
    """Learn from the leader which root the workers of this host have, unless it has just named this `machine`."""
    known = call.node.worker_machines
    now_s = asyncio.get_running_loop().time()
    asked_s, machines = known.get(host, (0.0, set()))
    is_fresh = host in known and now_s < asked_s + WORKERS_KNOWN_S
    if not HOST_FORM.fullmatch(host) or (is_fresh and (machine in machines or not machines)):
        return
    with suppress(FeatureNotEnabled, Overloaded):
        request = cleanup_pb2.ListHandlersRequest(host=host)
        answer = await call.node.workers.call(request, call.rights.sight, timeout_s=call.timeout_s)
        if len(known) >= HOSTS_KNOWN_MAX:
            known.clear()
        workers = (each for handler in answer.handlers for each in handler.workers)
        known[host] = (now_s, {each.machine for each in workers if each.host == host and each.machine})


# -- Names and choices -------------------------------------------------------------------------------------------------


def check_texts(name: str, message: temporary_pb2.Place | lease_pb2.SeenRoot) -> None:
    for field, text in message.ListFields():
        check_text(f"{name}.{field.name}", text, OTHER_BYTES_MAX)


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
    remedy = f"you may use: {found}" if found else "there is no root that you may use; ask the operator for one"
    return errors.of_reason("INVALID_ARGUMENT", f"{problem}; {remedy}", field="place")
