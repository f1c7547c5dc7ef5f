"""The table of the permanent things that are in use: see `resources/permanent_uses.py`. Added in feature level 14."""

from collections import Counter
from typing import override

from garbagetruck.cluster.machine.records import PermanentUse, ResourceKey
from garbagetruck.cluster.machine.records.target_index import parent_paths
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table


class UseTable(Table[ResourceKey, PermanentUse]):
    """The uses of permanent things, by resource, with an index of their targets."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, PermanentUse, lambda each: (each.namespace, each.name))
        self._at: Counter[str] = Counter()
        """The number of rows for each target. No count is 0."""
        self._below: Counter[str] = Counter()
        """The number of rows under each parent path of their targets. No count is 0."""

    def overlaps(self, target: str) -> bool:
        """Return True if this target, something within it, or a folder around it is in use."""
        return target in self._below or any(each in self._at for each in (target, *parent_paths(target)))

    @override
    def put(self, key: ResourceKey, record: PermanentUse) -> None:
        if key in self.rows:
            self._uncount(self.rows[key])
        super().put(key, record)
        self._at[record.target] += 1
        self._below.update(parent_paths(record.target))

    @override
    def pop(self, key: ResourceKey) -> PermanentUse:
        record = super().pop(key)
        self._uncount(record)
        return record

    def _uncount(self, record: PermanentUse) -> None:
        _count_down(self._at, record.target)
        for each in parent_paths(record.target):
            _count_down(self._below, each)


def _count_down(counts: Counter[str], key: str) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
