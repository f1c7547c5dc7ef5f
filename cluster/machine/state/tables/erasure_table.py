"""The table of the erasures that stand: see `erasing`. It was added in feature level 13."""

from collections import Counter
from typing import override

from garbagetruck.cluster.machine.records import Erasure, ResourceKey
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table


class ErasureTable(Table[ResourceKey, Erasure]):
    """The erasures that stand, by resource. `kept_fingerprints` counts those of all rows."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Erasure, lambda each: each.key)
        self.kept_fingerprints: Counter[bytes] = Counter()

    @override
    def put(self, key: ResourceKey, record: Erasure) -> None:
        if key in self.rows:
            self._uncount(self.rows[key])
        super().put(key, record)
        self.kept_fingerprints.update(record.kept_fingerprints)

    @override
    def pop(self, key: ResourceKey) -> Erasure:
        record = super().pop(key)
        self._uncount(record)
        return record

    def _uncount(self, record: Erasure) -> None:
        for each in record.kept_fingerprints:
            self.kept_fingerprints[each] -= 1
            if not self.kept_fingerprints[each]:
                del self.kept_fingerprints[each]
