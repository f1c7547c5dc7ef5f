"""Hands the files of dropped rows over to the cluster, as ordinary orphans, once their undo window is over (I19).

Invariants:

- An entry is removed only after its orphan is in the replicated state, or its file is known to be kept or not to
  exist. A leader that dies in between leaves the entry to the next one.
- A value that names a folder, or nothing, makes no orphan. A file that is written there later is not that row's file.
- An entry whose file cannot be handed over, for example because it is leased, is put aside and blocks no other.
- So is the entry of a file that is marked for erasure. The erasure removes it, and after a cancellation it goes on.
- Only a bounded number of these orphans wait at a time. The other entries stay in the database, and if
  that lasts, the place reports it.
- Making an orphan deletes nothing: its cleanup passes the gate like any other.
"""

import asyncio
import hashlib
from collections.abc import Sequence

import structlog

from garbagetruck.base.commands import PROGRAM, format_inline
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.cleanup.ledger import Ledger
from garbagetruck.cluster.cleanup.references import dropped_files
from garbagetruck.cluster.cleanup.references.dropped_files import DroppedFiles, Found
from garbagetruck.cluster.cleanup.references.questions import find_places
from garbagetruck.cluster.cleanup.references.watch import REVIEW_S_MAX, Watch, call_database
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.handlers.references import Answer, Drop, RowsUnknownError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Cause, CleanupSpec, Resource, ResourceKey, ResourceState
from garbagetruck.cluster.machine.records.operations import OrphanDropped
from garbagetruck.cluster.machine.records.outcomes import DroppedOrphaned, Refused
from garbagetruck.cluster.machine.records.validation import RESOURCE_BYTES_MAX

ROUND_MAX = 4 * GROUP_MAX
"""The most entries of one round. Each round costs the database several transactions, whatever its size."""
ORPHANS_MAX = 10_000
"""The most orphans of one place that wait for their cleanup before further entries are handed over."""
QUOTA_SHARE = 0.1
"""The share of its namespace's `resources_max` that those orphans may take."""
NO_ROOM_MS_MAX = 30_000
"""How long those orphans may leave no room for others before that is reported."""
DEFER_MS_MIN = 1_000
DEFER_MS_MAX = 60_000
"""An entry is put aside for as long as the undo window, within these two limits."""
_WAITING_STATES = (ResourceState.ORPHANED, ResourceState.DUE, ResourceState.CLAIMED)

_log = structlog.get_logger(__name__)


class Handover:
    """The handover of one place, for as long as its `Watch` lasts. Runs on the leader's main loop."""

    def __init__(self, watch: Watch, *, machine: Machine, ledger: Ledger, registry: HandlerRegistry) -> None:
        self.watch = watch
        self._declaration = watch.declaration
        self._machine = machine
        self._ledger = ledger
        self._registry = registry
        self._files = DroppedFiles(watch.place, registry)
        self._orphans: set[ResourceKey] | None = None
        """The orphans in the place that may still be waiting. None until those of earlier leaders are found."""
        self._had_room_ms = ledger.clock_ms()

    async def run_round(self) -> bool:
        """Hand over one round of entries, and return True if more may be due.

        Raises `RowsUnknownError` or `ProposalError`.
        """
        watch = self.watch
        if not self._may_hand_over():
            return False
        room = await self._count_room()
        if not room:
            await self._report_lack_of_room()
            return False
        self._had_room_ms = self._ledger.clock_ms()
        tables = await watch.get_tables()
        drops = await call_database(watch.database.take_due(room, tables), REVIEW_S_MAX)
        if not drops or not self._may_hand_over():
            return False
        cleanups, finished = await self._select_files(drops)
        cleanups = await self._leave_out_held(cleanups, tables)
        if not self._may_hand_over():
            return False
        finished += await self._make_orphans(cleanups)
        finished_values = {each.value for each in finished}
        waiting = [each for each in drops if each.value not in finished_values]
        if finished:
            await call_database(watch.database.remove(finished))
        if waiting:
            wait_ms = min(max(DEFER_MS_MIN, self._declaration.undo_window_ms), DEFER_MS_MAX)
            await call_database(watch.database.defer(waiting, wait_ms))
        return True

    def _may_hand_over(self) -> bool:
        """Return True unless cleanups are paused, or in doubt. Until then the entries go on holding their files."""
        name = self._declaration.namespace
        namespace = self._machine.namespace(name)
        if namespace is None:
            raise RowsUnknownError(f"its namespace {name!r} does not exist; create it with `namespace set`")
        is_paused = self._machine.cleanups_paused or namespace.paused or self._machine.wait_left_ms(name) is not None
        is_in_doubt = self.watch.find_reason_not_to_delete() or self.watch.site.handler in self._registry.disabled
        return self.watch.is_usable() and not (is_paused or is_in_doubt)

    async def _count_room(self) -> int:
        """Return how many orphans the next round may make."""
        if self._orphans is None:
            self._orphans = await self._find_orphans()
        namespace = self._machine.namespace(self._declaration.namespace)
        quota = 0 if namespace is None else namespace.limits.resources_max
        orphans_max = min(ORPHANS_MAX, max(1, int(quota * QUOTA_SHARE)))
        free = quota - self._machine.usage(self._declaration.namespace).resources
        if len(self._orphans) + ROUND_MAX > orphans_max or free <= 0:
            self._orphans = {key for key in self._orphans if self._is_waiting(self._machine.resource(*key))}
        return max(0, min(ROUND_MAX, orphans_max - len(self._orphans), free))

    async def _report_lack_of_room(self) -> None:
        """Raise `RowsUnknownError` if a file is due, unless earlier orphans are likely to make room for it soon."""
        if self._orphans and self._ledger.clock_ms() < self._had_room_ms + NO_ROOM_MS_MAX:
            return
        tables = await self.watch.get_tables()
        if await call_database(self.watch.database.take_due(1, tables), REVIEW_S_MAX):
            raise RowsUnknownError(self._describe_lack_of_room())

    def _describe_lack_of_room(self) -> str:
        name = self._declaration.namespace
        namespace = self._machine.namespace(name)
        if namespace is not None and self._machine.usage(name).resources >= namespace.limits.resources_max:
            raising = format_inline(PROGRAM, "namespace", "set", name, "--resources-max", "NUMBER")
            return f"namespace {name} has as many resources as its quota allows; raise that with {raising}"
        preview = format_inline(PROGRAM, "cleanup", "preview", "-n", name)
        earlier = counted(len(self._orphans or ()), "earlier one")
        return f"there is no room for more until the cleanup of {earlier}; {preview} says what delays that"

    async def _find_orphans(self) -> set[ResourceKey]:
        found: set[ResourceKey] = set()
        after = 0
        while True:
            page = self._machine.cleanups(self._declaration.namespace, _WAITING_STATES, after, GROUP_MAX)
            waiting = filter(self._is_waiting, page.items)
            found.update(each.key for each in waiting if find_places(each, [self.watch.place]))
            after = page.next_after
            if not after:
                return found
            await asyncio.sleep(0)

    def _is_waiting(self, resource: object) -> bool:
        """Return True for the orphan of a dropped row that will go without anybody's help."""
        if not isinstance(resource, Resource) or resource.why is None or resource.why.cause is not Cause.DROPPED:
            return False
        if resource.erasure_id:  # It may wait for a row, for any length of time.
            return False
        if resource.state not in _WAITING_STATES or self._machine.is_held(resource.cleanups[0].target):
            return False
        return not self._machine.has_guests(resource)  # A guest's ticket may last for days, too.

    async def _select_files(self, drops: Sequence[Drop]) -> tuple[dict[Drop, CleanupSpec], list[Drop]]:
        """Return the cleanups of the files that exist and are not leased, and the drops that name no file.

        Raises `RowsUnknownError` if the store answers for none of them.
        """
        cleanups = {}
        without_file = {}
        for drop in drops:
            cleanup = self._files.build_cleanup(drop.value)
            if cleanup is None:
                without_file[drop] = Found.NOTHING
            elif not self._is_leased_or_marked(cleanup):  # the machine would refuse it, too, but this spares the log
                cleanups[drop] = cleanup
        found = await self._files.inspect([*cleanups.values()], dropped_files.INSPECTION_S_MAX)
        if {*found} == {Found.UNKNOWN}:
            handler = self.watch.site.handler
            raise RowsUnknownError(f"the handler {handler!r} cannot tell whether they exist; check its store")
        found_by_drop = dict(zip(cleanups, found, strict=True))
        without_file |= {drop: each for drop, each in found_by_drop.items() if each.is_no_file}
        for drop, each in without_file.items():
            _log.warning(
                "dropped_value_names_no_file", place=self.watch.place.label, value=drop.value, found=each.value
            )
        files = {drop: cleanups[drop] for drop, each in found_by_drop.items() if each is Found.FILE}
        return files, [drop._replace(has_no_file=True) for drop in without_file]

    async def _leave_out_held(self, cleanups: dict[Drop, CleanupSpec], tables: str) -> dict[Drop, CleanupSpec]:
        """Leave out the files that another spelling holds. That may be another file's, and will never drop this one."""
        asked = [each for each in cleanups if dropped_files.has_other_spellings(each.value)]
        if not asked:
            return cleanups
        decisions = await call_database(self.watch.database.ask([[each.value] for each in asked], tables))
        held = {drop for drop, each in zip(asked, decisions, strict=True) if each.answer is Answer.HELD}
        return {drop: cleanup for drop, cleanup in cleanups.items() if drop not in held}

    async def _make_orphans(self, cleanups: dict[Drop, CleanupSpec]) -> list[Drop]:
        """Return the drops whose files have become orphans, or are kept."""
        namespace = self._declaration.namespace
        operations = [OrphanDropped(namespace, self._name_orphan(drop.value), each) for drop, each in cleanups.items()]
        outcomes: list[object] = []
        for start in range(0, len(operations), GROUP_MAX):
            outcomes += await self._ledger.propose(operations[start : start + GROUP_MAX])
        assert self._orphans is not None, "the room must have been counted"
        for operation, outcome in zip(operations, outcomes, strict=True):
            if isinstance(outcome, DroppedOrphaned):
                self._orphans.add((operation.namespace, operation.resource))
                self.watch.count_handed_over_file()
        return [drop for drop, outcome in zip(cleanups, outcomes, strict=True) if not isinstance(outcome, Refused)]

    def _is_leased_or_marked(self, cleanup: CleanupSpec) -> bool:
        owner = self._machine.find_ownership(cleanup.target).owner
        if owner is None:
            return False
        return bool(owner.erasure_id) or (bool(owner.leases) and self._machine.may_lose_target(owner))

    def _name_orphan(self, value: str) -> str:
        """Return the file's path or URL. One that is too long for a name keeps its start, and ends with a hash."""
        name = self._declaration.place + self._declaration.to_path(value)
        if len(name.encode()) <= RESOURCE_BYTES_MAX and name.isprintable():
            return name
        start = "".join(filter(str.isprintable, name)).encode()[: RESOURCE_BYTES_MAX // 2].decode(errors="ignore")
        return f"{start}~{hashlib.sha256(name.encode()).hexdigest()[:32]}"
