"""The gate through which every cleanup in or around a place passes: before its attempt, and under its claim (I19).

Invariants:

- Without a place, the gate looks at no resource.
- A cleanup that may not run needs no slot and no handler. It is forgotten or postponed, and delays no other.
- Under the claim, a file goes only if it is the very one that the survey has seen.
- No folder in or around a place is deleted.
- An erasure needs no survey, but an answer from the rows that is a few seconds old. It is never forgotten (I20).
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby, islice

import structlog

from garbagetruck.base.units import MINUTE_MS, NS_PER_S
from garbagetruck.cluster.cleanup.attempt import Next
from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.references import naming
from garbagetruck.cluster.cleanup.references.child import JobError
from garbagetruck.cluster.cleanup.references.places import Place
from garbagetruck.cluster.cleanup.references.rulings import CLEAN, NEXT_SURVEY, Claimed, Course, Ruling
from garbagetruck.cluster.cleanup.references.surveyors import Surveyors
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.handlers.interface import ABSENT
from garbagetruck.cluster.machine.records import Resource, ResourceKey
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.records.sentences import FOLDER_IN_PLACE
from garbagetruck.cluster.machine.references.place_relations import is_within
from garbagetruck.cluster.machine.state.indexes import parent_paths

QUEUE_MAX = 4 * GROUP_MAX
"""The most resources that wait to be forgotten or postponed, and the most erasures that wait for one place's rows."""
CLEARED_S = 10.0
"""How long the answer of the rows serves an erasure."""
GATHER_PAUSE_S = 0.25
"""While further erasures keep arriving within this time, the next reading of the rows waits for them."""
GATHER_PAUSES_MAX = 40
BLOCKED_AGAIN_MS = 10 * MINUTE_MS
"""For how long a cleanup is postponed in a place that cannot be surveyed. The next survey ends that wait."""
HAS_GUESTS = "another resource protects the file, because it is being read, or has a ticket or a hold"
ROW_BLOCKS_ERASURE = "the erasure goes on once you delete that row, or give it another value"
EXCEPT_BLOCKS_ERASURE = "the option `except` of its place covers the file; take it out of that, or cancel the erasure"
NOT_AS_SURVEYED = "the file is not one that the last survey has listed, or its handler cannot tell"

_log = structlog.get_logger(__name__)


class Gate:
    """The gate for one term of this node as leader. Runs on the executor's loop.

    `busy` is the executor's set of resources that must get no attempt. The gate adds those that it takes, and gives
    each back through `on_end`. `spawn` starts a task that is cancelled when the leadership ends.
    """

    def __init__(
        self,
        surveyors: Surveyors,
        *,
        ledger: Ledger,
        busy: set[ResourceKey],
        on_end: Callable[[ResourceKey, Next], None],
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._surveyors = surveyors
        self._places = surveyors.places
        self._ledger = ledger
        self._busy = busy
        self._on_end = on_end
        self._spawn = spawn
        self._monotonic_ns = monotonic_ns
        self._queues: dict[str, deque[Resource]] = {}
        """The erasures, by the target of their first place. The other resources have the empty key."""
        self._cleared: dict[tuple[int, int], int] = {}
        """Until when no row is taken to name the files of an erasure, by its generation and its id."""

    def has_places(self) -> bool:
        return self._places.has_declarations or bool(self._places.recorded)

    def is_in_place(self, target: str) -> bool:
        return any(is_within(target, each) for place in self._places.list_all() for each in place.guarded)

    def count_removable_folders(self, folder: str) -> int | None:
        """Return how many folders, from this one upwards, are neither a place nor around one. None if all are so."""
        guarded = [each for place in self._places.list_all() for each in place.guarded]
        for count, each in enumerate((folder, *parent_paths(folder))):
            if any(each == target or is_within(target, each) for target in guarded):
                return count
        return None

    def _find_places(self, resource: Resource) -> list[Place]:
        """Return one declaration of each place in or around which the resource has a cleanup left."""
        targets = [each.target for each in resource.cleanups_left]
        return list({each.target: each for each in self._places.list_all() if any(map(each.touches, targets))}.values())

    def _rule(self, resource: Resource) -> Ruling | None:
        """Return the ruling, or None for an erasure that must ask the rows first."""
        found = [self._rule_in(place, resource) for place in self._find_places(resource)]
        for course in (Course.FORGET, Course.WAIT):
            if ruling := next((each for each in found if each and each.course is course), None):
                return ruling
        if found and self._ledger.has_guests(resource):
            return Ruling(Course.WAIT, HAS_GUESTS)
        return None if None in found else replace(CLEAN, needs_undo=any(each and each.needs_undo for each in found))

    def _rule_in(self, place: Place, resource: Resource) -> Ruling | None:
        if problem := self._surveyors.find_problem_of_plan(place):
            return _wait_for(place, Ruling(Course.WAIT, problem, None if resource.erasure_id else BLOCKED_AGAIN_MS))
        paths = naming.list_files(resource.cleanups_left, place.target)
        if not paths:
            return CLEAN
        surveyor = self._surveyors.get(place.target)
        if not resource.erasure_id:
            return _wait_for(place, surveyor.rule(resource))
        if any(map(surveyor.plan.policy.is_excepted, paths)):
            return Ruling(Course.WAIT, EXCEPT_BLOCKS_ERASURE)
        if any(each.target == surveyor.handover.returning for each in resource.cleanups_left):
            return Ruling(Course.WAIT, "the file is just being brought back")
        is_cleared = self._cleared.get((resource.generation, resource.erasure_id), 0) > self._monotonic_ns()
        return CLEAN if is_cleared else None

    # -- Before the attempt -----------------------------------------------------------------------------------------

    def sift(self, waiting: Mapping[str, Iterator[Resource]]) -> Mapping[str, Iterator[Resource]]:
        """Return the waiting resources that may get an attempt now. The gate takes the others as they are read."""
        if not (self._places.has_declarations or self._places.recorded):
            return waiting
        return {namespace: self._sift_queue(queue) for namespace, queue in waiting.items()}

    def _sift_queue(self, waiting: Iterator[Resource]) -> Iterator[Resource]:
        for resource in waiting:
            if resource.key in self._busy:
                continue
            ruling = self._rule(resource)
            if ruling and ruling.course is Course.CLEAN:
                yield resource
                continue
            key = "" if ruling else self._find_places(resource)[0].target
            if len(self._queues.get(key, ())) < QUEUE_MAX:
                self._take(resource, key)
            elif not key:
                return  # that queue moves quickly

    def _take(self, resource: Resource, key: str) -> None:
        """Add the resource to a queue. A task settles the queue in groups, as long as it is not empty."""
        queue = self._queues.setdefault(key, deque())

        async def work_off_queue() -> None:
            while queue:
                group = list(islice(queue, QUEUE_MAX if key else GROUP_MAX))
                rulings = await self._ask_rows(group) if key else map(self._rule, group)
                failed = await self._propose(list(zip(group, rulings, strict=True)))
                for _ in group:
                    settled = queue.popleft().key
                    self._on_end(settled, Next.REST if settled in failed else Next.FREE)
                if key:
                    await _wait_while_growing(queue)

        def give_back_if_cancelled(task: asyncio.Task[None]) -> None:
            while task.cancelled() and queue:
                self._on_end(queue.popleft().key, Next.FREE)

        if not queue:
            self._spawn(work_off_queue()).add_done_callback(give_back_if_cancelled)
        queue.append(resource)
        self._busy.add(resource.key)

    async def _ask_rows(self, erasures: Sequence[Resource]) -> list[Ruling]:
        files = [[each.target for each in resource.cleanups_left if naming.is_file(each)] for resource in erasures]
        try:
            columns = await self._surveyors.ask_rows([each for targets in files for each in targets])
        except JobError as error:
            return [Ruling(Course.WAIT, f"rows decide about the file, but {error}")] * len(erasures)
        now_ns = self._monotonic_ns()
        self._cleared = {key: until_ns for key, until_ns in self._cleared.items() if until_ns > now_ns}
        rulings = []
        for resource, targets in zip(erasures, files, strict=True):
            if column := next(filter(None, map(columns.get, targets)), ""):
                rulings.append(Ruling(Course.WAIT, f"a row refers to the file in {column}; {ROW_BLOCKS_ERASURE}"))
            else:
                self._cleared[resource.generation, resource.erasure_id] = now_ns + round(CLEARED_S * NS_PER_S)
                rulings.append(CLEAN)
        return rulings

    async def _propose(self, ruled: Sequence[tuple[Resource, Ruling | None]]) -> set[ResourceKey]:
        """Forget or postpone each resource that may not be cleaned, and return those for which that has failed."""
        stopped = [(resource, ruling) for resource, ruling in ruled if ruling and ruling.course is not Course.CLEAN]
        failed = {resource.key for resource, _ in stopped}
        stopped.sort(key=lambda each: each[0].namespace)
        for _, group in groupby(stopped, lambda each: each[0].namespace):  # a proposal serves one namespace
            own = list(group)
            try:
                outcomes = await self._ledger.propose([ruling.to_operation(resource) for resource, ruling in own])
            except ProposalError:
                break
            for (resource, ruling), outcome in zip(own, outcomes, strict=True):
                if not isinstance(outcome, Refused):
                    failed.remove(resource.key)
                    self._note(resource, ruling)
        return failed

    def _note(self, resource: Resource, ruling: Ruling) -> None:
        if ruling.course is Course.FORGET:
            self._surveyors.counts.update((each.target, "held") for each in self._find_places(resource))
            _log.info("cleanup_referenced", namespace=resource.namespace, resource=resource.name, because=ruling.reason)

    # -- Under the claim --------------------------------------------------------------------------------------------

    def decide(self, claimed: Claimed) -> Ruling:
        """Return the final ruling for a claimed resource."""
        resource = claimed.resource
        cleanup = resource.cleanup
        assert cleanup is not None, "a claimed resource must have a cleanup"
        ruling = self._rule(resource) or Ruling(Course.WAIT, "the rows must be asked again")
        if ruling.course is not Course.CLEAN:
            return ruling
        for place in self._find_places(resource):
            is_around = not is_within(cleanup.target, place.target)
            if place.touches(cleanup.target) and naming.deletes_folder(cleanup, claimed.identity, is_around=is_around):
                return _refuse_folder(place, resource)
            if is_around or resource.erasure_id or claimed.identity == ABSENT or not naming.is_file(cleanup):
                continue
            sighted = self._surveyors.get(place.target).find_sighted(naming.to_path(cleanup.target, place.target))
            if sighted is None or sighted != claimed.sighted:
                return _wait_for(place, Ruling(Course.WAIT, f"{NOT_AS_SURVEYED}, so {NEXT_SURVEY}"))
            return ruling
        return CLEAN


async def _wait_while_growing(erasures: deque[Resource]) -> None:
    """Let the marks of a whole prefix gather, so that one reading of the rows serves a full queue of them."""
    length = 0
    for _ in range(GATHER_PAUSES_MAX):
        if len(erasures) in (length, QUEUE_MAX):
            return
        length = len(erasures)
        await asyncio.sleep(GATHER_PAUSE_S)


def _wait_for(place: Place, ruling: Ruling) -> Ruling:
    if ruling.course is not Course.WAIT:
        return ruling
    return replace(ruling, reason=f"rows decide about {place.location}, but {ruling.reason}")


def _refuse_folder(place: Place, resource: Resource) -> Ruling:
    remedy = "lease single files there, and end this cleanup with `cleanup discard`"
    if resource.erasure_id:
        remedy = "cancel this erasure with `erase --cancel`, and erase single files there"
    because = f"because rows may refer to files in it ({place.label})"
    return Ruling(Course.REFUSE, f"{FOLDER_IN_PLACE} {place.location} is deleted, {because}; {remedy}")
