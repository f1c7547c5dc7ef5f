"""Has the cluster record a declared place, and protects the place's files with holds until it can (I16, I19).

A leader of an earlier version knows no rows, and a cluster with such a member can record no place. But every version
respects a hold. So until the upgrade is finished, each node that has a declaration places a hold on every resource in
or around its place. It removes those holds once the place is recorded. Where a hold could come too late, it also pauses
the cleanups (`pauses.py`).
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import groupby

import structlog

from garbagetruck.cluster.cleanup.references.pauses import Pauses
from garbagetruck.cluster.cleanup.references.places import Place, PlaceKey, Places
from garbagetruck.cluster.cleanup.references.questions import find_places
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Gateway
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import EventsGone
from garbagetruck.cluster.machine.records import Resource, ResourceKey, ResourceState
from garbagetruck.cluster.machine.records.operations import PlaceHold, RecordPlace, RemoveHold
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.references import stopgaps

SUBMIT_TIMEOUT_S = 5.0
LOOK_EVERY_S = 0.25
LINGER_S = 30.0
"""For how long after a place is recorded a node still looks for holds, which a node that lags behind may place."""

_log = structlog.get_logger(__name__)


async def record_place(place: Place, gateway: Gateway) -> None:
    """Try once to have the place recorded."""
    operation = RecordPlace(place.target, place.handler, place.name, place.location)
    with contextlib.suppress(OperatingError):
        (outcome,) = await gateway.submit((operation,), timeout_s=SUBMIT_TIMEOUT_S)
        if not isinstance(outcome, Refused):
            _log.info("place_recorded", place=place.label, location=place.location)


class Holds:
    """Places and removes the holds for one declaration. Runs on the node's main loop."""

    def __init__(
        self, key: PlaceKey, *, places: Places, machine: Machine, gateway: Gateway, draw_id: Callable[[], str]
    ) -> None:
        self._key = key
        self._places = places
        self._machine = machine
        self._gateway = gateway
        self._draw_id = draw_id
        self._pauses = Pauses(machine, gateway)
        self._scanned_for: tuple[str, bool] | None = None
        """The place's target, and whether it was recorded, when all resources were last looked at."""
        self._until_s = 0.0
        self._event_index = 0
        self._unsettled: set[ResourceKey] = set()
        """The resources whose hold may have to be placed or removed."""

    async def run(self) -> None:
        """Keep the holds as they should be, until cancelled."""
        while True:
            place = self._places.find_declared(self._key)
            if place is None or not self._is_needed(place):
                await asyncio.sleep(LOOK_EVERY_S)
                continue
            try:
                await self.settle(place)
            except OperatingError:
                await asyncio.sleep(LOOK_EVERY_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_EVERY_S):
                    await self._gateway.wait_applied_past(self._event_index)

    def _is_needed(self, place: Place) -> bool:
        if place.recorded is None:
            return bool(place.target) and not self._machine.features.references
        return self._scanned_for != (place.target, True) or asyncio.get_running_loop().time() < self._until_s

    async def settle(self, place: Place) -> None:
        """Place or remove the hold of each resource that has changed since the last call. Raises `OperatingError`."""
        await self._settle_pauses(place)
        if self._scanned_for != (place.target, place.recorded is not None):
            await self._scan(place)
        try:
            events = self._machine.events_after(self._event_index, self._machine.event_index - self._event_index)
        except EventsGone:
            await self._scan(place)
        else:
            self._event_index = self._machine.event_index
            self._unsettled.update((each.namespace, each.resource) for each in events if each.resource)
        resources = (self._machine.resource(*key) for key in sorted(self._unsettled))
        wrong = [each for each in resources if isinstance(each, Resource) and self._needs_change(place, each)]
        self._unsettled = {each.key for each in wrong}
        for _, of_namespace in groupby(wrong, lambda each: each.namespace):
            await self._change_holds(place, of_namespace)

    async def _settle_pauses(self, place: Place) -> None:
        if place.recorded is None:
            await self._pauses.pause_short_graces(SUBMIT_TIMEOUT_S)
        elif any(map(stopgaps.has_own_pause, self._machine.namespaces())):
            # The pause has arrived after the record. Recording the place again ends it.
            await record_place(replace(place, location=place.recorded.location), self._gateway)

    async def _scan(self, place: Place) -> None:
        self._event_index = self._machine.event_index
        after = 0
        while True:
            page = self._machine.cleanups(None, tuple(ResourceState), after, GROUP_MAX)
            self._unsettled.update(each.key for each in page.items if self._needs_change(place, each))
            after = page.next_after
            if not after:
                break
            await asyncio.sleep(0)
        self._scanned_for = (place.target, place.recorded is not None)
        self._until_s = asyncio.get_running_loop().time() + LINGER_S

    def _needs_change(self, place: Place, resource: Resource) -> bool:
        has_hold = any(each.id == stopgaps.name_hold(place.target) for each in resource.holds)
        if place.recorded is not None:
            return has_hold
        is_endangered = bool(find_places(resource, [place])) and self._machine.will_be_cleaned(resource)
        return is_endangered and not has_hold and resource.claim is None

    async def _change_holds(self, place: Place, resources: Iterable[Resource]) -> None:
        """Place or remove the holds of resources of one namespace."""
        left = [*resources]
        for start in range(0, len(left), GROUP_MAX):
            group = left[start : start + GROUP_MAX]
            operations = [self._build_operation(place, each) for each in group]
            outcomes = await self._gateway.submit(operations, timeout_s=SUBMIT_TIMEOUT_S)
            for resource, outcome in zip(group, outcomes, strict=True):
                self._unsettled.discard(resource.key)
                if isinstance(outcome, Refused) and place.recorded is None:
                    _log.warning("place_not_held", place=place.label, resource=resource.name, error=outcome.message)

    def _build_operation(self, place: Place, resource: Resource) -> PlaceHold | RemoveHold:
        common = (self._gateway.entered_ms(), resource.namespace, self._draw_id(), stopgaps.ACTOR, resource.name)
        if place.recorded is None:
            return PlaceHold(*common, stopgaps.name_hold(place.target), stopgaps.HOLD_REASON)
        return RemoveHold(*common, stopgaps.name_hold(place.target))
