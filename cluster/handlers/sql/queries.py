"""Asks a statement's queries: `keep_if`, `unless` and `observe`. They run before a claim, and in each transaction."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.interface import ABSENT, NOT_OBSERVED, Keep, NotYet
from garbagetruck.cluster.handlers.sql import advice
from garbagetruck.cluster.handlers.sql.options import Statement
from garbagetruck.cluster.handlers.sql.parameters import SqlText

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Transaction

OBSERVED_ROWS_MAX = 1_000


async def observe(statement: Statement, values: Mapping[str, str], transaction: Transaction) -> str:
    """Return the target's identity. Raises `Keep` and `NotYet` where the statement's conditions say so."""
    if (row := await _first_row(transaction, statement.keep_if, values)) is not None:
        if row == (False,):  # as from EXISTS or count(*), whose row would keep every resource for ever
            problem = (
                f"`keep_if` of {statement.name} answers {row[0]}; put the condition in WHERE, so that it finds no row"
            )
            raise AttemptError(problem)
        raise Keep(_reason_in(row) or f"`keep_if` of {statement.name} finds a row")
    if (row := await _first_row(transaction, statement.unless, values)) is not None:
        because = _reason_in(row) or f"`unless` of {statement.name} finds a row"
        raise NotYet(because, again_in_s=statement.unless_every_s)
    return await identity(transaction, statement, values)


async def identity(transaction: Transaction, statement: Statement, values: Mapping[str, str]) -> str:
    """What `observe` finds, as a digest of its rows in whatever order they come.

    Its form may change between releases: an attempt compares only what its own process has observed.
    """
    if statement.observe is None:
        return NOT_OBSERVED
    prepared = await transaction.prepare(statement.observe.as_text(OBSERVED_ROWS_MAX + 1))
    rows = await prepared.rows(values)
    if not rows:
        return ABSENT
    if len(rows) > OBSERVED_ROWS_MAX:
        message = f"observe of {statement.name} finds more than {OBSERVED_ROWS_MAX} rows; {advice.OBSERVE_ONE_ROW}"
        raise AttemptError(message, retryable=False, of_target=True)
    digest = hashlib.blake2b("\n".join(sorted(map(repr, rows))).encode("utf-8", "surrogatepass"), digest_size=16)
    return f"{len(rows)} rows {digest.hexdigest()}"


async def _first_row(
    transaction: Transaction, query: SqlText | None, values: Mapping[str, str]
) -> tuple[object, ...] | None:
    if query is None:
        return None
    prepared = await transaction.prepare(query)
    return await prepared.first_row(values)


def _reason_in(row: tuple[object, ...]) -> str:
    """The text in the first column, on one line; empty if that is no text."""
    return " ".join(row[0].split()) if row and isinstance(row[0], str) else ""
