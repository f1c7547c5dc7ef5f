"""The tables of sessions that are overdue, or that have ended but still have leases."""

from collections import Counter
from operator import attrgetter
from typing import override

from garbagetruck.cluster.machine.records import EndedSession, Overdue
from garbagetruck.cluster.machine.state.indexes import Multimap
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table


class DrainingTable(Table[str, EndedSession]):
    """The ended sessions that still have leases.

    Those leases are ended gradually: a limited number of them before each batch of operations is applied.
    """

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, EndedSession, attrgetter("id"))
        self.ids: Multimap[str, str] = Multimap()
        """The session ids of each namespace, oldest first."""

    @override
    def put(self, key: str, record: EndedSession) -> None:
        self.ids.add(record.namespace, key)
        super().put(key, record)

    @override
    def pop(self, key: str) -> EndedSession:
        self.ids.discard(self.rows[key].namespace, key)
        return super().pop(key)

    def oldest(self, namespace: str) -> EndedSession | None:
        """Return the namespace's oldest ended session that still has leases, or None. `""` means all namespaces."""
        ids = self.ids.values(namespace) if namespace else iter(self.rows)
        return self.rows.get(next(ids, ""))


class OverdueTable(Table[str, Overdue]):
    """The sessions whose heartbeats are overdue but that have not expired yet, with a count for each holder."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Overdue, attrgetter("id"))
        self.holders: dict[str, Counter[str]] = {}
        """The number of sessions whose heartbeats are late, by namespace and holder.

        Idle sessions are not counted. Counts of 0 are removed.
        """

    @override
    def put(self, key: str, record: Overdue) -> None:
        if key not in self.rows and not record.is_idle:
            self.holders.setdefault(record.namespace, Counter())[record.holder] += 1
        super().put(key, record)

    @override
    def pop(self, key: str) -> Overdue:
        record = super().pop(key)
        if record.is_idle:
            return record
        counts = self.holders[record.namespace]
        counts[record.holder] -= 1
        if not counts[record.holder]:
            del counts[record.holder]
        if not counts:
            del self.holders[record.namespace]
        return record
