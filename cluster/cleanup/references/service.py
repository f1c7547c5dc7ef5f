"""`NodeReferences`, which runs the background work for each declaration of a node, and answers the API (I19).

A node without a declaration runs no task here but one, which sleeps until its handlers change.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import override

import structlog

from garbagetruck.base.references import Excess, Holding, Outlook, PlaceFacts
from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.references import naming, outlook
from garbagetruck.cluster.cleanup.references.dropped_files import DroppedFiles
from garbagetruck.cluster.cleanup.references.handover import Handover
from garbagetruck.cluster.cleanup.references.links import trace_route
from garbagetruck.cluster.cleanup.references.places import Place, PlaceKey, list_declarations
from garbagetruck.cluster.cleanup.references.watch import REVIEW_S_MAX, Watch, Watches, call_database
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Gateway
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.references import Review, RowDatabase, RowsUnknownError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.operations import RecordPlace
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.references.place_relations import is_within
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.cluster.replication.applier import ApplyListener

LOOK_EVERY_S = 0.25
"""How often a node looks, in its own memory, whether it has something to do for a place."""
SUBMIT_TIMEOUT_S = 5.0
TRACE_EVERY_S = 2.0
REVIEW_EVERY_S = 2.0
"""The least time between two reviews of a place's database."""
REST_FACTOR = 4
"""After a slow review, the database is left alone for this many times as long as that took."""
REST_S_MAX = 30.0
WRONG_PLACE_REST_S = 10.0
"""The least time between two reviews while no row names a file, because each then costs many requests to the store."""
HANDOVER_S_MAX = 5.0
"""How long rounds of the handover follow each other before the next review."""

_log = structlog.get_logger(__name__)


class NodeReferences(ApplyListener):
    """Implements `References`. Runs on the node's main loop.

    `has_caught_up` returns True once the node's state is recent enough to know how each store's targets are spelled.
    """

    def __init__(
        self,
        watches: Watches,
        *,
        registry: HandlerRegistry,
        machine: Machine,
        ledger: Ledger,
        gateway: Gateway,
        leads: Callable[[], bool],
        has_caught_up: Callable[[], bool],
        run_blocking: RunBlocking,
    ) -> None:
        self._watches = watches
        self._places = watches.places
        self._registry = registry
        self._machine = machine
        self._ledger = ledger
        self._gateway = gateway
        self._leads = leads
        self._has_caught_up = has_caught_up
        self._run_blocking = run_blocking
        self._handovers: dict[PlaceKey, Handover] = {}

    @override
    def on_restored(self) -> None:
        self._places.note_replaced_state()

    # -- What the API sees ------------------------------------------------------------------------------------------

    def list_places(self) -> Sequence[PlaceFacts]:
        if not (self._places.has_declarations or self._places.recorded):
            return ()
        return tuple(map(self._describe, self._places.list_all()))

    def find_place_of(self, target: str) -> PlaceFacts | None:
        place = self._find_place_of(target)
        return None if place is None else self._describe(place)

    def find_place_within(self, target: str) -> PlaceFacts | None:
        for place in self._places.list_all():
            if place.target and (place.target == target or is_within(place.target, target)):
                return self._describe(place)
        return None

    async def look_up(self, targets: Sequence[str]) -> Mapping[str, Holding]:
        by_place: dict[str, tuple[Place, list[str]]] = {}
        for target in targets:
            if (place := self._find_place_of(target)) is not None:
                by_place.setdefault(place.target, (place, []))[1].append(target)
        holdings: dict[str, Holding] = {}
        for place, own in by_place.values():
            if place.declaration is None or place.site is None:
                raise RowsUnavailable(place.handler, place.problem)
            database = self._get_database(place.key)
            values = {each: place.declaration.to_value(naming.to_path(each, place.target)) for each in own}
            with _as_unavailable(place.handler):
                found = await call_database(database.look_up([*{*values.values()}]), REVIEW_S_MAX)
            holdings |= {target: found.get(value, Holding()) for target, value in values.items()}
        return holdings

    async def find_excess(self, handler: str, name: str) -> Excess | None:
        with _as_unavailable(handler):
            return await call_database(self._get_database((handler, name)).find_excess(), REVIEW_S_MAX)

    async def look_ahead(self, handler: str, name: str, within_ms: int) -> Outlook:
        with _as_unavailable(handler):
            database, files = self.get_database_and_files(handler, name)
            return await call_database(outlook.look_ahead(database, files, self._machine, within_ms), REVIEW_S_MAX)

    async def approve(self, handler: str, name: str, token: str) -> int:
        with _as_unavailable(handler):
            approved = await call_database(self._get_database((handler, name)).approve(token), REVIEW_S_MAX)
        place = self._places.find_declared((handler, name))
        watch = place and self._watches.find(place)
        if watch and watch.review.excess and watch.review.excess.token == token:
            watch.review = Review(watch.review.entries, None)
        return approved

    def get_database_and_files(self, handler: str, name: str) -> tuple[RowDatabase, DroppedFiles]:
        """Return the rows of a declaration, and the files that they name. Raises `RowsUnavailable`."""
        database = self._get_database((handler, name))
        place = self._places.find_declared((handler, name))
        assert place is not None, "a place with a database must be declared"
        if place.site is None:
            raise RowsUnavailable(handler, place.problem)
        return database, DroppedFiles(place, self._registry)

    def _find_place_of(self, target: str) -> Place | None:
        places = self._places.list_all()
        return next((each for each in places if each.target and is_within(target, each.target)), None)

    def _get_database(self, key: PlaceKey) -> RowDatabase:
        handler, name = key
        place = self._places.find_declared(key)
        if place is None:
            raise RowsUnavailable(handler, f"this node lacks the references {name!r}")
        if place.database is None or handler in self._registry.disabled:
            reason = self._registry.disabled.get(handler, "it has not started yet")
            raise RowsUnavailable(handler, f"the handler {handler!r} is disabled: {reason}")
        return place.database

    def _describe(self, place: Place) -> PlaceFacts:
        declaration = place.declaration
        facts = PlaceFacts(
            handler=place.handler,
            name=place.name,
            location=place.location,
            target=place.target,
            is_declared=declaration is not None,
            is_recorded=self._places.find_record(place.target) is not None,
            problem=place.problem,
            undo_window_ms=0 if declaration is None else declaration.undo_window_ms,
            namespace="" if declaration is None else declaration.namespace,
            files_held=self._places.files_held[place.key],
            files_handed_over=self._places.files_handed_over[place.key],
        )
        watch = self._watches.find(place) if self._leads() else None
        if watch is None:
            return facts
        excess = watch.review.excess
        return replace(
            facts,
            problem=place.problem or watch.failure or watch.wrong_place,
            handover_problem=watch.handover_problem,
            entries=watch.review.entries,
            excess_values=0 if excess is None else excess.values,
            rows_max=0 if excess is None else excess.rows_max,
            rebuilt_wait_ms=watch.rebuilt_wait_ms,
        )

    # -- In the background ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the tasks of each declaration for as long as the node has it, until cancelled."""
        tasks: dict[PlaceKey, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                self._places.handlers_changed.clear()
                keys = self._list_keys()
                for key in [each for each in tasks if each not in keys]:
                    tasks.pop(key).cancel()
                    self._forget(key)
                tasks |= {key: group.create_task(self._serve(key)) for key in keys if key not in tasks}
                await self._places.handlers_changed.wait()

    def _list_keys(self) -> list[PlaceKey]:
        return [(each.handler, each.name) for each, _ in list_declarations(self._registry.handlers)]

    async def _serve(self, key: PlaceKey) -> None:
        async with asyncio.TaskGroup() as group:
            _ = group.create_task(self._follow_links_forever(key))
            while not self._has_caught_up():  # noqa: ASYNC110 - nothing signals it
                await asyncio.sleep(LOOK_EVERY_S / 10)
            _ = group.create_task(self._record_forever(key))
            _ = group.create_task(self._review_forever(key))

    async def _follow_links_forever(self, key: PlaceKey) -> None:
        while True:
            await self._follow_links(key)
            await asyncio.sleep(TRACE_EVERY_S)

    async def _follow_links(self, key: PlaceKey) -> None:
        place = self._places.find_declared(key)
        if place is not None and place.location.startswith("/"):
            route = await self._run_blocking(partial(trace_route, place.location, self._registry.stores_by_handler))
            self._places.set_route(place.location, route)

    async def _record_forever(self, key: PlaceKey) -> None:
        while True:
            await self._record(key)
            await asyncio.sleep(LOOK_EVERY_S)

    async def _record(self, key: PlaceKey) -> None:
        """Have the place recorded, if that is needed and its target is certain."""
        place = self._places.find_declared(key)
        if place is None or place.site is None:
            return
        if place.site.handler in self._registry.disabled:
            return  # its store may have moved, which decides how the target is spelled
        is_new = self._places.find_record(place.target) is None
        has_moved = place.recorded is not None and place.recorded.location != place.location
        if is_new or (has_moved and self._leads()):
            await _record_place(place, self._gateway)

    async def _review_forever(self, key: PlaceKey) -> None:
        loop = asyncio.get_running_loop()
        while True:
            handover = self._find_handover(key)
            if handover is None:
                await asyncio.sleep(LOOK_EVERY_S)
                continue
            began_s = loop.time()
            is_reviewed = await self._review(handover.watch)
            rest_s = min(max(REVIEW_EVERY_S, REST_FACTOR * (loop.time() - began_s)), REST_S_MAX)
            if handover.watch.wrong_place:
                rest_s = max(rest_s, WRONG_PLACE_REST_S)
            if not is_reviewed:
                await asyncio.sleep(REVIEW_EVERY_S)
            elif not await self._hand_over(handover, max(rest_s, HANDOVER_S_MAX)):
                await asyncio.sleep(rest_s)

    def _find_handover(self, key: PlaceKey) -> Handover | None:
        """Return the place's handover, or None unless this node leads and the place has no problem."""
        place = self._places.find_declared(key)
        if not self._leads():
            self._forget(key)
        if place is None or place.problem or not self._ledger.is_leading():
            return None
        watch = self._watches.get(place)
        if key not in self._handovers or self._handovers[key].watch is not watch:
            self._handovers[key] = Handover(watch, machine=self._machine, ledger=self._ledger, registry=self._registry)
        return self._handovers[key]

    def _forget(self, key: PlaceKey) -> None:
        self._watches.forget(key)
        self._handovers.pop(key, None)

    async def _review(self, watch: Watch) -> bool:
        """Bring the leader's knowledge of a place up to date. Return False if its database could not be asked."""
        try:
            await watch.examine()
        except RowsUnknownError:
            return False
        try:
            watch.review = await call_database(watch.database.review(), REVIEW_S_MAX)
            await watch.take_sample()
        except RowsUnknownError as error:
            _note_handover_problem(watch, str(error))
            return False
        return True

    async def _hand_over(self, handover: Handover, within_s: float) -> bool:
        """Run rounds of the handover, and return True if `within_s` has ended them."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + within_s
        try:
            while has_more := await handover.run_round():
                if loop.time() >= until_s:
                    break
        except RowsUnknownError as error:
            _note_handover_problem(handover.watch, str(error))
            return False
        except ProposalError:
            return False  # the entries are still there, and are taken again
        _note_handover_problem(handover.watch, "")
        return has_more

    # -- For the cluster of applications' tests, which runs nothing in the background ---------------------------------

    async def follow_links(self) -> None:
        for key in self._list_keys():
            await self._follow_links(key)

    async def record_all(self) -> None:
        for key in self._list_keys():
            await self._record(key)

    async def catch_up(self) -> None:
        """Do now, and to its end, what `run` would do for each declaration."""
        await self.follow_links()
        await self.record_all()
        for key in self._list_keys():
            handover = self._find_handover(key)
            if handover is not None and await self._review(handover.watch):
                await self._hand_over(handover, float("inf"))

    def list_configuration_problems(self) -> list[tuple[str, str]]:
        """Return (label, problem) for each declaration that matches no single store, or cannot be recorded."""
        unusable = (each for each in self._places.list_all() if each.site is None or each.recorded is None)
        return [(each.label, each.problem) for each in unusable]

    async def age(self, handler: str, name: str, by_ms: int) -> None:
        """Make the entries and tombstones of a declaration older. Raises `RowsUnavailable`."""
        with _as_unavailable(handler):
            await call_database(self._get_database((handler, name)).age(by_ms), REVIEW_S_MAX)


async def _record_place(place: Place, gateway: Gateway) -> None:
    """Try once to have the place recorded."""
    operation = RecordPlace(place.target, place.handler, place.name, place.location)
    with contextlib.suppress(OperatingError):
        (outcome,) = await gateway.submit((operation,), timeout_s=SUBMIT_TIMEOUT_S)
        if not isinstance(outcome, Refused):
            _log.info("place_recorded", place=place.label, location=place.location)


def _note_handover_problem(watch: Watch, reason: str) -> None:
    if reason and reason != watch.handover_problem:
        _log.warning("handover_waits", place=watch.place.label, reason=reason)
    watch.handover_problem = reason


@contextlib.contextmanager
def _as_unavailable(handler: str) -> Iterator[None]:
    try:
        yield
    except RowsUnknownError as error:
        raise RowsUnavailable(handler, str(error)) from error
