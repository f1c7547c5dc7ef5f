"""Resolves the paths and URLs in a grant's `cleanups` list to the cluster's canonical targets.

An "entry" is one item of that list. A store's "spelling" is the prefix of its canonical targets, which stays the same
when the store moves. A path's "route" is the list of paths that result from resolving its symlinks one by one.

Invariants:
- An entry never allows more than the location that it names. An ambiguous entry allows nothing.
- An entry that is already a canonical target in some store keeps exactly that meaning.
- A symlink is not followed inside a root, or if another user could change it. Otherwise a tenant could widen its own
  grant.

Only `trace_symlinks`, and `with_resolved_symlinks` which calls it, do blocking I/O. This module does not deal with
authenticating callers, or with a node's other components.
"""

import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from urllib.parse import quote, unquote

from garbagetruck.base.object_stores import is_object_url, parse_object_url
from garbagetruck.cluster.access.grants import ALL, Grant, Grants, Proven
from garbagetruck.cluster.machine.records import StoreRecord

LINKS_MAX = 40
"""The most symlinks that are followed in one path. Linux has the same limit."""
_FILE = "file:"
_FILE_URL = "file:///"
UNMATCHED = "matches no store of the grant's handlers; compare the entry with those handlers' names, roots and buckets"


@dataclass(frozen=True)
class Spellings:
    """The stores and resolved symlinks that a node needs to turn a grant's `cleanups` list into canonical targets."""

    stores: Mapping[str, Sequence[StoreRecord]] = field(default_factory=dict)
    """The records of each handler's stores, by handler name.

    If a record has no `prefix`, the store's location is unknown. The record's `spelling` then applies to only some of
    those targets.
    """
    routes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """For each `cleanups` entry that is a path, the steps of resolving its symlinks. See `trace_symlinks`."""

    @cached_property
    def _stores_with_prefix(self) -> list[StoreRecord]:
        return [each for stores in self.stores.values() for each in stores if each.prefix]

    def with_resolved_symlinks(self, grants: Grants) -> Spellings:
        """Return a copy in which the symlinks in the paths of these grants are resolved. This does blocking I/O."""
        paths = {entry: _extract_file_path(entry) for each in grants.by_name.values() for entry in each.cleanups}
        return replace(self, routes={entry: self.trace_symlinks(path) for entry, path in paths.items() if path})

    def trace_symlinks(self, path: str) -> list[str]:
        """Resolve the path's symlinks one at a time until it lies in a root, and return the path at every step.

        The list starts with `path` itself. It ends with "" if a symlink is unsafe to follow.
        """
        route = [path]
        while (
            route[-1]
            and len(route) <= LINKS_MAX
            and not any(_target_under_root(route[-1], each) for each in self._stores_with_prefix)
        ):
            if (following := _resolve_first_symlink(route[-1])) is None:
                break
            route.append(following)
        return route

    def apply_to(self, grants: Grants) -> Grants:
        """Return a copy of the grants in which each grant also has the canonical targets of its `cleanups` entries."""
        by_name = {name: self._apply_to_grant(grant) for name, grant in grants.by_name.items()}
        by_proof = {proof: Proven(by_name[grant.name], ends_ms) for proof, (grant, ends_ms) in grants.by_proof.items()}
        return Grants(by_name, by_proof, grants.digest)

    def _apply_to_grant(self, grant: Grant) -> Grant:
        spelled = list[str]()
        explained = list[str]()
        for entry in grant.cleanups:
            targets, problem = self._resolve_entry(grant, entry)
            spelled += targets
            explained.append(entry if problem in {"", UNMATCHED} else f"{entry} [allows nothing: it {problem}]")
        return replace(grant, spelled=tuple(spelled), explained=tuple(explained))

    def warnings(self, grants: Grants) -> Iterator[str]:
        """Yield a warning for each entry in a grant's `cleanups` list that allows no cleanup at all."""
        for grant in grants.by_name.values():
            for entry in grant.cleanups:
                if problem := self._resolve_entry(grant, entry)[1]:
                    yield f'{grant.name}.cleanups: "{entry}" allows nothing: it {problem}'

    def _resolve_entry(self, grant: Grant, entry: str) -> tuple[Sequence[str], str]:
        """Resolve one entry of a grant's `cleanups` list, and return (additional targets that it allows, problem).

        If the entry allows nothing, `problem` says why. Otherwise it is "".
        """
        handler_stores = [each for handler in grant.handlers or self.stores for each in self.stores.get(handler, ())]
        if entry == ALL or any(_overlaps_prefix(entry, each.spelling) for each in handler_stores if each.prefix):
            return (), ""
        route = self.routes.get(entry) or [_extract_file_path(entry) or entry.removeprefix(_FILE)]
        path = next(
            (path for path in route if any(_target_under_root(path, each) for each in self._stores_with_prefix)),
            route[-1],
        )
        if not path:
            return (), "leads through a symbolic link that another user could change; write the real path"
        found = {
            each.prefix: target
            for each in handler_stores
            if each.prefix and (target := _target_in_store(entry, path, each))
        }
        targets = sorted(set(found.values()))
        if not targets and any(_overlaps_prefix(_FILE + path, each.spelling) for each in handler_stores if each.prefix):
            return (), f'names a location from which a store has moved; write the new path, or "{_FILE}{path}"'
        if not targets or any(_overlaps_prefix(entry, each.spelling) for each in self._stores_with_prefix):
            is_possible = "://" not in entry and any(_overlaps_prefix(entry, each.spelling) for each in handler_stores)
            return (), "" if is_possible else UNMATCHED
        if any(each.spelling in targets for each in handler_stores):
            return (), 'names a whole store; end it with "/"'
        if is_object_url(entry) and len(targets) > 1:
            return (), f"could mean {' or '.join(targets)}; write one of these, or name one handler in `handlers`"
        for other in (each for each in handler_stores if each.prefix and each.prefix not in found):
            if shared := next((each for each in targets if _overlaps_prefix(each, other.spelling)), ""):
                return (
                    (),
                    (
                        f"cannot be told apart from {other.place}, because a store has moved and its targets are still"
                        f' recorded under its old location; to allow both, replace this entry with "{shared}"'
                    ),
                )
        return targets, ""


def _extract_file_path(entry: str) -> str:
    """Return the path in an entry of a grant's `cleanups`, or "" unless it is an absolute path or `file://` URL."""
    if entry.startswith(_FILE_URL):
        return unquote(entry.removeprefix("file://"))
    return entry if entry.startswith("/") else ""


def _overlaps_prefix(entry: str, prefix: str) -> bool:
    """Return True if this entry of a grant's `cleanups` allows any target that begins with `prefix` and a slash."""
    start = f"{prefix}/"
    return bool(prefix) and (entry.startswith(start) or (entry.endswith("/") and start.startswith(entry)))


def _target_under_root(path: str, store: StoreRecord) -> str:
    """Return the canonical target of a path inside the store's root, or "" if the path is not inside that root.

    Both the real path and the configured path of the root are tried.
    """
    if not store.prefix.startswith(_FILE):
        return ""
    for root in (store.prefix.removeprefix(_FILE), store.place):
        if f"{path}/".startswith(f"{root}/"):
            return store.spelling + path.removeprefix(root)
    return ""


def _target_in_store(entry: str, path: str, store: StoreRecord) -> str:
    """Convert an entry of a grant's `cleanups` list to a canonical target in this store.

    Return "" if the entry refers to nothing in this store.
    """
    if url := parse_object_url(entry):
        is_there = url.is_in_store(store.name, store.prefix)
        return store.spelling + quote(entry.removeprefix(url.root)) if is_there else ""
    own = _FILE + path if path.startswith("/") else entry
    if f"{own}/".startswith(f"{store.prefix}/"):
        return store.spelling + own.removeprefix(store.prefix)
    return _target_under_root(path, store) or (f"{store.spelling}/" if _overlaps_prefix(own, store.prefix) else "")


def _resolve_first_symlink(path: str) -> str | None:
    """Return the path with its first symlink resolved.

    Return None if the path has no symlink, and "" if the symlink is unsafe, for example because another user could
    change it.
    """
    parts = path.split("/")
    is_safe = True
    with suppress(OSError, ValueError):
        for end in range(1, len(parts) + 1):
            here = "/".join(parts[:end]) or "/"
            found = os.lstat(here)
            is_safe &= found.st_uid in (0, os.geteuid()) and parts[end - 1] != ".."
            if stat.S_ISLNK(found.st_mode):
                steps = Path(here).readlink().parts
                # `..` is safe only at the start. Later it could follow a symlink, which `normpath` would get wrong.
                is_safe &= ".." not in steps[steps.count("..") :]
                target = os.path.normpath(Path(here).parent.joinpath(*steps)).rstrip("/")
                return "/".join((target, *parts[end:])) if is_safe else ""
            others_may_write = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
            is_sticky = bool(found.st_mode & stat.S_ISVTX)
            is_safe &= not others_may_write or is_sticky
    return None
