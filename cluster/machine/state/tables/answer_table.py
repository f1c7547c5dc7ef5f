"""The table of the handlers' responses about unfinished cleanups."""

from operator import attrgetter
from typing import override

from garbagetruck.base.units import HOUR_MS
from garbagetruck.cluster.machine.records import AnswerKind, HandlerAnswer, ResourceKey
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table


class AnswerTable(Table[ResourceKey, HandlerAnswer]):
    """The handlers' latest responses about unfinished cleanups, such as "not yet" or "accepted".

    The table may have a million rows, so it maintains counts by kind of response and by the hour in which the response
    was first given.
    """

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, HandlerAnswer, attrgetter("namespace", "name"))
        self._counts_by_kind_and_hour: dict[tuple[AnswerKind, int], int] = {}
        self.locked: set[ResourceKey] = set()
        """The resources whose cleanup is postponed because a client's `with` block still locks the file."""

    def count(self, kind: AnswerKind, before_ms: int | None = None) -> int:
        """Return the number of handler responses of one kind.

        With `before_ms`, count only the responses that were first given before that time, rounded down to the hour.
        """
        hours = ((hour, number) for (each, hour), number in self._counts_by_kind_and_hour.items() if each is kind)
        return sum(number for hour, number in hours if before_ms is None or hour < before_ms // HOUR_MS)

    @override
    def put(self, key: ResourceKey, record: HandlerAnswer) -> None:
        old = self.get(key)
        if old is not None:
            self._update_counts(old, -1)
        self._update_counts(record, 1)
        super().put(key, record)

    @override
    def pop(self, key: ResourceKey) -> HandlerAnswer:
        record = super().pop(key)
        self._update_counts(record, -1)
        return record

    def _update_counts(self, record: HandlerAnswer, change: int) -> None:
        """Update the counts and `locked` for a record that is added (`change` is 1) or removed (`change` is -1)."""
        if record.is_locked:
            self.locked ^= {self.key_of(record)}  # This adds the key of a new record, and removes that of an old one.
        bucket = (record.kind, record.since_ms // HOUR_MS)
        number = self._counts_by_kind_and_hour.get(bucket, 0) + change
        if number:
            self._counts_by_kind_and_hour[bucket] = number
        else:
            del self._counts_by_kind_and_hour[bucket]
