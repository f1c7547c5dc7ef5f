"""The table of requests.

Every acquire writes a row, which is read only when the request is retried or the row expires. Rows are appended at the
end, evicted from the start, and never changed. They are therefore stored in blocks of bytes. A full block is
compressed, which works well because request ids have much in common.
"""

from array import array
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import override

import msgspec
import xxhash
from isal import isal_zlib

from garbagetruck.cluster.machine.records import RequestKey, RequestRecord
from garbagetruck.cluster.machine.state.indexes import HashedNumbers
from garbagetruck.cluster.machine.state.tables.base import BaseTable, DigestSum, encode
from garbagetruck.cluster.machine.state.tables.views import TableView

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
_hash_bytes = xxhash.xxh3_64_intdigest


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
        """Append encoded keys and records, which alternate, until the block is full. Return how many parts fit."""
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
        return self._find_row_number(encode(key)) is not None

    def get(self, key: RequestKey) -> RequestRecord | None:
        number = self._find_row_number(encode(key))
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
        encoded_key = encode(key)
        encoded = encode(record)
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
        parts = [encode(part) for row in rows for part in row]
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
        """Remove up to `most` of the oldest rows, stopping at the first that was recorded at or after `before_ms`."""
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
