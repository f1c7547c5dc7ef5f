"""FORMAT: the tables that record which holders may reacquire a resource after losing a lease.

This module only stores the records. The rules are in `leasing/comebacks.py`. The tables were added in feature level 9.
"""

from collections import Counter
from collections.abc import Iterator
from typing import override

from garbagetruck.cluster.machine.records import Absence, HolderKey, ResourceKey, Returning
from garbagetruck.cluster.machine.state.indexes import Multimap
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import PlainTable, Table


class AbsenceTable(PlainTable[str, Absence]):
    """The table of leases that ended without their holder releasing them, keyed by lease id and indexed by resource."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Absence, lambda each: each.id)
        self._by_resource: Multimap[ResourceKey, str] = Multimap()
        self._later_by_holder: Multimap[tuple[ResourceKey, str], str] = Multimap()
        """The records by resource and holder. To save memory, it leaves out a record that was its resource's first."""
        self.from_sessions: Counter[HolderKey] = Counter()
        """For each holder, how many leases it has lost together with a session and may still reacquire."""

    def iter_for_resource(self, key: ResourceKey) -> Iterator[Absence]:
        """Iterate over the records of the resource's lost leases, oldest first.

        Do not change the table while iterating.
        """
        return map(self.rows.__getitem__, self._by_resource.values(key))

    def iter_for_holder(self, key: ResourceKey, holder: str) -> Iterator[Absence]:
        """Iterate over the records of the leases that one holder has lost on the resource, oldest first."""
        oldest = self.oldest(key)
        if oldest is not None and oldest.holder == holder:
            yield oldest
        later = map(self.rows.__getitem__, self._later_by_holder.values((key, holder)))
        yield from (each for each in later if each is not oldest)

    def oldest(self, key: ResourceKey) -> Absence | None:
        """Return the record of the resource's oldest lost lease, or None if it has none."""
        lease_id = self._by_resource.first(key)
        return None if lease_id is None else self.rows[lease_id]

    @override
    def put(self, key: str, record: Absence) -> None:
        if key in self.rows:
            self.pop(key)
        resource_key = (record.namespace, record.resource)
        is_first = self._by_resource.add(resource_key, key)
        if not is_first:
            self._later_by_holder.add((resource_key, record.holder), key)
        if record.session_id and record.may_return:
            self.from_sessions[record.namespace, record.holder] += 1
        PlainTable.put(self, key, record)

    @override
    def pop(self, key: str) -> Absence:
        record = self._remove(key)
        self._by_resource.discard((record.namespace, record.resource), key)
        return record

    def remove_all_for_resource(self, key: ResourceKey) -> None:
        """Remove the records of all of the resource's lost leases."""
        for each in self._by_resource.pop(key):
            self._remove(each)

    def _remove(self, key: str) -> Absence:
        """Remove and return a record. The caller must update the index by resource."""
        record = PlainTable.pop(self, key)
        self._later_by_holder.discard(((record.namespace, record.resource), record.holder), key)
        if record.session_id and record.may_return:
            _decrement_count(self.from_sessions, (record.namespace, record.holder))
        return record


class ReturningTable(Table[str, Returning]):
    """The table of sessions that were opened to reacquire expired leases, keyed by id and counted for each holder."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Returning, lambda each: each.id)
        self.counts: Counter[HolderKey] = Counter()

    @override
    def put(self, key: str, record: Returning) -> None:
        self.counts[record.namespace, record.holder] += 1
        super().put(key, record)

    @override
    def pop(self, key: str) -> Returning:
        record = super().pop(key)
        _decrement_count(self.counts, (record.namespace, record.holder))
        return record


def _decrement_count(counts: Counter[HolderKey], key: HolderKey) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
