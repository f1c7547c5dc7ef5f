"""What all tables have in common: a number, a share in the digest, and a view."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from itertools import repeat
from typing import Any, ClassVar

import msgspec
import xxhash

from garbagetruck.cluster.machine.state import lease_ids
from garbagetruck.cluster.machine.state.tables.views import Numbered, TableView, View

HASH_BITS = 64
DIGEST_MASK = (1 << HASH_BITS) - 1

encode = msgspec.msgpack.Encoder(enc_hook=lease_ids.to_encodable).encode
_hash_bytes = xxhash.xxh3_64_intdigest


BACKLOG_MAX = 128
"""How many changes a table may collect before it adds them to the state's hash. This is checked after a log entry."""


def sum_of_hashes(rows: Iterable[bytes], salt: int) -> int:
    return sum(map(_hash_bytes, rows, repeat(salt)))


class DigestSum:
    """The sum of all records' hashes, modulo 2**64.

    A sum does not depend on the order of the records, so each change updates it in constant time.
    """

    __slots__ = ("lagging", "total")

    def __init__(self) -> None:
        self.total = 0
        self.lagging: set[BaseTable] = set()
        """The tables whose latest changes may not yet be included in `total`."""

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

    A table has a number and a row type. It contributes to the digest, and supports views, which preserve its rows as
    they were at one moment.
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
        """Process all pending changes, so that the digest includes them."""

    @abstractmethod
    def flush_if_needed(self) -> None:
        """Process the pending changes if there are many of them."""

    @abstractmethod
    def view(self) -> View:
        """Return a view of the table's current rows, which stays the same while the table changes."""

    def close_view(self) -> None:
        """Close the table's copy-on-write view, so that the old versions of changed rows are no longer saved for it."""
        self._view = None

    def _open_view[K, Row](self, order: Numbered[K], row_of: Callable[[K], Row]) -> TableView[K, Row]:
        assert self._view is None, "a table must have at most one view open at a time"
        self.flush_pending()
        self._view = TableView(order, row_of)
        return self._view
