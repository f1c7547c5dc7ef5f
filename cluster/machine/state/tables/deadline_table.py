"""The table of leases, or of sessions."""

from collections.abc import Sequence
from itertools import chain
from operator import attrgetter
from typing import override

import xxhash
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import Lease, Session
from garbagetruck.cluster.machine.state.tables.base import encode, sum_of_hashes
from garbagetruck.cluster.machine.state.tables.plain_tables import Table

_hash_bytes = xxhash.xxh3_64_intdigest
_token_and_times = attrgetter("token", "ttl_ms", "deadline_ms")


class DeadlineTable[K, D: (Lease, Session)](Table[K, D]):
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
            change += _hash_bytes(encode((token, record.ttl_ms, record.deadline_ms)), salt)
            change -= _hash_bytes(encode((token, old.ttl_ms, old.deadline_ms)), salt)
        self._digest.total += change

    @override
    def _get_or_assign_number(self, key: K, record: D) -> int:
        return record.token

    @override
    def _sum_record_hashes(self, records: Sequence[D]) -> int:
        rest = [replace(each, ttl_ms=0, deadline_ms=0).fields_to_write() for each in records]
        return sum_of_hashes(map(encode, chain(map(_token_and_times, records), rest)), self._salt)
