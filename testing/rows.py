"""The test node's places whose files are held by rows. Their entries and tombstones follow the simulated time.

Tests often share a database, so a cluster forgets the entries and marks of earlier tests, and lifts its tombstones at
its end.

Invariants:

- A database is changed only in the places that the test declares.
- Until a test calls `advance`, only marks are deleted, and only of values that no row has.
"""

import contextlib
import os
import secrets
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from garbagetruck.base.references import Declaration, PlaceFacts
from garbagetruck.cluster.cleanup.references.dropped_files import DroppedFiles
from garbagetruck.cluster.cleanup.references.watch import call_database
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.handlers.references import Entry, RowsUnknownError
from garbagetruck.cluster.machine.records.operations import EndPlace
from garbagetruck.cluster.node.compose import NodeParts
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.testing.handlers import Recorder
from garbagetruck.testing.messages import ClusterError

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


class Rows:
    """Does for the test node, on request, what a real node does for its places in the background."""

    def __init__(self, node: NodeParts, handlers: HandlerRegistry) -> None:
        self._node = node
        self._handlers = handlers
        self._began_s = time.monotonic()
        self._leftovers: dict[tuple[str, str], Sequence[Entry]] = {}
        """The entries of earlier tests that each declaration's database still has."""
        self._references = node.references
        self._unaged_ms: Counter[tuple[str, str]] = Counter()
        """The skipped time that each declaration's database has yet to learn of, because it could not be asked."""

    async def adopt_places(self) -> None:
        """Record the places as they are declared now, and end the others: a test changes its handlers on purpose."""
        await self._references.follow_links()
        for each in self._references.list_places():
            if not each.is_declared:
                operation = EndPlace(self._node.gateway.entered_ms(), secrets.token_hex(16), "test", each.target)
                await self._node.gateway.submit((operation,), timeout_s=SUBMIT_TIMEOUT_S)
        await self._references.record_all()
        for each in self._list_declared():
            if (each.handler, each.name) not in self._leftovers:
                self._leftovers[each.handler, each.name] = await self._find_leftovers(each)
                await self._forget_earlier_marks(each)

    async def forget_earlier_tests(self) -> None:
        for key, entries in self._leftovers.items():
            if entries:
                with contextlib.suppress(RowsUnavailable, RowsUnknownError):  # the next `advance` tries again
                    database, _ = self._references.get_database_and_files(*key)
                    await call_database(database.forget_entries(entries))
                    self._leftovers[key] = ()

    async def lift_tombstones(self) -> None:
        for each in self._list_declared():
            with contextlib.suppress(RowsUnavailable, RowsUnknownError):  # the test may have dropped its database
                database, _ = self._references.get_database_and_files(each.handler, each.name)
                await call_database(database.lift_tombstones())

    async def _forget_earlier_marks(self, place: PlaceFacts) -> None:
        """This cannot wait for `advance`: a value that has a mark gets no second one when this test saves it."""
        with contextlib.suppress(RowsUnavailable, RowsUnknownError):  # the migration may be still to come
            database, _ = self._references.get_database_and_files(place.handler, place.name)
            await call_database(database.forget_marks(self._leftovers[place.handler, place.name]))

    async def _find_leftovers(self, place: PlaceFacts) -> Sequence[Entry]:
        """Return the present entries, except those with which this test's setup has dropped files of its own."""
        try:
            database, files = self._references.get_database_and_files(place.handler, place.name)
            entries = await call_database(database.list_entries())
            age_ms_max = (time.monotonic() - self._began_s) * 1_000
            return [
                each
                for each in entries
                if each.age_ms > age_ms_max or not self._may_have_file(each.value, database.declaration, files)
            ]
        except RowsUnavailable, RowsUnknownError:
            return ()  # the migration may be still to come

    def _may_have_file(self, value: str, declaration: Declaration, files: DroppedFiles) -> bool:
        """Return False if this test has no such file, as when its setup deletes the rows of an earlier test."""
        cleanup = files.build_cleanup(value)
        if cleanup is None:
            return False
        if self._node.core.machine.find_ownership(cleanup.target).owner is not None:
            return True
        if "://" not in declaration.place:
            return os.path.lexists(declaration.place + declaration.to_path(value))
        registered = self._handlers.find(cleanup.handler)
        return registered is not None and not isinstance(registered.handler, Recorder)

    def require_usable_places(self) -> None:
        """Raise `ClusterError` if a place is declared so that no file in it could ever be cleaned."""
        for label, problem in self._references.list_configuration_problems():
            raise ClusterError(f"{label}: {problem}")

    def list_stops_ms(self, start_ms: int, end_ms: int) -> list[int]:
        """Return the cluster times at which an `advance` must stop, so that the files of dropped rows go within it.

        By the first stop of each place, all of its present entries are due. The second leaves an orphan its grace.
        """
        stops = []
        for each in self._list_declared():
            stops.append(start_ms + each.undo_window_ms)
            if namespace := self._node.core.machine.namespace(each.namespace):
                stops.append(end_ms - namespace.cleanup.grace_ms_min)
        return [each for each in stops if each <= end_ms]

    async def pass_time(self, skipped_ms: int) -> None:
        for each in self._list_declared():
            key = (each.handler, each.name)
            self._unaged_ms[key] += skipped_ms
            with contextlib.suppress(RowsUnavailable):  # the node warns of that when it next asks the database
                await self._references.age(*key, self._unaged_ms[key])
                del self._unaged_ms[key]

    def _list_declared(self) -> list[PlaceFacts]:
        return [each for each in self._references.list_places() if each.is_declared]
