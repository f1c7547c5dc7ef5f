"""The table classes of the replicated state.

A table stores records by key, contributes their hashes to the state's digest, and provides point-in-time views for
snapshots. Tables are the source of truth, and indexes are rebuilt from them. A table iterates in order of first
insertion. That order is the same on every node, and snapshots preserve it.

A change is visible immediately, but encoding, hashing and measuring the changed rows is deferred until the result is
needed or many changes are pending. Processing the rows in one tight loop takes half the time of processing each row
between other work. The deferral is invisible to readers.
"""

import heapq
import re
import unicodedata
from abc import ABC, abstractmethod
from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, lru_cache
from itertools import accumulate, chain, islice, repeat, takewhile
from operator import attrgetter
from typing import Any, ClassVar, Generic, Protocol, TypeVar

import msgspec
import xxhash
from isal import isal_zlib
from msgspec.structs import replace
from typing_extensions import override

from garbagetruck.cluster.machine.records import (
    Chronicle,
    Event,
    Labels,
    Lease,
    Record,
    RequestKey,
    RequestRecord,
    Resource,
    ResourceKey,
    Session,
    Tombstone,
)
from garbagetruck.cluster.machine.state import lease_ids
from garbagetruck.cluster.machine.state.indexes import HashedNumbers, SortedSets

K = TypeVar("K")

BLOCK_KEYS_MAX = 512


class CreationOrder(Generic[K]):
    """A sequence of keys, each with an increasing number that is never reused.

    A paginated list or a snapshot can resume after any number. The keys are stored in blocks, so a removal shifts the
    entries of at most one block. Small adjacent blocks are merged.
    """

    __slots__ = ("_firsts", "_keys", "_last", "_numbers")

    def __init__(self) -> None:
        self._firsts: list[int] = []
        """For each block of keys, the first row number that was added to it. Earlier blocks have lower numbers."""
        self._numbers: list[array[int]] = []
        self._keys: list[list[K]] = []
        self._last = 0

    def append(self, number: int, key: K) -> None:
        """Add a key under a number that is higher than all earlier numbers."""
        assert number > self._last, "creation numbers must rise"
        self._last = number
        if self._keys and len(keys := self._keys[-1]) < BLOCK_KEYS_MAX:
            keys.append(key)
            self._numbers[-1].append(number)
        else:
            self._firsts.append(number)
            self._numbers.append(array("Q", (number,)))
            self._keys.append([key])

    def extend(self, numbers: Sequence[int], keys: Sequence[K]) -> None:
        """Append many keys. Their numbers must be increasing, and higher than all earlier numbers."""
        if not numbers:
            return
        assert numbers[0] > self._last, "creation numbers must rise"
        self._last = numbers[-1]
        start = 0
        if self._keys:
            start = BLOCK_KEYS_MAX - len(self._keys[-1])
            self._numbers[-1].extend(numbers[:start])
            self._keys[-1].extend(keys[:start])
        for begin in range(start, len(numbers), BLOCK_KEYS_MAX):
            self._firsts.append(numbers[begin])
            self._numbers.append(array("Q", numbers[begin : begin + BLOCK_KEYS_MAX]))
            self._keys.append(list(keys[begin : begin + BLOCK_KEYS_MAX]))

    def at(self, number: int) -> K:
        """Return the key with this number, which must exist."""
        block, position = self._locate(number)
        return self._keys[block][position]

    def iter_by_numbers(self, wanted: Iterable[int]) -> Iterator[tuple[int, K]]:
        """Yield (number, key) for each of the wanted numbers, which must exist. Adjacent entries are found without a
        search.
        """
        numbers: Sequence[int] = ()
        keys: list[K] = []
        position = 0
        for number in wanted:
            position += 1
            if position >= len(numbers) or numbers[position] != number:
                block, position = self._locate(number)
                numbers = self._numbers[block]
                keys = self._keys[block]
            yield number, keys[position]

    def replace(self, number: int, key: K) -> K:
        """Replace the key under an existing number, and return the old key."""
        block, position = self._locate(number)
        keys = self._keys[block]
        old = keys[position]
        keys[position] = key
        return old

    def remove(self, number: int) -> K:
        """Remove and return the key under this number."""
        block, position = self._locate(number)
        numbers = self._numbers[block]
        del numbers[position]
        key = self._keys[block].pop(position)
        if len(numbers) <= BLOCK_KEYS_MAX // 4:
            self._compact_block(block)
        return key

    def remove_oldest(self, count: int) -> None:
        """Remove the oldest `count` keys. There must be at least that many."""
        while count and count >= len(self._keys[0]):
            count -= len(self._keys[0])
            del self._firsts[0], self._numbers[0], self._keys[0]
        if count:
            del self._numbers[0][:count], self._keys[0][:count]

    def _locate(self, number: int) -> tuple[int, int]:
        """Return the index of the block that contains this number, and the number's position within that block."""
        block = bisect_right(self._firsts, number) - 1
        numbers = self._numbers[block]
        position = number - numbers[0]
        if not 0 <= position < len(numbers) or numbers[position] != number:  # Removals have left gaps in the block.
            position = bisect_right(numbers, number) - 1
            assert numbers[position] == number, "unknown creation number: it must be in the table"
        return block, position

    def _compact_block(self, block: int) -> None:
        """Remove a block if it is empty, or merge it into the previous block if both are small."""
        numbers = self._numbers[block]
        keys = self._keys[block]
        if numbers:
            if not block or len(self._numbers[block - 1]) + len(numbers) > BLOCK_KEYS_MAX // 2:
                return
            self._numbers[block - 1].extend(numbers)
            self._keys[block - 1].extend(keys)
        del self._firsts[block], self._numbers[block], self._keys[block]

    def first(self) -> tuple[int, K] | None:
        """Return the oldest (number, key) pair, or None if there are no keys."""
        return (self._numbers[0][0], self._keys[0][0]) if self._keys else None

    def last(self) -> int:
        """Return the highest number that was ever added, or 0 if there was none."""
        return self._last

    def every_nth_key(self, step: int, start: int) -> Iterator[K]:
        """Yield every `step`-th key, beginning at position `start`, which must be less than `step`.

        The result does not depend on how the keys are divided into blocks.
        """
        for keys in self._keys:
            yield from keys[start::step]
            start = (start - len(keys)) % step

    def after(self, number: int) -> Iterator[tuple[int, K]]:
        """Yield the (number, key) pairs after `number`, oldest first. Do not modify the sequence while iterating."""
        block = max(0, bisect_right(self._firsts, number) - 1)
        if block < len(self._keys):
            start = bisect_right(self._numbers[block], number)
            yield from zip(self._numbers[block][start:], self._keys[block][start:], strict=True)
        for later in range(block + 1, len(self._keys)):
            yield from zip(self._numbers[later], self._keys[later], strict=True)


# -- Views -------------------------------------------------------------------------------------------------------------

K_co = TypeVar("K_co", covariant=True)
Row = TypeVar("Row")

NO_ROW: tuple[int, Any] = (1 << 64, None)
"""A sentinel (number, key) pair that marks the end of an iteration. Its number is higher than any row's."""


class Numbered(Protocol[K_co]):
    """A collection whose items have increasing numbers, such as `CreationOrder`."""

    def last(self) -> int:
        """Return the highest number that was ever added, or 0 if there was none."""

    def after(self, number: int, /) -> Iterator[tuple[int, K_co]]:
        """Iterate over the (number, item) pairs after `number`, in increasing order."""


class View(Protocol):
    """A read-only view of a table's rows as they were when the view was created."""

    def read(self, rows_max: int) -> list[Any]:
        """Return the next rows, oldest first and at most `rows_max`.

        Return an empty list once all rows have been read.
        """


class CopiedView:
    """A view of a table at one moment, made by copying the references to all rows. A million rows take about 10 ms."""

    def __init__(self, rows: Iterable[object]) -> None:
        self._rows = deque(rows)

    def read(self, rows_max: int) -> list[Any]:
        return [self._rows.popleft() for _ in range(min(rows_max, len(self._rows)))]


class TableView(Generic[K, Row]):
    """A copy-on-write view of a table, which can be read in parts, oldest row first, while the table changes.

    The table calls `save_before_replace` or `save_before_remove` for each change. The view saves a row only at its
    first change, and only if the row is unread and existed when the view was created. The cost therefore depends on the
    number of changes, and not on the table's size.

    `order` is the table's live creation order, and `row_of` returns a key's current row.
    """

    __slots__ = ("_gone", "_last", "_order", "_read_up_to", "_row_of", "_saved_rows")

    def __init__(self, order: Numbered[K], row_of: Callable[[K], Row]) -> None:
        self._order = order
        self._row_of = row_of
        self._last = order.last()
        self._read_up_to = 0
        """The row number up to which the view has been read."""
        self._saved_rows: dict[int, Row] = {}
        """The saved original version of each unread row that has changed, by row number."""
        self._gone: list[int] = []
        """A min-heap of row numbers: the rows in `_saved_rows` that have since been removed from the table."""

    def save_before_replace(self, number: int, row: Row) -> None:
        """Save a row that the table is about to replace, if the view still needs its original version."""
        if self._read_up_to < number <= self._last:
            self._saved_rows.setdefault(number, row)

    def save_before_remove(self, number: int, row: Row) -> None:
        """Save a row that the table is about to remove, if the view still needs it."""
        self.save_before_replace(number, row)
        self.mark_removed(number)

    def mark_removed(self, number: int) -> None:
        """Record that a row was removed from the table.

        The row must already have been passed to `save_before_replace`.
        """
        if self._read_up_to < number <= self._last:
            heapq.heappush(self._gone, number)

    def read(self, rows_max: int) -> list[Row]:
        """Return the next rows, oldest first and at most `rows_max`. Return an empty list once all rows have been read.

        The cost depends on `rows_max`, and not on how much of the table has changed.
        """
        part: list[Row] = []
        gone = self._gone
        aside = self._saved_rows
        row_of = self._row_of
        current_rows = self._order.after(self._read_up_to)
        number, key = next(current_rows, NO_ROW)
        while len(part) < rows_max:
            if gone and gone[0] < number:
                self._read_up_to = heapq.heappop(gone)
                part.append(aside.pop(self._read_up_to))
            elif number <= self._last:
                self._read_up_to = number
                part.append(aside.pop(number) if number in aside else row_of(key))
                number, key = next(current_rows, NO_ROW)
            else:
                self._read_up_to = self._last
                break
        return part


# -- Tables ------------------------------------------------------------------------------------------------------------

R = TypeVar("R", bound=Record)
D = TypeVar("D", Lease, Session)

HASH_BITS = 64
DIGEST_MASK = (1 << HASH_BITS) - 1

_encode = msgspec.msgpack.Encoder(enc_hook=lease_ids.to_encodable).encode
_hash_bytes = xxhash.xxh3_64_intdigest


BACKLOG_MAX = 128
"""How many changes a table may collect before it adds them to the state's hash. This is checked after a log entry."""


class DigestSum:
    """The sum of all records' hashes, modulo 2**64.

    A sum does not depend on the order of the records, so each change updates it in constant time.
    """

    __slots__ = ("lagging", "total")

    def __init__(self) -> None:
        self.total = 0
        self.lagging: set[BaseTable] = set()
        """The tables whose latest changes may not yet be included in `total`, the hash of the state."""

    @property
    def value(self) -> int:
        """The up-to-date sum. Reading it processes the pending changes of all tables."""
        while self.lagging:
            self.lagging.pop().flush_pending()
        return self.total & DIGEST_MASK

    def flush_if_needed(self) -> None:
        """Process the pending changes of each table that has many of them. Call this after each log entry.

        This limits both the memory that pending changes use and the time that reading `value` takes.
        """
        for table in self.lagging:
            table.flush_if_needed()


class BaseTable(ABC):
    """The base class of the tables that hold the cluster's replicated state.

    A table has a number and a row type. It contributes to the digest (the hash of the state that nodes compare), and
    supports views, which preserve its rows as they were at one moment.
    """

    ROWS_PER_PART_MAX: ClassVar[int | None] = None
    """The maximum number of rows in one snapshot chunk, for tables with large rows. None means the default limit."""
    VIEW_IS_WRITTEN: ClassVar[bool] = False
    """True if the table's view returns rows that are already serialised, so that a snapshot skips `fields_to_write`."""

    def __init__(self, digest: DigestSum, number: int, row_type: object, *, salt: int | None = None) -> None:
        """Create a table. `number` identifies the table's chunks in snapshots, and must never be reused.

        `salt` seeds the hashes of the rows, and defaults to `number`.
        """
        self.number = number
        self.row_type = row_type
        """The type as which this table's rows are decoded from a snapshot."""
        self._digest = digest
        self._salt = number if salt is None else salt
        self._view: TableView[Any, Any] | None = None

    @abstractmethod
    def flush_pending(self) -> None:
        """Process all pending changes, so that the digest (the hash of the whole state) includes them."""

    @abstractmethod
    def flush_if_needed(self) -> None:
        """Process the pending changes if there are many of them."""

    @abstractmethod
    def view(self) -> View:
        """Return a view of the table's current rows, which stays the same while the table changes."""

    def close_view(self) -> None:
        """Close the table's copy-on-write view, so that the old versions of changed rows are no longer saved for it."""
        self._view = None

    def _open_view(self, order: Numbered[K], row_of: Callable[[K], Row]) -> TableView[K, Row]:
        assert self._view is None, "a table must have at most one view open at a time"
        self.flush_pending()
        self._view = TableView(order, row_of)
        return self._view


class PlainTable(BaseTable, Generic[K, R]):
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
        """The old records whose hashes have yet to be subtracted from the digest (the hash of the whole state)."""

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
        return _sum_of_hashes(map(_encode, rows), self._salt)


def _sum_of_hashes(rows: Iterable[bytes], salt: int) -> int:
    return sum(map(_hash_bytes, rows, repeat(salt)))


class Table(PlainTable[K, R]):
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
        """Iterate over (number, record) for the given row numbers, which must exist. Do not modify the table while
        iterating.
        """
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


class TallyTable(PlainTable[K, R]):
    """A table of counters that change with nearly every operation.

    To save time, the intermediate values of a row that changes repeatedly are not hashed.
    """

    def __init__(self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K]) -> None:
        super().__init__(digest, number, row_type, key_of)
        self._counted: dict[K, R] = {}
        """For each row that has changed since the last flush, the first new version, which is already queued for
        hashing.
        """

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


ROW_BYTES = 400
"""The estimated memory of one record's Python objects and index entries, excluding its text."""
ITEM_BYTES = 170
"""The estimated memory of the Python objects of one label, parameter or event, excluding its text."""
SAMPLED_ROWS = 200
WEIGHT_BITS = 32
WEIGHT_MASK = (1 << WEIGHT_BITS) - 1


class HistoryTable(Table[K, R]):
    """A table of history records, such as ended leases, with a memory estimate that is the same on every node.

    A full table evicts one row for each new row. So that eviction need not encode the row again, `_numbers` stores each
    row's estimated size and hash along with its row number. The three values are packed into one integer, which takes
    110 bytes less than a tuple.
    """

    def __init__(
        self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K], *, salt: int | None = None
    ) -> None:
        super().__init__(digest, number, row_type, key_of, salt=salt)
        self._size_bytes = 0
        self._new: list[K] = []
        """The keys of the new rows whose number, size and hash have not been computed yet."""

    @property
    def size_bytes(self) -> int:
        """The estimated memory of all rows."""
        if self._new:
            self.flush_pending()
        return self._size_bytes

    @override
    def put(self, key: K, record: R) -> None:
        if key in self.rows:
            self._replace(key, record)
        else:
            self.rows[key] = record
            self._new.append(key)
            self._digest.lagging.add(self)

    @override
    def pop(self, key: K) -> R:
        self.flush_pending()
        record = self.rows.pop(key)
        number = self._subtract_from_totals(key)
        if self._view is not None:
            self._view.save_before_remove(number, record)
        self._order.remove(number)
        return record

    @override
    def flush_pending(self) -> None:
        if self._new:
            keys = self._new
            self._new = []
            numbers = self._numbers_for_new_rows(keys)
            self._order.extend(numbers, keys)
            self._add_to_totals(numbers, keys)

    @override
    def flush_if_needed(self) -> None:
        if len(self._new) >= BACKLOG_MAX:
            self.flush_pending()

    def shrink(self, bytes_max: int, rows_max: int) -> None:
        """Evict the oldest rows until the table's estimated size is at most `bytes_max`.

        One call evicts at most `rows_max` rows.
        """
        dropped = 0
        for number, key in self.after(0):
            if self._size_bytes <= bytes_max or dropped == rows_max:
                break
            record = self.rows.pop(key)
            self._subtract_from_totals(key)
            if self._view is not None:
                self._view.save_before_remove(number, record)
            dropped += 1
        self._order.remove_oldest(dropped)

    @override
    def _get_creation_order(self) -> CreationOrder[K]:
        self.flush_pending()
        return self._order

    def _numbers_for_new_rows(self, keys: Sequence[K]) -> Sequence[int]:
        first = self._order.last() + 1
        return range(first, first + len(keys))

    def _replace(self, key: K, record: R) -> None:
        self.flush_pending()
        number = self._subtract_from_totals(key)
        if self._view is not None:
            self._view.save_before_replace(number, self.rows[key])
        self.rows[key] = record
        self._add_to_totals((number,), (key,))

    def _add_to_totals(self, numbers: Sequence[int], keys: Sequence[K]) -> None:
        """Add rows to the table's size and to the digest, and store each row's packed number, size and hash."""
        records = tuple(map(self.rows.__getitem__, keys))
        rows, weights = _weigh_tombstones(records) if self.row_type is Tombstone else encode_and_estimate_sizes(records)
        hashes = list(map(_hash_bytes, rows, repeat(self._salt)))
        for key, number, weight, hashed in zip(keys, numbers, weights, hashes, strict=True):
            self._numbers[key] = (number << WEIGHT_BITS | weight) << HASH_BITS | hashed
        self._size_bytes += sum(weights)
        self._digest.total += sum(hashes)

    def _subtract_from_totals(self, key: K) -> int:
        """Subtract a row from the table's size and from the digest, and return the row's number."""
        entry = self._numbers.pop(key)
        self._digest.total -= entry & DIGEST_MASK
        entry >>= HASH_BITS
        self._size_bytes -= entry & WEIGHT_MASK
        return entry >> WEIGHT_BITS


def encode_and_estimate_sizes(records: Sequence[Any]) -> tuple[list[bytes], list[int]]:
    """Encode records of one type, and return the encoded rows and the estimated memory of each.

    FORMAT: the estimates decide which rows are evicted from the replicated state, so all nodes must compute the same
    values.
    """
    written = [each.fields_to_write() for each in records]
    rows = list(map(_encode, written))
    kind: type = type(records[0]) if records else Record
    if kind is Chronicle:
        overheads = [_estimate_events_overhead(events) for _, _, events in written]
    else:
        count_items = _count_labels_and_parameters if kind is Tombstone else _count_labels
        overheads = [
            _size_of_omitted_fields(kind, len(fields)) + ITEM_BYTES * count_items(each)
            for each, fields in zip(records, written, strict=True)
        ]
    return rows, [ROW_BYTES + len(row) + each for row, each in zip(rows, overheads, strict=True)]


_weigh_tombstones = lru_cache(maxsize=1)(encode_and_estimate_sizes)
"""A cached `encode_and_estimate_sizes`, because the tables `tombstones` and `deletions` receive the same records."""


def _estimate_events_overhead(events: Sequence[Sequence[object]]) -> int:
    """Return the estimated memory that a resource's stored events use in addition to their encoded size."""
    weight = 0
    for fields in events:
        weight += ITEM_BYTES + _size_of_omitted_fields(Event, len(fields))
    return weight


def _count_labels(record: Record) -> int:
    return len(getattr(record, "labels", ()))


def _count_labels_and_parameters(record: Any) -> int:
    if record.steps is None:
        return len(record.labels) + len(record.cleanup.parameters)
    return len(record.labels) + sum(len(each.parameters) for each in record.steps.cleanups)


@cache
def _size_of_omitted_fields(kind: type[Record], written: int) -> int:
    """Return how many bytes a record's encoding saves by omitting trailing fields that have default values.

    The memory estimate must still include those bytes. `written` is the number of fields that the record does encode.
    """
    return sum(len(_encode(each.default)) for each in msgspec.structs.fields(kind)[written : kind.FIELDS_WEIGHED])


def estimate_table_bytes(table: PlainTable[Any, Any]) -> int:
    """Estimate a table's memory from an evenly spaced sample of its rows."""
    step = (len(table) // SAMPLED_ROWS) | 1  # The step is always odd, and so never 0.
    _, sample = encode_and_estimate_sizes([table.rows[key] for key in table.every_nth_key(step, 0)])
    return len(table) * sum(sample) // max(1, len(sample))


class LargeHistoryTable(HistoryTable[K, R]):
    """A history table whose rows can be large, so that fewer of them fit into a snapshot chunk."""

    ROWS_PER_PART_MAX = 250
    """The maximum number of rows per snapshot chunk. A row can take 160 KB, and an oversized chunk cannot be loaded."""


class DeletionTable(LargeHistoryTable[int, Tombstone]):
    """The records of cleaned resources (tombstones), keyed by their `number` field.

    The key doubles as the row number. It is the same on every node, so a paginated list can resume on any node.
    """

    @override
    def _numbers_for_new_rows(self, keys: Sequence[int]) -> Sequence[int]:
        return keys


_token_and_times = attrgetter("token", "ttl_ms", "deadline_ms")


class DeadlineTable(Table[K, D]):
    """A table of leases or sessions, optimised for renewals, which are by far their most frequent change.

    A record's hash is the sum of two hashes. One covers the fields that a renewal leaves unchanged. The other covers
    the TTL, the deadline and the record's token (a unique number, which is also its row number). A renewal therefore
    hashes only three numbers instead of the whole record.
    """

    def bulk_load(self, keys: Sequence[K], tokens: Sequence[int], rows: Sequence[D]) -> None:
        """Add many leases or sessions from a snapshot, sorted by `tokens`. Raises ValueError if a key appears twice."""
        before = len(self.rows)
        self.rows.update(zip(keys, rows, strict=True))
        if len(self.rows) != before + len(rows):
            raise ValueError("a lease or session appears twice")
        self._digest.total += self._sum_record_hashes(rows)
        self._order.extend(tokens, keys)

    def prolong(self, changed: dict[K, D]) -> None:
        """Replace records with renewed versions, which may differ only in their TTL and deadline."""
        rows = self.rows
        salt = self._salt
        change = 0
        if self._view is not None:
            for key in changed:
                self._view.save_before_replace(rows[key].token, rows[key])
        for key, record in changed.items():
            old = rows[key]
            rows[key] = record
            token = record.token
            change += _hash_bytes(_encode((token, record.ttl_ms, record.deadline_ms)), salt)
            change -= _hash_bytes(_encode((token, old.ttl_ms, old.deadline_ms)), salt)
        self._digest.total += change

    @override
    def _get_or_assign_number(self, key: K, record: D) -> int:
        return record.token

    @override
    def _sum_record_hashes(self, records: Sequence[D]) -> int:
        rest = [replace(each, ttl_ms=0, deadline_ms=0).fields_to_write() for each in records]
        return _sum_of_hashes(map(_encode, chain(map(_token_and_times, records), rest)), self._salt)


# -- The table of resources --------------------------------------------------------------------------------------------
# Resources are stored encoded, as the bytes that the digest and snapshots use, because they are seldom read and objects
# would take three times the memory. The rows are keyed by generation. A separate map leads from each name to its
# generation, so indexes need to store only that number.
#
# A resource's parameters and target often repeat its name, so `_pack_row` stores the name once per row. Rows from a
# snapshot are instead stored unpacked in shared blocks, because packing them would take a tenth of a restart's time.
# A block is split into separate rows once most of its rows are obsolete, so that a few rows never pin a whole block.

NAME_LENGTH_BYTES = 2
NO_NAME = bytes(NAME_LENGTH_BYTES)
"""The prefix of a stored resource row that `_pack_row` has not compressed. It encodes a name length of 0."""
MARK_BYTE = 0xC1
MARK = bytes((MARK_BYTE,))
"""The byte that replaces the resource's name in a row that `_pack_row` has compressed.

This byte is invalid in UTF-8 text, but may occur in an encoded number.
"""


class _RowBlock:
    """Consecutive encoded resources from a snapshot, stored in a single byte string."""

    __slots__ = ("_ends", "_numbers", "_rows", "left")

    def __init__(self, numbers: Sequence[int], rows: Sequence[bytes]) -> None:
        self._numbers = array("Q", numbers)
        self._rows = b"".join(rows)
        self._ends = array("I", accumulate(map(len, rows), initial=0))
        self.left = len(rows)
        """The number of rows in the block that have not been replaced or removed."""

    def __getitem__(self, number: int) -> bytes:
        position = bisect_left(self._numbers, number)
        return self._rows[self._ends[position] : self._ends[position + 1]]

    @property
    def span(self) -> tuple[int, int]:
        """The generations of the block's first and last row."""
        return self._numbers[0], self._numbers[-1]

    @property
    def is_sparse(self) -> bool:
        """True if more than half of the block's rows have been replaced or removed."""
        return 2 * self.left < len(self._numbers)


class ResourceRows:
    """Compact storage for encoded resources, keyed by generation. A read returns exactly the bytes that were stored."""

    __slots__ = ("_order",)

    def __init__(self) -> None:
        self._order: CreationOrder[bytes | _RowBlock] = CreationOrder()

    def extend(self, numbers: Sequence[int], names: Iterable[str], rows: Iterable[bytes]) -> None:
        """Pack and append rows. Their numbers must be increasing."""
        self._order.extend(numbers, list(map(_pack_row, names, rows)))

    def bulk_load(self, numbers: Sequence[int], rows: Sequence[bytes]) -> None:
        """Append rows from a snapshot as one block, without compressing them. Their numbers must be increasing."""
        self._order.extend(numbers, [_RowBlock(numbers, rows)] * len(rows))

    def at(self, number: int) -> bytes:
        """Return the encoded row with this number, which must exist."""
        return _unpack_row(number, self._order.at(number))

    def iter_by_numbers(self, numbers: Iterable[int]) -> Iterator[tuple[int, bytes]]:
        """Iterate over (number, encoded row) for the given numbers. Do not modify the rows while iterating."""
        return ((each, _unpack_row(each, stored)) for each, stored in self._order.iter_by_numbers(numbers))

    def replace(self, number: int, name: str, row: bytes) -> bytes:
        """Replace the row under an existing number, and return the old one."""
        old = self._order.replace(number, _pack_row(name, row))
        if type(old) is _RowBlock:
            self._release_block_row(old)
        return _unpack_row(number, old)

    def remove(self, number: int) -> bytes:
        old = self._order.remove(number)
        if type(old) is _RowBlock:
            self._release_block_row(old)
        return _unpack_row(number, old)

    def last(self) -> int:
        """Return the highest number that was ever stored, or 0 if there was none."""
        return self._order.last()

    def after(self, number: int) -> Iterator[tuple[int, bytes]]:
        """Iterate over the (number, encoded row) pairs after `number`, in order. Do not modify the rows while
        iterating.
        """
        return ((each, _unpack_row(each, stored)) for each, stored in self._order.after(number))

    def _release_block_row(self, block: _RowBlock) -> None:
        """Record that one row of a shared block was replaced or removed.

        Once that is true of most of the block's rows, store the remaining rows separately, so that the block can be
        freed.
        """
        block.left -= 1
        if block.left and block.is_sparse:
            first, last = block.span
            in_span = takewhile(lambda entry: entry[0] <= last, self._order.after(first - 1))
            remaining = [number for number, stored in in_span if stored is block]
            for number in remaining:
                self._order.replace(number, NO_NAME + block[number])


def _pack_row(name: str, row: bytes) -> bytes:
    """Compress an encoded resource by storing its name once, as a prefix, and replacing each occurrence with `MARK`.

    If that would save no space, or the row already contains `MARK`, return the unchanged row with the prefix `NO_NAME`.
    """
    text = name.encode()
    rest = row.replace(text, MARK)
    if NAME_LENGTH_BYTES + len(text) + len(rest) >= len(row) or MARK_BYTE in row:
        return NO_NAME + row
    return len(text).to_bytes(NAME_LENGTH_BYTES) + text + rest


def _unpack_row(number: int, stored: bytes | _RowBlock) -> bytes:
    """Return the original encoded resource from its stored form, which is either a packed row or a block of rows."""
    if isinstance(stored, _RowBlock):
        return stored[number]
    # The first two bytes are the length of the name, big-endian.
    row_start = NAME_LENGTH_BYTES + (stored[0] << 8 | stored[1])
    if row_start == NAME_LENGTH_BYTES:
        return stored[row_start:]
    return stored[row_start:].replace(MARK, stored[NAME_LENGTH_BYTES:row_start])


_DOUBLED_SLASHES = re.compile(r"(?<!:)//+")
_DOT_SEGMENTS = re.compile(r"(?<![^/])\./")
_decode = msgspec.msgpack.Decoder(Resource).decode
_name = attrgetter("name")

NO_NAMES: Mapping[str, int] = {}
DECODED_BYTES_MAX = 2 << 20
"""The size limit of the cache of decoded resources, measured by their encoded size. Above it, the cache is cleared.

About 10,000 typical resources fit.
"""
UNWRITTEN_MAX = 1_024
"""How many changed resources may wait to be encoded.

Once this many are waiting, they are encoded after the current log entry has been applied. Encoding this many resources
stalls the event loop for a few milliseconds.
"""


class ResourceTable(BaseTable):
    """The table of resources, keyed by (namespace, name). Returned records are immutable, so callers may retain them.

    Most resources change several times and are removed within seconds. Recently used resources are therefore cached as
    objects, and a short-lived version of a resource is usually never encoded.
    """

    VIEW_IS_WRITTEN = True

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, msgspec.Raw)
        self._generations: dict[str, dict[str, int]] = {}
        """The generation of each resource, by namespace and name."""
        self._names: SortedSets[str, str] = SortedSets()
        """The sorted resource names of each namespace, for searches by prefix."""
        self._lookalikes = HashedNumbers()
        """An index for finding similar names: the hash of a normalised name -> the generation of one resource.

        Only resources whose name differs from its normalised form are indexed.
        """
        self._rows = ResourceRows()
        self._length = 0
        self._size_bytes = 0
        self._decoded: dict[ResourceKey, Resource] = {}
        """The cache of recently read or stored resources. It includes every resource in `_new` and `_changed`."""
        self._decoded_bytes = 0
        self._new: dict[int, Resource] = {}
        """The resources that have no encoded row yet, and are not in `_names` yet, by generation."""
        self._changed: dict[int, Resource] = {}
        """The resources whose encoded row is out of date, by generation."""
        self._gone: list[Resource] = []
        """The removed resources whose encoded row and entry in `_names` have yet to be deleted."""

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the table."""
        self.flush_pending()
        return self._size_bytes

    def __len__(self) -> int:
        return self._length

    def __contains__(self, key: ResourceKey) -> bool:
        return key[1] in self._generations.get(key[0], ())

    def __iter__(self) -> Iterator[ResourceKey]:
        """Iterate over the resources' keys in order of creation."""
        return (key for key, _ in self.items())

    def get(self, key: ResourceKey) -> Resource | None:
        return self._decoded.get(key) or self._load_into_cache(key)

    def __getitem__(self, key: ResourceKey) -> Resource:
        resource = self._decoded.get(key) or self._load_into_cache(key)
        if resource is None:
            raise KeyError(key)
        return resource

    def _load_into_cache(self, key: ResourceKey) -> Resource | None:
        """Decode a resource, add it to the cache and return it. Return None if the resource does not exist."""
        generation_by_name = self._generations.get(key[0], NO_NAMES)
        if key[1] not in generation_by_name:
            return None
        if self._decoded_bytes > DECODED_BYTES_MAX:
            self._clear_cache()
        row = self._rows.at(generation_by_name[key[1]])
        self._decoded_bytes += len(row)
        resource = self._decoded[key] = _decode(row)
        return resource

    def _clear_cache(self) -> None:
        self.flush_pending()
        self._decoded = {}
        self._decoded_bytes = 0

    def get_by_generation(self, generation: int) -> Resource:
        """Return the resource with this generation, which must exist."""
        self.flush_pending()
        return _decode(self._rows.at(generation))

    def iter_by_generations(
        self, generations: Iterable[int], prefix: str = "", labels: Labels = ()
    ) -> Iterator[tuple[int, Resource | None]]:
        """Iterate over (generation, resource) for the given generations. Do not modify the table while iterating.

        `prefix` and `labels` are a rough filter that saves decoding: the resource is None if its encoded row cannot
        match them. The caller must still check the other resources against the filter.
        """
        self.flush_pending()
        part = _encode(labels[0]) if labels else prefix.encode()
        return ((each, _decode(row) if part in row else None) for each, row in self._rows.iter_by_numbers(generations))

    def find_containing_text(self, text: str) -> list[Resource]:
        """Return the resources whose encoded row contains this text, oldest first.

        Only the matching rows are decoded.
        """
        self.flush_pending()
        part = text.encode()
        return [_decode(row) for _, row in self._rows.after(0) if part in row]

    def find_generations_by_prefix(self, namespace: str, prefix: str, most: int) -> list[int] | None:
        """Return the generations of the resources whose names begin with `prefix`, or None if there are more than
        `most`.

        The order of the result is unspecified.
        """
        self._flush_additions_and_removals()
        generation_by_name = self._generations.get(namespace, {})
        longer = takewhile(lambda name: name.startswith(prefix), self._names.after(namespace, prefix))
        names = [prefix] if prefix in generation_by_name else []
        names += islice(longer, most + 1)
        return [generation_by_name[name] for name in names] if len(names) <= most else None

    def find_similar_name(self, namespace: str, name: str) -> str:
        """Return the name of another resource that is easily confused with `name`, or "" if there is none.

        The result is only a hint for users. It depends on the node's Unicode version, so it must never affect how a log
        entry is applied.
        """
        normalized = _normalize_name(name)
        if normalized != name and (namespace, normalized) in self:
            return normalized
        generation = self._lookalikes.get(_hash_name(namespace, normalized))
        if generation is None or generation == self._find_generation((namespace, name)):
            return ""
        other = self.get_by_generation(generation)
        is_match = (other.namespace, _normalize_name(other.name)) == (namespace, normalized)
        return other.name if is_match else ""

    def values(self) -> Iterator[Resource]:
        return (resource for _, resource in self.after(0))

    def items(self) -> Iterator[tuple[ResourceKey, Resource]]:
        return (((each.namespace, each.name), each) for _, each in self.after(0))

    def put(self, key: ResourceKey, resource: Resource) -> None:
        """Add a resource, or replace it with a later revision of the same generation."""
        generation = resource.generation
        if key in self._decoded or self._load_into_cache(key):
            if generation in self._new:
                self._new[generation] = resource
            else:
                self._changed[generation] = resource
        else:
            namespace, name = key
            self._generations.setdefault(namespace, {})[name] = generation
            self._new[generation] = resource
            self._length += 1
            if (normalized := _normalize_name(name)) != name:
                self._lookalikes.add(_hash_name(namespace, normalized), generation)
        self._decoded[key] = resource
        self._digest.lagging.add(self)

    @override
    def flush_pending(self) -> None:
        self._flush_additions_and_removals()
        if self._changed:
            changed = self._changed
            self._changed = {}
            rows = [_encode(each.fields_to_write()) for each in changed.values()]
            old_rows = list(map(self._rows.replace, changed, map(_name, changed.values()), rows))
            self._update_size_digest_and_view(changed, old_rows, rows)

    @override
    def flush_if_needed(self) -> None:
        if len(self._changed) >= UNWRITTEN_MAX:
            self.flush_pending()
        elif len(self._new) + len(self._gone) >= BACKLOG_MAX:
            self._flush_additions_and_removals()
        if self._decoded_bytes > DECODED_BYTES_MAX:
            self._clear_cache()

    def _flush_additions_and_removals(self) -> None:
        """Delete the rows of removed resources, and then encode and store the new resources.

        The removals come first, because a new resource may have the name of a removed one.
        """
        if self._gone:
            gone = self._gone
            self._gone = []
            numbers = [each.generation for each in gone]
            self._update_size_digest_and_view(numbers, list(map(self._rows.remove, numbers)), [])
            for each in gone:
                self._names.remove(each.namespace, each.name)
                if self._view is not None:
                    self._view.mark_removed(each.generation)
        if self._new:
            new = self._new
            self._new = {}
            rows = [_encode(each.fields_to_write()) for each in new.values()]
            self._rows.extend(list(new), map(_name, new.values()), rows)
            self._update_size_digest_and_view((), [], rows)
            for each in new.values():
                self._names.add(each.namespace, each.name)

    def _update_size_digest_and_view(self, numbers: Iterable[int], old: Sequence[bytes], new: Sequence[bytes]) -> None:
        """Update the table's size, the state's hash and any open view, after encoded rows were removed or stored.

        `old` are the removed rows, `numbers` are their generations, and `new` are the stored rows.
        """
        if self._view is not None:
            for number, row in zip(numbers, old, strict=True):
                self._view.save_before_replace(number, msgspec.Raw(row))
        growth = sum(map(len, new)) - sum(map(len, old))
        self._decoded_bytes += growth
        self._size_bytes += growth + ROW_BYTES * (len(new) - len(old))
        self._digest.total += _sum_of_hashes(new, self._salt) - _sum_of_hashes(old, self._salt)

    def bulk_load(self, keys: Sequence[ResourceKey], generations: Sequence[int], rows: Sequence[bytes]) -> None:
        """Add many encoded resources from a snapshot, sorted by generation.

        Raises ValueError if a name appears twice.
        """
        table = self._generations
        filled = [table.setdefault(namespace, {}) for namespace in {namespace for namespace, _ in keys}]
        before = sum(map(len, filled))
        for (namespace, name), generation in zip(keys, generations, strict=True):
            table[namespace][name] = generation
            if (normalized := _normalize_name(name)) != name:
                self._lookalikes.add(_hash_name(namespace, normalized), generation)
        if sum(map(len, filled)) != before + len(keys):
            raise ValueError("a resource appears twice")
        self._digest.total += _sum_of_hashes(rows, self._salt)
        self._rows.bulk_load(generations, rows)
        self._length += len(rows)
        self._size_bytes += ROW_BYTES * len(rows) + sum(map(len, rows))

    def finish_loading(self) -> None:
        """Build the index of names. Call this after the last `bulk_load`, and before any other change."""
        self._names = SortedSets()
        for namespace, generation_by_name in self._generations.items():
            self._names.extend(namespace, sorted(generation_by_name))

    def pop(self, key: ResourceKey) -> Resource:
        resource = self[key]
        generation = resource.generation
        namespace, name = key
        generation_by_name = self._generations[namespace]
        del generation_by_name[name], self._decoded[key]
        normalized = _normalize_name(name)
        if normalized != name and self._lookalikes.get(_hash_name(namespace, normalized)) == generation:
            self._lookalikes.remove(_hash_name(namespace, normalized))
        if not generation_by_name:
            del self._generations[namespace]
        if not self._new.pop(generation, None):
            self._changed.pop(generation, None)
            self._gone.append(resource)
            self._digest.lagging.add(self)
        self._length -= 1
        return resource

    def last(self) -> int:
        """Return the highest generation for which an encoded row was ever stored, or 0 if there was none."""
        return self._rows.last()

    def after(self, generation: int) -> Iterator[tuple[int, Resource]]:
        """Iterate over the (generation, resource) pairs after `generation`, in order. Do not modify the table
        meanwhile.
        """
        self.flush_pending()
        return ((number, _decode(row)) for number, row in self._rows.after(generation))

    @override
    def view(self) -> TableView[bytes, msgspec.Raw]:
        return self._open_view(self._rows, msgspec.Raw)

    def _find_generation(self, key: ResourceKey) -> int | None:
        generation_by_name = self._generations.get(key[0])
        return None if generation_by_name is None else generation_by_name.get(key[1])


def _normalize_name(name: str) -> str:
    """Normalise a resource name by removing the differences that people easily overlook.

    These are case, Unicode form, doubled slashes, `./` segments, and leading or trailing slashes and spaces.
    """
    name = name.lower() if name.isascii() else unicodedata.normalize("NFKC", name).casefold()
    if "./" in name:
        name = _DOT_SEGMENTS.sub("", name)
    if "//" in name:
        name = _DOUBLED_SLASHES.sub("/", name)
    return name.strip("/ ")


def _hash_name(namespace: str, name: str) -> int:
    return _hash_bytes(f"{namespace}/{name}".encode())


# -- The table of requests ---------------------------------------------------------------------------------------------
# Every acquire writes a row, which is read only when the request is retried or the row expires. Rows are appended at
# the end, evicted from the start, and never changed. They are therefore stored in blocks of bytes. A full block is
# compressed, which works well because request ids have much in common.

NEVER_MS = 1 << 64
BLOCK_ROWS = 512
PAIR = b"\x92"
"""The MessagePack header of an array with two elements."""

_decompress_cached = lru_cache(maxsize=8)(isal_zlib.decompress)
"""A cached `decompress`.

Eviction, snapshots and retried batches each read many rows of one compressed block in turn.
"""
_decode_key = msgspec.msgpack.Decoder(RequestKey).decode
_decode_record = msgspec.msgpack.Decoder(RequestRecord).decode


class _RequestBlock:
    """A block of up to `BLOCK_ROWS` encoded rows of the request table, beginning with row number `first`."""

    __slots__ = ("_ends", "_rows", "first", "is_full")

    def __init__(self, first: int) -> None:
        self.first = first
        self.is_full = False
        self._rows: bytearray | bytes = bytearray()
        """The encoded keys and records, alternating. They are compressed once the block is full."""
        self._ends = array("I", (0,))
        """The offsets into the uncompressed `_rows`: 0, followed by the end of each key and each record."""

    def append(self, key: bytes, record: bytes) -> None:
        rows = self._rows
        ends = self._ends
        assert isinstance(rows, bytearray), "rows must not be appended to a full block"
        rows += key
        ends.append(len(rows))
        rows += record
        ends.append(len(rows))
        if len(ends) > 2 * BLOCK_ROWS:
            self._compress_full_block()

    def extend(self, parts: Sequence[bytes]) -> int:
        """Append encoded keys and records, which alternate in `parts`, until the block is full. Return how many parts
        fit.
        """
        taken = parts[: 2 * BLOCK_ROWS + 1 - len(self._ends)]
        self._rows += b"".join(taken)
        self._ends.extend(accumulate(map(len, taken), initial=self._ends.pop()))
        if len(self._ends) > 2 * BLOCK_ROWS:
            self._compress_full_block()
        return len(taken)

    def _compress_full_block(self) -> None:
        self._rows = isal_zlib.compress(self._rows, 1)
        self.is_full = True

    def get_row(self, number: int) -> tuple[bytes, bytes]:
        """Return the encoded key and the encoded record of the row with this number."""
        position = 2 * (number - self.first)
        start, middle, end = self._ends[position : position + 3]
        if isinstance(self._rows, bytearray):
            return bytes(self._rows[start:middle]), bytes(self._rows[middle:end])
        rows = _decompress_cached(self._rows)
        return rows[start:middle], rows[middle:end]


class RequestTable(BaseTable):
    """The stored results of recent requests, oldest first.

    Returned records are immutable, so callers may retain them.
    """

    VIEW_IS_WRITTEN = True

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, tuple[RequestKey, RequestRecord])
        self._blocks: list[_RequestBlock] = []
        self._first = 1
        """The number of the oldest row. Row numbers are consecutive."""
        self._last = 0
        self._oldest_ms: int | None = None
        self._numbers = HashedNumbers()
        """An index from the hash of each encoded key to its row number."""
        self._collisions: dict[bytes, int] = {}
        """The row numbers of the keys whose hash equals an earlier key's.

        Such a collision is very rare, but it must not cause a request's record to be lost.
        """

    def __len__(self) -> int:
        return self._last - self._first + 1

    def __contains__(self, key: RequestKey) -> bool:
        return self._find_row_number(_encode(key)) is not None

    def get(self, key: RequestKey) -> RequestRecord | None:
        number = self._find_row_number(_encode(key))
        return None if number is None else self._read_record(number)

    def items(self) -> Iterator[tuple[RequestKey, RequestRecord]]:
        return ((_decode_key(self._read_encoded_key(number)), self._read_record(number)) for number, _ in self.after(0))

    @property
    def oldest_ms(self) -> int:
        """The time at which the oldest row was recorded, or `NEVER_MS` if there is none.

        It is cached, because it is read for every batch of operations that is applied.
        """
        if self._oldest_ms is None:
            self._oldest_ms = self._read_record(self._first).recorded_ms if self else NEVER_MS
        return self._oldest_ms

    def put(self, key: RequestKey, record: RequestRecord) -> None:
        """Add a row. Raises ValueError if the key exists."""
        encoded_key = _encode(key)
        encoded = _encode(record)
        number = self._last + 1
        if encoded_key in self._collisions or not self._numbers.add(_hash_bytes(encoded_key), number):
            if self._find_row_number(encoded_key) is not None:
                raise ValueError("a request appears twice")
            self._collisions[encoded_key] = number
        if not self._blocks or self._blocks[-1].is_full:
            self._blocks.append(_RequestBlock(number))
        self._blocks[-1].append(encoded_key, encoded)
        self._last = number
        if number == self._first:
            self._oldest_ms = None
        self._digest.total += _hash_bytes(encoded, self._salt)

    def bulk_load(self, rows: Sequence[tuple[RequestKey, RequestRecord]]) -> None:
        """Add many rows from a snapshot. After the last call, call `finish_loading` before using any other method."""
        parts = [_encode(part) for row in rows for part in row]
        numbers = range(self._last + 1, self._last + 1 + len(rows))
        self._numbers.bulk_load([_hash_bytes(encoded_key) for encoded_key in parts[::2]], numbers)
        self._digest.total += sum([_hash_bytes(encoded, self._salt) for encoded in parts[1::2]])
        done = 0
        while done < len(parts):
            if not self._blocks or self._blocks[-1].is_full:
                self._blocks.append(_RequestBlock(numbers[done // 2]))
            done += self._blocks[-1].extend(parts[done:])
        self._last += len(rows)
        self._oldest_ms = None

    def finish_loading(self) -> None:
        """Complete the index of keys after the last `bulk_load`. Raises ValueError if a request appears twice."""
        for number, other in self._numbers.finish_loading():
            encoded_key = self._read_encoded_key(other)
            if encoded_key == self._read_encoded_key(number) or encoded_key in self._collisions:
                raise ValueError("a request appears twice")
            self._collisions[encoded_key] = other

    def evict(self, before_ms: int, most: int) -> None:
        """Remove up to `most` of the oldest rows, stopping at the first row that was recorded at or after
        `before_ms`.
        """
        if self.oldest_ms >= before_ms:
            return
        self._oldest_ms = None
        for number in range(self._first, min(self._first + most, self._last + 1)):
            block = self._blocks[0]
            encoded_key, encoded = block.get_row(number)
            if _decode_record(encoded).recorded_ms >= before_ms:
                return
            if self._view is not None:
                self._view.save_before_remove(number, self._read_snapshot_row(number))
            self._digest.total -= _hash_bytes(encoded, self._salt)
            if self._collisions.pop(encoded_key, None) is None:
                self._numbers.remove(_hash_bytes(encoded_key))
            self._first += 1
            if self._first == block.first + BLOCK_ROWS:
                del self._blocks[0]

    @override
    def flush_pending(self) -> None:
        """Do nothing: this table updates the state's hash on every change, and so has no pending changes."""

    flush_if_needed = flush_pending

    @override
    def view(self) -> TableView[int, msgspec.Raw]:
        return self._open_view(self, self._read_snapshot_row)

    def last(self) -> int:
        """Return the highest row number that was ever assigned, or 0 if there was none."""
        return self._last

    def after(self, number: int) -> Iterator[tuple[int, int]]:
        """Iterate over the rows after `number`, as (number, key) pairs. Here, a row's key is simply its number."""
        return ((each, each) for each in range(max(number + 1, self._first), self._last + 1))

    def _find_row_number(self, encoded_key: bytes) -> int | None:
        number = self._numbers.get(_hash_bytes(encoded_key))
        if number is not None and self._read_encoded_key(number) == encoded_key:
            return number
        return self._collisions.get(encoded_key) if self._collisions else None

    def _read_row(self, number: int) -> tuple[bytes, bytes]:
        """Return a row's encoded key and record.

        The row number determines which block holds the row, because all blocks but the last are full.
        """
        return self._blocks[(number - self._blocks[0].first) // BLOCK_ROWS].get_row(number)

    def _read_encoded_key(self, number: int) -> bytes:
        return self._read_row(number)[0]

    def _read_record(self, number: int) -> RequestRecord:
        return _decode_record(self._read_row(number)[1])

    def _read_snapshot_row(self, number: int) -> msgspec.Raw:
        """Return a row in the form that snapshots use: an encoded (key, record) pair."""
        encoded_key, encoded = self._read_row(number)
        return msgspec.Raw(PAIR + encoded_key + encoded)
