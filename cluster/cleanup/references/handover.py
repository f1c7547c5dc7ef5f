"""Hands the files of dropped rows over to the cluster, as ordinary orphans, once their undo window is over (I19).

Invariants:

- An entry is removed only after its orphan is in the replicated state, or its file is known to be kept. A leader that
  dies in between leaves the entry to the next one.
- An entry whose file cannot be handed over, for example because it is leased, is put aside and blocks no other.
- Only a bounded number of these orphans wait at a time. The other entries stay in the database.
- Making an orphan deletes nothing: its cleanup passes the gate like any other.
"""

import asyncio
import hashlib
from collections.abc import Sequence

import structlog

from garbagetruck.cluster.cleanup.ledger import Ledger
from garbagetruck.cluster.cleanup.references import naming
from garbagetruck.cluster.cleanup.references.questions import find_places
from garbagetruck.cluster.cleanup.references.watch import REVIEW_S_MAX, Watch, call_database
from garbagetruck.cluster.cleanup.registry import HandlerDisabledError, HandlerFaultError, HandlerRegistry
from garbagetruck.cluster.config.executor import BATCH_MAX
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.references import Drop, RowsUnknownError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import CleanupSpec, Resource, ResourceKey, ResourceState
from garbagetruck.cluster.machine.operations import OrphanDropped
from garbagetruck.cluster.machine.outcomes import DroppedOrphaned, Refused
from garbagetruck.cluster.machine.validation import RESOURCE_BYTES_MAX

ORPHANS_MAX = 10_000
"""The most orphans of one place that wait for their cleanup before further entries are handed over."""
QUOTA_SHARE = 0.1
"""The share of its namespace's `resources_max` that those orphans may take."""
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
        self._orphans: set[ResourceKey] | None = None
        """The orphans in the place that may still be waiting. None until those of earlier leaders are found."""

    async def run_round(self) -> bool:
        """Hand over one batch of entries, and return True if more may be due.

        Raises `RowsUnknownError` or `ProposalError`.
        """
        watch = self.watch
        if not self._may_hand_over() or not (room := await self._count_room()):
            return False
        tables = await watch.get_tables()
        drops = await call_database(watch.database.take_due(room, tables), REVIEW_S_MAX)
        if not drops or not self._may_hand_over():
            return False
        finished, refused = await self._make_orphans(drops)
        if finished:
            await call_database(watch.database.remove(finished))
        if refused:
            wait_ms = min(max(DEFER_MS_MIN, self._declaration.undo_window_ms), DEFER_MS_MAX)
            await call_database(watch.database.defer(refused, wait_ms))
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
        """Return how many orphans the next batch may make."""
        if self._orphans is None:
            self._orphans = await self._find_orphans()
        namespace = self._machine.namespace(self._declaration.namespace)
        quota = 0 if namespace is None else namespace.limits.resources_max
        orphans_max = min(ORPHANS_MAX, max(1, int(quota * QUOTA_SHARE)))
        free = quota - self._machine.usage(self._declaration.namespace).resources
        if len(self._orphans) + BATCH_MAX > orphans_max:
            self._orphans = {key for key in self._orphans if self._is_waiting(self._machine.resource(*key))}
        return max(0, min(BATCH_MAX, orphans_max - len(self._orphans), free))

    async def _find_orphans(self) -> set[ResourceKey]:
        found: set[ResourceKey] = set()
        after = 0
        while True:
            page = self._machine.cleanups(self._declaration.namespace, _WAITING_STATES, after, BATCH_MAX)
            found.update(each.key for each in page.items if find_places(each, [self.watch.place]))
            after = page.next_after
            if not after:
                return found
            await asyncio.sleep(0)

    @staticmethod
    def _is_waiting(resource: object) -> bool:
        """Return True for an orphan that will go without anybody's help."""
        return isinstance(resource, Resource) and resource.state in _WAITING_STATES and not resource.holds

    async def _make_orphans(self, drops: Sequence[Drop]) -> tuple[list[Drop], list[Drop]]:
        """Return the drops whose entries have done their job, and those that must wait."""
        finished = []
        refused = []
        operations: dict[Drop, OrphanDropped] = {}
        for drop in drops:
            cleanup = self._build_cleanup(drop.value)
            if cleanup is None:
                _log.warning("dropped_value_names_no_file", place=self.watch.place.label, value=drop.value)
                finished.append(drop)
            elif self._is_leased(cleanup):
                refused.append(drop)  # the machine would refuse it, too, but this costs the log nothing
            else:
                operations[drop] = OrphanDropped(self._declaration.namespace, self._name_orphan(drop.value), cleanup)
        outcomes = await self._ledger.propose([*operations.values()]) if operations else ()
        assert self._orphans is not None, "the room must have been counted"
        for (drop, operation), outcome in zip(operations.items(), outcomes, strict=True):
            (refused if isinstance(outcome, Refused) else finished).append(drop)
            if isinstance(outcome, DroppedOrphaned):
                self._orphans.add((operation.namespace, operation.resource))
                self.watch.count_handed_over_file()
        return finished, refused

    def _is_leased(self, cleanup: CleanupSpec) -> bool:
        owner = self._machine.find_ownership(cleanup.target).owner
        return owner is not None and bool(owner.leases) and self._machine.may_lose_target(owner)

    def _build_cleanup(self, value: str) -> CleanupSpec | None:
        """Return the cleanup of the value's file. Return None unless the value names a file that leads back to it."""
        declaration = self._declaration
        if not value.startswith(declaration.prefix) or declaration.is_excepted(value):
            return None
        path = declaration.to_path(value)
        site = self.watch.site
        try:
            cleanup = self._registry.resolve_cleanup(site.handler, site.build_parameters(path))
        except InvalidParametersError:
            return None
        except (HandlerDisabledError, HandlerFaultError) as error:
            raise RowsUnknownError(str(error)) from error
        place_target = self.watch.place.target
        if not naming.is_within(cleanup.target, place_target):
            if path.strip("/."):
                raise RowsUnknownError(f"the store of the handler {site.handler!r} has just changed")
            return None
        return cleanup if naming.to_path(cleanup.target, place_target) == path else None

    def _name_orphan(self, value: str) -> str:
        """Return the file's path or URL. One that is too long for a name keeps its start, and ends with a hash."""
        name = self._declaration.place + self._declaration.to_path(value)
        if len(name.encode()) <= RESOURCE_BYTES_MAX and name.isprintable():
            return name
        start = "".join(filter(str.isprintable, name)).encode()[: RESOURCE_BYTES_MAX // 2].decode(errors="ignore")
        return f"{start}~{hashlib.sha256(name.encode()).hexdigest()[:32]}"
