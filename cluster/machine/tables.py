"""The state's tables: records under their keys, counted towards the digest, readable as they were at one moment.

A table is the truth; an index is derived from tables and is rebuilt from them. Iteration order of a table is the order
of first insertion, the same on every node and kept by a snapshot.

A change is visible at once, but its encoding, hashing and weighing wait until they are needed, or until many wait. A
short loop over many rows takes half the time of the same steps between other work. No reader can tell the difference.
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

from garbagetruck.cluster.machine.indexes import HashedNumbers, SortedSets
from garbagetruck.cluster.machine.model import (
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

K = TypeVar("K")

BLOCK_KEYS_MAX = 512


class CreationOrder(Generic[K]):
    """Keys under rising, never reused numbers, so that a list or a snapshot can resume after any of them.

    Keys are stored in blocks, so a removal moves at most one block's entries. Small neighbouring blocks are merged.
    """

    __slots__ = ("_firsts", "_keys", "_last", "_numbers")

    def __init__(self) -> None:
        self._firsts: list[int] = []
        """Each block's original first number. All numbers in earlier blocks are lower."""
        self._numbers: list[array[int]] = []
        self._keys: list[list[K]] = []
        self._last = 0

    def append(self, number: int, key: K) -> None:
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
        """Bulk `append`. The numbers must rise."""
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
        """What was created under this number, which must be there."""
        block, position = self._place(number)
        return self._keys[block][position]

    def at_each(self, wanted: Iterable[int]) -> Iterator[tuple[int, K]]:
        """`at` for each of these numbers, with the number. A neighbour of the one before needs no search."""
        numbers: Sequence[int] = ()
        keys: list[K] = []
        position = 0
        for number in wanted:
            position += 1
            if position >= len(numbers) or numbers[position] != number:
                block, position = self._place(number)
                numbers = self._numbers[block]
                keys = self._keys[block]
            yield number, keys[position]

    def replace(self, number: int, key: K) -> K:
        """Replace the key under an existing number, and return the old key."""
        block, position = self._place(number)
        keys = self._keys[block]
        old, keys[position] = keys[position], key
        return old

    def remove(self, number: int) -> K:
        """Remove and return the key under this number."""
        block, position = self._place(number)
        numbers = self._numbers[block]
        del numbers[position]
        key = self._keys[block].pop(position)
        if len(numbers) <= BLOCK_KEYS_MAX // 4:
            self._shrink(block)
        return key

    def remove_oldest(self, count: int) -> None:
        """Remove this many keys, which must be there."""
        while count and count >= len(self._keys[0]):
            count -= len(self._keys[0])
            del self._firsts[0], self._numbers[0], self._keys[0]
        if count:
            del self._numbers[0][:count], self._keys[0][:count]

    def _place(self, number: int) -> tuple[int, int]:
        """Block and position."""
        block = bisect_right(self._firsts, number) - 1
        numbers = self._numbers[block]
        position = number - numbers[0]
        if not 0 <= position < len(numbers) or numbers[position] != number:  # the block has gaps
            position = bisect_right(numbers, number) - 1
            assert numbers[position] == number, "unknown creation number"
        return block, position

    def _shrink(self, block: int) -> None:
        """Drop an empty block, or merge a small one into the block before it."""
        numbers = self._numbers[block]
        keys = self._keys[block]
        if numbers:
            if not block or len(self._numbers[block - 1]) + len(numbers) > BLOCK_KEYS_MAX // 2:
                return
            self._numbers[block - 1].extend(numbers)
            self._keys[block - 1].extend(keys)
        del self._firsts[block], self._numbers[block], self._keys[block]

    def first(self) -> tuple[int, K] | None:
        """The oldest number and its key, or None."""
        return (self._numbers[0][0], self._keys[0][0]) if self._keys else None

    def last(self) -> int:
        """The highest number there ever was, or 0."""
        return self._last

    def every(self, step: int, start: int) -> Iterator[K]:
        """Every `step`-th key from position `start`, which is below `step`. Independent of the blocks' layout."""
        for keys in self._keys:
            yield from keys[start::step]
            start = (start - len(keys)) % step

    def after(self, number: int) -> Iterator[tuple[int, K]]:
        """Keys created after `number`, oldest first. Nothing may change until the iterator is done with."""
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
"""A sentinel whose number is above every row's."""


class Numbered(Protocol[K_co]):
    """Items under rising numbers, like `CreationOrder`."""

    def last(self) -> int:
        """The highest number there ever was, or 0."""

    def after(self, number: int, /) -> Iterator[tuple[int, K_co]]:
        """The (number, item) pairs after `number`, the lowest first."""


class View(Protocol):
    """A table as it was at one moment."""

    def read(self, rows_max: int) -> list[Any]:
        """The next rows, oldest first; none when all were read."""


class CopiedView:
    """A copy of the references to all rows. A million take some ten milliseconds."""

    def __init__(self, rows: Iterable[object]) -> None:
        self._rows = deque(rows)

    def read(self, rows_max: int) -> list[Any]:
        return [self._rows.popleft() for _ in range(min(rows_max, len(self._rows)))]


class TableView(Generic[K, Row]):
    """A table as it was at one moment, read in parts and in order of creation while the table changes.

    The table calls `keep` or `keep_gone` before each change. A row is set aside only at its first change, and only if
    it is unread and older than the view. So memory and work follow the changes, not the table's size. `row_of` returns
    a key's current row. It and `order` still belong to the table.
    """

    __slots__ = ("_aside", "_gone", "_last", "_order", "_read", "_row_of")

    def __init__(self, order: Numbered[K], row_of: Callable[[K], Row]) -> None:
        self._order = order
        self._row_of = row_of
        self._last = order.last()
        self._read = 0
        """Every row up to this number was read."""
        self._aside: dict[int, Row] = {}
        """Number -> the row before its first change."""
        self._gone: list[int] = []
        """A heap of the numbers in `_aside` whose rows were removed."""

    def keep(self, number: int, row: Row) -> None:
        """The row is about to be replaced."""
        if self._read < number <= self._last:
            self._aside.setdefault(number, row)

    def keep_gone(self, number: int, row: Row) -> None:
        """The row is about to be removed."""
        self.keep(number, row)
        self.note_gone(number)

    def note_gone(self, number: int) -> None:
        """A row that `keep` got is removed."""
        if self._read < number <= self._last:
            heapq.heappush(self._gone, number)

    def read(self, rows_max: int) -> list[Row]:
        """The next rows, oldest first; none when all were read. Costs what `rows_max` rows cost, whatever changed."""
        part: list[Row] = []
        gone = self._gone
        aside = self._aside
        row_of = self._row_of
        living = self._order.after(self._read)
        number, key = next(living, NO_ROW)
        while len(part) < rows_max:
            if gone and gone[0] < number:
                self._read = heapq.heappop(gone)
                part.append(aside.pop(self._read))
            elif number <= self._last:
                self._read = number
                part.append(aside.pop(number) if number in aside else row_of(key))
                number, key = next(living, NO_ROW)
            else:
                self._read = self._last
                break
        return part


# -- Tables ------------------------------------------------------------------------------------------------------------

R = TypeVar("R", bound=Record)
D = TypeVar("D", Lease, Session)

HASH_BITS = 64
DIGEST_MASK = (1 << HASH_BITS) - 1

_encode = msgspec.msgpack.Encoder().encode
_hash_bytes = xxhash.xxh3_64_intdigest


BACKLOG_MAX = 128
"""After an entry, a table with so many changes catches up."""


class DigestSum:
    """Sum of all record hashes modulo 2**64: order-free, so it can follow every change in constant time."""

    __slots__ = ("lagging", "total")

    def __init__(self) -> None:
        self.total = 0
        self.lagging: set[BaseTable] = set()
        """The tables whose latest changes `total` may lack."""

    @property
    def value(self) -> int:
        while self.lagging:
            self.lagging.pop().catch_up()
        return self.total & DIGEST_MASK

    def keep_up(self) -> None:
        """Call it after each entry. It bounds the memory of the changes that wait, and the time that `value` takes."""
        for table in self.lagging:
            table.keep_up()


class BaseTable(ABC):
    """What all tables share: their declaration, a part in the digest, and at most one view."""

    ROWS_PER_PART_MAX: ClassVar[int | None] = None
    """Set where rows are large, so that a snapshot puts fewer of them into a chunk."""
    VIEW_IS_WRITTEN: ClassVar[bool] = False
    """A snapshot takes the rows of a view as they are. That spares the large tables `Record.written`."""

    def __init__(self, digest: DigestSum, number: int, row_type: object, *, salt: int | None = None) -> None:
        """`number` marks the table's chunks in snapshots, and is never reused. By default it salts the digest, too."""
        self.number = number
        self.row_type = row_type
        """What a row of a snapshot is decoded as."""
        self._digest = digest
        self._salt = number if salt is None else salt
        self._view: TableView[Any, Any] | None = None

    @abstractmethod
    def catch_up(self) -> None:
        """Do the work that waits."""

    @abstractmethod
    def keep_up(self) -> None:
        """Catch up if much work waits."""

    @abstractmethod
    def view(self) -> View:
        """The table as it is now, to be read while it changes."""

    def forget_view(self) -> None:
        """End the upkeep that a view costs."""
        self._view = None

    def _open_view(self, order: Numbered[K], row_of: Callable[[K], Row]) -> TableView[K, Row]:
        assert self._view is None, "one view of a table at a time"
        self.catch_up()
        self._view = TableView(order, row_of)
        return self._view


class PlainTable(BaseTable, Generic[K, R]):
    """Immutable records by key."""

    def __init__(
        self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K], *, salt: int | None = None
    ) -> None:
        super().__init__(digest, number, row_type, salt=salt)
        self.key_of = key_of
        self.rows: dict[K, R] = {}
        """For reading only, where a method call would cost too much."""
        self._added: list[R] = []
        self._removed: list[R] = []
        """What the digest still lacks, and what it still has."""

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

    def every(self, step: int, start: int) -> Iterator[K]:
        """Every `step`-th key from position `start`, which is below `step`. Read before anything changes."""
        return islice(self.rows, start, None, step)

    @override
    def catch_up(self) -> None:
        self._digest.total += self._hashes(self._added) - self._hashes(self._removed)
        self._added = []
        self._removed = []

    @override
    def keep_up(self) -> None:
        if len(self._added) + len(self._removed) >= BACKLOG_MAX:
            self.catch_up()

    @override
    def view(self) -> View:
        return CopiedView(self.rows.values())

    def _hashes(self, records: Sequence[R]) -> int:
        """Their part in the digest."""
        rows = [each.written() for each in records] if records and records[0].FIELDS_ALWAYS else records
        return _sum_of_hashes(map(_encode, rows), self._salt)


def _sum_of_hashes(rows: Iterable[bytes], salt: int) -> int:
    return sum(map(_hash_bytes, rows, repeat(salt)))


class Table(PlainTable[K, R]):
    """Each row also has a rising number, after which a list or a view can resume."""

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
            self._order.append(self._number(key, record), key)
        elif self._view is not None:
            self._view.keep(self._number(key, old), old)
        PlainTable.put(self, key, record)

    @override
    def pop(self, key: K) -> R:
        record = PlainTable.pop(self, key)
        number = self._numbers.pop(key, 0) or self._number(key, record)
        if self._view is not None:
            self._view.keep_gone(number, record)
        self._order.remove(number)
        return record

    def last(self) -> int:
        """The highest number there ever was, or 0."""
        return self._current_order().last()

    def after(self, number: int) -> Iterator[tuple[int, K]]:
        """Numbers and keys of what was inserted after `number`, oldest first. Read before anything changes."""
        return self._current_order().after(number)

    def at_each(self, numbers: Iterable[int]) -> Iterator[tuple[int, R]]:
        """These numbers, each with its row, which must exist. Read before anything changes."""
        rows = self.rows
        return ((number, rows[key]) for number, key in self._current_order().at_each(numbers))

    @override
    def every(self, step: int, start: int) -> Iterator[K]:
        return self._current_order().every(step, start)

    def first(self) -> tuple[K, R] | None:
        """The oldest entry, or None."""
        first = self._order.first() or self._current_order().first()
        return None if first is None else (first[1], self.rows[first[1]])

    def keep(self, key: K, record: R, most: int) -> None:
        """Put a record, and drop the oldest rows beyond `most`."""
        self.put(key, record)
        while len(self.rows) > most and (first := self.first()):
            self.pop(first[0])

    @override
    def view(self) -> TableView[K, R]:
        return self._open_view(self._order, self.rows.__getitem__)

    def _current_order(self) -> CreationOrder[K]:
        return self._order

    def _number(self, key: K, _record: R, /) -> int:
        """The row's number. A new row gets the next one."""
        return self._numbers.setdefault(key, self._order.last() + 1)


class TallyTable(PlainTable[K, R]):
    """Counters, of which one changes with nearly every operation. Of a row's changes, only the last is hashed."""

    def __init__(self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K]) -> None:
        super().__init__(digest, number, row_type, key_of)
        self._counted: dict[K, R] = {}
        """The changed rows, as the digest still has them."""

    @override
    def put(self, key: K, record: R) -> None:
        if key in self._counted:
            self.rows[key] = record
        else:
            super().put(key, record)
            self._counted[key] = record

    @override
    def pop(self, key: K) -> R:
        self.catch_up()
        return super().pop(key)

    @override
    def catch_up(self) -> None:
        self._removed += self._counted.values()
        self._added += map(self.rows.__getitem__, self._counted)
        self._counted.clear()
        super().catch_up()


ROW_BYTES = 400
"""What the objects and index entries of one record take beside its text."""
ITEM_BYTES = 170
"""What the objects of one label, parameter or event take beside their text."""
SAMPLED_ROWS = 200
WEIGHT_BITS = 32
WEIGHT_MASK = (1 << WEIGHT_BITS) - 1


class HistoryTable(Table[K, R]):
    """Records of what has ended, with an estimate of their memory that is the same on every node.

    A full table loses a row for each new one. So that a row need not be encoded again then, its entry in `_numbers`
    also has its weight and its hash. They share one integer, which takes 110 bytes less than a tuple.
    """

    def __init__(
        self, digest: DigestSum, number: int, row_type: type[R], key_of: Callable[[R], K], *, salt: int | None = None
    ) -> None:
        super().__init__(digest, number, row_type, key_of, salt=salt)
        self._size_bytes = 0
        self._new: list[K] = []
        """The keys that have no number, weight and hash yet."""

    @property
    def size_bytes(self) -> int:
        if self._new:
            self.catch_up()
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
        self.catch_up()
        record = self.rows.pop(key)
        number = self._uncount(key)
        if self._view is not None:
            self._view.keep_gone(number, record)
        self._order.remove(number)
        return record

    @override
    def catch_up(self) -> None:
        if self._new:
            keys = self._new
            self._new = []
            numbers = self._numbers_for(keys)
            self._order.extend(numbers, keys)
            self._count(numbers, keys)

    @override
    def keep_up(self) -> None:
        if len(self._new) >= BACKLOG_MAX:
            self.catch_up()

    def shrink(self, bytes_max: int, rows_max: int) -> None:
        """Drop the oldest rows, at most `rows_max`, until the rest weigh no more than `bytes_max`."""
        dropped = 0
        for number, key in self.after(0):
            if self._size_bytes <= bytes_max or dropped == rows_max:
                break
            record = self.rows.pop(key)
            self._uncount(key)
            if self._view is not None:
                self._view.keep_gone(number, record)
            dropped += 1
        self._order.remove_oldest(dropped)

    @override
    def _current_order(self) -> CreationOrder[K]:
        self.catch_up()
        return self._order

    def _numbers_for(self, keys: Sequence[K]) -> Sequence[int]:
        first = self._order.last() + 1
        return range(first, first + len(keys))

    def _replace(self, key: K, record: R) -> None:
        self.catch_up()
        number = self._uncount(key)
        if self._view is not None:
            self._view.keep(number, self.rows[key])
        self.rows[key] = record
        self._count((number,), (key,))

    def _count(self, numbers: Sequence[int], keys: Sequence[K]) -> None:
        records = tuple(map(self.rows.__getitem__, keys))
        rows, weights = (_weigh_tombstones if self.row_type is Tombstone else weigh)(records)
        hashes = list(map(_hash_bytes, rows, repeat(self._salt)))
        for key, number, weight, hashed in zip(keys, numbers, weights, hashes, strict=True):
            self._numbers[key] = (number << WEIGHT_BITS | weight) << HASH_BITS | hashed
        self._size_bytes += sum(weights)
        self._digest.total += sum(hashes)

    def _uncount(self, key: K) -> int:
        """Take a row out of the size and the digest, and return its number."""
        entry = self._numbers.pop(key)
        self._digest.total -= entry & DIGEST_MASK
        entry >>= HASH_BITS
        self._size_bytes -= entry & WEIGHT_MASK
        return entry >> WEIGHT_BITS


def weigh(records: Sequence[Any]) -> tuple[list[bytes], list[int]]:
    """The rows and weights of records of one type. FORMAT: weights decide what is evicted, so all nodes must agree."""
    written = [each.written() for each in records]
    rows = list(map(_encode, written))
    kind: type = type(records[0]) if records else Record
    if kind is Chronicle:
        more = [_of_events(events) for _, _, events in written]
    else:
        items = _items_of_tombstone if kind is Tombstone else _labels
        more = [
            _unwritten_bytes(kind, len(fields)) + ITEM_BYTES * items(each)
            for each, fields in zip(records, written, strict=True)
        ]
    return rows, [ROW_BYTES + len(row) + each for row, each in zip(rows, more, strict=True)]


_weigh_tombstones = lru_cache(maxsize=1)(weigh)
"""Two tables get the same ones."""


def _of_events(events: Sequence[Sequence[object]]) -> int:
    weight = 0
    for fields in events:
        weight += ITEM_BYTES + _unwritten_bytes(Event, len(fields))
    return weight


def _labels(record: Record) -> int:
    return len(getattr(record, "labels", ()))


def _items_of_tombstone(record: Any) -> int:
    if record.steps is None:
        return len(record.labels) + len(record.cleanup.parameters)
    return len(record.labels) + sum(len(each.parameters) for each in record.steps.cleanups)


@cache
def _unwritten_bytes(kind: type[Record], written: int) -> int:
    """The size of the fields that are weighed although they are not written, since they have their defaults."""
    return sum(len(_encode(each.default)) for each in msgspec.structs.fields(kind)[written : kind.FIELDS_WEIGHED])


def sampled_bytes(table: PlainTable[Any, Any]) -> int:
    """An estimate of a table's memory, from evenly spread rows."""
    _, sample = weigh([table.rows[key] for key in table.every(len(table) // SAMPLED_ROWS | 1, 0)])
    return len(table) * sum(sample) // max(1, len(sample))


class LargeHistoryTable(HistoryTable[K, R]):
    ROWS_PER_PART_MAX = 250
    """A row may take 160 KB, and a chunk must stay readable."""


class DeletionTable(LargeHistoryTable[int, Tombstone]):
    """Tombstones under their own numbers, which are the same on every node: so a list resumes at any of them."""

    @override
    def _numbers_for(self, keys: Sequence[int]) -> Sequence[int]:
        return keys


_times = attrgetter("token", "ttl_ms", "deadline_ms")


class DeadlineTable(Table[K, D]):
    """Leases or sessions, which are prolonged far more often than anything else happens to them.

    A record's hash is the sum of two: one over what stays, one over what a prolongation changes, together with the
    token, which no two records share. So a prolongation needs to hash three numbers instead of the whole record.
    A row's number is its token.
    """

    def fill(self, keys: Sequence[K], tokens: Sequence[int], rows: Sequence[D]) -> None:
        """Bulk `put`, in order of tokens. Raises ValueError for a duplicate."""
        before = len(self.rows)
        self.rows.update(zip(keys, rows, strict=True))
        if len(self.rows) != before + len(rows):
            raise ValueError("a lease or session appears twice")
        self._digest.total += self._hashes(rows)
        self._order.extend(tokens, keys)

    def prolong(self, changed: dict[K, D]) -> None:
        """Replace records by ones that differ in TTL and deadline only."""
        rows = self.rows
        salt = self._salt
        change = 0
        if self._view is not None:
            for key in changed:
                self._view.keep(rows[key].token, rows[key])
        for key, record in changed.items():
            old, rows[key] = rows[key], record
            token = record.token
            change += _hash_bytes(_encode((token, record.ttl_ms, record.deadline_ms)), salt)
            change -= _hash_bytes(_encode((token, old.ttl_ms, old.deadline_ms)), salt)
        self._digest.total += change

    @override
    def _number(self, key: K, record: D) -> int:
        return record.token

    @override
    def _hashes(self, records: Sequence[D]) -> int:
        rest = [replace(each, ttl_ms=0, deadline_ms=0).written() for each in records]
        return _sum_of_hashes(map(_encode, chain(map(_times, records), rest)), self._salt)


# -- The table of resources --------------------------------------------------------------------------------------------
# Resources are seldom read, and objects would take three times the memory. So they are stored as the bytes that the
# digest and snapshots use, under their generations. A name leads to its generation, and indexes need only that number.
#
# A written row omits repetitions of its name, which parameters and target often contain (`_packed`). Rows from a
# snapshot stay in one block, because packing them would take a tenth of a restart. A block is split up once most of its
# rows are replaced or gone, so that a few rows never hold the memory of many.

NAME_LENGTH_BYTES = 2
NO_NAME = bytes(NAME_LENGTH_BYTES)
MARK_BYTE = 0xC1
MARK = bytes((MARK_BYTE,))
"""Replaces the name in a packed row. It is invalid in UTF-8, but may occur in a number."""


class _RowBlock:
    """A block of consecutive rows from a snapshot."""

    __slots__ = ("_ends", "_numbers", "_rows", "left")

    def __init__(self, numbers: Sequence[int], rows: Sequence[bytes]) -> None:
        self._numbers = array("Q", numbers)
        self._rows = b"".join(rows)
        self._ends = array("I", accumulate(map(len, rows), initial=0))
        self.left = len(rows)
        """How many of its rows are still current."""

    def __getitem__(self, number: int) -> bytes:
        place = bisect_left(self._numbers, number)
        return self._rows[self._ends[place] : self._ends[place + 1]]

    @property
    def span(self) -> tuple[int, int]:
        """The first and the last number."""
        return self._numbers[0], self._numbers[-1]

    @property
    def is_sparse(self) -> bool:
        return 2 * self.left < len(self._numbers)


class ResourceRows:
    """Encoded resources by generation. Reads return exactly the bytes that were put."""

    __slots__ = ("_order",)

    def __init__(self) -> None:
        self._order: CreationOrder[bytes | _RowBlock] = CreationOrder()

    def extend(self, numbers: Sequence[int], names: Iterable[str], rows: Iterable[bytes]) -> None:
        """Append rows. The numbers must rise."""
        self._order.extend(numbers, list(map(_packed, names, rows)))

    def fill(self, numbers: Sequence[int], rows: Sequence[bytes]) -> None:
        """As `extend`, for rows from a snapshot."""
        self._order.extend(numbers, [_RowBlock(numbers, rows)] * len(rows))

    def at(self, number: int) -> bytes:
        """The row under this number, which must be there."""
        return _whole(number, self._order.at(number))

    def at_each(self, numbers: Iterable[int]) -> Iterator[tuple[int, bytes]]:
        """These numbers, each with its row. Read before anything changes."""
        return ((each, _whole(each, kept)) for each, kept in self._order.at_each(numbers))

    def replace(self, number: int, name: str, row: bytes) -> bytes:
        """Replace the row under an existing number, and return the old one."""
        if type(old := self._order.replace(number, _packed(name, row))) is _RowBlock:
            self._leave(old)
        return _whole(number, old)

    def remove(self, number: int) -> bytes:
        if type(old := self._order.remove(number)) is _RowBlock:
            self._leave(old)
        return _whole(number, old)

    def last(self) -> int:
        """The highest number there ever was, or 0."""
        return self._order.last()

    def after(self, number: int) -> Iterator[tuple[int, bytes]]:
        """The (number, row) pairs after `number`, the lowest first. Read before anything changes."""
        return ((each, _whole(each, kept)) for each, kept in self._order.after(number))

    def _leave(self, kept: _RowBlock) -> None:
        """Account for a replaced or removed row, and split up its block if that is now sparse."""
        kept.left -= 1
        if kept.left and kept.is_sparse:
            first, last = kept.span
            near = takewhile(lambda entry: entry[0] <= last, self._order.after(first - 1))
            for number in [number for number, other in near if other is kept]:
                self._order.replace(number, NO_NAME + kept[number])


def _packed(name: str, row: bytes) -> bytes:
    """Put the name in front of the row, and replace each occurrence with `MARK`.

    If that saves nothing, or the row contains the mark already, the row follows `NO_NAME` unchanged.
    """
    text = name.encode()
    rest = row.replace(text, MARK)
    if NAME_LENGTH_BYTES + len(text) + len(rest) >= len(row) or MARK_BYTE in row:
        return NO_NAME + row
    return len(text).to_bytes(NAME_LENGTH_BYTES) + text + rest


def _whole(number: int, kept: bytes | _RowBlock) -> bytes:
    """Unpack the row under this number."""
    if isinstance(kept, _RowBlock):
        return kept[number]
    rest = NAME_LENGTH_BYTES + (kept[0] << 8 | kept[1])
    if rest == NAME_LENGTH_BYTES:
        return kept[rest:]
    return kept[rest:].replace(MARK, kept[NAME_LENGTH_BYTES:rest])


_DOUBLED_SLASHES = re.compile(r"(?<!:)//+")
_DOT_SEGMENTS = re.compile(r"(?<![^/])\./")
_decode = msgspec.msgpack.Decoder(Resource).decode
_name = attrgetter("name")

NO_NAMES: Mapping[str, int] = {}
DECODED_BYTES_MAX = 2 << 20
"""When the rows of the decoded resources take more, all are dropped. That is some 10,000 of the usual size."""
UNWRITTEN_MAX = 1_024
"""After an entry, so many changed resources are written. That holds the loop for a few milliseconds."""


class ResourceTable(BaseTable):
    """Resources by (namespace, name). Returned records are immutable, and the caller may keep them.

    Most resources change several times, and are gone a few seconds later. So the latest ones stay decoded, and a state
    that passes quickly is never written.
    """

    VIEW_IS_WRITTEN = True

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, msgspec.Raw)
        self._generations: dict[str, dict[str, int]] = {}
        """Namespace -> name -> generation."""
        self._names: SortedSets[str, str] = SortedSets()
        """By namespace."""
        self._lookalikes = HashedNumbers()
        """Hash of a folded name -> the generation of one resource whose name folds to it, and is not folded itself."""
        self._rows = ResourceRows()
        self._length = 0
        self._size_bytes = 0
        self._decoded: dict[ResourceKey, Resource] = {}
        """The resources that were read or put lately, among them all of `_new` and `_changed`."""
        self._decoded_bytes = 0
        self._new: dict[int, Resource] = {}
        self._changed: dict[int, Resource] = {}
        self._gone: list[Resource] = []
        """Those whose stored row is missing, out of date, or left over. `_names` lags with them."""

    @property
    def size_bytes(self) -> int:
        """An estimate of the table's memory."""
        self.catch_up()
        return self._size_bytes

    def __len__(self) -> int:
        return self._length

    def __contains__(self, key: ResourceKey) -> bool:
        return key[1] in self._generations.get(key[0], ())

    def __iter__(self) -> Iterator[ResourceKey]:
        """In order of creation, like every iterator of this table."""
        return (key for key, _ in self.items())

    def get(self, key: ResourceKey) -> Resource | None:
        return self._decoded.get(key) or self._read(key)

    def __getitem__(self, key: ResourceKey) -> Resource:
        if (resource := self._decoded.get(key) or self._read(key)) is None:
            raise KeyError(key)
        return resource

    def _read(self, key: ResourceKey) -> Resource | None:
        if key[1] not in (named := self._generations.get(key[0], NO_NAMES)):
            return None
        if self._decoded_bytes > DECODED_BYTES_MAX:
            self._forget_decoded()
        row = self._rows.at(named[key[1]])
        self._decoded_bytes += len(row)
        resource = self._decoded[key] = _decode(row)
        return resource

    def _forget_decoded(self) -> None:
        self.catch_up()
        self._decoded = {}
        self._decoded_bytes = 0

    def of_generation(self, generation: int) -> Resource:
        """The resource of this generation, which must exist."""
        self.catch_up()
        return _decode(self._rows.at(generation))

    def of_generations(
        self, generations: Iterable[int], prefix: str = "", labels: Labels = ()
    ) -> Iterator[tuple[int, Resource | None]]:
        """These generations, each with its resource. Read before anything changes.

        None stands for one whose row shows, without being decoded, that it does not match the prefix and labels.
        """
        self.catch_up()
        part = _encode(labels[0]) if labels else prefix.encode()
        return ((each, _decode(row) if part in row else None) for each, row in self._rows.at_each(generations))

    def mentioning(self, text: str) -> list[Resource]:
        """The resources whose rows contain this text, oldest first. No other row is decoded."""
        self.catch_up()
        part = text.encode()
        return [_decode(row) for _, row in self._rows.after(0) if part in row]

    def with_prefix(self, namespace: str, prefix: str, most: int) -> list[int] | None:
        """The generations whose names begin with `prefix`, in no order; None if there are more than `most`."""
        self._write_new()
        named = self._generations.get(namespace, {})
        longer = takewhile(lambda name: name.startswith(prefix), self._names.after(namespace, prefix))
        names = [*([prefix] if prefix in named else ()), *islice(longer, most + 1)]
        return [named[name] for name in names] if len(names) <= most else None

    def lookalike(self, namespace: str, name: str) -> str:
        """Another resource's name that people would take for this one, or "".

        A hint for people, which `apply` never reads: it depends on the node's version of Unicode.
        """
        folded = _folded(name)
        if folded != name and (namespace, folded) in self:
            return folded
        generation = self._lookalikes.get(_hash_name(namespace, folded))
        if generation is None or generation == self._generation((namespace, name)):
            return ""
        other = self.of_generation(generation)
        return other.name if (other.namespace, _folded(other.name)) == (namespace, folded) else ""

    def values(self) -> Iterator[Resource]:
        return (resource for _, resource in self.after(0))

    def items(self) -> Iterator[tuple[ResourceKey, Resource]]:
        return (((each.namespace, each.name), each) for _, each in self.after(0))

    def put(self, key: ResourceKey, resource: Resource) -> None:
        """Add a resource, or replace it by a later revision of the same generation."""
        generation = resource.generation
        if key in self._decoded or self._read(key):
            (self._new if generation in self._new else self._changed)[generation] = resource
        else:
            namespace, name = key
            self._generations.setdefault(namespace, {})[name] = generation
            self._new[generation] = resource
            self._length += 1
            if (folded := _folded(name)) != name:
                self._lookalikes.add(_hash_name(namespace, folded), generation)
        self._decoded[key] = resource
        self._digest.lagging.add(self)

    @override
    def catch_up(self) -> None:
        self._write_new()
        if self._changed:
            changed = self._changed
            self._changed = {}
            rows = [_encode(each.written()) for each in changed.values()]
            self._count(changed, list(map(self._rows.replace, changed, map(_name, changed.values()), rows)), rows)

    @override
    def keep_up(self) -> None:
        if len(self._changed) >= UNWRITTEN_MAX:
            self.catch_up()
        elif len(self._new) + len(self._gone) >= BACKLOG_MAX:
            self._write_new()
        if self._decoded_bytes > DECODED_BYTES_MAX:
            self._forget_decoded()

    def _write_new(self) -> None:
        """Remove the rows that are left over first: a new resource may have the name of one."""
        if self._gone:
            gone = self._gone
            self._gone = []
            numbers = [each.generation for each in gone]
            self._count(numbers, list(map(self._rows.remove, numbers)), [])
            for each in gone:
                self._names.remove(each.namespace, each.name)
                if self._view is not None:
                    self._view.note_gone(each.generation)
        if self._new:
            new = self._new
            self._new = {}
            rows = [_encode(each.written()) for each in new.values()]
            self._rows.extend(list(new), map(_name, new.values()), rows)
            self._count((), [], rows)
            for each in new.values():
                self._names.add(each.namespace, each.name)

    def _count(self, numbers: Iterable[int], old: Sequence[bytes], new: Sequence[bytes]) -> None:
        """The rows `old` of these generations are not stored any more, and the rows `new` are."""
        if self._view is not None:
            for number, row in zip(numbers, old, strict=True):
                self._view.keep(number, msgspec.Raw(row))
        growth = sum(map(len, new)) - sum(map(len, old))
        self._decoded_bytes += growth
        self._size_bytes += growth + ROW_BYTES * (len(new) - len(old))
        self._digest.total += _sum_of_hashes(new, self._salt) - _sum_of_hashes(old, self._salt)

    def fill(self, keys: Sequence[ResourceKey], generations: Sequence[int], rows: Sequence[bytes]) -> None:
        """Bulk `put` of encoded resources, in order of generations. Raises ValueError for a duplicate."""
        table = self._generations
        filled = [table.setdefault(namespace, {}) for namespace in {namespace for namespace, _ in keys}]
        before = sum(map(len, filled))
        for (namespace, name), generation in zip(keys, generations, strict=True):
            table[namespace][name] = generation
            if (folded := _folded(name)) != name:
                self._lookalikes.add(_hash_name(namespace, folded), generation)
        if sum(map(len, filled)) != before + len(keys):
            raise ValueError("a resource appears twice")
        self._digest.total += _sum_of_hashes(rows, self._salt)
        self._rows.fill(generations, rows)
        self._length += len(rows)
        self._size_bytes += ROW_BYTES * len(rows) + sum(map(len, rows))

    def settle(self) -> None:
        """Finish filling, before anything is changed."""
        self._names = SortedSets()
        for namespace, named in self._generations.items():
            self._names.extend(namespace, sorted(named))

    def pop(self, key: ResourceKey) -> Resource:
        resource = self[key]
        generation = resource.generation
        namespace, name = key
        named = self._generations[namespace]
        del named[name], self._decoded[key]
        if (folded := _folded(name)) != name and self._lookalikes.get(_hash_name(namespace, folded)) == generation:
            self._lookalikes.remove(_hash_name(namespace, folded))
        if not named:
            del self._generations[namespace]
        if not self._new.pop(generation, None):
            self._changed.pop(generation, None)
            self._gone.append(resource)
            self._digest.lagging.add(self)
        self._length -= 1
        return resource

    def last(self) -> int:
        """The highest generation that was ever written, or 0."""
        return self._rows.last()

    def after(self, generation: int) -> Iterator[tuple[int, Resource]]:
        """The (generation, resource) pairs after `generation`, oldest first. Read before anything changes."""
        self.catch_up()
        return ((number, _decode(row)) for number, row in self._rows.after(generation))

    @override
    def view(self) -> TableView[bytes, msgspec.Raw]:
        return self._open_view(self._rows, msgspec.Raw)

    def _generation(self, key: ResourceKey) -> int | None:
        named = self._generations.get(key[0])
        return None if named is None else named.get(key[1])


def _folded(name: str) -> str:
    """Normalise what is easily overlooked: case, Unicode form, doubled slashes, `./`, and outer slashes and spaces."""
    name = name.lower() if name.isascii() else unicodedata.normalize("NFKC", name).casefold()
    if "./" in name:
        name = _DOT_SEGMENTS.sub("", name)
    if "//" in name:
        name = _DOUBLED_SLASHES.sub("/", name)
    return name.strip("/ ")


def _hash_name(namespace: str, name: str) -> int:
    return _hash_bytes(f"{namespace}/{name}".encode())


# -- The table of requests ---------------------------------------------------------------------------------------------
# Every acquire writes a row, which is read only on a retry or when it ages out. Rows are appended, leave from the
# front, and never change. So they share blocks of bytes, and a full block is compressed: ids have much in common.

NEVER_MS = 1 << 64
BLOCK_ROWS = 512
PAIR = b"\x92"
"""How MessagePack begins an array of two."""

_decompressed = lru_cache(maxsize=8)(isal_zlib.decompress)
"""Eviction, snapshots and retried batches each read one block from start to end."""
_decode_key = msgspec.msgpack.Decoder(RequestKey).decode
_decode_record = msgspec.msgpack.Decoder(RequestRecord).decode


class _RequestBlock:
    """The rows from number `first` on, at most `BLOCK_ROWS`."""

    __slots__ = ("_ends", "_rows", "first", "is_full")

    def __init__(self, first: int) -> None:
        self.first = first
        self.is_full = False
        self._rows: bytearray | bytes = bytearray()
        """Key, record, key, record, ..., all encoded."""
        self._ends = array("I", (0,))
        """Offsets: 0, then the end of each key and record."""

    def append(self, key: bytes, record: bytes) -> None:
        rows = self._rows
        ends = self._ends
        assert isinstance(rows, bytearray), "a full block takes no more"
        rows += key
        ends.append(len(rows))
        rows += record
        ends.append(len(rows))
        if len(ends) > 2 * BLOCK_ROWS:
            self._seal()

    def extend(self, parts: Sequence[bytes]) -> int:
        """Bulk `append` of alternating keys and records. Return how many parts fitted."""
        taken = parts[: 2 * BLOCK_ROWS + 1 - len(self._ends)]
        self._rows += b"".join(taken)
        self._ends.extend(accumulate(map(len, taken), initial=self._ends.pop()))
        if len(self._ends) > 2 * BLOCK_ROWS:
            self._seal()
        return len(taken)

    def _seal(self) -> None:
        self._rows = isal_zlib.compress(self._rows, 1)
        self.is_full = True

    def row(self, number: int) -> tuple[bytes, bytes]:
        """The encoded key and record."""
        place = 2 * (number - self.first)
        start, middle, end = self._ends[place : place + 3]
        if isinstance(self._rows, bytearray):
            return bytes(self._rows[start:middle]), bytes(self._rows[middle:end])
        rows = _decompressed(self._rows)
        return rows[start:middle], rows[middle:end]


class RequestTable(BaseTable):
    """Records by key, the oldest first. Returned records are immutable, and the caller may keep them."""

    VIEW_IS_WRITTEN = True

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, tuple[RequestKey, RequestRecord])
        self._blocks: list[_RequestBlock] = []
        self._first = 1
        """The number of the oldest row. Numbers have no gaps."""
        self._last = 0
        self._oldest_ms: int | None = None
        self._numbers = HashedNumbers()
        """Hash of a key -> number of its row."""
        self._others: dict[bytes, int] = {}
        """Keys whose hash collides with an earlier key's. That is very rare, but must not lose a request."""

    def __len__(self) -> int:
        return self._last - self._first + 1

    def __contains__(self, key: RequestKey) -> bool:
        return self._find(_encode(key)) is not None

    def get(self, key: RequestKey) -> RequestRecord | None:
        number = self._find(_encode(key))
        return None if number is None else self._record(number)

    def items(self) -> Iterator[tuple[RequestKey, RequestRecord]]:
        return ((_decode_key(self._key(number)), self._record(number)) for number, _ in self.after(0))

    @property
    def oldest_ms(self) -> int:
        """When the oldest row was recorded, or `NEVER_MS`. Cached, because every batch asks."""
        if self._oldest_ms is None:
            self._oldest_ms = self._record(self._first).recorded_ms if self else NEVER_MS
        return self._oldest_ms

    def put(self, key: RequestKey, record: RequestRecord) -> None:
        """Add a row. Raises ValueError if the key exists."""
        encoded_key = _encode(key)
        encoded = _encode(record)
        number = self._last + 1
        if encoded_key in self._others or not self._numbers.add(_hash_bytes(encoded_key), number):
            if self._find(encoded_key) is not None:
                raise ValueError("a request appears twice")
            self._others[encoded_key] = number
        if not self._blocks or self._blocks[-1].is_full:
            self._blocks.append(_RequestBlock(number))
        self._blocks[-1].append(encoded_key, encoded)
        self._last = number
        if number == self._first:
            self._oldest_ms = None
        self._digest.total += _hash_bytes(encoded, self._salt)

    def fill(self, rows: Sequence[tuple[RequestKey, RequestRecord]]) -> None:
        """Bulk `put`. Call `settle` before any other method."""
        parts = [_encode(part) for row in rows for part in row]
        numbers = range(self._last + 1, self._last + 1 + len(rows))
        self._numbers.fill([_hash_bytes(encoded_key) for encoded_key in parts[::2]], numbers)
        self._digest.total += sum([_hash_bytes(encoded, self._salt) for encoded in parts[1::2]])
        done = 0
        while done < len(parts):
            if not self._blocks or self._blocks[-1].is_full:
                self._blocks.append(_RequestBlock(numbers[done // 2]))
            done += self._blocks[-1].extend(parts[done:])
        self._last += len(rows)
        self._oldest_ms = None

    def settle(self) -> None:
        """Finish filling. Raises ValueError for a duplicate request."""
        for number, other in self._numbers.settle():
            encoded_key = self._key(other)
            if encoded_key == self._key(number) or encoded_key in self._others:
                raise ValueError("a request appears twice")
            self._others[encoded_key] = other

    def evict(self, before_ms: int, most: int) -> None:
        """Forget the oldest rows, at most `most`, up to the first one that was not recorded before `before_ms`."""
        if self.oldest_ms >= before_ms:
            return
        self._oldest_ms = None
        for number in range(self._first, min(self._first + most, self._last + 1)):
            block = self._blocks[0]
            encoded_key, encoded = block.row(number)
            if _decode_record(encoded).recorded_ms >= before_ms:
                return
            if self._view is not None:
                self._view.keep_gone(number, self._pair(number))
            self._digest.total -= _hash_bytes(encoded, self._salt)
            if self._others.pop(encoded_key, None) is None:
                self._numbers.remove(_hash_bytes(encoded_key))
            self._first += 1
            if self._first == block.first + BLOCK_ROWS:
                del self._blocks[0]

    @override
    def catch_up(self) -> None:
        """Nothing waits."""

    keep_up = catch_up

    @override
    def view(self) -> TableView[int, msgspec.Raw]:
        return self._open_view(self, self._pair)

    def last(self) -> int:
        """The highest number there ever was, or 0."""
        return self._last

    def after(self, number: int) -> Iterator[tuple[int, int]]:
        """The row numbers after `number`. Each is also the key by which a view reads its row."""
        return ((each, each) for each in range(max(number + 1, self._first), self._last + 1))

    def _find(self, encoded_key: bytes) -> int | None:
        number = self._numbers.get(_hash_bytes(encoded_key))
        if number is not None and self._key(number) == encoded_key:
            return number
        return self._others.get(encoded_key) if self._others else None

    def _row(self, number: int) -> tuple[bytes, bytes]:
        """All blocks but the last are full, so the number tells the block."""
        return self._blocks[(number - self._blocks[0].first) // BLOCK_ROWS].row(number)

    def _key(self, number: int) -> bytes:
        return self._row(number)[0]

    def _record(self, number: int) -> RequestRecord:
        return _decode_record(self._row(number)[1])

    def _pair(self, number: int) -> msgspec.Raw:
        """A key and its record, as a snapshot has them."""
        encoded_key, encoded = self._row(number)
        return msgspec.Raw(PAIR + encoded_key + encoded)
