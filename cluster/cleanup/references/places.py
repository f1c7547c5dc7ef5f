"""The table of the places that this node declares or the cluster has recorded, with what is wrong with each (I19).

Invariants:

- The table is never older than the handlers or the replicated state: it is rebuilt when it is read after a change.
- A place guards its files as soon as it is declared or recorded, even if it has a problem.
- If one declaration of a place has a problem, all have.

This module performs no I/O.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from garbagetruck.base.commands import PROGRAM, argument_words, format_inline
from garbagetruck.base.references import Declaration
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cluster.cleanup.references.locating import Located, NoTargetError, Roots, Route, Site, locate
from garbagetruck.cluster.cleanup.references.plans import Plan
from garbagetruck.cluster.cleanup.registry import (
    HandlerDisabledError,
    HandlerFaultError,
    HandlerRegistry,
    Registered,
    UnknownHandlerError,
)
from garbagetruck.cluster.cleanup.wrappers import Retirable
from garbagetruck.cluster.handlers.interface import Handler, InvalidParametersError
from garbagetruck.cluster.handlers.references import DeclaresPlaces, HoldsPlaces
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import RecordedPlace
from garbagetruck.cluster.machine.references.place_relations import is_within, overlaps, to_real_location

PlaceKey = tuple[str, str]
"""The names of a handler and of one of its declarations."""

_EVERY_FILE = "file:"


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """One declaration of a place, as this node sees it. One without a problem is declared, recorded and located."""

    handler: str
    name: str
    location: str
    target: str
    """Empty if the place matches no single store."""
    guarded: tuple[str, ...]
    """The targets in and around which nothing is deleted without regard to this place."""
    declaration: Declaration | None = None
    database: DeclaresPlaces | None = None
    site: Site | None = None
    recorded: RecordedPlace | None = None
    problem: str = ""
    """Why this node cleans nothing in the place, whatever its database would say."""

    @property
    def key(self) -> PlaceKey:
        return self.handler, self.name

    @property
    def label(self) -> str:
        """The place as messages name it: by its table in the configuration."""
        return f"handlers.{self.handler}.references.{self.name}"

    def touches(self, target: str) -> bool:
        """Return True if the target is in or around this place."""
        return any(overlaps(target, each) for each in self.guarded)


def list_declarations(handlers: Sequence[Registered]) -> Iterator[tuple[Declaration, DeclaresPlaces]]:
    """Yield each declaration of these handlers, with its handler."""
    for each in handlers:
        handler = _unwrap(each)
        if each.built_in and isinstance(handler, DeclaresPlaces):
            yield from ((declaration, handler) for declaration in handler.declarations)


def _unwrap(registered: Registered) -> Handler:
    return registered.handler.inner if isinstance(registered.handler, Retirable) else registered.handler


def list_roots(handlers: Sequence[Registered]) -> Roots:
    """Return the handlers' roots. The first of equal roots deletes, so those that can undo that come first."""
    roots = [(each, root) for each in handlers for root in each.handler.list_temporary_roots()]
    roots.sort(key=lambda each: (not isinstance(_unwrap(each[0]), HoldsPlaces), not _has_trash(*each)))
    return [(each.settings.name, root) for each, root in roots]


def _has_trash(registered: Registered, root: TemporaryRoot) -> bool:
    files = registered.file_handler
    return files is not None and files.has_trash(root.name)


class Places:
    """This node's table of places. Runs on the node's main loop."""

    def __init__(self, registry: HandlerRegistry, machine: Machine) -> None:
        self._registry = registry
        self._machine = machine
        self._places: tuple[Place, ...] = ()
        self._built_from: object = None
        self._routes: dict[str, Route] = {}
        """The paths to which the symbolic links in a declared path lead, by that path."""
        self._plans: dict[str, Plan] = {}
        self.adjust_plan: Callable[[Plan], Plan] = lambda plan: plan
        """`garbagetruck.testing` replaces this, before any place is declared."""
        self.handlers_changed = asyncio.Event()
        self.has_declarations = any(list_declarations(registry.handlers))
        self.recorded = machine.follow_recorded_places()
        """With `has_declarations`, this tells frequent callers without any call that there is no place."""
        registry.on_changed = self._note_changed_handlers

    def note_replaced_state(self) -> None:
        """Follow the new state. This must be called whenever a snapshot has replaced the state."""
        self.recorded = self._machine.follow_recorded_places()

    def list_all(self) -> tuple[Place, ...]:
        """Return every place. This is fast unless something has changed."""
        recorded = self._machine.recorded_places()
        if recorded != self._built_from:
            self._built_from = recorded
            self._places = self._build_places()
            self._plans = {each.target: self._build_plan(each) for each in self._places if not each.problem}
        return self._places

    @property
    def plans(self) -> Mapping[str, Plan]:
        """The places that have no problem, by target."""
        self.list_all()
        return self._plans

    def find_declared(self, key: PlaceKey) -> Place | None:
        return next((each for each in self.list_all() if each.key == key and each.declaration), None)

    def find_around(self, target: str) -> Place | None:
        """Return a declaration of the place that contains `target`."""
        return next((each for each in self.list_all() if each.target and is_within(target, each.target)), None)

    def set_route(self, path: str, route: Route) -> None:
        """Note the paths to which the symbolic links in a declared path lead."""
        if self._routes.get(path) != route:
            self._routes[path] = route
            self._built_from = None

    def _derive_target(self, handler: str, parameters: Mapping[str, str]) -> str:
        """Return the target that the cluster stores for a cleanup. Raises `NoTargetError`."""
        try:
            return self._registry.canonical_target(handler, parameters)
        except (InvalidParametersError, HandlerDisabledError, HandlerFaultError, UnknownHandlerError) as error:
            raise NoTargetError(str(error)) from error

    def _note_changed_handlers(self) -> None:
        self._built_from = None
        self.has_declarations = any(list_declarations(self._registry.handlers))
        self.handlers_changed.set()

    def _build_places(self) -> tuple[Place, ...]:
        recorded = {(key, each.target): each for each in self._machine.recorded_places() for key in each.declarations}
        places = []
        for declaration, handler in list_declarations(self._registry.handlers):
            place = self._build_declared_place(declaration, handler)
            # A place that cannot be located just now, as while its store is down, is taken to be the recorded one.
            own = (target for key, target in recorded if key == place.key and place.target in ("", target))
            if target := next(own, None):
                guarded = tuple(dict.fromkeys((*place.guarded, target)))
                place = replace(place, target=target, guarded=guarded, recorded=recorded.pop((place.key, target)))
            places.append(place)
        places += (_build_undeclared_place(key, record) for (key, _), record in recorded.items())
        places = [replace(each, problem=each.problem or self._find_problem(each, places)) for each in places]
        return tuple(
            replace(each, problem=each.problem or _describe_problem_of_others(each, places)) for each in places
        )

    def _build_plan(self, place: Place) -> Plan:
        own = sorted((each for each in self._places if each.target == place.target), key=lambda each: each.key)
        site = own[0].site
        store = site and self._find_store(site)
        assert site and store, "a place without a problem must have a store"
        declarations = tuple(each.declaration for each in own if each.declaration)
        databases = tuple(each.database for each in own if each.database)
        return self.adjust_plan(Plan(place.target, site, declarations, store, databases))

    def _find_store(self, site: Site) -> HoldsPlaces | None:
        registered = self._registry.find(site.handler)
        handler: object = registered and _unwrap(registered)
        return handler if isinstance(handler, HoldsPlaces) else None

    def _build_declared_place(self, declaration: Declaration, database: DeclaresPlaces) -> Place:
        located = self._locate(declaration.place)
        return Place(
            handler=declaration.handler,
            name=declaration.name,
            location=declaration.place,
            target=located.target,
            guarded=located.guarded,
            declaration=declaration,
            database=database,
            site=located.site,
            problem=located.problem and f"{located.problem}; {located.remedy}",
        )

    def _locate(self, location: str) -> Located:
        route = self._routes.get(location)
        located = locate(location, route, list_roots(self._registry.handlers), self._derive_target)
        if route is None and location.startswith("/") and not located.guarded:
            # Until its symbolic links are followed, the path may lead into any root.
            return replace(located, guarded=(_EVERY_FILE,))
        return located

    def _find_problem(self, place: Place, places: Sequence[Place]) -> str:
        """Return why this node cannot clean in a place that it has located or that is recorded, or ""."""
        if conflict := _describe_conflict(place, [each for each in places if each is not place]):
            return conflict
        if place.recorded is None:
            return "the cluster has not recorded the place yet"
        assert place.site is not None, "a place without a site must have a problem of its own"
        for handler in (place.handler, place.site.handler):
            if reason := self._registry.disabled.get(handler):
                return f"the handler {handler!r} is disabled: {reason}"
            if self._registry.is_undecided(handler):
                return f"the nodes have not agreed yet on the stores of the handler {handler!r}"
        if self._find_store(place.site) is None:
            return f"the handler {place.site.handler!r} cannot list it; add a `file`, `s3` or `azure` handler for it"
        return ""


def _describe_problem_of_others(place: Place, places: Sequence[Place]) -> str:
    others = (each for each in places if each.target == place.target and each.problem)
    return next((f"{each.label} has a say in it, too, and {each.problem}" for each in others), "")


def _describe_conflict(place: Place, others: Sequence[Place]) -> str:
    """Return how the cluster's records and this node's declarations disagree about a place, or ""."""
    namesakes = [each for each in others if each.key == place.key]
    remedy = f"once every node has the `place` that you mean, run {_advise_accept(place)}, which ends any other"
    if place.declaration and namesakes:
        locations = " and ".join(_name_apart(each, place) for each in namesakes)
        return f"the declaration is also recorded for {locations}; {remedy}"
    if declared := next((each for each in namesakes if each.declaration), None):
        now, earlier = _name_apart(declared, place), _name_apart(place, declared)
        return f"this node has the declaration for {now}, and no longer for {earlier}; {remedy}"
    if place.declaration is None:
        return f"this node lacks the declaration; add it to the node's configuration, or end it with {_advise_accept(place)}"
    rival = next(
        (each for each in others if each.target not in ("", place.target) and place.touches(each.target)), None
    )
    if rival is None:
        return ""
    problem = (
        f"it overlaps {rival.location} of {rival.label}; declarations of the same files must have the same `place`"
    )
    return problem if rival.declaration else f"{problem}; if no node has that one, end it with {_advise_accept(rival)}"


def _name_apart(place: Place, other: Place) -> str:
    """Return the place's location, or its real one if the other place is written alike."""
    return to_real_location(place.target) if place.target and place.location == other.location else place.location


def _advise_accept(place: Place) -> str:
    return format_inline(PROGRAM, "handler", "accept", *argument_words(place.handler))


def _build_undeclared_place(key: PlaceKey, record: RecordedPlace) -> Place:
    handler, name = key
    return Place(
        handler=handler,
        name=name,
        location=record.location,
        target=record.target,
        guarded=(record.target,),
        recorded=record,
    )
