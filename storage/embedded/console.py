"""Runs SQL as the superuser of an embedded server, to inject faults. Do not use it on data that matters.

Each statement runs outside any transaction block, so statements that PostgreSQL forbids in one also work.
"""

from collections.abc import Sequence

import asyncpg

from garbagetruck.base.printing import redact_secrets
from garbagetruck.storage.errors import StorageUnreachable

TIMEOUT_S = 15.0


async def execute(dsn: str, password: str, statements: Sequence[str]) -> None:
    """Run the statements in order until one fails. Raises StorageUnreachable with the server's message."""
    try:
        connection = await asyncpg.connect(dsn, password=password, timeout=TIMEOUT_S, command_timeout=TIMEOUT_S)
        try:
            for statement in statements:
                await connection.execute(statement)
        finally:
            await connection.close(timeout=TIMEOUT_S)
    except (OSError, TimeoutError, asyncpg.PostgresError, asyncpg.InterfaceError) as error:
        raise StorageUnreachable(redact_secrets(str(error) or type(error).__name__, (password,))) from None
