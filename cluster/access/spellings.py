"""Turns the paths and URLs in a grant's `cleanups` into targets as the cluster spells them.

Invariants:
- An entry never reaches further than the place that it names. One that could mean two places means neither.
- An entry that is a target of some store already keeps exactly that meaning.
- No link is followed within a root, or where another user could change it: a tenant would widen its own grant.

Only `route_of` blocks. Must not know: callers, the node.
"""

import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from urllib.parse import quote, unquote

from garbagetruck.base.roots import BUCKET_SCHEME
from garbagetruck.cluster.access.grants import ALL, Grant, Grants, Proven
from garbagetruck.cluster.machine.model import StoreRecord

LINKS_MAX = 40
"""As in Linux."""
_FILE = "file:"
_FILE_URL = "file:///"
UNMATCHED = "matches no store of the grant's handlers; compare it with their names, roots and buckets"


@dataclass(frozen=True)
class Spellings:
    """What one node knows about the places that grants can name."""

    stores: Mapping[str, Sequence[StoreRecord]] = field(default_factory=dict)
    """By handler. One with a `spelling` but no `prefix` tells only how some targets begin."""
    routes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """By entry: see `route_of`."""

    @cached_property
    def _all(self) -> list[StoreRecord]:
        return [each for stores in self.stores.values() for each in stores if each.prefix]

    def with_routes(self, grants: Grants) -> "Spellings":
        """Follow the links in the paths of these grants. Blocks."""
        paths = {entry: _path_of(entry) for each in grants.by_name.values() for entry in each.cleanups}
        return replace(self, routes={entry: self.route_of(path) for entry, path in paths.items() if path})

    def route_of(self, path: str) -> list[str]:
        """The path as it is, and after each of its links, until it lies in a root. "" ends a route that is unsafe."""
        route = [path]
        while route[-1] and len(route) <= LINKS_MAX and not any(_below_root(route[-1], each) for each in self._all):
            if (following := _after_first_link(route[-1])) is None:
                break
            route.append(following)
        return route

    def applied(self, grants: Grants) -> Grants:
        """The same grants, each with the targets that its entries mean."""
        by_name = {name: self._applied(grant) for name, grant in grants.by_name.items()}
        by_proof = {proof: Proven(by_name[grant.name], ends_ms) for proof, (grant, ends_ms) in grants.by_proof.items()}
        return Grants(by_name, by_proof, grants.digest)

    def _applied(self, grant: Grant) -> Grant:
        spelled = list[str]()
        explained = list[str]()
        for entry in grant.cleanups:
            targets, problem = self._meaning(grant, entry)
            spelled += targets
            explained.append(entry if problem in {"", UNMATCHED} else f"{entry} [allows nothing: it {problem}]")
        return replace(grant, spelled=tuple(spelled), explained=tuple(explained))

    def warnings(self, grants: Grants) -> Iterator[str]:
        """A sentence for each entry that allows nothing."""
        for grant in grants.by_name.values():
            for entry in grant.cleanups:
                if problem := self._meaning(grant, entry)[1]:
                    yield f'{grant.name}.cleanups: "{entry}" allows nothing: it {problem}'

    def _meaning(self, grant: Grant, entry: str) -> tuple[Sequence[str], str]:
        """The targets that an entry means besides itself, or why it allows nothing."""
        named = [each for handler in grant.handlers or self.stores for each in self.stores.get(handler, ())]
        if entry == ALL or any(_reaches(entry, each.spelling) for each in named if each.prefix):
            return (), ""
        route = self.routes.get(entry) or [_path_of(entry) or entry.removeprefix(_FILE)]
        path = next((path for path in route if any(_below_root(path, each) for each in self._all)), route[-1])
        if not path:
            return (), "leads through a symbolic link that another user could change; write the real path"
        found = {each.prefix: target for each in named if each.prefix and (target := _target(entry, path, each))}
        targets = sorted(set(found.values()))
        if not targets and any(_reaches(_FILE + path, each.spelling) for each in named if each.prefix):
            return (), f'names the place from which a store has moved; write the new path, or "{_FILE}{path}"'
        if not targets or any(_reaches(entry, each.spelling) for each in self._all):
            is_possible = "://" not in entry and any(_reaches(entry, each.spelling) for each in named)
            return (), "" if is_possible else UNMATCHED
        if any(each.spelling in targets for each in named):
            return (), 'names a whole store; end it with "/"'
        if entry.startswith(BUCKET_SCHEME) and len(targets) > 1:
            return (), f"could mean {' or '.join(targets)}; write one of these, or name one handler in `handlers`"
        for other in (each for each in named if each.prefix and each.prefix not in found):
            if shared := next((each for each in targets if _reaches(each, other.spelling)), ""):
                return (), f'shares its targets with {other.place} since a move; write "{shared}" to allow both'
        return targets, ""


def _path_of(entry: str) -> str:
    """Empty unless the entry is a path or a `file://` URL."""
    if entry.startswith(_FILE_URL):
        return unquote(entry.removeprefix("file://"))
    return entry if entry.startswith("/") else ""


def _reaches(entry: str, prefix: str) -> bool:
    """Whether an entry covers any target that begins with this prefix and a slash."""
    start = f"{prefix}/"
    return bool(prefix) and (entry.startswith(start) or (entry.endswith("/") and start.startswith(entry)))


def _below_root(path: str, store: StoreRecord) -> str:
    """The target of a path in this store, by its real or its configured path. Empty if it is no root of the path."""
    for root in (store.prefix.removeprefix(_FILE), store.place) if store.prefix.startswith(_FILE) else ():
        if f"{path}/".startswith(f"{root}/"):
            return store.spelling + path.removeprefix(root)
    return ""


def _target(entry: str, path: str, store: StoreRecord) -> str:
    """What an entry means in one store, or ""."""
    if entry.startswith(BUCKET_SCHEME):
        bucket, slash, key = entry.removeprefix(BUCKET_SCHEME).partition("/")
        is_there = store.prefix.startswith("s3:/") and store.name == bucket
        return store.spelling + slash + quote(key) if is_there else ""
    own = _FILE + path if path.startswith("/") else entry
    if f"{own}/".startswith(f"{store.prefix}/"):
        return store.spelling + own.removeprefix(store.prefix)
    return _below_root(path, store) or (f"{store.spelling}/" if _reaches(own, store.prefix) else "")


def _after_first_link(path: str) -> str | None:
    """The path with its first link resolved; None if it has none, and "" if that cannot be trusted."""
    parts = path.split("/")
    is_safe = True
    with suppress(OSError, ValueError):
        for end in range(1, len(parts) + 1):
            here = "/".join(parts[:end]) or "/"
            found = os.lstat(here)
            is_safe &= found.st_uid in (0, os.geteuid()) and parts[end - 1] != ".."
            if stat.S_ISLNK(found.st_mode):
                steps = Path(here).readlink().parts
                is_safe &= ".." not in steps[steps.count("..") :]  # after a link, `..` is not the folder before it
                target = os.path.normpath(Path(here).parent.joinpath(*steps)).rstrip("/")
                return "/".join((target, *parts[end:])) if is_safe else ""
            is_safe &= not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH) or bool(found.st_mode & stat.S_ISVTX)
    return None
