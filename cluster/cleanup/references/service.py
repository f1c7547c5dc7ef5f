"""`NodeReferences`, which records a node's places, has the leader survey them, and answers the API (I19).

A node without a declaration runs no task here but one, which sleeps until its handlers change.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import override

import structlog

from garbagetruck.base.references import Holding, PlaceFacts, Summary
from garbagetruck.cluster.cleanup.ledger import Ledger
from garbagetruck.cluster.cleanup.references import naming, schedule
from garbagetruck.cluster.cleanup.references.child import JobError, RunJob
from garbagetruck.cluster.cleanup.references.links import trace_route
from garbagetruck.cluster.cleanup.references.places import Place, PlaceKey, Places, list_declarations
from garbagetruck.cluster.cleanup.references.questions import Questions
from garbagetruck.cluster.cleanup.references.surveyor import Context, Surveyor
from garbagetruck.cluster.cleanup.references.surveyors import Surveyors
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.operations import RecordPlace
from garbagetruck.cluster.machine.records.outcomes import Outcome, Refused
from garbagetruck.cluster.machine.references.place_relations import is_within
from garbagetruck.cluster.references import RowsUnavailable, read_summary
from garbagetruck.cluster.replication.applier import ApplyListener

LOOK_EVERY_S = 0.25
"""How often a node looks, in its own memory, whether it has something to do for a place."""
TRACE_EVERY_S = 2.0
SURVEYS_AT_ONCE_MAX = 4
LATE = "its next survey is long overdue; check the leader's log, and whether the store or the database is slow"

_log = structlog.get_logger(__name__)


class NodeReferences(ApplyListener):
    """Implements `References`. Runs on the node's main loop.

    `has_caught_up` returns True once the node's state is recent enough to know how each store's targets are spelled.
    `submit` raises `OperatingError`.
    """

    def __init__(
        self,
        *,
        registry: HandlerRegistry,
        machine: Machine,
        ledger: Ledger,
        submit: Callable[[RecordPlace], Awaitable[Sequence[Outcome]]],
        leads: Callable[[], bool],
        has_caught_up: Callable[[], bool],
        run_blocking: RunBlocking,
        boottime_ns: Callable[[], int],
        run_job: RunJob,
    ) -> None:
        self.places = Places(registry, machine)
        context = Context(
            machine=machine,
            ledger=ledger,
            registry=registry,
            run_job=run_job,
            boottime_ns=boottime_ns,
            counts=Counter(),
        )
        self.surveyors = Surveyors(self.places, context, Questions(machine, run_job, run_blocking), leads)
        self._registry = registry
        self._machine = machine
        self._ledger = ledger
        self._submit = submit
        self._leads = leads
        self._has_caught_up = has_caught_up
        self._run_blocking = run_blocking
        self._surveying = asyncio.Semaphore(SURVEYS_AT_ONCE_MAX)

    @override
    def on_restored(self) -> None:
        self.places.note_replaced_state()

    # -- What the API sees ------------------------------------------------------------------------------------------

    def list_places(self) -> Sequence[PlaceFacts]:
        if not (self.places.has_declarations or self.places.recorded):
            return ()
        return tuple(map(self._describe, self.places.list_all()))

    def find_place_of(self, target: str) -> PlaceFacts | None:
        place = self.places.find_around(target)
        return None if place is None else self._describe(place)

    def find_place_within(self, target: str) -> PlaceFacts | None:
        for place in self.places.list_all():
            if place.target and (place.target == target or is_within(place.target, target)):
                return self._describe(place)
        return None

    def is_excepted(self, target: str) -> bool:
        place = self.places.find_around(target)
        plan = None if place is None else self.places.plans.get(place.target)
        return plan is not None and plan.policy.is_excepted(naming.to_path(target, plan.target))

    async def look_up(self, targets: Sequence[str]) -> Mapping[str, Holding]:
        try:
            return await self.surveyors.recall(targets)
        except JobError as error:
            raise self._explain(targets, error) from error

    async def find_naming_columns(self, targets: Sequence[str]) -> Mapping[str, str]:
        try:
            return await self.surveyors.ask_rows(targets)
        except JobError as error:
            raise self._explain(targets, error) from error

    def _explain(self, targets: Sequence[str], error: JobError) -> RowsUnavailable:
        place = next(filter(None, map(self.places.find_around, targets)), None)
        return RowsUnavailable(place.handler if place else "", str(error))

    def _describe(self, place: Place) -> PlaceFacts:
        known = self._machine.surveys_of(place.target)
        summary = read_summary(known.summary)
        counts = self.surveyors.counts
        problem = self.surveyors.find_problem_of_plan(place) or self.surveyors.find_problem_of_survey(place)
        facts = PlaceFacts(
            handler=place.handler,
            name=place.name,
            location=place.location,
            target=place.target,
            is_declared=place.declaration is not None,
            is_recorded=place.target in self.places.recorded,
            problem=problem or (summary.obstacle if summary else ""),
            files_held=counts[place.target, "held"],
            files_handed_over=counts[place.target, "handed_over"],
            files_brought_back=counts[place.target, "brought_back"],
            summary=summary,
            is_approved=summary is not None and summary.ended_ms <= known.approved_ms,
            rival=known.rival,
        )
        options = plan.policy if (plan := self.places.plans.get(place.target)) else place.declaration
        if options is None:
            return facts
        problem = facts.problem or self._describe_lateness(summary, options.undo_window_ms)
        return replace(facts, problem=problem, undo_window_ms=options.undo_window_ms, namespace=options.namespace)

    def _describe_lateness(self, summary: Summary | None, undo_window_ms: int) -> str:
        """Surveys can stop without an error, as when each leader falls before it has finished one."""
        if summary is None:
            return ""
        age_ms = self._ledger.clock_ms() - summary.ended_ms
        return LATE if schedule.is_late(age_ms, undo_window_ms, summary.took_ms) else ""

    # -- In the background ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the tasks of each declaration for as long as the node has it, until cancelled."""
        tasks: dict[PlaceKey, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                self.places.handlers_changed.clear()
                keys = self._list_keys()
                for key in [each for each in tasks if each not in keys]:
                    tasks.pop(key).cancel()
                tasks |= {key: group.create_task(self._serve(key)) for key in keys if key not in tasks}
                await self.places.handlers_changed.wait()

    def _list_keys(self) -> list[PlaceKey]:
        return [(each.handler, each.name) for each, _ in list_declarations(self._registry.handlers)]

    async def _serve(self, key: PlaceKey) -> None:
        async with asyncio.TaskGroup() as group:
            _ = group.create_task(_repeat(partial(self._follow_links, key), TRACE_EVERY_S))
            while not self._has_caught_up():  # noqa: ASYNC110 - nothing signals it
                await asyncio.sleep(LOOK_EVERY_S / 10)
            _ = group.create_task(_repeat(partial(self._record, key), LOOK_EVERY_S))
            _ = group.create_task(_repeat(partial(self._survey_if_due, key), LOOK_EVERY_S))

    async def _follow_links(self, key: PlaceKey) -> None:
        place = self.places.find_declared(key)
        if place is not None and place.location.startswith("/"):
            route = await self._run_blocking(partial(trace_route, place.location, self._registry.stores_by_handler))
            self.places.set_route(place.location, route)

    async def _record(self, key: PlaceKey) -> None:
        """Try once to have the declaration recorded, if that is needed and its target is certain."""
        place = self.places.find_declared(key)
        if place is None or place.site is None:
            return
        if place.site.handler in self._registry.disabled:
            return  # its store may have moved, which decides how the target is spelled
        recorded = place.recorded
        has_moved = recorded and recorded.declarations[0] == key and recorded.location != place.location
        if recorded is None or (has_moved and self._leads()):
            with contextlib.suppress(OperatingError):
                (outcome,) = await self._submit(RecordPlace(place.target, place.handler, place.name, place.location))
                if not isinstance(outcome, Refused):
                    _log.info("place_recorded", place=place.label, location=place.location)

    async def _survey_if_due(self, key: PlaceKey) -> None:
        """The first declaration of a place does this for all. The survey ends early if it can no longer count."""
        surveyor = self.surveyors.find(key)
        if surveyor is None or surveyor.next_ms > self._ledger.clock_ms() or not self._ledger.is_leading():
            return

        def is_current() -> bool:
            return self.surveyors.find(key) is surveyor

        async with self._surveying, asyncio.TaskGroup() as group:
            surveying = group.create_task(surveyor.survey(is_current))
            while is_current() and not surveying.done():
                await asyncio.wait([surveying], timeout=LOOK_EVERY_S)
            surveying.cancel()

    # -- For the cluster of applications' tests, which runs nothing in the background ---------------------------------

    async def follow_links(self) -> None:
        for key in self._list_keys():
            await self._follow_links(key)

    async def record_all(self) -> None:
        for key in self._list_keys():
            await self._record(key)

    def list_surveyors(self) -> list[Surveyor]:
        return list(filter(None, map(self.surveyors.find, self._list_keys())))

    def list_configuration_problems(self) -> list[tuple[str, str]]:
        """Return (label, problem) for each declaration that matches no single store, or cannot be recorded."""
        unusable = (each for each in self.places.list_all() if each.site is None or each.recorded is None)
        return [(each.label, each.problem) for each in unusable]


async def _repeat(work: Callable[[], Awaitable[None]], every_s: float) -> None:
    while True:
        await work()
        await asyncio.sleep(every_s)
