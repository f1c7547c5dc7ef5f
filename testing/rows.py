"""The test node's places whose files are held by rows. Their entries and tombstones follow the simulated time."""

import contextlib
import secrets
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from garbagetruck.base.references import PlaceFacts
from garbagetruck.cluster.machine.operations import EndPlace
from garbagetruck.cluster.node.compose import NodeParts
from garbagetruck.cluster.references import RowsUnavailable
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

    def __init__(self, node: NodeParts) -> None:
        self._node = node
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
