"""Gives read-only transactions on one server, and turns the driver's errors into those of a survey.

Invariants:

- A table whose rows a policy would hide raises an error.
- All transactions between two calls of `identify` run on the same server, also behind a pooler or a load balancer.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any

import asyncpg

from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.pool import SERVER_ID, Pool, PoolSettings, WrongServerError
from garbagetruck.survey.errors import Failure, SurveyError

VERSION_MIN = 13
CONNECTIONS_MAX = 4
"""A reading needs one. The others serve a caller that begins a second reading before it has finished the first."""
CONNECT_TIMEOUT_S = 15.0
STATEMENT_TIMEOUT_S = 300
LOCK_TIMEOUT_MS = 250
"""This is less than the server's `deadlock_timeout`, so that in a deadlock we give up before a migration does."""
RETRY_DELAY_S = 0.5
RETRIES_MAX = 40

_SETTINGS = frozendict(
    row_security="off",
    lock_timeout=f"{LOCK_TIMEOUT_MS}ms",
    statement_timeout=f"{STATEMENT_TIMEOUT_S}s",
    idle_in_transaction_session_timeout="60s",
    jit="off",
)
FOR_OWN_STATEMENTS = frozendict(
    search_path="pg_catalog, pg_temp",  # no function or operator of the application stands in for a built-in one
    bytea_output="escape",  # a name stays readable in a binary field of a composite value
    enable_seqscan="off",
    max_parallel_workers_per_gather="0",
)
_CONFLICTS = (asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError, asyncpg.SerializationError)
"""What a migration causes, on a replica also the replay of a vacuum."""
_ERRORS = (OSError, EOFError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)
_LOST = (
    OSError,
    EOFError,
    asyncpg.PostgresConnectionError,
    asyncpg.OperatorInterventionError,
    asyncpg.TooManyConnectionsError,
    asyncpg.IdleInTransactionSessionTimeoutError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,  # the server's last message has come between two statements
)
_EXPLANATIONS: tuple[tuple[Any, Failure, str], ...] = (
    (asyncpg.ClientConfigurationError, Failure.SETTINGS, "check the address"),
    (asyncpg.InvalidCatalogNameError, Failure.NOT_FOUND, "correct the database's name in the address"),
    (
        asyncpg.InvalidAuthorizationSpecificationError,
        Failure.PERMISSION,
        "check the role, and give its password in the address, in PGPASSWORD or in ~/.pgpass",
    ),
    (asyncpg.InsufficientPrivilegeError, Failure.PERMISSION, "grant the role that right, or BYPASSRLS for a policy"),
    (asyncpg.SerializationError, Failure.REFUSED, "turn on hot_standby_feedback at the replica, or name the primary"),
    (_CONFLICTS, Failure.REFUSED, "try again when the migration, or whatever else holds the lock, has ended"),
    (WrongServerError, Failure.UNREACHABLE, "try again, with an address that always leads to the same server"),
    (asyncpg.QueryCanceledError, Failure.REFUSED, f"try again; a statement may take {STATEMENT_TIMEOUT_S} s"),
    (_LOST, Failure.UNREACHABLE, "check that the server runs and can be reached, and try again"),
)


class Server:
    """The server at an address. All calls come from one event loop."""

    def __init__(self, address: Address) -> None:
        self.title = address.described
        self.version = 0
        self.encoding = ""
        self.page_bytes = 0
        self.role = ""
        self._id = ""
        self._pool = Pool(
            PoolSettings(
                address=address,
                read_password=None,
                application_name="garbagetruck survey",
                connections_max=CONNECTIONS_MAX,
                connect_timeout_s=CONNECT_TIMEOUT_S,
                answer_timeout_s=STATEMENT_TIMEOUT_S + 10,
                in_transaction=_SETTINGS,
                writable=False,
                # The rollback after a cancellation waits until the driver has told the server to stop.
                harmless=(*_CONFLICTS, asyncio.CancelledError),
            )
        )

    async def open(self) -> None:
        await self._pool.open()
        await self.identify()

    async def close(self) -> None:
        await self._pool.close()

    async def identify(self) -> None:
        """Learn about the server that answers now, and accept only that one from now on."""
        self._id = ""
        self.version = 0
        with self.explain_errors():
            async with self.transaction(FOR_OWN_STATEMENTS) as connection:
                self._id, self.version, self.encoding, self.page_bytes, self.role = await connection.fetchrow(
                    f"""SELECT ({SERVER_ID}), current_setting('server_version_num')::integer / 10000,
                    getdatabaseencoding(), current_setting('block_size')::integer, current_user"""
                )
        if self.version < VERSION_MIN:
            problem = f"{self.title} is PostgreSQL {self.version}"
            raise SurveyError(Failure.REFUSED, problem, f"upgrade it to {VERSION_MIN} or newer")

    def transaction(
        self, settings: Mapping[str, str] = frozendict(), *, isolation: str = "read_committed"
    ) -> AbstractAsyncContextManager[Any]:
        if self.version >= 17:  # noqa: PLR2004  # which added this setting
            settings = {**settings, "transaction_timeout": "0"}
        return self._pool.transaction(
            isolation, readonly=True, wait_s=2 * CONNECT_TIMEOUT_S, server_id=self._id, settings=settings
        )

    @contextmanager
    def explain_errors(self, subject: str = "", remedy: str = "see the server's log") -> Iterator[None]:
        """Raise `SurveyError` for an error of the driver while it reads `subject`. `remedy` is for unknown causes."""
        try:
            yield
        except _ERRORS as error:
            where = f"{subject} in {self.title}" if subject else self.title
            # The details of a server's error may quote the application's values.
            reason = getattr(error, "message", None) or str(error) or "the server does not answer"
            known = ((failure, advice) for kind, failure, advice in _EXPLANATIONS if isinstance(error, kind))
            failure, remedy = next(known, (Failure.REFUSED, remedy))
            if not isinstance(error, asyncpg.PostgresError | asyncpg.InternalClientError) and "; " in reason:
                reason, _, remedy = reason.partition("; ")  # the pool knows better
            raise SurveyError(failure, f"cannot read {where}: {reason}", remedy) from error


async def retry_conflicts[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Run a transaction again while a lock or the replay is in its way. Between the attempts it holds nothing."""
    for _ in range(RETRIES_MAX):
        try:
            return await attempt()
        except _CONFLICTS:
            await asyncio.sleep(RETRY_DELAY_S)
    return await attempt()
