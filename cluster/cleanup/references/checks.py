"""Checks the places in a configuration, for `config check`, for `up`, and before a reload. This does blocking I/O."""

import asyncio
import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import combinations
from pathlib import Path

from garbagetruck.base.references import Declaration
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cluster.cleanup.references.links import trace_route
from garbagetruck.cluster.cleanup.references.locating import Located, NoTargetError, Site, locate
from garbagetruck.cluster.cleanup.references.places import HasReferences, list_declarations, list_roots
from garbagetruck.cluster.cleanup.references.sample import SAMPLE_ROWS, Observe, WrongPlaceError, verify_sample
from garbagetruck.cluster.cleanup.references.watch import call_database
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered, build_registry
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import ABSENT, NOT_OBSERVED
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.references.place_relations import is_within, overlaps

_FILE = "file:"


def check_places(handlers: Mapping[str, HandlerSettings], *, look: bool) -> list[HandlerSettingsError]:
    """Return what is wrong with the places that these handlers declare. With `look`, also sample their rows.

    Nothing is returned while the options of a handler are invalid, because its roots are then unknown.
    """
    if not any(each.kind == "sql" and "references" in each.options for each in handlers.values()):
        return []
    faults: list[HandlerSettingsError] = []
    registry = build_registry(handlers.values(), run_blocking=run_directly, faults=faults)
    if faults:
        return []
    problems = [*find_place_problems(registry)]
    return problems or ([*_find_sample_problems(registry)] if look else [])


def find_place_problems(registry: HandlerRegistry) -> Iterator[HandlerSettingsError]:
    """Yield what is wrong with the places of these handlers, which need not be started. No database is asked."""
    found = [(each, _locate(each, registry)) for each, _ in list_declarations(registry.handlers)]
    for declaration, located in found:
        if located.site is None:
            yield _build_error(declaration, located.problem, located.remedy)
        elif located.site.root.location.startswith("/"):
            yield from _check_folders(declaration, located.site)
    for (first, one), (second, other) in combinations(found, 2):
        if one.target and other.target and overlaps(one.target, other.target):
            problem = f"{second.place} overlaps {first.place} of handlers.{first.handler}.references.{first.name}"
            yield _build_error(second, problem, "only one declaration can decide about a file; give each its own place")


def _find_sample_problems(registry: HandlerRegistry) -> Iterator[HandlerSettingsError]:
    """Yield a problem for each place whose rows name no existing file. The handlers must not be started.

    A database that cannot be reached is no problem here, because its handler's own check reports that.
    """
    for declaration, owner in list_declarations(registry.handlers):
        site = _locate(declaration, registry).site
        cleaner = site and registry.find(site.handler)
        if site and cleaner and cleaner.built_in:
            try:
                asyncio.run(_verify_sample(declaration, owner, site, cleaner))
            except WrongPlaceError as error:
                yield _build_error(declaration, f"{error.problem}{error.example}", error.remedy)


async def _verify_sample(declaration: Declaration, owner: HasReferences, site: Site, cleaner: Registered) -> None:
    async with contextlib.AsyncExitStack() as started:
        try:
            started.push_async_callback(owner.stop)
            await owner.start()
            values = await call_database(owner.row_databases[declaration.name].sample(SAMPLE_ROWS))
            if not site.root.location.startswith("/"):
                started.push_async_callback(cleaner.handler.stop)
                await cleaner.handler.start()
        except Exception:  # noqa: BLE001 - each kind of handler has errors of its own, and its own check reports them
            return
        # A `file` handler is not started, because it would then write into its roots.
        observe = _look_at_file(site) if site.root.location.startswith("/") else cleaner.handler.observe
        await verify_sample(values, declaration, site, observe)


def _look_at_file(site: Site) -> Observe:
    async def observe(parameters: Mapping[str, str]) -> str:
        exists = await asyncio.to_thread(os.path.lexists, f"{site.root.location}/{parameters['path']}")
        return NOT_OBSERVED if exists else ABSENT

    return observe


def _locate(declaration: Declaration, registry: HandlerRegistry) -> Located:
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
