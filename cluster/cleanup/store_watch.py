"""Keeps comparing a node's stores with those that the cluster has recorded, and lets the leader record new ones (I16).

Invariants:

- The comparison is updated synchronously after each poll of a store and each change of the recorded stores, so no other
  code sees a stale result.
- The other voting nodes are asked for their stores only while a store needs to be recorded, or while the cluster does
  not know which handlers were used in the past (its record then has the row `ANY_HANDLER`).

This module does not deal with the rules for comparing stores (`store_comparison`), or with polling them (`registry`).
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import override

import structlog

from garbagetruck.base.backoff import Backoff
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import PeerStatus, PeerUnreachable
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import ANY_HANDLER, HandlerStores, MemberRecord, MemberRole
from garbagetruck.cluster.machine.records.operations import RecordStores
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import PROPOSAL_TIMEOUT_S, Leadership
from garbagetruck.cluster.store_comparison import (
    Comparison,
    Sights,
    build_updated_record,
    compare_with_record,
    find_voter_disagreement,
    get_accepted_stores,
    get_unanimous_stores,
    list_handlers_to_record,
)

ASK_AGAIN_S_MIN = 0.05
ASK_AGAIN_S_MAX = 2.0
ASK_TIMEOUT_S = 1.0

_log = structlog.get_logger(__name__)


class StoreWatch(ApplyListener):
    """Compares this node's stores with the recorded ones, and records new stores. Runs on the node's main loop."""

    def __init__(
        self,
        *,
        registry: HandlerRegistry,
        machine: Machine,
        peers: PeerStatus,
        leading: Leadership,
        queue: CommitQueue,
        on_spelled: Callable[[Sights], None],
    ) -> None:
        """Create the watch.

        After each comparison, the callback `on_spelled` receives this node's stores. Access control needs them, so that
        grants can refer to the targets in those stores.
        """
        self._on_spelled = on_spelled
        self._registry = registry
        self._machine = machine
        self._peers = peers
        self._leading = leading
        self._queue = queue
        self._compared: object = None
        """The recorded stores and places as of the last comparison, to detect when they change."""
        self._voter_stores: dict[str, Sights] = {}
        """The stores that each voting node last reported, by node id.

        The reports are discarded whenever the set of stores that the cluster has yet to record changes.
        """
        self._unrecorded: dict[str, Comparison] = {}
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Ask the voting nodes which stores they see, and record each new store that they all agree on.

        Runs until it is cancelled.
        """
        backoff = Backoff(ASK_AGAIN_S_MIN, ASK_AGAIN_S_MAX)
        while True:
            if self._changed.is_set():
                backoff.reset()
            self._changed.clear()
            is_wanted = bool(self._unrecorded) or ANY_HANDLER in self._machine.stores()
            if is_wanted:
                await self._record_agreed_stores(await self._query_voters())
            retry_in_s = backoff.next_s() if is_wanted else None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(retry_in_s):
                    await self._changed.wait()

    @override
    def on_changed(self) -> None:
        if self._compared != (*self._machine.stores().values(), *self._machine.recorded_places()):
            self.compare()

    def compare(self) -> None:
        """Compare each handler's stores with the recorded ones, and pass the results to the registry.

        The results decide which handlers may clean, and in which form their targets are stored.
        """
        records = self._machine.stores()
        sights = self._registry.stores_by_handler
        self._compared = (*records.values(), *self._machine.recorded_places())
        found = {name: compare_with_record(name, sights, records) for name in sights}
        self._on_spelled(
            self._registry.add_placeholder_stores(
                {name: get_accepted_stores(found[name], records.get(name)) for name in found}
            )
        )
        used = {name: HandlerStores(name) for name in found if self._has_place(found[name])} | dict(records)
        wanted = (name for name in list_handlers_to_record(sights, used) if found[name].new and not found[name].problem)
        unrecorded = {name: found[name] for name in wanted if self._registry.get_usable_stores(name)}
        if unrecorded != self._unrecorded:
            self._unrecorded = unrecorded
            self._voter_stores = {}
            self._changed.set()
        undecided = {name for name, each in found.items() if each.new}
        has_majority_answered = 2 * len(self._voter_stores) > len(self._voters())
        if has_majority_answered:
            for name in unrecorded:
                if (problem := find_voter_disagreement(name, found[name].stores, self._voter_stores)) is not None:
                    found[name] = replace(found[name], problem=problem)
                    undecided.remove(name)
        self._registry.set_store_comparisons(
            found, undecided, recorded={name for name, row in records.items() if row.stores}
        )

    def _has_place(self, comparison: Comparison) -> bool:
        """Return True if a place lies in one of a handler's stores. Surveys use that handler before any lease does."""
        starts = tuple(f"{each.spelling}/" for each in comparison.stores if each.spelling)
        return any(f"{each.target}/".startswith(starts) for each in self._machine.recorded_places())

    def _voters(self) -> list[MemberRecord]:
        return [each for each in self._machine.members() if each.role is MemberRole.VOTER]

    async def _query_voters(self) -> Sequence[Sights]:
        """Query every voter for its stores, and return the responses.

        Return an empty list unless all voters responded.
        """
        voter_stores = self._voter_stores
        voters = self._voters()

        async def query_voter(voter: MemberRecord) -> Sights | None:
            with contextlib.suppress(PeerUnreachable, TimeoutError):
                async with asyncio.timeout(ASK_TIMEOUT_S):
                    voter_stores[voter.id] = dict((await self._peers.fetch_status(voter)).stores)
                return voter_stores[voter.id]
            return None

        answers = await asyncio.gather(*map(query_voter, voters))
        for gone in voter_stores.keys() - {each.id for each in voters}:
            del voter_stores[gone]
        self.compare()
        return [] if None in answers else [each for each in answers if each is not None]

    async def _record_agreed_stores(self, voters: Sequence[Sights]) -> None:
        """If this node leads, propose to record the new stores that all voters report identically."""
        records = self._machine.stores()
        rows = dict[str, HandlerStores]()
        if ANY_HANDLER in records:
            rows = {name: build_updated_record(name, records, ()) for name in self._registry.names}
        for name, each in self._unrecorded.items():
            if get_unanimous_stores(name, voters) == each.stores:
                rows[name] = build_updated_record(name, records, each.new)
        if rows and self._leading.leading:
            operation = RecordStores(self._machine.clock_ms, "", "", tuple(rows.values()))
            try:
                (outcome,) = await self._queue.submit((operation,), timeout_s=PROPOSAL_TIMEOUT_S)
            except OperatingError:
                return  # the next round tries again
            if not isinstance(outcome, Refused):
                _log.info("stores_recorded", handlers=[*rows])
