"""Approves the entries that an operator was shown, and no others.

A token has the spans that were shown, and the snapshot in which their entries were counted. So it does not cover an
entry that was committed later, even if that entry is older than the others.
"""

import base64
from collections.abc import Sequence
from typing import Annotated, Any

import msgspec

from garbagetruck.base.references import Declaration
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql.references import entries, fragments
from garbagetruck.cluster.handlers.sql.references.fragments import HANDED_OVER, HOLDING, NOW, TAKEN, to_ms, to_time
from garbagetruck.cluster.handlers.sql.references.quoting import quote_text
from garbagetruck.cluster.handlers.sql.references.rows_max import Span
from garbagetruck.cluster.handlers.sql.references.tables import DROPPED, EXCESSES
from garbagetruck.cluster.handlers.sql.references.transactions import Transactions


class _Token(msgspec.Struct, array_like=True, frozen=True):
    name: str
    snapshot: Annotated[str, msgspec.Meta(pattern=r"^\d+:\d+:[\d,]*$")]
    spans: Sequence[Span]


def write_token(declaration: Declaration, snapshot: str, spans: Sequence[Span]) -> str:
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(_Token(declaration.name, snapshot, spans))).decode()


async def record_spans(connection: Any, declaration: Declaration, spans: Sequence[Span]) -> None:
    await connection.executemany(
        f"""INSERT INTO {EXCESSES} (place, starts_at, ends_at, rows_max, is_closed)
        VALUES ({quote_text(declaration.name)}, {to_time("$1")}, {to_time("$2")}, $3, $4)""",
        spans,
    )


async def approve(transactions: Transactions, declaration: Declaration, token: str) -> int:
    """Approve the entries of a token, and return how many of them held a file. After a failure, it can be repeated."""
    shown = _read_token(declaration, token)
    await _check_snapshot(transactions, shown.snapshot)
    approved = 0
    for span in shown.spans:
        async with transactions.begin() as (connection, _, _):
            some = f"SELECT EXISTS ({_select_shown(declaration, span, HOLDING)})"
            if not await connection.fetchval(some, shown.snapshot, None, 0):
                continue
            if not span.is_closed:
                now_ms = await connection.fetchval(f"SELECT {to_ms(NOW)}")
                await record_spans(connection, declaration, [_close(span, now_ms)])
        approved += await _approve_stage(transactions, _select_shown(declaration, span, HOLDING), shown.snapshot)
        for stage in (TAKEN, HANDED_OVER):  # so that the count begins anew
            await _approve_stage(transactions, _select_shown(declaration, span, stage), shown.snapshot)
    return approved


def _read_token(declaration: Declaration, token: str) -> _Token:
    try:
        read = msgspec.msgpack.decode(base64.urlsafe_b64decode(token), type=_Token)
    except ValueError, msgspec.DecodeError:
        read = None
    if read is None or read.name != declaration.name:
        raise RowsUnknownError(f"the token is not one of the references {declaration.name}; ask again what waits")
    return read


async def _check_snapshot(transactions: Transactions, snapshot: str) -> None:
    """Refuse a snapshot from the future. It is another server's, and would cover entries that nobody was shown."""
    sql = """SELECT pg_catalog.pg_snapshot_xmax($1::text::pg_catalog.pg_snapshot)
        > pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())"""
    async with transactions.begin() as transaction:
        if await transaction.connection.fetchval(sql, snapshot):
            raise RowsUnknownError("the values were counted on another database server; ask again what waits")


def _close(span: Span, now_ms: int) -> Span:
    """Return the span in which entries that were not shown go on waiting. It takes in those dropped since then."""
    is_recent = span.end_ms > now_ms - DAY_MS
    return span._replace(end_ms=now_ms + 1 if is_recent else span.end_ms, is_closed=True)


def _select_shown(declaration: Declaration, span: Span, stage: str) -> str:
    """Return the query for the span's entries in the snapshot $1 that come next after the time $2 and the id $3."""
    return f"""SELECT id, dropped_at FROM {DROPPED} gt_entry
        WHERE place = {quote_text(declaration.name)} AND stage = {stage} AND NOT is_approved
            AND (dropped_at, id) > (COALESCE($2::timestamptz, {to_time(span.start_ms)}), $3::bigint)
            AND dropped_at < {to_time(span.end_ms)} AND {fragments.was_committed_in("gt_entry", "$1")}
        ORDER BY dropped_at, id LIMIT {entries.ROWS_PER_STATEMENT_MAX}"""


async def _approve_stage(transactions: Transactions, select_shown: str, snapshot: str) -> int:
    sql = f"""WITH gt_approved AS (
            UPDATE {DROPPED} SET is_approved = true WHERE id = ANY (ARRAY(SELECT id FROM ({select_shown}) gt_shown))
            RETURNING dropped_at, id
        )
        SELECT dropped_at, id, pg_catalog.count(*) OVER () FROM gt_approved ORDER BY dropped_at DESC, id DESC LIMIT 1"""
    approved = 0
    after_time = None
    after_id = 0
    while True:
        async with transactions.begin() as (connection, _, _):
            last = await connection.fetchrow(sql, snapshot, after_time, after_id)
        if last is None:
            return approved
        after_time, after_id, count = last
        approved += count
