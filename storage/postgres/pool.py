"""Connections to a PostgreSQL database, for the storage and the `sql` handler alike.

Duty: choose a host, secure and check a connection to it, and lend that for one transaction at a time.

Invariants:

- Behind a pooler nothing rests on a session: each transaction sets its own settings, and no prepared statement has a
  name. So a pooler may drop start parameters, and may give each transaction another server connection.
- Where a primary is wanted, each transaction checks that it runs on one. A pooler may lead elsewhere at any time.
- No wait for the server is without a bound.
- A commit that returns is durable, whatever `synchronous_commit` says. `remote_apply`, which promises more, stays.
- A connection whose state is unknown is closed, not used again. The server rolls back what was not committed.

Must not know: what the database is used for. Errors are the driver's and the system's; each user translates them.
Threads: one event loop.
"""

import asyncio
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.parse import urlencode

import asyncpg

from garbagetruck.base.reading import pem_path
from garbagetruck.storage.postgres.address import TLS_VARIABLES, Address, Host

CLOSE_TIMEOUT_S = 2.0
STATEMENTS_KEPT_MAX = 100
"""Of a connection without a pooler. A statement that is not kept takes one more round trip."""
PROBES: Mapping[str, str] = MappingProxyType(
    {"tcp_keepalives_idle": "5", "tcp_keepalives_interval": "5", "tcp_keepalives_count": "3"}
)
"""After 20 seconds without an answer the server knows that we are gone. Its other timeouts do not hold while it waits
for more of a COPY: a machine that lost its power then would keep its locks for the kernel's two hours.
"""
DATABASE_ID = """SELECT pg_catalog.concat(system_identifier, '/', oid)
    FROM pg_catalog.pg_control_system(), pg_catalog.pg_database WHERE datname = pg_catalog.current_database()"""
"""Selects what tells a database from others. A standby, and any other copy of the server's files, has the same."""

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
_IN_HOME = {"sslrootcert": "root.crt", "sslcrl": "root.crl", "sslcert": "postgresql.crt", "sslkey": "postgresql.key"}


class WrongServerError(ConnectionError):
    """The server is not the one that is wanted. No statement of the caller has run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolSettings:
    """What the user of a pool decides."""

    address: Address
    read_password: Callable[[], str | None] | None
    """Called for each new connection; None for the password in the address."""
    application_name: str
    connections_max: int
    connect_timeout_s: float
    """For all hosts together."""
    answer_timeout_s: float
    in_transaction: Mapping[str, str]
    """Settings of the server that hold in every transaction, whatever the address says."""
    writable: bool
    """Whether only a server that takes writes will do, whatever the address says."""
    harmless: tuple[type[BaseException], ...]
    """Errors after which the transaction is rolled back and the connection is used again."""
    resets_sessions: bool = False
    """Whether statements may leave something in their session, which must then be undone."""


class Pool:
    """A bounded pool. `on_connect` is called with each new connection, within a transaction."""

    def __init__(self, settings: PoolSettings, on_connect: Callable[[Any], Awaitable[None]] | None = None) -> None:
        self._settings = settings
        self._on_connect = on_connect
        self._address = settings.address
        self._pool: Any = None
        self._hosts = list(settings.address.hosts)
        """In the order in which they are tried: one that failed goes to the end, so a silent one costs time once."""
        wanted = settings.address.target_session_attrs or ("read-write" if len(self._hosts) > 1 else "any")
        self._wanted = "read-write" if settings.writable else wanted
        """What a server has to be, in the words of `target_session_attrs`."""
        self._has_pooler = False
        """Whether any connection was found to go through a pooler. From then on all are taken to."""
        self._is_serializable = False
        """Whether the newest connection found that to be the default isolation."""

    async def open(self) -> None:
        """Connects to nothing yet: a database that is away keeps no node from starting."""
        assert self._pool is None
        self._pool = await asyncpg.create_pool(
            min_size=0,
            max_size=self._settings.connections_max,
            connect=self._connect,
            init=self._introduce,
            reset=self._reset,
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
        self, isolation: str, *, readonly: bool = False, wait_s: float | None = None, database_id: str = ""
    ) -> AsyncIterator[Any]:
        """The driver's connection in a transaction, which is committed when the block ends.

        `isolation` is `read_committed` or `repeatable_read`. The latter is raised to serializable where that is the
        default, since it protects applications only if every writer uses it. `wait_s` bounds the wait for a connection.
        Raises `WrongServerError`, also if `database_id` is given and `DATABASE_ID` selects another.
        """
        pool = self._pool
        assert pool is not None, "it is open"
        connection = await pool.acquire(timeout=wait_s)
        ended = False
        try:
            await self._begin_checked(connection, isolation, database_id, readonly=readonly)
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

    async def _begin_checked(self, connection: Any, isolation: str, database_id: str, *, readonly: bool) -> None:
        """The driver returns no rows of a script, so a condition that does not hold divides by zero."""
        conditions = {"a primary": "NOT pg_catalog.pg_is_in_recovery()"} if self._wanted in _PRIMARIES else {}
        if database_id:
            conditions[f"that of the database {database_id}"] = f"({DATABASE_ID}) = {_literal(database_id)}"
        check = f"SELECT 1 / ({' AND '.join(conditions.values())})::integer" if conditions else ""
        try:
            await self._begin(connection, isolation, readonly=readonly, then=check)
        except (asyncpg.DivisionByZeroError, asyncpg.FeatureNotSupportedError):  # a standby refuses `serializable`
            if not conditions:
                raise
            problem = f"the server is no longer {', or no longer '.join(conditions)}"
            raise WrongServerError(f"{problem}; see where the address or its pooler leads") from None

    async def _begin(
        self, connection: Any, isolation: str = "read_committed", *, readonly: bool = False, then: str = ""
    ) -> None:
        """In one round trip."""
        if isolation == "repeatable_read" and self._is_serializable:
            isolation = "serializable"
        mode = isolation.replace("_", " ") + (" READ ONLY" if readonly else "")
        settings = {**self._address.settings, **self._settings.in_transaction}
        await connection.execute(f"BEGIN ISOLATION LEVEL {mode}; {_setting(settings, local=True)}; {_DURABLE}; {then}")

    async def _introduce(self, connection: Any) -> None:
        if self._on_connect is not None:
            await self._begin(connection)
            await self._on_connect(connection)
            await connection.execute("COMMIT")

    async def _reset(self, connection: Any) -> None:
        # Behind a pooler the session may be another client's by now.
        if self._settings.resets_sessions and not self._has_pooler:
            await connection.execute(f"{connection.get_reset_query()} {_setting(PROBES, local=False)}")

    # --- connecting ---------------------------------------------------------------------------------------------------

    async def _connect(self, *_: object, **__: object) -> Any:
        """A connection to the first host that fits. Each has an equal share of the time that is left."""
        if self._address.problem:
            raise asyncpg.ClientConfigurationError(self._address.problem)
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + self._settings.connect_timeout_s
        candidates = self._candidates()
        failures: dict[Host, Exception] = {}
        for at, (host, wanted) in enumerate(candidates):
            share_s = max(0.0, deadline_s - now_s()) / (len(candidates) - at)
            share_s = min(share_s, self._address.host_timeout_s or share_s)
            connection = None
            try:
                async with asyncio.timeout(share_s):
                    connection = await self._connect_to(host, wanted)
            except TimeoutError:
                failures[host] = TimeoutError(f"no connection within {share_s:.1f} s")
            except _FAILURES as error:
                failures[host] = error
            else:
                return connection
            finally:
                if connection is None:  # also when cancelled: the caller may have less time than one host's share
                    self._hosts.remove(host)
                    self._hosts.append(host)
        raise _one_error(failures)

    def _candidates(self) -> list[tuple[Host, str]]:
        """Each host with what it has to be."""
        rounds = ("standby", "any") if self._wanted == "prefer-standby" else (self._wanted,)
        return [(host, each) for each in rounds for host in self._hosts]

    async def _connect_to(self, host: Host, wanted: str) -> Any:
        if not self._has_pooler:
            connection, is_direct = await self._checked(await self._log_in(host, STATEMENTS_KEPT_MAX), wanted)
            if is_direct:
                return connection
            connection.terminate()  # it would name its statements
            self._has_pooler = True
        connection, _ = await self._checked(await self._log_in(host, 0), wanted)
        return connection

    async def _log_in(self, host: Host, statements_kept: int) -> Any:
        first, *fallback = _transports(self._address, host)
        try:
            return await self._log_in_by(host, first, statements_kept)
        except _FAILURES as error:
            if not fallback or isinstance(error, asyncpg.InvalidPasswordError | asyncpg.InvalidCatalogNameError):
                raise
        return await self._log_in_by(host, fallback[0], statements_kept)

    async def _log_in_by(self, host: Host, tls: ssl.SSLContext | bool | None, statements_kept: int) -> Any:
        address = self._address
        settings = self._settings
        named = "read-write" if settings.writable else address.target_session_attrs
        try:
            return await asyncpg.connect(
                f"postgresql://?{urlencode(address.for_driver)}",
                host=host.name,
                port=host.port,
                user=address.user,
                password=settings.read_password or address.password or None,
                database=address.database,
                ssl=tls,
                # Hosts that the address does not name are the driver's to find and to choose from.
                target_session_attrs="any" if host.name else named,
                timeout=settings.connect_timeout_s,
                command_timeout=settings.answer_timeout_s,
                statement_cache_size=statements_kept,
                server_settings={**address.at_start, "application_name": settings.application_name},
            )
        except UnicodeError:
            raise asyncpg.ClientConfigurationError("the address has a host that is no valid name; correct it") from None

    async def _checked(self, connection: Any, wanted: str) -> tuple[Any, bool]:
        """The connection, and whether no pooler is in between. It is closed unless its server is what is wanted."""
        try:
            # The server is asked: what a pooler reports at the log-in may date from before a failover.
            standby, readonly, pid, is_serializable = await self._inspect(connection)
            fits = {"read-write": not readonly, "read-only": readonly, "primary": not standby, "standby": standby}
            if fits.get(wanted, True):
                self._is_serializable = is_serializable
                # A pooler reports a made-up process id at the log-in, so that it receives the requests to cancel.
                is_direct = pid == connection.get_server_pid()
                await connection.execute(f"ROLLBACK; {_setting(PROBES, local=False) if is_direct else ''}")
                return connection, is_direct
        except BaseException:
            connection.terminate()
            raise
        connection.terminate()
        found = "a standby" if standby else "read-only" if readonly else "a primary"
        raise WrongServerError(f"the server is {found}; name a {wanted} one in the address")

    async def _inspect(self, connection: Any) -> Any:
        """Begins a transaction as all later ones are begun, and leaves it open."""
        try:
            await self._begin(connection)
            unnamed = await connection.prepare(_INSPECT, name="")
            return await unnamed.fetchrow()
        except (asyncpg.UndefinedObjectError, asyncpg.DataError) as error:
            raise asyncpg.ClientConfigurationError(f"{error}; correct this parameter of the address") from None
        except (asyncpg.PostgresConnectionError, asyncpg.InterfaceError) as error:
            remedy = "a pooler in between must run in session or transaction mode"
            raise ConnectionError(f"no transaction can be begun: {error}; {remedy}") from None


def _one_error(failures: Mapping[Host, Exception]) -> Exception:
    if len(failures) == 1:
        return next(iter(failures.values()))
    each = (f"{host.name}{f':{host.port}' if host.port else ''} ({error})" for host, error in failures.items())
    misconfigured = any(isinstance(error, _MISCONFIGURED) for error in failures.values())
    kind: type[Exception] = asyncpg.ClientConfigurationError if misconfigured else ConnectionError
    return kind(f"no host can be used: {', '.join(each)}")


def _setting(settings: Mapping[str, str], *, local: bool) -> str:
    """A statement that sets them, for the transaction or for the session."""
    calls = (f"pg_catalog.set_config({_literal(name)}, {_literal(value)}, {local})" for name, value in settings.items())
    return f"SELECT {', '.join(calls)}"


def _literal(text: str) -> str:
    """In the form that does not depend on `standard_conforming_strings`."""
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def _terminate(connection: Any) -> None:
    with suppress(asyncpg.InterfaceError):  # the pool noticed before us that it is closed
        connection.terminate()


# --- TLS --------------------------------------------------------------------------------------------------------------
# The driver's own knows no sslrootcert=system, and fails where the home folder cannot be read.


def _transports(address: Address, host: Host) -> list[ssl.SSLContext | bool | None]:
    """The ways to try, in order: by this TLS, without TLS (False), or as the driver finds in a service file (None)."""
    if "service" in address.for_driver:
        return [None]
    given = {name: os.environ[each] for name, each in TLS_VARIABLES.items() if os.environ.get(each)}
    given |= address.for_driver
    mode = given.get("sslmode", "prefer").replace("_", "-")
    if mode == "disable" or (host.name or "").startswith("/"):
        return [False]
    given = _files_in_home() | given
    if mode in ("allow", "prefer"):
        given.pop("sslrootcert", None)
    elif mode != "require" and "sslrootcert" not in given:
        raise asyncpg.ClientConfigurationError(f"sslmode={mode} needs sslrootcert=FILE or sslrootcert=system")
    files = [f"{name}={given[name]}" for name in _IN_HOME if given.get(name, "system") != "system"]
    try:
        paths = ssl.get_default_verify_paths()
        context = _context(mode, given) if files else _lasting_context(mode, tuple(given.items()), paths)
    except (OSError, KeyError) as error:
        problem = f"TLS cannot be set up with {', '.join(files) or 'these parameters'}: {error}"
        raise asyncpg.ClientConfigurationError(f"{problem}; name PEM files that this user can read") from None
    if mode == "allow":
        return [False, context]
    return [context, False] if mode == "prefer" else [context]


def _files_in_home() -> dict[str, str]:
    """Those of libpq's default files that can be seen."""
    try:
        folder = Path.home() / ".postgresql"
        return {name: str(folder / file) for name, file in _IN_HOME.items() if (folder / file).exists()}
    except (OSError, RuntimeError):
        return {}


@cache
def _lasting_context(mode: str, given: tuple[tuple[str, str], ...], _system: ssl.DefaultVerifyPaths) -> ssl.SSLContext:
    """One that names no files is made once: loading the system's authorities would hold up the loop each time."""
    return _context(mode, dict(given))


def _context(mode: str, given: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["postgresql"])
    authority = given.get("sslrootcert")
    context.check_hostname = mode not in ("allow", "prefer", "require", "verify-ca") or authority == "system"
    if authority is None:
        context.verify_mode = ssl.CERT_NONE
    elif authority == "system":
        context.load_default_certs()
    else:
        with pem_path(authority) as path:
            context.load_verify_locations(path)
    if authority is not None and "sslcrl" in given:
        with pem_path(given["sslcrl"]) as path:
            context.load_verify_locations(path)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    if "sslcert" in given:
        with pem_path(given["sslcert"]) as certificate, pem_path(given.get("sslkey", given["sslcert"])) as key:
            context.load_cert_chain(certificate, key, lambda: given.get("sslpassword", ""))
    context.minimum_version = ssl.TLSVersion[given.get("ssl_min_protocol_version", "TLSv1.2").replace(".", "_")]
    if "ssl_max_protocol_version" in given:
        context.maximum_version = ssl.TLSVersion[given["ssl_max_protocol_version"].replace(".", "_")]
    return context
