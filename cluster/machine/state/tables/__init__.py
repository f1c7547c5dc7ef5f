"""The table classes of the replicated state.

A table stores records by key, contributes their hashes to the state's digest, and provides point-in-time views for
snapshots. Tables are the source of truth, and indexes are rebuilt from them. A table iterates in order of first
insertion. That order is the same on every node, and snapshots preserve it.

A change is visible immediately, but encoding, hashing and measuring the changed rows is deferred until the result is
needed or many changes are pending. Processing the rows in one tight loop takes half the time of processing each row
between other work. The deferral is invisible to readers.

Files:
- `base` has what all tables have in common, `views` their views, and `creation_order` the numbers of their rows.
- `plain_tables` has `Table`, which most records need. `history_tables` evict by the weights that `sizes` estimates.
- `deadline_table`, `resource_table` with `resource_rows`, `request_table` and `keep_table` are built for millions of
  rows.
- Each other file adds an index, a count or a search to the table of one subject, and is named for it.
"""

from garbagetruck.cluster.machine.state.tables.answer_table import AnswerTable
from garbagetruck.cluster.machine.state.tables.base import DIGEST_MASK, BaseTable, DigestSum
from garbagetruck.cluster.machine.state.tables.comeback_tables import AbsenceTable, ReturningTable
from garbagetruck.cluster.machine.state.tables.creation_order import CreationOrder
from garbagetruck.cluster.machine.state.tables.deadline_table import DeadlineTable
from garbagetruck.cluster.machine.state.tables.embargo_table import EmbargoTable
from garbagetruck.cluster.machine.state.tables.erasure_table import ErasureTable
from garbagetruck.cluster.machine.state.tables.history_tables import DeletionTable, HistoryTable, LargeHistoryTable
from garbagetruck.cluster.machine.state.tables.keep_table import KeepTable, ReadingTable
from garbagetruck.cluster.machine.state.tables.mark_table import MarkTable
from garbagetruck.cluster.machine.state.tables.place_table import PlaceTable
from garbagetruck.cluster.machine.state.tables.plain_tables import PlainTable, Table, TallyTable
from garbagetruck.cluster.machine.state.tables.request_table import NEVER_MS, RequestTable
from garbagetruck.cluster.machine.state.tables.resource_rows import ResourceRows
from garbagetruck.cluster.machine.state.tables.resource_table import ResourceTable
from garbagetruck.cluster.machine.state.tables.session_tables import DrainingTable, OverdueTable
from garbagetruck.cluster.machine.state.tables.sizes import (
    ITEM_BYTES,
    ROW_BYTES,
    encode_and_estimate_sizes,
    estimate_table_bytes,
)
from garbagetruck.cluster.machine.state.tables.use_table import UseTable
from garbagetruck.cluster.machine.state.tables.views import CopiedView, Numbered, TableView, View

__all__ = [
    "DIGEST_MASK",
    "ITEM_BYTES",
    "NEVER_MS",
    "ROW_BYTES",
    "AbsenceTable",
    "AnswerTable",
    "BaseTable",
    "CopiedView",
    "CreationOrder",
    "DeadlineTable",
    "DeletionTable",
    "DigestSum",
    "DrainingTable",
    "EmbargoTable",
    "ErasureTable",
    "HistoryTable",
    "KeepTable",
    "LargeHistoryTable",
    "MarkTable",
    "Numbered",
    "OverdueTable",
    "PlaceTable",
    "PlainTable",
    "ReadingTable",
    "RequestTable",
    "ResourceRows",
    "ResourceTable",
    "ReturningTable",
    "Table",
    "TableView",
    "TallyTable",
    "UseTable",
    "View",
    "encode_and_estimate_sizes",
    "estimate_table_bytes",
]
