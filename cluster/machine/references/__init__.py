"""Places whose files rows hold."""

from garbagetruck.cluster.machine.references import place_relations, stopgaps
from garbagetruck.cluster.machine.references.dropped_rows import orphan_dropped
from garbagetruck.cluster.machine.references.places import (
    end_place,
    finish_keep_after_claim,
    forget_referenced,
    note_tables,
    record_place,
    rename_place,
    trust_tables,
)
from garbagetruck.cluster.machine.references.queries import PlaceQueries

__all__ = [
    "PlaceQueries",
    "end_place",
    "finish_keep_after_claim",
    "forget_referenced",
    "note_tables",
    "orphan_dropped",
    "place_relations",
    "record_place",
    "rename_place",
    "stopgaps",
    "trust_tables",
]
