"""Finds the resources and places that an operator's change concerns, and counts what will be deleted of them.

Invariant: only what the caller may see is counted.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from functools import cached_property, partial
from itertools import batched

from garbagetruck.base.references import PlaceFacts
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE, Call
from garbagetruck.cluster.api.forecasting.fates import Course, Fate, Prospect
from garbagetruck.cluster.api.forecasting.wording import Tally
from garbagetruck.cluster.api.parsing import build_validator
from garbagetruck.cluster.api.questions import find_question
from garbagetruck.cluster.api.references.preview import list_shown_places, preview_place
from garbagetruck.cluster.machine.reads import LeaseFilter, Page
from garbagetruck.cluster.machine.records import Resource, ResourceKey, ResourceState, Revival
from garbagetruck.v1 import cleanup_pb2

ROWS_MAX = 1_024
"""The most rows of one list that a forecast looks at. Beyond them, it says that it is incomplete.

At this size, a forecast costs a node less than 5,000 acquires do.
"""
LISTED_MAX = 100
"""The most resources that a forecast names."""

_UNLEASED = tuple(each for each in ResourceState if each is not ResourceState.LIVE)
_check_texts = build_validator(cleanup_pb2.Change.DESCRIPTOR)


def check_change(change: cleanup_pb2.Change, *, all_namespaces: bool, grace_ms_max: int) -> None:
    """Raise `CallError` if the change is invalid."""
    try:
        _check_texts(change)
        errors.require_range("grace_ms", change.grace_ms, grace_ms_max)
        errors.require_range("scratch_grace_ms", change.scratch_grace_ms, grace_ms_max)
    except errors.CallError as error:
        error.field = f"change.{error.field}"
        raise
    if change.verdict not in cleanup_pb2.Verdict.values():
        raise errors.invalid("change.verdict", f"is {change.verdict}, which this version does not know")
    if all_namespaces and (change.resources or change.holder or change.session_ids):
        raise errors.invalid("all_namespaces", "cannot be combined with resources, a holder or sessions; leave it out")


class Counting:
    """Counts for one call. Other calls run between its slices, so each resource is judged as it is in its turn."""

    def __init__(self, call: Call, prospect: Prospect, build_row: Callable[[Resource], cleanup_pb2.Cleanup]) -> None:
        self._call = call
        self._build_row = build_row
        self._prospect = prospect
        self._change = prospect.change
        self._machine = prospect.view.machine
        self._seen: set[ResourceKey] = set()
        self._handlers: set[str] = set()
        """The handlers of the resources that can be deleted."""
        self._tally = Tally(is_all_visible=bool(self._change.resources) or call.rights.may_see(prospect.namespace))

    async def count(self) -> Tally:
        async for resources in self._find_resources():
            for each in filter(self._concerns_resource, resources):
                self._add_resource(each, self._prospect)
        for place in list_shown_places(self._call, self._prospect.namespace):
            if self._concerns_place(place):
                self._add_place(place)
        async for resources in self._find_revived():
            for each in resources:
                self._add_resource(each, self._prospect.for_bystanders())
        if self._tally.is_cut_short and self._tally.is_all_visible:
            self._tally.unleased = self._count_unleased()
        return self._tally

    def _count_unleased(self) -> int:
        names = (each.name for each in self._machine.namespaces() if self._prospect.namespace in ("", each.name))
        return sum(each.orphaned + each.due for each in map(self._machine.usage, names))

    async def _find_resources(self) -> AsyncIterator[Sequence[Resource]]:
        change = self._change
        namespace = self._prospect.namespace
        for names in batched(change.resources, ITEMS_PER_SLICE):
            await self._call.node.budget.wait("lists")
            yield self._look_up(names)
        filters = [LeaseFilter(namespace, session_id=each) for each in change.session_ids]
        if change.holder:
            filters.append(LeaseFilter(namespace, holder=change.holder))
        for wanted in filters:
            find_leases = partial(self._machine.leases, wanted, clock_ms=self._prospect.view.clock_ms)
            async for leases in self._read_list(find_leases):
                yield self._look_up([each.resource for each in leases])
        if change.resources or filters:
            return
        # The leased ones come first, so that a resource is not missed if its last lease ends meanwhile.
        for states in (ResourceState.LIVE,), _UNLEASED:
            find = partial(self._machine.cleanups, namespace or None, states, prefix=change.name_prefix)
            async for resources in self._read_list(find):
                yield resources

    async def _find_revived(self) -> AsyncIterator[Sequence[Resource]]:
        """Yield the dead letters, of any namespace, that are retried once one of the deletions has succeeded."""

        def is_revived(resource: Resource) -> bool:
            # A place does not say which handler deletes its files.
            is_mended = self._tally.files > 0 or resource.cleanups_left[0].handler in self._handlers
            return is_mended and resource.revival is Revival.AWAITED

        if not (self._handlers or self._tally.files):
            return
        find = partial(self._machine.cleanups, None, (ResourceState.DEAD_LETTER,), matches=is_revived)
        async for resources in self._read_list(find):
            visible = [each for each in resources if self._call.rights.may_see(each.namespace, each.name)]
            self._tally.is_all_visible &= len(visible) == len(resources)
            yield visible

    async def _read_list[T](self, find: Callable[[int, int], Page[T]]) -> AsyncIterator[Sequence[T]]:
        after = 0
        for _ in range(0, ROWS_MAX, ITEMS_PER_SLICE):
            await self._call.node.budget.wait("lists")
            page = find(after, ITEMS_PER_SLICE)
            yield page.items
            after = page.next_after
            if not after:
                return
        self._tally.is_cut_short = True

    def _look_up(self, names: Sequence[str]) -> list[Resource]:
        found = (self._machine.resource(self._prospect.namespace, each) for each in names)
        return [each for each in found if isinstance(each, Resource)]

    def _add_resource(self, resource: Resource, prospect: Prospect) -> None:
        if resource.key in self._seen:
            return
        tally = self._tally
        fate = prospect.find_fate(resource)
        if fate.course is Course.IN_USE:
            tally.in_use += 1
            return
        self._seen.add(resource.key)
        if fate.course is Course.NEVER_CLEANED:
            tally.protections += resource.only_protects and self._ends_protection
        elif fate.course is Course.GOES_LATER:
            tally.later += 1
        elif fate.course is Course.HELD_BACK:
            tally.held_back[str(fate.wait)] += 1
        else:
            self._add_deletion(resource, fate)

    def _add_deletion(self, resource: Resource, fate: Fate) -> None:
        tally = self._tally
        self._handlers.update(each.handler for each in resource.cleanups_left)
        if len(tally.rows) < LISTED_MAX:
            tally.rows.append(self._build_row(resource))
        tally.resources += 1
        tally.erased += bool(resource.erasure_id)
        if fate.course is Course.MAY_GO:
            tally.waiting[str(fate.wait)] += 1
        if question := find_question(self._call.node.cleanups, self._call.node.references, resource):
            tally.asked[question.whom] += 1

    @property
    def _ends_protection(self) -> bool:
        return bool(self._change.hold_id or self._change.holder or self._change.session_ids)

    def _concerns_resource(self, resource: Resource) -> bool:
        change = self._change
        cleanups = resource.cleanups_left
        if not self._call.rights.may_see(resource.namespace, resource.name):
            return False
        if change.hold_id:
            return any(each.id == change.hold_id for each in resource.holds)
        if change.handler:
            return any(each.handler == change.handler for each in cleanups)
        if change.approval:
            places = (self._call.node.references.find_place_of(each.target) for each in cleanups)
            return any(each is not None and each.target in self._approved_targets for each in places)
        return True

    @cached_property
    def _approved_targets(self) -> set[str]:
        places = self._call.node.references.list_places()
        return {each.target for each in places if each.handler == self._change.approval}

    def _concerns_place(self, place: PlaceFacts) -> bool:
        """The files of any place may be deleted by the handler whose cleanups go on."""
        change = self._change
        if change.approval:
            return place.target in self._approved_targets
        return not (change.resources or change.name_prefix or self._ends_protection)

    def _add_place(self, place: PlaceFacts) -> None:
        prospect = self._prospect
        preview = preview_place(
            self._machine,
            place,
            prospect.until_ms,
            grace_ms=prospect.find_least_grace_ms(place.namespace),
            is_paused=prospect.stays_paused(place.namespace),
            is_approved=bool(self._change.approval),
        )
        self._tally.places.append(preview)
        if not prospect.stays_paused(place.namespace):
            self._tally.running_places.append(preview)
