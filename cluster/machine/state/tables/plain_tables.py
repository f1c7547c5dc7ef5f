"""The general tables, which keep their records as objects in a dictionary."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import override

from garbagetruck.cluster.machine.records import Record
from garbagetruck.cluster.machine.state.tables.base import BACKLOG_MAX, BaseTable, DigestSum, encode, sum_of_hashes
from garbagetruck.cluster.machine.state.tables.creation_order import CreationOrder
from garbagetruck.cluster.machine.state.tables.views import CopiedView, TableView, View


class PlainTable[K, R: Record](BaseTable):
    """A table that stores immutable records by key in a dictionary."""

    def __init__(
        self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K], *, salt: int | None = None
    ) -> None:
        super().__init__(digest, number, row_type, salt=salt)
        self.key_of = key_of
        self.rows: dict[K, R] = {}
        """The records by key.

        Hot paths read this dictionary directly to avoid a method call, but must not modify it.
        """
        self._added: list[R] = []
        """The records whose hashes have yet to be added to the digest."""
        self._removed: list[R] = []
        """The old records whose hashes have yet to be subtracted from the digest."""

    def __len__(self) -> int:
        return len(self.rows)

    def __contains__(self, key: K) -> bool:
        return key in self.rows

    def __iter__(self) -> Iterator[K]:
        return iter(self.rows)

    def get(self, key: K) -> R | None:
        return self.rows.get(key)

    def __getitem__(self, key: K) -> R:
        return self.rows[key]

    def values(self) -> Iterator[R]:
        return iter(self.rows.values())

    def items(self) -> Iterator[tuple[K, R]]:
        return iter(self.rows.items())

    def put(self, key: K, record: R) -> None:
        if key in self.rows:
            self._removed.append(self.rows[key])
        self.rows[key] = record
        self._added.append(record)
        self._digest.lagging.add(self)

    def pop(self, key: K) -> R:
        self._removed.append(record := self.rows.pop(key))
        self._digest.lagging.add(self)
        return record

    def discard(self, key: K) -> R | None:
        return self.pop(key) if key in self.rows else None

    def every_nth_key(self, step: int, start: int) -> Iterator[K]:
        """Iterate over every `step`-th key, beginning at position `start`, which must be less than `step`.

        Do not modify the table while iterating.
        """
        return islice(self.rows, start, None, step)

    @override
    def flush_pending(self) -> None:
        self._digest.total += self._sum_record_hashes(self._added) - self._sum_record_hashes(self._removed)
        self._added = []
        self._removed = []

    @override
    def flush_if_needed(self) -> None:
        if len(self._added) + len(self._removed) >= BACKLOG_MAX:
            self.flush_pending()

    @override
    def view(self) -> View:
        return CopiedView(self.rows.values())

    def _sum_record_hashes(self, records: Sequence[R]) -> int:
        """Return the sum of the records' hashes, which is their contribution to the digest."""
        rows = [each.fields_to_write() for each in records] if records and records[0].FIELDS_ALWAYS else records
        return sum_of_hashes(map(encode, rows), self._salt)


class Table[K, R: Record](PlainTable[K, R]):
    """A table whose rows have increasing numbers, so that reading it in pages or parts can resume after any row."""

    def __init__(
        self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K], *, salt: int | None = None
    ) -> None:
        super().__init__(digest, number, row_type, key_of, salt=salt)
        self._order: CreationOrder[K] = CreationOrder()
        self._numbers: dict[K, int] = {}

    @override
    def put(self, key: K, record: R) -> None:
        old = self.rows.get(key)
        if old is None:
            self._order.append(self._get_or_assign_number(key, record), key)
        elif self._view is not None:
            self._view.save_before_replace(self._get_or_assign_number(key, old), old)
        PlainTable.put(self, key, record)

    @override
    def pop(self, key: K) -> R:
        record = PlainTable.pop(self, key)
        number = self._numbers.pop(key, 0) or self._get_or_assign_number(key, record)
        if self._view is not None:
            self._view.save_before_remove(number, record)
        self._order.remove(number)
        return record

    def last(self) -> int:
        """Return the highest row number that was ever assigned, or 0 if there was none."""
        return self._get_creation_order().last()

    def after(self, number: int) -> Iterator[tuple[int, K]]:
        """Iterate over the (number, key) pairs after `number`, oldest first.

        Do not modify the table while iterating.
        """
        return self._get_creation_order().after(number)

    def iter_by_numbers(self, numbers: Iterable[int]) -> Iterator[tuple[int, R]]:
        """Iterate over (number, record) for these row numbers, which must exist. Do not modify the table meanwhile."""
        rows = self.rows
        return ((number, rows[key]) for number, key in self._get_creation_order().iter_by_numbers(numbers))

    @override
    def every_nth_key(self, step: int, start: int) -> Iterator[K]:
        return self._get_creation_order().every_nth_key(step, start)

    def first(self) -> tuple[K, R] | None:
        """Return the oldest (key, record) pair, or None if the table is empty."""
        first = self._order.first() or self._get_creation_order().first()
        return None if first is None else (first[1], self.rows[first[1]])

    def put_and_evict(self, key: K, record: R, most: int) -> None:
        """Store a record, and then evict the oldest rows until the table has at most `most` rows."""
        self.put(key, record)
        while len(self.rows) > most and (first := self.first()):
            self.pop(first[0])

    @override
    def view(self) -> TableView[K, R]:
        return self._open_view(self._order, self.rows.__getitem__)

    def _get_creation_order(self) -> CreationOrder[K]:
        """Return the rows' creation order.

        A subclass that defers numbering its rows brings the order up to date first.
        """
        return self._order

    def _get_or_assign_number(self, key: K, _record: R, /) -> int:
        """Return the row's number. If the row is new, assign it the next number."""
        return self._numbers.setdefault(key, self._order.last() + 1)


class TallyTable[K, R: Record](PlainTable[K, R]):
    """A table of counters that change with nearly every operation.

    To save time, the intermediate values of a row that changes repeatedly are not hashed.
    """

    def __init__(self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K]) -> None:
        super().__init__(digest, number, row_type, key_of)
        self._counted: dict[K, R] = {}
        """For each row changed since the last flush, the first new version, which is already queued for hashing."""

    @override
    def put(self, key: K, record: R) -> None:
        if key in self._counted:
            self.rows[key] = record
        else:
            super().put(key, record)
            self._counted[key] = record

    @override
    def pop(self, key: K) -> R:
        self.flush_pending()
        return super().pop(key)

    @override
    def flush_pending(self) -> None:
        self._removed += self._counted.values()
        self._added += map(self.rows.__getitem__, self._counted)
        self._counted.clear()
        super().flush_pending()
