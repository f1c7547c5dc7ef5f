"""The table for a set of resources that is counted by namespace."""

from collections import Counter
from operator import attrgetter
from typing import override

from garbagetruck.cluster.machine.records import Marked, ResourceKey
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table


class MarkTable(Table[ResourceKey, Marked]):
    """A set of marked resources, with a count for each namespace."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Marked, attrgetter("namespace", "name"))
        self.counts: Counter[str] = Counter()

    @override
    def put(self, key: ResourceKey, record: Marked) -> None:
        if key not in self.rows:
            self.counts[record.namespace] += 1
        super().put(key, record)

    @override
    def pop(self, key: ResourceKey) -> Marked:
        self.counts[key[0]] -= 1
        return super().pop(key)
