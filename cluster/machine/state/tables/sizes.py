"""FORMAT: the estimates of how much memory a record takes."""

from collections.abc import Sequence
from functools import cache
from typing import Any

import msgspec

from garbagetruck.cluster.machine.records import Chronicle, Event, Record, Tombstone
from garbagetruck.cluster.machine.state.tables.base import encode
from garbagetruck.cluster.machine.state.tables.plain_tables import PlainTable

ROW_BYTES = 400
"""The estimated memory of one record's Python objects and index entries, excluding its text."""
ITEM_BYTES = 170
"""The estimated memory of the Python objects of one label, parameter or event, excluding its text."""
SAMPLED_ROWS = 200


def encode_and_estimate_sizes(records: Sequence[Any]) -> tuple[list[bytes], list[int]]:
    """Encode records of one type, and return the encoded rows and the estimated memory of each.

    FORMAT: the estimates decide which rows are evicted from the replicated state, so all nodes must compute the same
    values.
    """
    written = [each.fields_to_write() for each in records]
    rows = list(map(encode, written))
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
    return sum(len(encode(each.default)) for each in msgspec.structs.fields(kind)[written : kind.FIELDS_WEIGHED])


def estimate_table_bytes(table: PlainTable[Any, Any]) -> int:
    """Estimate a table's memory from an evenly spaced sample of its rows."""
    step = (len(table) // SAMPLED_ROWS) | 1  # The step is always odd, and so never 0.
    _, sample = encode_and_estimate_sizes([table.rows[key] for key in table.every_nth_key(step, 0)])
    return len(table) * sum(sample) // max(1, len(sample))
