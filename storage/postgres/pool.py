"""A pool of PostgreSQL connections, used by the storage, the `sql` handler and the survey.

The pool chooses a host, sets up TLS, validates the server, and hands out a connection for one transaction at a time. A
*pooler* is an external proxy such as PgBouncer.

Invariants:

- Behind a pooler, nothing depends on session state: each transaction applies its settings again, and prepared
  statements are unnamed. So a pooler may drop startup parameters, and may give each transaction another connection.
- If a primary is required, each transaction checks that it runs on one, because a pooler may switch servers at any
  time.
- A connection to another machine uses TLS, unless an `sslmode` allows plain text.
- Every wait for the server has a timeout.
- A commit that returns is durable, however the server's `synchronous_commit` is configured. If that setting is
  `remote_apply`, which guarantees more, it is left unchanged.
- A connection whose state is unknown is closed instead of reused. The server rolls back what was not committed.

This module does not deal with what the database is used for. It raises driver and OS errors, which callers translate.
All calls must come from one event loop.
"""

import asyncio
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import asyncpg

from garbagetruck.base.files import path_exists
from garbagetruck.base.reading import check_pem_file
from garbagetruck.storage.postgres.address import TLS_VARIABLES, Address, Host
from garbagetruck.storage.postgres.advice import advise_on_certificate, advise_on_silence
from garbagetruck.storage.postgres.tls_mode import CHOOSE_TLS_MODE, NO_TLS_MODE, lacks_tls_mode

CLOSE_TIMEOUT_S = 2.0
STATEMENT_CACHE_SIZE = 100
"""The size of the prepared-statement cache of a direct connection. A cache miss costs one more round trip."""
KEEPALIVE_SETTINGS: Mapping[str, str] = frozendict(
    {"tcp_keepalives_idle": "5", "tcp_keepalives_interval": "5", "tcp_keepalives_count": "3"}
)
"""TCP keepalive settings that let the server detect a dead client after 20 seconds.

The server's other timeouts do not apply while it waits for more COPY data. Without these settings, a client machine
that lost power during a COPY would keep its locks for the kernel's default of two hours.
"""
DATABASE_ID = """SELECT pg_catalog.concat(system_identifier, '/', oid)
    FROM pg_catalog.pg_control_system(), pg_catalog.pg_database WHERE datname = pg_catalog.current_database()"""
"""A query for an id that identifies the database. Standbys and other physical copies return the same id."""
SERVER_ID = "SELECT pg_catalog.encode(pg_catalog.timestamptz_send(pg_catalog.pg_postmaster_start_time()), 'hex')"
"""A query for an id that identifies the server until it restarts. Each standby has its own."""

type _TlsOption = ssl.SSLContext | bool | str | None

_PRIMARIES = ("read-write", "primary")
_FAILURES = (OSError, EOFError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)
_MISCONFIGURED = (
    ssl.SSLCertVerificationError,
    asyncpg.ClientConfigurationError,
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InvalidCatalogNameError,
)
_INSPECT = """SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('transaction_read_only') = 'on',
    pg_catalog.pg_backend_pid(), pg_catalog.current_setting('default_transaction_isolation') = 'serializable'"""
_DURABLE = """SELECT pg_catalog.set_config('synchronous_commit', 'on', true)
    WHERE pg_catalog.current_setting('synchronous_commit') <> 'remote_apply'"""
_DEFAULT_TLS_FILES = {
    "sslrootcert": "root.crt",
    "sslcrl": "root.crl",
    "sslcert": "postgresql.crt",
    "sslkey": "postgresql.key",
}


class WrongServerError(ConnectionError):
    """The server has the wrong role, such as standby, or the wrong database.

    None of the caller's statements has run.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolSettings:
    """The configuration of a `Pool`."""

    address: Address
    read_password: Callable[[], str | None] | None
    """A callback that returns the password for each new connection. If None, the address's password is used."""
    application_name: str
    connections_max: int
    connect_timeout_s: float
    """The total timeout for connecting, which is shared among all hosts."""
    answer_timeout_s: float
    in_transaction: Mapping[str, str]
    """Server settings to apply in every transaction. They override the settings in the address."""
    writable: bool
    """Whether the server must accept writes, regardless of the address's `target_session_attrs`."""
    harmless: tuple[type[BaseException], ...]
    """The exception types after which the transaction is rolled back and the connection is reused instead of closed."""
    resets_sessions: bool = False
    """Whether to reset the session after each transaction, because the statements may change session state.

    Behind a pooler, the session is not reset.
    """


class Pool:
    """A connection pool of limited size. `on_connect` is called with each new connection, inside a transaction."""

    def __init__(self, settings: PoolSettings, on_connect: Callable[[Any], Awaitable[None]] | None = None) -> None:
        self._settings = settings
        self._on_connect = on_connect
        self._address = settings.address
        self._pool: Any = None
        self._hosts = list(settings.address.hosts)
        """The hosts in the order to try. A host that fails moves to the end, so that others do not wait for it."""
        default_role = "read-write" if len(self._hosts) > 1 else "any"
        wanted = settings.address.target_session_attrs or default_role
        self._required_role = "read-write" if settings.writable else wanted
        """The role that the server must have, as a value of `target_session_attrs`."""
        self._has_pooler = False
        """True once a connection has gone through a pooler such as PgBouncer. All later ones are assumed to use it."""
        self._is_serializable = False
        """Whether the server's default isolation level was serializable when the newest connection was made."""

    async def open(self) -> None:
        """Create the pool without connecting, so that an unreachable database does not keep a node from starting."""
        assert self._pool is None
        self._pool = await asyncpg.create_pool(
            min_size=0,
            max_size=self._settings.connections_max,
            connect=self._connect,
            init=self._run_on_connect,
            reset=self._reset_session,
        )

    async def close(self) -> None:
        pool = self._pool
        self._pool = None
        if pool is None:
            return
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await pool.close()
        except _FAILURES:
            pool.terminate()

    @asynccontextmanager
    async def transaction(
        self,
        isolation: str,
        *,
        readonly: bool = False,
        wait_s: float | None = None,
        database_id: str = "",
        server_id: str = "",
        settings: Mapping[str, str] = frozendict(),
    ) -> AsyncIterator[Any]:
        """Yield a driver connection inside a transaction, which is committed when the block ends.

        `isolation` is `read_committed`, `repeatable_read` or `snapshot`. `repeatable_read` is upgraded to serializable
        if that is the server's default, since serializable isolation protects applications only if every writer uses
        it. `snapshot` is the same level, and is never upgraded. `wait_s` is the timeout for getting a connection.
        `settings` are further server settings for this transaction.

        Raises `WrongServerError` if the server does not have the required role, or if `database_id` or `server_id` is
        given and differs from the result of `DATABASE_ID` or `SERVER_ID`.
        """
        pool = self._pool
        assert pool is not None, "it is open"
        connection = await pool.acquire(timeout=wait_s)
        ended = False
        try:
            await self._begin_and_check_server(
                connection, isolation, settings, readonly=readonly, database_id=database_id, server_id=server_id
            )
            yield connection
            await connection.execute("COMMIT")
            ended = True
        except self._settings.harmless:
            if connection.is_in_transaction():
                await connection.execute("ROLLBACK")
            ended = True
            raise
        finally:
            if not ended:
                _terminate(connection)
            try:
                await pool.release(connection, timeout=CLOSE_TIMEOUT_S)
            except _FAILURES:
                _terminate(connection)

    async def _begin_and_check_server(
        self,
        connection: Any,
        isolation: str,
        settings: Mapping[str, str],
        *,
        readonly: bool,
        database_id: str,
        server_id: str,
    ) -> None:
        """Begin a transaction, and raise `WrongServerError` if the server has the wrong role or database.

        The driver returns no rows from a multi-statement script, so the check signals failure by dividing by zero.
        """
        conditions = {}
        if self._required_role in _PRIMARIES:
            conditions["a primary"] = "NOT pg_catalog.pg_is_in_recovery()"
        if database_id:
            conditions[f"the server of the database {database_id}"] = f"({DATABASE_ID}) = {quote_literal(database_id)}"
        if server_id:
            conditions["the one that answered before"] = f"({SERVER_ID}) = {quote_literal(server_id)}"
        check = ""
        if conditions:
            check = f"SELECT 1 / ({' AND '.join(conditions.values())})::integer"
        try:
            await self._begin_transaction(connection, isolation, settings, readonly=readonly, then=check)
        except asyncpg.DivisionByZeroError, asyncpg.FeatureNotSupportedError:  # a standby refuses `serializable`
            if not conditions:
                raise
            problem = f"the server is no longer {', or no longer '.join(conditions)}"
            raise WrongServerError(
                f"{problem}; check which server the address or its connection pooler points to"
            ) from None

    async def _begin_transaction(
        self,
        connection: Any,
        isolation: str = "read_committed",
        settings: Mapping[str, str] = frozendict(),
        *,
        readonly: bool = False,
        then: str = "",
    ) -> None:
        """Begin a transaction, apply its settings and run the SQL in `then`, all in one round trip."""
        if isolation == "repeatable_read" and self._is_serializable:
            isolation = "serializable"
        mode = "repeatable read" if isolation == "snapshot" else isolation.replace("_", " ")
        if readonly:
            mode += " READ ONLY"
        settings = {**self._address.settings, **self._settings.in_transaction, **settings}
        await connection.execute(
            f"BEGIN ISOLATION LEVEL {mode}; {_build_set_config_sql(settings, local=True)}; {_DURABLE}; {then}"
        )

    async def _run_on_connect(self, connection: Any) -> None:
        if self._on_connect is not None:
            await self._begin_transaction(connection)
            await self._on_connect(connection)
            await connection.execute("COMMIT")

    async def _reset_session(self, connection: Any) -> None:
        # Behind a pooler, the server session may already belong to another client, so it must not be reset.
        if self._settings.resets_sessions and not self._has_pooler:
            await connection.execute(
                f"{connection.get_reset_query()} {_build_set_config_sql(KEEPALIVE_SETTINGS, local=False)}"
            )

    # --- connecting ---------------------------------------------------------------------------------------------------

    async def _connect(self, *_: object, **__: object) -> Any:
        """Connect to the first suitable host. Each host gets an equal share of the remaining connect timeout."""
        if self._address.problem:
            raise asyncpg.ClientConfigurationError(self._address.problem)
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + self._settings.connect_timeout_s
        candidates = self._list_candidate_hosts()
        failures: dict[Host, Exception] = {}
        for at, (host, wanted) in enumerate(candidates):
            share_s = max(0.0, deadline_s - now_s()) / (len(candidates) - at)
            share_s = min(share_s, self._address.host_timeout_s or share_s)
            connection = None
            try:
                async with asyncio.timeout(share_s):
                    connection = await self._connect_to_host(host, wanted)
            except TimeoutError:
                failures[host] = TimeoutError(f"no connection within {share_s:.1f} s")
            except _FAILURES as error:
                failures[host] = _add_advice(error, self._address, host)
            else:
                return connection
            finally:
                # Treat the host as failed on cancellation too: the caller may time out before this host's own timeout.
                if connection is None:
                    self._hosts.remove(host)
                    self._hosts.append(host)
        raise _combine_errors(failures)

    def _list_candidate_hosts(self) -> list[tuple[Host, str]]:
        """Return the (host, required role) pairs to try, in order."""
        rounds = ("standby", "any") if self._required_role == "prefer-standby" else (self._required_role,)
        return [(host, each) for each in rounds for host in self._hosts]

    async def _connect_to_host(self, host: Host, wanted: str) -> Any:
        """Connect to one host. If a pooler is detected, reconnect with the statement cache disabled."""
        if not self._has_pooler:
            connection, is_direct = await self._validate_server(await self._log_in(host, STATEMENT_CACHE_SIZE), wanted)
            if is_direct:
                return connection
            connection.terminate()  # this connection would use named prepared statements, which a pooler breaks
            self._has_pooler = True
        connection, _ = await self._validate_server(await self._log_in(host, 0), wanted)
        return connection

    async def _log_in(self, host: Host, cache_size: int) -> Any:
        """Log in to one host. If `sslmode` permits both TLS and plain connections, fall back from one to the other."""
        first, *fallback = _list_tls_options(self._address, host)
        try:
            return await self._log_in_with_tls_option(host, first, cache_size)
        except _FAILURES as error:
            if not fallback or isinstance(error, asyncpg.InvalidPasswordError | asyncpg.InvalidCatalogNameError):
                raise
        return await self._log_in_with_tls_option(host, fallback[0], cache_size)

    async def _log_in_with_tls_option(self, host: Host, tls: _TlsOption, cache_size: int) -> Any:
        address = self._address
        settings = self._settings
        required_role = "read-write" if settings.writable else address.target_session_attrs
        try:
            return await asyncpg.connect(
                f"postgresql://?{urlencode(address.for_driver)}",
                host=host.name,
                port=host.port,
                user=address.user,
                password=settings.read_password or address.password or None,
                database=address.database,
                ssl=tls,
                # If the address names no host, the driver finds the hosts itself and must pick one by role.
                target_session_attrs="any" if host.name else required_role,
                timeout=settings.connect_timeout_s,
                command_timeout=settings.answer_timeout_s,
                statement_cache_size=cache_size,
                server_settings={**address.at_start, "application_name": settings.application_name},
            )
        except UnicodeError:
            raise asyncpg.ClientConfigurationError("the address has an invalid host name; correct it") from None
        except KeyError:  # The driver takes this user's name instead, but a pod's `runAsUser` often has none.
            if address.user:
                raise
            problem = "the address names no role, and this process's user id has no name"
            raise asyncpg.ClientConfigurationError(f"{problem}; write postgresql://ROLE@HOST/DATABASE") from None

    async def _validate_server(self, connection: Any, wanted: str) -> tuple[Any, bool]:
        """Check the server's role, and return (connection, True if it is direct rather than through a pooler).

        If the server does not have the role `wanted`, close the connection and raise `WrongServerError`.
        """
        try:
            # Query the server, because the status that a pooler reports at login may predate a failover.
            standby, readonly, pid, is_serializable = await self._query_server_status(connection)
            fits = {"read-write": not readonly, "read-only": readonly, "primary": not standby, "standby": standby}
            if fits.get(wanted, True):
                self._is_serializable = is_serializable
                # A pooler reports a fake process id at login, so that cancel requests are sent to the pooler.
                is_direct = pid == connection.get_server_pid()
                set_keepalives = _build_set_config_sql(KEEPALIVE_SETTINGS, local=False) if is_direct else ""
                await connection.execute(f"ROLLBACK; {set_keepalives}")
                return connection, is_direct
        except BaseException:
            connection.terminate()
            raise
        connection.terminate()
        if standby:
            found = "a standby"
        elif readonly:
            found = "read-only"
        else:
            found = "a primary"
        raise WrongServerError(f"the server is {found}; name a {wanted} one in the address")

    async def _query_server_status(self, connection: Any) -> Any:
        """Return the server's (is standby, is read-only, process id, is serializable by default).

        The query runs in a normal transaction, which also tests the address's settings. The transaction is left open.
        """
        try:
            await self._begin_transaction(connection)
            unnamed = await connection.prepare(_INSPECT, name="")
            return await unnamed.fetchrow()
        except (asyncpg.UndefinedObjectError, asyncpg.DataError) as error:
            raise asyncpg.ClientConfigurationError(f"{error}; correct this parameter of the address") from None
        except (asyncpg.PostgresConnectionError, asyncpg.InterfaceError) as error:
            remedy = "if you use a connection pooler, it must run in session or transaction mode"
            raise ConnectionError(f"cannot start a transaction: {error}; {remedy}") from None


def _add_advice(error: Exception, address: Address, host: Host) -> Exception:
    """Return an error of the same class of causes that also has a remedy, or `error` itself if none is known."""
    if isinstance(error, ssl.SSLCertVerificationError):
        misconfigured: Exception = asyncpg.ClientConfigurationError(f"{error}; {advise_on_certificate(error, address)}")
        return misconfigured
    if isinstance(error, FileNotFoundError | ConnectionRefusedError) and (advice := advise_on_silence(address, host)):
        return ConnectionError(f"{error}; {advice}")
    if isinstance(error, ConnectionError) and lacks_tls_mode(address, [host], os.environ):
        return ConnectionError(f"{error}; TLS is required, because the address {NO_TLS_MODE}; {CHOOSE_TLS_MODE}")
    return error


def _combine_errors(failures: Mapping[Host, Exception]) -> Exception:
    """Combine the connection errors of all hosts into one exception."""
    if len(failures) == 1:
        return next(iter(failures.values()))
    descriptions = []
    for host, error in failures.items():
        port = f":{host.port}" if host.port else ""
        descriptions.append(f"{host.name}{port} ({error})")
    misconfigured = any(isinstance(error, _MISCONFIGURED) for error in failures.values())
    kind: type[Exception] = asyncpg.ClientConfigurationError if misconfigured else ConnectionError
    return kind(f"no host can be used: {', '.join(descriptions)}")


def _build_set_config_sql(settings: Mapping[str, str], *, local: bool) -> str:
    """Return a statement that applies `settings` to the current transaction if `local`, or else to the session."""
    calls = (
        f"pg_catalog.set_config({quote_literal(name)}, {quote_literal(value)}, {local})"
        for name, value in settings.items()
    )
    return f"SELECT {', '.join(calls)}"


def quote_literal(text: str) -> str:
    """Quote `text` as a SQL string literal that works regardless of `standard_conforming_strings`."""
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def _terminate(connection: Any) -> None:
    with suppress(asyncpg.InterfaceError):  # the pool may have already released the closed connection
        connection.terminate()


# --- TLS --------------------------------------------------------------------------------------------------------------
# TLS is set up here because the driver does not support sslrootcert=system, and fails if the home folder is unreadable.


def _list_tls_options(address: Address, host: Host) -> list[_TlsOption]:
    """Return the values to try for the driver's `ssl` argument, in order.

    A context means TLS, False means no TLS, and None or a mode lets the driver read the service file.
    """
    needs_tls = lacks_tls_mode(address, [host], os.environ)
    if "service" in address.for_driver:
        return ["require" if needs_tls else None]
    params = {name: os.environ[each] for name, each in TLS_VARIABLES.items() if os.environ.get(each)}
    params |= address.for_driver
    mode = params.get("sslmode", "require" if needs_tls else "prefer").replace("_", "-")
    if mode == "disable" or (host.name or "").startswith("/"):
        return [False]
    params = _find_default_tls_files() | params
    if mode in ("allow", "prefer"):
        params.pop("sslrootcert", None)
    elif mode != "require" and "sslrootcert" not in params:
        raise asyncpg.ClientConfigurationError(f"sslmode={mode} needs sslrootcert=FILE or sslrootcert=system")
    files = [f"{name}={params[name]}" for name in _DEFAULT_TLS_FILES if params.get(name, "system") != "system"]
    try:
        paths = ssl.get_default_verify_paths()
        context = (
            _create_tls_context(mode, params) if files else _get_cached_tls_context(mode, tuple(params.items()), paths)
        )
    except (OSError, KeyError) as error:
        problem = f"TLS cannot be set up with {', '.join(files) or 'these parameters'}: {error}"
        raise asyncpg.ClientConfigurationError(f"{problem}; specify PEM files that this user can read") from None
    if mode == "allow":
        return [False, context]
    return [context, False] if mode == "prefer" else [context]


def _find_default_tls_files() -> dict[str, str]:
    """Return those of libpq's default TLS files that exist in `~/.postgresql`, keyed by parameter name."""
    try:
        folder = Path.home() / ".postgresql"
        return {name: str(folder / file) for name, file in _DEFAULT_TLS_FILES.items() if path_exists(folder / file)}
    except OSError, RuntimeError:
        return {}


@cache
def _get_cached_tls_context(
    mode: str, params: tuple[tuple[str, str], ...], _system: ssl.DefaultVerifyPaths
) -> ssl.SSLContext:
    """Return a cached TLS context, for parameters that name no files.

    Loading the system's CA certificates for every connection would block the event loop.
    """
    return _create_tls_context(mode, dict(params))


def _create_tls_context(mode: str, params: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["postgresql"])
    authority = params.get("sslrootcert")
    context.check_hostname = mode not in ("allow", "prefer", "require", "verify-ca") or authority == "system"
    if authority is None:
        context.verify_mode = ssl.CERT_NONE
    elif authority == "system":
        context.load_default_certs()
    else:
        context.load_verify_locations(check_pem_file(authority))
    if authority is not None and "sslcrl" in params:
        context.load_verify_locations(check_pem_file(params["sslcrl"]))
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    if "sslcert" in params:
        certificate = check_pem_file(params["sslcert"])
        key = check_pem_file(params.get("sslkey", certificate))
        context.load_cert_chain(certificate, key, lambda: params.get("sslpassword", ""))
    context.minimum_version = ssl.TLSVersion[params.get("ssl_min_protocol_version", "TLSv1.2").replace(".", "_")]
    if "ssl_max_protocol_version" in params:
        context.maximum_version = ssl.TLSVersion[params["ssl_max_protocol_version"].replace(".", "_")]
    return context
