"""Implements `when_absent = "discard"` on the leader: records which hosts have no worker, and discards their resources.

No index lists a host's timers, tickets and dead letters. So while any handler has this option, the leader repeatedly
scans all resources, one page each second. `machine/cleaning/absent_hosts.py` decides which of them may be discarded.

Invariants:

- A host's absence starts when the leader notices it, and is never backdated.
- Any Poll (a worker's request for work) ends its host's absence, even if the Poll is refused (I12). Whatever options
  this leader has, it commits the end of the absence before it answers the Poll. Otherwise a later leader could keep
  counting the absence from the old record.
- A new leader discards nothing until workers have had time to reconnect.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import batched

import structlog

from garbagetruck.base.durations import format_duration
from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.workers.roster import SETTLE_MS_MAX, Roster
from garbagetruck.cluster.machine.records import HostKey, Resource
from garbagetruck.cluster.machine.records.operations import DiscardAbsent, NoteAbsentHost
from garbagetruck.cluster.machine.records.outcomes import Refused

PAGE_EVERY_S = 1.0
RESOURCES_PER_PAGE = 1_000
OPERATIONS_PER_PROPOSAL_MAX = 100

_log = structlog.get_logger(__name__)


class AbsenceWatch:
    """Tracks hosts without a worker, and discards their cleanups after `absent_max`. Runs on the executor's loop."""

    def __init__(self, ledger: Ledger, registry: HandlerRegistry, roster: Roster) -> None:
        self._ledger = ledger
        self._registry = registry
        self._roster = roster
        self._absent_ms_max: dict[str, int] = {}
        """The `absent_max` of each handler that has `when_absent = "discard"`."""
        self._handlers_changed = asyncio.Event()
        self._leads_since_ms = 0

    def reload_options(self) -> None:
        """Reload the `when_absent` and `absent_max` options from the registry's current handlers."""
        self._absent_ms_max = {
            each.settings.name: each.handler.absent_ms_max
            for each in self._registry.handlers
            if isinstance(each.handler, WorkerHandler) and each.handler.discards_when_absent
        }
        self._handlers_changed.set()

    def started_leading(self) -> None:
        self._leads_since_ms = self._ledger.clock_ms()

    def discards_when_absent(self, handler: str) -> bool:
        """Return True if the handler has `when_absent = "discard"`."""
        return handler in self._absent_ms_max

    def is_absence_expired(self, key: HostKey) -> bool:
        """Return True if the host had no worker for `absent_max`, and its handler discards such hosts' cleanups."""
        gone_ms = self._discard_deadline_ms(key)
        return gone_ms is not None and gone_ms <= self._ledger.clock_ms() and not self._is_connected(key)

    def list_discard_deadlines_ms(self) -> list[int]:
        """Return, for each absent host, the cluster time from which its cleanups may be discarded."""
        times_ms = map(self._discard_deadline_ms, self._ledger.absent_hosts())
        return [each for each in times_ms if each is not None]

    async def end_absence(self, key: HostKey) -> None:
        """Remove the cluster's record that a host has no worker, because a worker on it has polled for tasks.

        Raises `ProposalError`.
        """
        if key in self._ledger.absent_hosts():
            await self._record_absence([key], is_absent=False)

    async def run(self) -> None:
        """Scan the resources repeatedly until cancelled.

        Sleep while no handler has `when_absent = "discard"` and no host is recorded as having no worker.
        """
        while True:
            self._handlers_changed.clear()
            if self._needs_resource_scan():
                await asyncio.sleep(PAGE_EVERY_S)
                await self.scan_resources(pause_s=PAGE_EVERY_S)
            else:
                await self._handlers_changed.wait()

    async def scan_resources(self, *, pause_s: float) -> None:
        """Scan all resources, record the hosts that have no worker, and discard the cleanups of hosts absent too long.

        The scan pauses for `pause_s` between pages. Afterwards, it drops the records of hosts that no resource refers
        to.
        """
        if not self._needs_resource_scan():
            return
        unneeded = set(self._ledger.absent_hosts())
        for resources in self._iter_resource_pages():
            hosts = self._collect_watched_hosts(resources)
            unneeded -= hosts
            with suppress(ProposalError):  # the next round tries again
                await self._update_absence_records(hosts)
                await self._discard_cleanups_of_absent_hosts(resources)
            if len(resources) == RESOURCES_PER_PAGE:
                await asyncio.sleep(pause_s)
        with suppress(ProposalError):
            await self._record_absence(unneeded, is_absent=False)

    def _needs_resource_scan(self) -> bool:
        return bool(self._absent_ms_max or self._ledger.absent_hosts())

    def _iter_resource_pages(self) -> Iterator[Sequence[Resource]]:
        """Yield the resources in pages, oldest first.

        Resources that were created after the scan began are left out. Otherwise a steady flow of new resources could
        keep the scan from ever ending.
        """
        began_ms = self._ledger.clock_ms()
        after = 0
        while self._absent_ms_max:
            page = self._ledger.resources(after, RESOURCES_PER_PAGE)
            yield page.items
            if not page.next_after or page.items[-1].created_ms > began_ms:
                return
            after = page.next_after

    def _collect_watched_hosts(self, resources: Iterable[Resource]) -> set[HostKey]:
        cleanups = (cleanup for each in resources for cleanup in each.cleanups_left)
        return {(each.handler, each.host) for each in cleanups if self.discards_when_absent(each.handler) and each.host}

    def _is_connected(self, key: HostKey) -> bool:
        handler, host = key
        return host in self._roster.hosts(handler)

    def _discard_deadline_ms(self, key: HostKey) -> int | None:
        """Return the cluster time from which the host's cleanups may be discarded.

        Return None if the host is not recorded as absent, or its handler does not discard cleanups.
        """
        record = self._ledger.absent_hosts().get(key)
        if record is None or not self.discards_when_absent(record.handler):
            return None
        absent_ms_max = self._absent_ms_max[record.handler]
        settled_ms = self._leads_since_ms + min(absent_ms_max, SETTLE_MS_MAX)
        return max(record.since_ms + absent_ms_max + 1, settled_ms)

    async def _update_absence_records(self, hosts: Iterable[HostKey]) -> None:
        """Record in the log which of these hosts have no worker.

        If a host's worker connects while that entry is being committed, remove the host's record again.
        """
        unconnected = [each for each in hosts if not self._is_connected(each)]
        await self._record_absence(
            [each for each in unconnected if each not in self._ledger.absent_hosts()], is_absent=True
        )
        await self._record_absence(filter(self._is_connected, unconnected), is_absent=False)

    async def _record_absence(self, hosts: Iterable[HostKey], *, is_absent: bool) -> None:
        for some in batched(sorted(hosts), OPERATIONS_PER_PROPOSAL_MAX):
            await self._ledger.propose([NoteAbsentHost(handler, host, is_absent) for handler, host in some])

    async def _discard_cleanups_of_absent_hosts(self, resources: Iterable[Resource]) -> None:
        for some in batched(resources, OPERATIONS_PER_PROPOSAL_MAX):
            operations = [operation for each in some if (operation := self._build_discard_operation(each))]
            if not (operations and self._ledger.is_leading()):
                continue
            outcomes = await self._ledger.propose(operations)
            for each, outcome in zip(operations, outcomes, strict=True):
                if not isinstance(outcome, Refused):
                    _log.info("cleanup_abandoned", namespace=each.namespace, resource=each.resource, reason=each.reason)

    def _build_discard_operation(self, resource: Resource) -> DiscardAbsent | None:
        """Return the operation that discards the resource's cleanup, or None if it must not be discarded."""
        cleanup = resource.cleanup
        if cleanup is None or not self.discards_when_absent(cleanup.handler):
            return None
        if not (
            self.is_absence_expired((cleanup.handler, cleanup.host))
            and self._registry.may_start_cleanup(cleanup.handler)
        ):
            return None
        absent_ms_max = self._absent_ms_max[cleanup.handler]
        if not self._ledger.may_discard(resource.key, absent_ms_max):
            return None
        reason = f"the host {cleanup.host} has had no worker for {format_duration(absent_ms_max)}"
        return DiscardAbsent(resource.namespace, resource.name, resource.generation, absent_ms_max, reason)
