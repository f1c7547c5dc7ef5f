"""Decides what follows from the *places*, whose files are held by the rows of a database (I19).

The state knows where rows decide, but not which files they hold. The leader takes surveys: see
`cleanup/references`.

Files, from the top:
- `dropped_rows` makes an orphan of a file whose row is gone, and follows what later surveys find for it.
- `surveys` notes the surveys of a place, and what operators say of them.
- `places` records a place, and keeps its files when it ends.
- `stopgaps` ends the stored pauses that protected a place before it was recorded.
- `place_relations` relates targets to places.
- `queries` answers the node's questions.

A reader of such a file gets a resource that only protects: see `resources/protections.py`. The stored records are in
`records/places.py`.
"""

from garbagetruck.cluster.machine.references import place_relations, stopgaps
from garbagetruck.cluster.machine.references.dropped_rows import (
    end_postponement,
    note_return,
    orphan_dropped,
    withdraw_orphan,
)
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
from garbagetruck.cluster.machine.references.surveys import (
    approve_survey,
    note_rival,
    note_survey,
    overrule_rival,
    set_survey_key,
)

__all__ = [
    # A node or an operator changes a place.
    "record_place",
    "rename_place",
    "end_place",
    "note_tables",
    "trust_tables",
    "overrule_rival",
    "approve_survey",
    # The leader has taken a survey.
    "set_survey_key",
    "note_survey",
    "note_rival",
    "orphan_dropped",
    "withdraw_orphan",
    "end_postponement",
    "note_return",
    # A cleanup finds a row, or its claim ends.
    "forget_referenced",
    "finish_keep_after_claim",
    # The node asks.
    "PlaceQueries",
    "place_relations",
    "stopgaps",
]
