"""The tables that record the past, and evict their oldest rows to stay within a memory budget."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import repeat
from typing import override

import xxhash

from garbagetruck.cluster.machine.records import Record, Tombstone
from garbagetruck.cluster.machine.state.tables.base import BACKLOG_MAX, DIGEST_MASK, HASH_BITS, DigestSum
from garbagetruck.cluster.machine.state.tables.creation_order import CreationOrder
from garbagetruck.cluster.machine.state.tables.plain_tables import Table
from garbagetruck.cluster.machine.state.tables.sizes import encode_and_estimate_sizes

WEIGHT_BITS = 32
WEIGHT_MASK = (1 << WEIGHT_BITS) - 1

_hash_bytes = xxhash.xxh3_64_intdigest
_weigh_tombstones = lru_cache(maxsize=1)(encode_and_estimate_sizes)
"""A cached `encode_and_estimate_sizes`, because the tables `tombstones` and `deletions` receive the same records."""


class HistoryTable[K, R: Record](Table[K, R]):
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


class LargeHistoryTable[K, R: Record](HistoryTable[K, R]):
    """A history table whose rows can be large, so that fewer of them fit into a snapshot chunk."""

    ROWS_PER_PART_MAX = 250
    """The maximum number of rows per snapshot chunk. A row can take 160 KB, and an oversized chunk cannot be loaded."""


class DeletionTable(LargeHistoryTable[int, Tombstone]):
    """The tombstones, keyed by their `number` field.

    The key doubles as the row number. It is the same on every node, so a paginated list can resume on any node.
    """

    @override
    def _numbers_for_new_rows(self, keys: Sequence[int]) -> Sequence[int]:
        return keys
