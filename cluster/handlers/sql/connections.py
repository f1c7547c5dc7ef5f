"""Connections to the operator's database: bounded transactions, prepared statements, row counts, and errors.

Every transaction is at least `REPEATABLE READ`, so all its statements see one snapshot. It does not see rows that are
inserted later, and it fails on rows that are changed later. A leader that is paused for an hour between comparing and
deleting therefore touches nothing that was written meanwhile (I5).

A table that is rewritten later looks empty in that snapshot ("Caveats" in PostgreSQL's chapter on concurrency). Only
the server knows which tables a statement reads, so they cannot be locked first: `check_snapshot` detects it afterwards.

A transaction begins with a check that it runs on a primary, and in the database whose id the caller gives (I16).

No error contains a secret. Must not know: which statements there are. Runs on one event loop.
"""

import asyncio
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import asyncpg

from garbagetruck.base.durations import parse_duration_ms
from garbagetruck.base.printing import HIDDEN, without_secrets
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.batches import NotStarted
from garbagetruck.cluster.handlers.interface import Keep, NotYet, WrongStore
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql import advice
from garbagetruck.cluster.handlers.sql.errors import CommitUnknownError, ConflictError, LeftoverError, with_advice
from garbagetruck.cluster.handlers.sql.options import SqlOptions, read_password
from garbagetruck.cluster.handlers.sql.parameters import ACCEPTED, BUILT_IN, Convert, ParameterKind, SqlText
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.pool import DATABASE_ID, Pool, PoolSettings, WrongServerError

ANSWER_MARGIN_S = 2.0
"""How much longer than the server's own timeout we wait for its answer."""
ISOLATION = "repeatable_read"
MESSAGE_CHARACTERS_MAX = 300

_CONFLICTS = (asyncpg.SerializationError, asyncpg.DeadlockDetectedError)
_OF_VALUES = (asyncpg.IntegrityConstraintViolationError, asyncpg.DataError, asyncpg.PLPGSQLError)
_OF_ROWS = (*_CONFLICTS, *_OF_VALUES)
"""What particular rows cause: a foreign key, a value, a trigger's RAISE. Other targets can be cleaned meanwhile."""
_ERROR_TYPES: Mapping[type[BaseException], type[AttemptError]] = {
    asyncpg.SerializationError: ConflictError,
    asyncpg.DeadlockDetectedError: ConflictError,
    asyncpg.ForeignKeyViolationError: LeftoverError,
}
_FOREIGN_KEY_QUERY = re.compile(r' (?P<table>"[^"]+"\."[^"]+") .*?WHERE (?P<condition>\$1\S* OPERATOR\(.*)')
_FOREIGN_KEY_COLUMN = re.compile(r'OPERATOR\([^)]*\) ("[^"]+")')
"""The server looks for the rows that refer to a deleted one with such a query, and quotes it in an error's context."""
_MAY_IDENTIFY = "SELECT pg_catalog.has_function_privilege('pg_catalog.pg_control_system()', 'EXECUTE')"
_CHANGE_COUNTERS = """SELECT relation,
    pg_catalog.pg_stat_get_xact_tuples_deleted(relation) + pg_catalog.pg_stat_get_xact_tuples_updated(relation)
FROM pg_catalog.pg_locks WHERE pid = pg_catalog.pg_backend_pid() AND relation IS NOT NULL"""
_REWRITTEN = """SELECT held.relation::regclass::text
FROM pg_catalog.pg_locks held LEFT JOIN pg_catalog.pg_class seen ON seen.oid = held.relation
WHERE held.pid = pg_catalog.pg_backend_pid() AND held.relation >= 16384 AND (
    NULLIF(seen.relfilenode, 0) IS DISTINCT FROM pg_catalog.pg_relation_filenode(held.relation)
    OR pg_catalog.quote_ident(seen.relname) <> (pg_catalog.pg_identify_object(seen.tableoid, seen.oid, 0)).name
) LIMIT 1"""
"""A relation that this transaction has used, and whose file or name is not the one in its snapshot.

`pg_class` is read in the snapshot, while the functions see the present. Lower ids belong to the system.
"""


@dataclass(frozen=True, slots=True)
class Touched:
    """The rows of one step."""

    rows: int
    """What its main statement changed, or returned if that is a SELECT."""
    parts: tuple[tuple[str, int], ...]
    """Verb and rows of each part that changes rows; of the SELECT where there is none. The main one is last."""
    limited_rows: int = 0
    """The most rows that a LIMIT in it has let through. Only a statement that ran under EXPLAIN tells that."""

    @property
    def removed(self) -> int:
        """The rows of its DELETEs, or else of its first UPDATE. Other parts usually keep a count or a copy of those."""
        if deleted := [rows for verb, rows in self.parts if verb == "DELETE"]:
            return sum(deleted)
        updated = [rows for verb, rows in self.parts if verb in ("UPDATE", "MERGE")]
        inserted = [rows for verb, rows in self.parts if verb == "INSERT"]
        return (updated or inserted or [0])[0]


class Transaction:
    """One transaction on a pooled connection, used by one task."""

    def __init__(self, connection: Any, kinds: Mapping[str, ParameterKind]) -> None:
        self._connection = connection
        self._kinds = kinds
        self.changing_s = 0.0
        """How long its steps have changed rows. A rollback wastes that work."""

    @contextmanager
    def timing(self, *, is_changing: bool) -> Iterator[None]:
        """Add the time of a step to `changing_s`, also if it fails."""
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        try:
            yield
        finally:
            if is_changing:
                self.changing_s += now_s() - began_s

    async def prepare(self, sql: SqlText, *, explained: bool = False) -> "Prepared":
        """Prepare a statement, and check that its parameters can be bound. Raises `AttemptError`."""
        # EXPLAIN ANALYZE runs the statement, and reports the rows of each of its parts.
        counted = "EXPLAIN (ANALYZE, VERBOSE, TIMING OFF, FORMAT JSON) " if explained else ""
        # A named statement would cost a further round trip to close. A cached one could get a plan for average values.
        prepared = await self._connection.prepare(counted + sql.text, name="")
        inferred = [each.name for each in prepared.get_parameters()]
        if len(inferred) != len(sql.names):
            message = "the server found other parameters in it than we did; write it more plainly"
            raise AttemptError(message, retryable=False)
        bound = tuple((name, self._convert(name, type_)) for name, type_ in zip(sql.names, inferred, strict=True))
        return Prepared(prepared, bound)

    async def try_out(self, sql: SqlText, values: Mapping[str, str]) -> Touched | None:
        """Run a step under EXPLAIN, and undo it. None if its rows make it fail, as by a duplicate key."""
        touched = None
        await self._connection.execute("SAVEPOINT trial")
        prepared = await self.prepare(sql, explained=True)
        with suppress(*_OF_VALUES):
            touched = await prepared.change(values)
        await self._connection.execute("ROLLBACK TO SAVEPOINT trial")
        return touched

    async def change_counters(self) -> Counter[int]:
        """For each table in use, by its oid: a number that rises with each row that this session deletes or updates."""
        return Counter(dict(await self._connection.fetch(_CHANGE_COUNTERS)))

    async def rehearse(self, sql: SqlText) -> None:
        """Plan a statement without running it. That detects missing privileges."""
        explain = await self._connection.prepare(f"EXPLAIN {sql.text}")
        await explain.fetch(*(None for _ in sql.names))

    async def check_snapshot(self) -> None:
        """Raise `ConflictError` if the statements so far may have missed rows. Their locks prevent a later rewrite."""
        if (name := await self._connection.fetchval(_REWRITTEN)) is not None:
            raise ConflictError(f"{name} was rewritten or replaced during the transaction, which was rolled back")

    async def read_database_id(self) -> str:
        """Empty if the server withholds it."""
        if not await self._connection.fetchval(_MAY_IDENTIFY):  # each refusal would go to the server's log
            return ""
        try:
            return str(await self._connection.fetchval(DATABASE_ID))
        except (asyncpg.InsufficientPrivilegeError, asyncpg.UndefinedFunctionError, asyncpg.FeatureNotSupportedError):
            return ""

    def _convert(self, name: str, inferred: str) -> Convert:
        kind = self._kinds.get(name)
        accepted = BUILT_IN[name] if kind is None else ACCEPTED[kind]
        if inferred not in accepted:
            cast = "bigint" if "int8" in accepted else next(iter(accepted))
            message = f":{name} would be of type {inferred}, which it cannot be bound to; write CAST(:{name} AS {cast})"
            raise AttemptError(f"{message}, or see Types in `garbagetruck docs handlers/sql`", retryable=False)
        return accepted[inferred]


class Prepared:
    """A prepared statement, valid until its transaction runs another one."""

    def __init__(self, prepared: Any, bound: tuple[tuple[str, Convert], ...]) -> None:
        self._prepared = prepared
        self._bound = bound

    async def change(self, values: Mapping[str, str]) -> Touched:
        """Run it as a step."""
        answer = await self._prepared.fetch(*self._arguments(values))
        verb, *counts = self._prepared.get_statusmsg().split()
        if verb != "EXPLAIN":
            return Touched(int(counts[-1]), ((verb, int(counts[-1])),))
        plans = [each["Plan"] for each in json.loads(answer[0][0]) if "Plan" in each]
        rows = max(map(_rows_of, plans), default=0)
        parts = tuple((each["Operation"].upper(), _rows_of(each)) for each in _nodes_in(plans, "ModifyTable"))
        limited_rows = max((round(each["Actual Rows"]) for each in _nodes_in(plans, "Limit")), default=0)
        return Touched(rows, parts or (("SELECT", rows),), limited_rows)

    async def rows(self, values: Mapping[str, str]) -> list[tuple[object, ...]]:
        return [tuple(row) for row in await self._prepared.fetch(*self._arguments(values))]

    async def first_row(self, values: Mapping[str, str]) -> tuple[object, ...] | None:
        row = await self._prepared.fetchrow(*self._arguments(values))
        return None if row is None else tuple(row)

    def _arguments(self, values: Mapping[str, str]) -> list[object]:
        return [convert(values[name]) for name, convert in self._bound]


def _nodes_in(nodes: list[Any], node_type: str) -> Iterator[Any]:
    """A plan's nodes of one type. The parts of a WITH come in their order, and before its main statement."""
    for node in nodes:
        yield from _nodes_in(node.get("Plans", []), node_type)
        if node["Node Type"] == node_type:
            yield node


def _rows_of(node: Any) -> int:
    """Count a plan node's rows. A change without RETURNING has no output, so its input serves as an upper bound."""
    if node["Node Type"] == "ModifyTable" and not node.get("Output"):
        return sum(_rows_of(each) for each in node["Plans"] if each["Parent Relationship"] in ("Outer", "Member"))
    return round(float(node["Actual Rows"] * node["Actual Loops"]))


class Connections:
    """A handler's connection pool. The constructor performs no I/O."""

    def __init__(self, handler: str, options: SqlOptions) -> None:
        self._handler = handler
        self._password_file = options.password_file
        address = Address(options.dsn)
        statement_ms = parse_duration_ms(options.statement_timeout)
        self._secrets: tuple[str, ...] = tuple(filter(None, [address.password]))
        pooled = PoolSettings(
            address=address,
            read_password=self._read_password if options.password_file else None,
            application_name="garbagetruck",
            connections_max=options.connections_max,
            connect_timeout_s=parse_duration_ms(options.connect_timeout) / 1_000,
            answer_timeout_s=statement_ms / 1_000 + ANSWER_MARGIN_S,
            writable=True,
            harmless=(*_OF_ROWS, AttemptError, Keep, NotStarted, NotYet),
            resets_sessions=True,
            in_transaction={
                "statement_timeout": str(statement_ms),
                "lock_timeout": str(parse_duration_ms(options.lock_timeout)),
                # A paused leader must not hold its locks for long.
                "idle_in_transaction_session_timeout": str(statement_ms),
                "extra_float_digits": "1",  # the default; below it, two numbers can be observed as the same text
                "row_security": "on" if options.row_security else "off",  # off: an error rather than fewer rows
                "standard_conforming_strings": "on",  # `read_sql` assumes this
            },
        )
        self._pool = Pool(pooled)
        self.database_id = ""
        """What `identify` returned last."""
        self._transactions = 0
        """Those that run, or wait for a connection."""
        self._is_identified = False
        """Whether `identify` has returned, and every transaction since has passed its check."""

    async def open(self) -> None:
        """Connects to nothing yet."""
        await self._pool.open()

    async def close(self) -> None:
        await self._pool.close()

    async def identify(self) -> str:
        """Return the database's id, or "" if the server withholds it. Raises `AttemptError` and `WrongStore`.

        While transactions run, their own checks answer for it. So it does not wait behind them for a connection.
        """
        if not (self._is_identified and self._transactions):
            async with self.transaction({}, readonly=True) as transaction:
                found = await transaction.read_database_id()
            self.database_id = found
            self._is_identified = True
        return self.database_id

    @asynccontextmanager
    async def transaction(
        self, kinds: Mapping[str, ParameterKind], *, readonly: bool = False, database_id: str = ""
    ) -> AsyncIterator[Transaction]:
        """One transaction, committed when the block ends, and rolled back when anything is raised in it.

        Raises `AttemptError`, and `WrongStore` on a standby or in another database than one that is given. What the
        block raises of its own comes through.
        """
        begun = committing = False
        self._transactions += 1
        try:
            # Where there are more attempts than connections, they wait for each other until their own deadline.
            async with self._pool.transaction(ISOLATION, readonly=readonly, database_id=database_id) as connection:
                begun = True
                yield Transaction(connection, kinds)
                committing = True
        except Exception as error:
            self._is_identified &= begun
            if isinstance(error, WrongServerError):
                raise WrongStore(str(error)) from None
            failure = self._failure(error)
            if failure is None:
                raise
            if committing and not isinstance(error, _OF_ROWS):  # a deferred constraint answers the commit with these
                failure = CommitUnknownError(str(failure), retryable=failure.retryable, of_target=failure.of_target)
            raise failure from None  # the cause may contain a secret
        finally:
            self._transactions -= 1

    def _read_password(self) -> str:
        """Runs on the loop, since the file is small and local."""
        password = read_password(self._handler, self._password_file)
        self._secrets = (password,)
        return password

    def _failure(self, error: BaseException) -> AttemptError | None:
        """Translate an error. None if it does not come from the database."""
        match error:
            case asyncpg.ClientConfigurationError():
                return self._redacted(error)
            case asyncpg.InterfaceError() if isinstance(error, ValueError):
                return self._redacted(error, retryable=False, of_target=True)  # the driver cannot bind a value
            case asyncpg.LockNotAvailableError():
                # A table is locked while a text is parsed, so that error has a position in the text; a row's has none.
                return self._redacted(error, of_target=not (error.position or error.internal_position))
            case asyncpg.QueryCanceledError():
                return self._timeout(error)
            case asyncpg.PostgresError():
                # Class 22 means a bad value. Any other error may be temporary, or can be repaired.
                retryable = not str(error.sqlstate or "").startswith("22")
                return self._redacted(error, retryable=retryable, of_target=isinstance(error, _OF_ROWS))
            case TimeoutError():
                return AttemptError("the database did not answer in time")
            case OSError() | asyncpg.InterfaceError() | asyncpg.InternalClientError() | EOFError():
                return self._redacted(error)
            case HandlerSettingsError():
                return AttemptError(str(error))
            case _:
                return None

    def _timeout(self, error: Any) -> AttemptError:
        """Name the likely cause of a timeout. One in a foreign key's query does not concern other statements."""
        query = _FOREIGN_KEY_QUERY.search(error.context or "")
        if query is None:
            return with_advice(self._redacted(error), advice.ADD_AN_INDEX)
        columns = ", ".join(_FOREIGN_KEY_COLUMN.findall(query["condition"]))
        return with_advice(self._redacted(error, of_target=True), advice.index_foreign_key(query["table"], columns))

    def _redacted(self, error: BaseException, *, retryable: bool = True, of_target: bool = False) -> AttemptError:
        state = str(getattr(error, "sqlstate", None) or "")
        said = str(error)
        if isinstance(error, asyncpg.IntegrityConstraintViolationError) and error.detail:
            said = said.replace(error.detail, HIDDEN)  # it may be the whole row
        said = without_secrets(" ".join(said.split()) or type(error).__name__, self._secrets)
        said = said[:MESSAGE_CHARACTERS_MAX] + (f" ({state})" if state else "")
        kind = _ERROR_TYPES.get(type(error), AttemptError)
        return kind(said, retryable=retryable, of_target=of_target)
