"""The statement that tells a preview whose undo windows end in a place. It changes nothing."""

from typing import Any

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers.references import EndingValues
from garbagetruck.cluster.handlers.sql.references.entries import ROWS_PER_STATEMENT_MAX, is_void
from garbagetruck.cluster.handlers.sql.references.fragments import HOLDING, NOW, TAKEN, to_interval
from garbagetruck.cluster.handlers.sql.references.quoting import quote_text
from garbagetruck.cluster.handlers.sql.references.tables import DROPPED, EXCESSES


async def look_ahead(connection: Any, declaration: Declaration, within_ms: int) -> EndingValues:
    """Examine the entries whose undo window ends within this time, up to `ROWS_PER_STATEMENT_MAX` of them."""
    entries = await connection.fetch(_select_ending_entries(declaration, within_ms))
    awaits_approval = {entry["value"]: entry["awaits_approval"] for entry in entries if not entry["is_void"]}
    return EndingValues(
        values=[value for value, is_waiting in awaits_approval.items() if not is_waiting],
        awaiting_approval=[value for value, is_waiting in awaits_approval.items() if is_waiting],
        is_partial=len(entries) == ROWS_PER_STATEMENT_MAX,
    )


def _select_ending_entries(declaration: Declaration, within_ms: int) -> str:
    dropped_before = f"{NOW} + {to_interval(within_ms)} - {to_interval(declaration.undo_window_ms)}"
    return f"""SELECT value, {is_void(declaration, "gt_ending")} AS is_void,
            stage = {HOLDING} AND NOT is_approved AND EXISTS (
                SELECT FROM {EXCESSES} gt_span
                WHERE gt_span.place = gt_ending.place AND starts_at <= dropped_at AND dropped_at < ends_at
            ) AS awaits_approval
        FROM (
            SELECT * FROM {DROPPED}
            WHERE place = {quote_text(declaration.name)} AND stage IN ({HOLDING}, {TAKEN})
                AND dropped_at <= {dropped_before}
            LIMIT {ROWS_PER_STATEMENT_MAX}
        ) gt_ending
        ORDER BY dropped_at, id"""
