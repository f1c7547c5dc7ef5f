"""Converts between paths or URLs and the cleanups that delete what is there. Nothing here asks a store.

Invariant: a relative path is never tried in the roots, and `..` is never resolved, because a guess could erase another
file than the one that was meant.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from garbagetruck.base.object_stores import find_url_of_target, is_object_target, parse_object_url
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cluster.api import errors, owners, places
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.places import Match
from garbagetruck.cluster.machine.records import CleanupSpec, worker_prefix
from garbagetruck.v1 import temporary_pb2

FILE_TARGETS = "file:"


@dataclass(frozen=True, slots=True)
class Address:
    """A path or key in one store, with the cleanup that would delete what is there."""

    match: Match
    cleanup: CleanupSpec

    @property
    def target(self) -> str:
        return self.cleanup.target

    @property
    def location(self) -> str:
        """The path or URL. Where only a worker knows its root's path, this is the target."""
        return self.match.location if self.match.root.location else self.target

    @property
    def is_prefix(self) -> bool:
        return self.match.is_in_bucket and self.match.path.endswith("/")


def may_delete(call: Call, cleanup: CleanupSpec) -> bool:
    """Return True if the grant's `cleanups` and `handlers` cover the cleanup, whether or not they are enforced."""
    grant = call.rights.grant
    return grant.may_clean(cleanup.target) and (not grant.handlers or cleanup.handler in grant.handlers)


def resolve_place(call: Call, place: temporary_pb2.Place) -> Address | None:
    """Return the address of a client's place, or None if it lies in no root. Raise `CallError` if it is invalid."""
    return _choose_store(call, places.find_handlers_for_place(call, place))


def resolve_text(call: Call, text: str) -> Address | None:
    """Do what `resolve_place` does for an absolute path or a URL. Return None for any other text."""
    if url := parse_object_url(text):
        return resolve_place(call, places.to_bucket_place(url))
    path = owners.to_plain_location(text) if text.startswith("file://") else text.removeprefix(FILE_TARGETS)
    if not path.startswith("/"):
        return None
    path = re.sub("/+", "/", f"{path}/")  # With the slash at its end, a root matches itself, and is then refused.
    return _choose_store(call, places.find_handlers_for_location(call, path))


def _choose_store(call: Call, matches: Sequence[Match]) -> Address | None:
    """Return the one address that these matches stand for. Those that the grant covers are preferred."""
    found = [to_address(call, each) for each in prefer_folders(matches)]
    found = [each for each in found if may_delete(call, each.cleanup)] or found
    if len({each.target for each in found}) > 1:
        problem = f"{found[0].location} is in the stores of several handlers"
        raise errors.invalid("thing", f"{problem}; name its resource, or list only one in your grant's `handlers`")
    return found[0] if found else None


def prefer_folders(matches: Sequence[Match]) -> list[Match]:
    """Return the matches with those first whose handler can delete folders, too."""
    return sorted(matches, key=lambda each: not each.root.has_folders)


def to_address(call: Call, match: Match) -> Address:
    if not match.is_in_bucket:
        match = replace(match, path="/".join(each for each in match.path.split("/") if each not in ("", ".")))
    if match.path in ("", match.root.prefix):
        raise errors.invalid("thing", f"{match.location} is a root, which is never erased; name the files in it")
    try:
        return Address(match, match.resolve_cleanup(call))
    except CallError as error:
        if error.field == "path":
            raise errors.invalid("thing", error.message.removeprefix("path: ")) from None
        raise


def switch_key_and_prefix(call: Call, address: Address) -> Address | None:
    """Return the prefix `a/` for the object `a`, and the reverse, or None if there is none. Both have one target."""
    path = address.match.path
    if address.match.is_in_bucket:
        with suppress(CallError):
            return to_address(call, replace(address.match, path=path[:-1] if address.is_prefix else f"{path}/"))
    return None


def describe_location(call: Call, cleanup: CleanupSpec) -> str:
    """Return the path or URL of what a cleanup deletes, or "" if it has none that a node knows."""
    target = call.node.cleanups.to_current_target(cleanup)
    if target.startswith(f"{FILE_TARGETS}/"):
        return target.removeprefix(FILE_TARGETS)
    if url := find_url_of_target(target):
        return f"{url}/" if is_prefix(cleanup) else str(url)
    return ""


def is_prefix(cleanup: CleanupSpec) -> bool:
    return is_object_target(cleanup.target) and "prefix" in dict(cleanup.parameters)


def is_file_or_object(cleanup: CleanupSpec) -> bool:
    return cleanup.target.startswith(f"{FILE_TARGETS}/") or is_object_target(cleanup.target)


def is_stored(cleanup: CleanupSpec) -> bool:
    """Return True if the cleanup deletes a file or an object, also in a worker's root, and not a row or the like."""
    return is_file_or_object(cleanup) or bool(cleanup.host)


def find_address_of(call: Call, cleanup: CleanupSpec) -> Address | None:
    """Return the address of a recorded cleanup, of which only the handler and the target need to be known.

    Return None unless it is a file, a folder or an object that this handler would still delete.
    """
    if cleanup.handler in call.node.cleanups.per_host_handlers():
        host, _, path = cleanup.target.removeprefix(worker_prefix(cleanup.handler)).partition("/")
        matches = [Match(cleanup.handler, TemporaryRoot(location="", parameters={"host": host}), path)]
    else:
        matches = places.find_handlers_for_location(call, describe_location(call, cleanup))
    for each in matches:
        try:
            address = to_address(call, each) if each.handler == cleanup.handler else None
        except CallError as error:
            if error.field != "thing":
                raise
            continue
        if address is not None and address.target == cleanup.target:
            return address
    return None
