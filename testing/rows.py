"""The surveys of the test node's places, on simulated time.

While `advance` runs, only cleanups change rows and files. So of the surveys that a real leader would take, most would
find what the one before has found. Only the others are taken: the first and the last of an `advance`, the one after
any event, and those whose search a waiting file needs.
"""

import asyncio
import secrets
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, override

from garbagetruck.cluster.cleanup.references.jobs import Openers
from garbagetruck.cluster.cleanup.references.naming import list_files
from garbagetruck.cluster.cleanup.references.plans import Plan
from garbagetruck.cluster.cleanup.references.surveyor import Surveyor
from garbagetruck.cluster.cleanup.references.tracked import find_tracked
from garbagetruck.cluster.machine.records import EventType, Resource
from garbagetruck.cluster.machine.records.operations import EndPlace
from garbagetruck.cluster.node.compose import NodeParts
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rounds.orders import Policy
from garbagetruck.testing.buckets import ImaginedBucket
from garbagetruck.testing.messages import ClusterError
from garbagetruck.testing.stores import Records, UnmarkedStore

SUBMIT_TIMEOUT_S = 60.0


def anchor_places(tables: Mapping[str, Any], root: Path) -> dict[str, Any]:
    """Return the handlers' tables with each relative `place` below `root`. Malformed tables are left as they are."""

    def anchor(declaration: Any) -> Any:
        place = declaration.get("place") if isinstance(declaration, dict) else None
        if not isinstance(place, str) or not place or "://" in place:
            return declaration
        return declaration | {"place": f"{(root / place).as_posix()}/"}

    anchored = dict(tables)
    for name, table in tables.items():
        if isinstance(table, dict) and table.get("kind") == "sql" and isinstance(table.get("references"), dict):
            anchored[name] = table | {"references": {key: anchor(each) for key, each in table["references"].items()}}
    return anchored


@dataclass(frozen=True)
class _TestPlan(Plan):
    """A plan whose surveys take no time, write nothing into the place, and let a file go when its window ends."""

    records: Records

    @cached_property
    @override
    def policy(self) -> Policy:
        return replace(Policy.of(self.declarations), search_every_ms=0)

    @override
    def describe(self) -> Openers:
        real = super().describe()
        return Openers(lambda: UnmarkedStore(real.store(), self.records, self.target), real.databases, lambda _: 0)


@dataclass(frozen=True, slots=True)
class _Taken:
    """The last survey of a place."""

    at_ms: int
    event_index: int
    """The cluster's last event before it."""
    quiet_since_ms: int
    """When the last survey was taken that followed an event."""


class Rows:
    """Does for the test node, on request, what a real node does for its places in the background."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._machine = node.core.machine
        self._references = node.references
        self._references.places.adjust_plan = self._adjust_plan
        self._records = Records()
        self._without_trash: Collection[str] = ()
        self._taken: dict[Surveyor, _Taken] = {}
        self._surveying = asyncio.Lock()

    def _adjust_plan(self, plan: Plan) -> Plan:
        declarations = plan.declarations
        if plan.site.handler in self._without_trash:
            declarations = tuple(replace(each, irreversible=True) for each in declarations)
        return _TestPlan(plan.target, plan.site, declarations, plan.store, plan.databases, self._records)

    async def adopt_places(self, without_trash: Collection[str]) -> None:
        """Record the places as they are declared now, and end the others: a test changes its handlers on purpose.

        `without_trash` has the `file` handlers that lack a trash only because they run in a test.
        """
        self._without_trash = without_trash
        await self._references.follow_links()
        for each in self._references.list_places():
            if not each.is_declared:
                now_ms = self._node.gateway.entered_ms()
                operation = EndPlace(now_ms, secrets.token_hex(16), "test", each.target, each.handler, each.name)
                await self._node.gateway.submit((operation,), timeout_s=SUBMIT_TIMEOUT_S)
        await self._references.record_all()
        for surveyor in self._references.list_surveyors():
            if surveyor not in self._taken and await asyncio.to_thread(_has_files, surveyor.plan):
                await self._survey(surveyor)

    async def survey_after_uploads(self, event_index: int) -> None:
        """Survey each place in which a lease has ended after this event.

        So a test need not advance between an upload and the deletion of its row.
        """
        for surveyor in self._references.list_surveyors():
            events = self._machine.events_after(event_index, self._machine.event_index - event_index)
            orphanings = (each for each in events if each.type is EventType.RESOURCE_ORPHANED)
            found = (self._machine.resource(each.namespace, each.resource) for each in orphanings)
            orphans = (each for each in found if isinstance(each, Resource))
            if any(list_files(each.cleanups_left, surveyor.plan.target) for each in orphans):
                await self._survey(surveyor)

    async def begin_advance(self) -> None:
        """Survey each place, which the test may have changed. Raise `ClusterError` if one can never be cleaned."""
        for label, problem in self._references.list_configuration_problems():
            raise ClusterError(f"{label}: {problem}")
        for surveyor in self._references.list_surveyors():
            await self._survey(surveyor)
        for place in self._references.list_places():
            if place.rival:
                raise ClusterError(f"{place.location} belongs to {place.rival}; give your tests a place of their own")

    async def survey_where_due(self, end_ms: int) -> bool:
        """Take the surveys that are due now, in an `advance` that lasts until `end_ms`. Return False if none is."""
        now_ms = self._node.ledger.clock_ms()
        due = [each for each in self._references.list_surveyors() if self._find_next_ms(each, end_ms) <= now_ms]
        for each in due:
            await self._survey(each)
        return bool(due)

    def list_stops_ms(self, end_ms: int) -> list[int]:
        """Return the time of each place's next survey, if that is within the `advance`."""
        stops = (self._find_next_ms(each, end_ms) for each in self._references.list_surveyors())
        return [each for each in stops if each <= end_ms]

    def _find_next_ms(self, surveyor: Surveyor, end_ms: int) -> int:
        taken = self._taken.get(surveyor)
        if taken is None:
            return 0
        report = surveyor.last_report
        wanted_ms = end_ms
        if self._machine.event_index > taken.event_index:
            wanted_ms = 0
        elif report and report.has_more:  # the end of a brake is no event, so each wait is twice as long
            wanted_ms = min(2 * taken.at_ms - taken.quiet_since_ms, end_ms)
        next_ms = max(surveyor.next_ms, wanted_ms, taken.at_ms + 1)
        if report is None or report.next_search_ms is None or report.summary.has_more_missing:
            return next_ms  # no search could let a file go
        return min(next_ms, max(report.next_search_ms, taken.at_ms + 1))

    async def _survey(self, surveyor: Surveyor) -> None:
        async with self._surveying:
            now_ms = self._node.ledger.clock_ms()
            last = self._taken.get(surveyor)
            event_index = self._machine.event_index
            quiet_since_ms = last.quiet_since_ms if last and last.event_index == event_index else now_ms
            self._taken[surveyor] = _Taken(now_ms, event_index, quiet_since_ms)
            await self._imagine_objects(surveyor.plan)
            await surveyor.survey(lambda: True)

    async def _imagine_objects(self, plan: Plan) -> None:
        store = plan.store.describe_place(plan.site.root.parameters, plan.site.folder)
        if isinstance(store, ImaginedBucket):
            tracked = await find_tracked(plan.target, self._machine, self._node.ledger)
            with suppress(SurveyError):  # the survey reports it
                await asyncio.to_thread(store.imagine, plan, {*tracked.leased, *tracked.ended})


def _has_files(plan: Plan) -> bool:
    with suppress(SurveyError), closing(plan.describe().store()) as store:
        return any(True for _ in store.list_files())
    return False
