"""`Transactions`, which opens the transactions of one declaration. Each begins by verifying the database.

They run under READ COMMITTED, whatever the server's default is, because a decision must see all that was committed
before it got its locks. The pool checks the server's role and the database's id, and makes each commit durable.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.interface import WrongStore
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql.errors import CommitUnknownError
from garbagetruck.cluster.handlers.sql.references.verification import format_pending_checks, verify_tables
lazy from garbagetruck.cluster.handlers.sql.connections import Connections

IDLE_MS_MAX = 3_000
"""How long a frozen node keeps its locks. After that, the server ends its session."""

_SEE_ALL_ROWS = "SET LOCAL row_security = off"
"""Whatever the handler allows its own statements, a policy must raise an error here, and not hide a row."""
_PLANNER_SETTINGS = """SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off; SET LOCAL plan_cache_mode = force_custom_plan"""
"""These keep all lookups on their indexes, even while a table's statistics are out of date."""


class Verified(NamedTuple):
    """An open transaction in a database that is as declared."""

    connection: Any
    tables: str
    """The identity of the tables."""
    translate_error: Callable[[BaseException], AttemptError | None]
    """Words an error of the driver without secrets. It returns None for any other exception."""


class Transactions:
    """Opens transactions on the connections of a handler, for as long as that handler runs."""

    def __init__(self, declaration: Declaration, get_connections: Callable[[], Connections | None]) -> None:
        self._declaration = declaration
        self._get_connections = get_connections

    @asynccontextmanager
    async def begin(self, tables: str | None = None) -> AsyncIterator[Verified]:
        """Open a transaction, which is committed when the block ends. Any failure raises `RowsUnknownError`.

        If `tables` is given, the tables must still have that identity.
        """
        connections = self._get_connections()
        if connections is None:
            raise RowsUnknownError(f"the handler {self._declaration.handler} is not running on this node")
        try:
            async with connections.read_committed() as connection:
                found = await verify_tables(connection, self._declaration)
                if tables is not None and found != tables:
                    raise RowsUnknownError(f"a table of the references {self._declaration.name} was created again")
                idle_setting = f"SET LOCAL idle_in_transaction_session_timeout = {IDLE_MS_MAX}"
                checks = format_pending_checks(self._declaration)
                await connection.execute("; ".join([idle_setting, _SEE_ALL_ROWS, _PLANNER_SETTINGS, *checks]))
                yield Verified(connection, found, connections.translate_error)
        except (AttemptError, WrongStore) as error:
            may_have_committed = isinstance(error, CommitUnknownError)
            raise RowsUnknownError(describe_failure(error), may_have_committed=may_have_committed) from None


def describe_failure(error: AttemptError | WrongStore) -> str:
    """Return the message of an error, without the advice that only suits the handler's own statements."""
    return "; ".join(clause for clause in str(error).split("; ") if "`batches_max`" not in clause)
