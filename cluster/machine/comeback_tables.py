"""FORMAT: the tables of holders that may come back. They decide nothing: see `comebacks`. Feature level 9."""

from collections import Counter
from collections.abc import Iterator

from typing_extensions import override

from garbagetruck.cluster.machine.indexes import Multimap
from garbagetruck.cluster.machine.model import EndReason, HolderKey, Record, ResourceKey
from garbagetruck.cluster.machine.tables import DigestSum, PlainTable, Table


class Absence(Record, frozen=True):
    """A lease that ended without its holder's doing."""

    id: str
    namespace: str
    resource: str
    holder: str
    session_id: str
    ended_ms: int
    reason: EndReason
    may_return: bool
    """False if somebody ended it on purpose. Then the record only tells its holder so."""


class Returning(Record, frozen=True):
    """A session that was opened to take resources back, and has taken none yet."""

    id: str
    namespace: str
    holder: str


class Admission(Record, frozen=True):
    """What an open ticket has let past the limits. These may have ended since. Feature level 10."""

    id: str
    """Of the ticket's lease."""
    lease_id: str = ""
    session_ids: tuple[str, ...] = ()
    copies: tuple[str, ...] = ()
    """The names of the resources into which its receiver has copied the thing."""


class AbsenceTable(PlainTable[str, Absence]):
    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Absence, lambda each: each.id)
        self._by_resource: Multimap[ResourceKey, str] = Multimap()
        self.from_sessions: Counter[HolderKey] = Counter()
        """How many of each holder's had a session, and may return."""

    def of_resource(self, key: ResourceKey) -> Iterator[Absence]:
        """The oldest first. Read before anything changes."""
        return map(self.rows.__getitem__, self._by_resource.values(key))

    def oldest(self, key: ResourceKey) -> Absence | None:
        return None if (first := self._by_resource.first(key)) is None else self.rows[first]

    @override
    def put(self, key: str, record: Absence) -> None:
        if key in self.rows:
            self.pop(key)
        self._by_resource.add((record.namespace, record.resource), key)
        if record.session_id and record.may_return:
            self.from_sessions[record.namespace, record.holder] += 1
        PlainTable.put(self, key, record)

    @override
    def pop(self, key: str) -> Absence:
        record = self._remove(key)
        self._by_resource.discard((record.namespace, record.resource), key)
        return record

    def drop_all_of(self, key: ResourceKey) -> None:
        for each in self._by_resource.pop(key):
            self._remove(each)

    def _remove(self, key: str) -> Absence:
        record = PlainTable.pop(self, key)
        if record.session_id and record.may_return:
            _count_down(self.from_sessions, (record.namespace, record.holder))
        return record


class ReturningTable(Table[str, Returning]):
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
        _count_down(self.counts, (record.namespace, record.holder))
        return record


def _count_down(counts: Counter[HolderKey], key: HolderKey) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
