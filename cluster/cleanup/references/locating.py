"""Finds the store in which a declared place lies, and the target that the cluster stores for it. This module is pure.

The target is derived by the handler that cleans there, exactly as for a lease. So it follows a root that has moved, and
is spelled like the targets of the files in it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.object_stores import is_object_url, parse_object_url
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cluster.machine.references.place_relations import is_within

Roots = Sequence[tuple[str, TemporaryRoot]]
"""The folders and buckets in which handlers delete, each with its handler's name."""
DeriveTarget = Callable[[str, Mapping[str, str]], str]
"""Takes a handler's name and a cleanup's parameters, and returns their target. Raises `NoTargetError`."""

_ANY_FILE = "x"


class NoTargetError(Exception):
    """A handler cannot derive a target, for the reason in the message."""


@dataclass(frozen=True, slots=True)
class Route:
    """The paths to which the symbolic links in the path of a place lead, one link after the other."""

    paths: tuple[str, ...]
    real: str
    """The place's path with all links resolved, including those within a root."""
    is_safe: bool = True
    """False if another user could change one of the links, and so choose which files are deleted."""


@dataclass(frozen=True, slots=True)
class Site:
    """A place as one handler reaches it."""

    handler: str
    root: TemporaryRoot
    folder: str
    """The place's path in the root, with a slash at its end. It is empty if the place is the whole root."""

    def build_parameters(self, path: str) -> dict[str, str]:
        """Return the parameters of the cleanup that deletes the file at `path`, which is relative to the place."""
        name = "key" if is_object_url(self.root.location) else "path"
        return {**self.root.parameters, name: self.folder + path}


@dataclass(frozen=True, slots=True, kw_only=True)
class Located:
    """Where a declared place is."""

    site: Site | None = None
    """Through which handler the files of dropped rows are deleted. None if there is a problem."""
    target: str = ""
    guarded: tuple[str, ...] = ()
    """The targets in which rows may name files: the place's own, or, if there is a problem, all that it may mean."""
    problem: str = ""
    """What is wrong with the place, as a sentence about it."""
    remedy: str = ""


def locate(place: str, route: Route | None, roots: Roots, derive: DeriveTarget) -> Located:
    """Find a place among the roots: as it is written, or else by the first path of its route that reaches one."""
    for spelling in (place, *(route.paths if route else ())):
        covering, inner = _match_roots(spelling, roots)
        if not (covering or inner):
            continue
        located = _choose_site(place, covering, inner, derive)
        if route is None:
            return located
        if spelling != place and not route.is_safe:
            problem = f"{place} leads through a symbolic link that another user could change"
        elif (site := located.site) and site.root.real and route.real != f"{site.root.real}/{site.folder}":
            problem = f"{place} leads through a symbolic link within its root, which no cleanup follows"
        else:
            return located
        guarded = (*located.guarded, *locate(route.real, None, roots, derive).guarded)
        return Located(guarded=guarded, problem=problem, remedy="write the real path")
    return _describe_unmatched(place, roots)


def _match_roots(place: str, roots: Roots) -> tuple[list[Site], list[Site]]:
    """Return the place in each root that contains it, and each root that is only a part of the place."""
    covering = []
    inner = []
    for handler, given in roots:
        root = _fill_in_bucket(given, place)
        for location in dict.fromkeys(filter(None, (root.location, root.real))):
            allowed = f"{location}/{root.prefix}"
            if place.startswith(allowed):
                covering.append(Site(handler, root, place.removeprefix(f"{location}/")))
            elif allowed.startswith(place):
                inner.append(Site(handler, root, root.prefix))
    return covering, inner


def _fill_in_bucket(root: TemporaryRoot, place: str) -> TemporaryRoot:
    """Return the root of the place's bucket if `root` stands for every bucket, and otherwise `root`."""
    url = parse_object_url(place)
    if url is None or root.location != url.store.any_bucket:
        return root
    return TemporaryRoot(location=url.root, parameters=url.root_parameters)


def _choose_site(place: str, covering: Sequence[Site], inner: Sequence[Site], derive: DeriveTarget) -> Located:
    sites, failures = _derive_targets(covering, derive)
    parts, _ = _derive_targets(inner, derive)
    strays = {part: site for part, site in parts.items() if not any(is_within(part, each) for each in sites)}
    guarded = (*sites, *strays)
    if failures:
        remedy = "correct the place, or that handler's problem"
        return Located(guarded=guarded, problem=f"{place} cannot be cleaned: {failures[0]}", remedy=remedy)
    if not sites:
        problem = f"{place} reaches beyond the roots or prefixes in which the handler {inner[0].handler!r} may delete"
        return Located(guarded=guarded, problem=problem, remedy="name a place within one of them, or widen them")
    if len(guarded) > 1:
        handlers = " and ".join(repr(each.handler) for each in (*sites.values(), *strays.values()))
        remedy = "if they are one store, give their handlers the same `store`; otherwise use buckets of different names"
        return Located(guarded=guarded, problem=f"{place} matches several stores, of {handlers}", remedy=remedy)
    if any(each.root.is_default and not each.folder for each in covering):
        problem = f"{place} is a default root, in which every program makes its temporary files"
        return Located(guarded=guarded, problem=problem, remedy="name a folder in it, or another root")
    ((target, site),) = sites.items()
    return Located(site=site, target=target, guarded=guarded)


def _derive_targets(sites: Sequence[Site], derive: DeriveTarget) -> tuple[dict[str, Site], list[str]]:
    """Return the first site for each different target, and why any others have no target."""
    found: dict[str, Site] = {}
    failures = []
    for site in sites:
        try:
            target = derive(site.handler, site.build_parameters(_ANY_FILE))
        except NoTargetError as error:
            failures.append(str(error))
        else:
            found.setdefault(target.removesuffix(f"/{_ANY_FILE}"), site)
    return found, failures


def _describe_unmatched(place: str, roots: Roots) -> Located:
    prefixes = [root.prefix for _, root in roots if place.startswith(f"{root.location}/")]
    if prefixes:
        problem = f"{place} lies outside the prefixes in which its bucket's handler may delete ({', '.join(prefixes)})"
        remedy = "add the place's prefix to that handler"
    elif place.startswith("/"):
        problem = f"{place} is in no root of a `file` handler"
        remedy = "name a folder in a root of the nodes; rows cannot hold the files in a worker's root"
    else:
        problem = f"{place} is in no bucket that a handler cleans"
        remedy = "add a handler for the bucket, or correct the place"
    return Located(problem=problem, remedy=remedy)
