"""Runs a statement's read-only queries: `keep_if`, `unless` and `observe`.

They run before the cleanup is claimed, and again at the start of each transaction that deletes rows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.interface import ABSENT, NOT_OBSERVED, Keep, NotYet
from garbagetruck.cluster.handlers.sql import advice
from garbagetruck.cluster.handlers.sql.options import Statement
from garbagetruck.cluster.handlers.sql.parameters import SqlText
lazy from garbagetruck.cluster.handlers.sql.connections import Transaction

OBSERVED_ROWS_MAX = 1_000


async def observe_target(statement: Statement, values: Mapping[str, str], transaction: Transaction) -> str:
    """Run the statement's `keep_if`, `unless` and `observe` queries, and return a value that identifies the rows.

    Raise `Keep` if `keep_if` finds a row, and `NotYet` if `unless` finds a row. If the row from `keep_if` consists only
    of false or 0, the query is taken to be wrong, and `AttemptError` is raised instead.
    """
    row = await _fetch_first_row(transaction, statement.keep_if, values)
    if row is not None:
        # A query with EXISTS or count(*) always returns a row, which would keep every resource forever.
        if row == (False,):
            problem = f"`keep_if` of {statement.name} returns {row[0]} instead of no row"
            raise AttemptError(
                f"{problem}; move the query's test into its WHERE clause, so that the query returns a row only if the"
                " resource must be kept"
            )
        raise Keep(_extract_reason(row) or f"`keep_if` of {statement.name} finds a row")
    row = await _fetch_first_row(transaction, statement.unless, values)
    if row is not None:
        because = _extract_reason(row) or f"`unless` of {statement.name} finds a row"
        raise NotYet(because, again_in_s=statement.unless_every_s)
    return await read_identity(transaction, statement, values)


async def observe_rows(statement: Statement, values: Mapping[str, str], transaction: Transaction) -> str:
    """Run only the statement's `observe` query. `keep_if` and `unless` may find a row although the target is absent."""
    return await read_identity(transaction, statement, values)


async def read_identity(transaction: Transaction, statement: Statement, values: Mapping[str, str]) -> str:
    """Run the statement's `observe` query, and return a hash of its rows that does not depend on their order.

    The hash is the target's *identity*, which shows whether the rows were replaced. Return `ABSENT` if there are no
    rows, and `NOT_OBSERVED` if there is no such query.

    Changing the hash's format is risky. Normally, only hashes from the same process are compared. After a restore,
    however, a new hash is also compared with the one that the cluster first recorded, so a new format would make the
    rows look re-created.
    """
    if statement.observe is None:
        return NOT_OBSERVED
    prepared = await transaction.prepare(statement.observe.with_rows_as_text(OBSERVED_ROWS_MAX + 1))
    rows = await prepared.fetch_rows(values)
    if not rows:
        return ABSENT
    if len(rows) > OBSERVED_ROWS_MAX:
        message = f"observe of {statement.name} finds more than {OBSERVED_ROWS_MAX} rows; {advice.OBSERVE_ONE_ROW}"
        raise AttemptError(message, retryable=False, of_target=True)
    sorted_rows = "\n".join(sorted(repr(row) for row in rows))
    digest = hashlib.blake2b(sorted_rows.encode("utf-8", "surrogatepass"), digest_size=16)
    return f"{len(rows)} rows {digest.hexdigest()}"


async def _fetch_first_row(
    transaction: Transaction, query: SqlText | None, values: Mapping[str, str]
) -> tuple[object, ...] | None:
    if query is None:
        return None
    prepared = await transaction.prepare(query)
    return await prepared.fetch_first_row(values)


def _extract_reason(row: tuple[object, ...]) -> str:
    """Return the row's first column as a single line of text, or "" if that column is not a string."""
    return " ".join(row[0].split()) if row and isinstance(row[0], str) else ""
