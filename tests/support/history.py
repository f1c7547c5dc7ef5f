"""A history in memory behind the API of a test."""

from garbagetruck.cluster.backup.archiving.history_reader import HistoryReader
from garbagetruck.storage.history import HistoryRow, Position
from garbagetruck.storage.memory import MemoryStorage, Vault
from garbagetruck.storage.records import Incarnation

NOON_MS = 1_577_880_000_000
"""2020-01-01 12:00 UTC."""
INCARNATION = Incarnation(1, "first")


def row(resource, after_ms=0, **fields):
    usual = {"namespace": "default", "generation": 1, "step": 0, "handler": "file", "outcome": "deleted"}
    fields = usual | {"target": f"file:/files/{resource}"} | fields
    return HistoryRow(at_ms=NOON_MS + after_ms, resource=resource, **fields)


class Recorded:
    """Gives a `Stand` a history, and writes to it as a node would."""

    def __init__(self, api):
        self._storage = MemoryStorage(Vault(), "c-1")
        self.history = self._storage.history
        api.backend.history = HistoryReader(lambda: self.history)

    async def add(self, *rows, until_ms=60_000, gap=None):
        """`until_ms`: how long after noon the history ends then."""
        await self._storage.incarnations.reserve(INCARNATION, by="n1")
        seen = (extent := await self.history.extent()) and extent.position
        reached = Position(1, seen.index + 1 if seen else 1, NOON_MS + until_ms)
        await self.history.append(INCARNATION, seen, reached, rows, gap)
