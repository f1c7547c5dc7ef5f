"""Checks the places in a configuration, for `config check`, for `up`, and before a reload. This does blocking I/O."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import combinations
from pathlib import Path

from garbagetruck.base.references import Declaration
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cluster.cleanup.references.links import trace_route
from garbagetruck.cluster.cleanup.references.locating import Located, NoTargetError, Site, locate
from garbagetruck.cluster.cleanup.references.places import list_declarations, list_roots
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, build_registry
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.references.place_relations import is_within, overlaps

_FILE = "file:"


def check_places(handlers: Mapping[str, HandlerSettings]) -> list[HandlerSettingsError]:
    """Return what is wrong with the places that these handlers declare.

    Nothing is returned while the options of a handler are invalid, because its roots are then unknown.
    """
    if not any(each.kind == "sql" and "references" in each.options for each in handlers.values()):
        return []
    faults: list[HandlerSettingsError] = []
    registry = build_registry(handlers.values(), run_blocking=run_directly, faults=faults)
    if faults:
        return []
    return [*find_place_problems(registry)]


def find_place_problems(registry: HandlerRegistry) -> Iterator[HandlerSettingsError]:
    """Yield what is wrong with the places of these handlers, which need not be started. No database is asked."""
    found = [(each, locate_declaration(each, registry)) for each, _ in list_declarations(registry.handlers)]
    for declaration, located in found:
        if located.site is None:
            yield _build_error(declaration, located.problem, located.remedy)
        elif located.site.root.location.startswith("/"):
            yield from _check_folders(declaration, located.site)
    for (first, one), (second, other) in combinations(found, 2):
        if one.target and other.target not in ("", one.target) and overlaps(one.target, other.target):
            problem = f"{second.place} overlaps {first.place} of handlers.{first.handler}.references.{first.name}"
            yield _build_error(second, problem, "declarations of the same files must have the same `place`")


def locate_declaration(declaration: Declaration, registry: HandlerRegistry) -> Located:
    """Locate a place as a node would, once it has resolved the symbolic links in the paths of its roots."""
    handlers = {each.settings.name: each for each in registry.handlers}
    roots = [
        (name, replace(root, real=os.path.realpath(root.location)) if root.location.startswith("/") else root)
        for name, root in list_roots(registry.handlers)
    ]

    def derive_target(handler: str, parameters: Mapping[str, str]) -> str:
        try:
            target = handlers[handler].handler.canonical_target(parameters)
        except Exception as error:  # a plug-in may raise anything
            raise NoTargetError(str(error)) from error
        for name, root in roots:
            if name == handler and is_within(target, _FILE + root.location):
                return _FILE + root.real + target.removeprefix(_FILE + root.location)
        return target

    place = declaration.place
    route = trace_route(place, registry.stores_by_handler) if place.startswith("/") else None
    return locate(place, route, roots, derive_target)


def _check_folders(declaration: Declaration, site: Site) -> Iterator[HandlerSettingsError]:
    """Yield a problem if there is a worker's root on the way from the nodes' root to the place."""
    folder = Path(site.root.real)
    for name in Path(site.folder).parts:
        folder /= name
        if os.path.exists(folder / HANDLER_FILE):  # noqa: PTH110 - this raises no error if it cannot be read
            problem = f"{declaration.place} is in the worker's root {folder}, whose files rows cannot hold"
            yield _build_error(declaration, problem, "name a folder that only the nodes clean")


def _build_error(declaration: Declaration, problem: str, remedy: str) -> HandlerSettingsError:
    return HandlerSettingsError(declaration.handler, f"references.{declaration.name}.place", problem, remedy)
