"""Manages the connections to the operator's database: transactions with timeouts, prepared statements, and errors.

A cleanup's transaction is at least `REPEATABLE READ`, so all its statements see one snapshot. It does not see rows that
are inserted later, and it fails on rows that are changed later. A leader that is paused for an hour between comparing
and deleting therefore touches nothing that was written in the meantime (I5).

A table that is rewritten after the snapshot was taken appears empty in it (see "Caveats" in PostgreSQL's chapter on
concurrency). The tables cannot be locked in advance, because only the server can determine which tables a statement
reads. `check_snapshot` therefore detects a rewrite afterwards.

Each transaction first checks that it runs on a primary, and in the database whose id the caller passed (I16).

No error contains a secret.
This module does not deal with which statements the operator has configured. Its code runs on one event loop.
"""

import asyncio
import json
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import asyncpg

from garbagetruck.base.durations import parse_duration_ms
from garbagetruck.base.printing import HIDDEN, redact_secrets
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.groups import NotStarted
from garbagetruck.cluster.handlers.interface import Keep, NotYet, WrongStore
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql import advice, row_addresses, syntax
from garbagetruck.cluster.handlers.sql.address import read_password
from garbagetruck.cluster.handlers.sql.errors import (
    CommitUnknownError,
    ConflictError,
    LeftoverError,
    copy_error_with_advice,
)
from garbagetruck.cluster.handlers.sql.options import SqlOptions
from garbagetruck.cluster.handlers.sql.parameters import ACCEPTED, BUILT_IN, Convert, ParameterKind, SqlText
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.pool import DATABASE_ID, Pool, PoolSettings, WrongServerError

ANSWER_MARGIN_S = 2.0
"""How much longer than the server's `statement_timeout` the client waits for a response."""
ISOLATION = "repeatable_read"
MESSAGE_CHARACTERS_MAX = 300

_CONFLICTS = (asyncpg.SerializationError, asyncpg.DeadlockDetectedError)
_VALUE_ERRORS = (asyncpg.IntegrityConstraintViolationError, asyncpg.DataError, asyncpg.PLPGSQLError)
_INVALID_SQL_ERRORS = (asyncpg.SyntaxOrAccessError, asyncpg.FeatureNotSupportedError, asyncpg.CardinalityViolationError)
_ROW_ERRORS = (*_CONFLICTS, *_VALUE_ERRORS)
"""The errors that particular rows cause, such as a conflict, a foreign key violation, a bad value or a trigger's RAISE.

They concern one target only, so other cleanups can continue.
"""
_ERROR_TYPES: Mapping[type[BaseException], type[AttemptError]] = {
    asyncpg.SerializationError: ConflictError,
    asyncpg.DeadlockDetectedError: ConflictError,
    asyncpg.ForeignKeyViolationError: LeftoverError,
}
_FOREIGN_KEY_QUERY = re.compile(r' (?P<table>"[^"]+"\."[^"]+") .*?WHERE (?P<condition>\$1\S* OPERATOR\(.*)')
"""Matches the internal query with which PostgreSQL finds the rows that reference a deleted row.

The server quotes this query in the context of an error, such as a timeout.
"""
_FOREIGN_KEY_COLUMN = re.compile(r'OPERATOR\([^)]*\) ("[^"]+")')
_MAY_IDENTIFY = "SELECT pg_catalog.has_function_privilege('pg_catalog.pg_control_system()', 'EXECUTE')"
_CHANGE_COUNTERS = """SELECT relation,
    pg_catalog.pg_stat_get_xact_tuples_deleted(relation) + pg_catalog.pg_stat_get_xact_tuples_updated(relation)
FROM pg_catalog.pg_locks WHERE pid = pg_catalog.pg_backend_pid() AND relation IS NOT NULL"""
_HAS_VIEW_OF_CTID = """SELECT EXISTS (SELECT FROM pg_catalog.pg_depend
WHERE classid = 'pg_catalog.pg_rewrite'::regclass AND objid >= 16384 AND refobjsubid = -1)"""
"""A query that tells whether any view or rule in the database uses a `ctid`, which is the column number -1."""
_PLAIN_TABLES = """SELECT nspname, relname FROM pg_catalog.pg_class class
JOIN pg_catalog.pg_namespace namespace ON namespace.oid = relnamespace
WHERE relname = ANY ($1::pg_catalog.name[])
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_inherits WHERE inhrelid = class.oid OR inhparent = class.oid)"""
"""A query that finds the tables with one of these names that have neither a parent nor children."""
_COLUMNS_AND_KEYS = """SELECT attname, pg_catalog.format_type(atttypid, NULL), ARRAY(
    SELECT indexrelid FROM pg_catalog.pg_index
    WHERE indrelid = attrelid AND indisunique AND indpred IS NULL AND indexprs IS NULL AND attnum = ANY (indkey)
), pg_catalog.has_column_privilege(attrelid, attnum, 'SELECT')
FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_class class ON class.oid = attrelid
WHERE attrelid = pg_catalog.to_regclass($1) AND attnum > 0 AND NOT attisdropped
    AND relkind IN ('r', 'p') AND NOT pg_catalog.row_security_active(attrelid)"""
"""A query that finds each column of a table, its type, its unique indexes, and whether the account may read it."""
_TABLES_WITHOUT_POLICY = """SELECT DISTINCT relation::regclass::text FROM pg_catalog.pg_locks
WHERE pid = pg_catalog.pg_backend_pid() AND relation >= 16384 AND pg_catalog.row_security_active(relation)
    AND NOT EXISTS (
        SELECT FROM pg_catalog.pg_policy, pg_catalog.unnest(polroles) AS role
        WHERE polrelid = relation AND polpermissive
            AND CASE WHEN role = 0 THEN true ELSE pg_catalog.pg_has_role(role, 'USAGE') END
            AND pg_catalog.strpos(CASE mode WHEN 'RowExclusiveLock' THEN $1 ELSE '*r' END, polcmd::text) > 0
    )"""
"""A query for the tables in use whose row security lets the account read no row, or change none.

`$1` has the letters by which `pg_policy` names the commands that would do for a table that is changed.
"""
_POLICY_COMMANDS = {"DELETE": "*d", "UPDATE": "*w", "INSERT": "*a"}
_MERGE_COUNT = re.compile(r',\n *"Tuples (?:Inserted|Updated|Deleted|Skipped)": [\d.]+')
"""Matches a count in the plan of a MERGE. If the table has partitions, PostgreSQL puts it where JSON allows none."""
_REWRITTEN = """SELECT held.relation::regclass::text
FROM pg_catalog.pg_locks held LEFT JOIN pg_catalog.pg_class seen ON seen.oid = held.relation
WHERE held.pid = pg_catalog.pg_backend_pid() AND held.relation >= 16384 AND (
    NULLIF(seen.relfilenode, 0) IS DISTINCT FROM pg_catalog.pg_relation_filenode(held.relation)
    OR pg_catalog.quote_ident(seen.relname) <> (pg_catalog.pg_identify_object(seen.tableoid, seen.oid, 0)).name
) LIMIT 1"""
"""A query that finds a relation which this transaction has used, and which was rewritten or renamed after its snapshot.

It compares `pg_class`, which is read in the snapshot, with catalog functions, which return the current state. OIDs
below 16384 belong to system relations.
"""


@dataclass(frozen=True, slots=True)
class Touched:
    """The numbers of rows that one SQL step affected."""

    rows: int
    """The number of rows that the step's main statement changed, or returned if it is a SELECT."""
    parts: tuple[tuple[str, int], ...]
    """The (SQL verb, row count) of each data-modifying part of the step, with the main statement last.

    A step that modifies nothing has one entry, for its SELECT.
    """
    limited_rows: int = 0
    """The largest number of rows that any LIMIT in the step returned.

    It is known only if the step ran under EXPLAIN.
    """

    @property
    def removed_rows(self) -> int:
        """The number of rows that the SQL step cleaned up.

        This is the total of the step's DELETEs. If it has no DELETE, the first UPDATE or MERGE counts instead. If it
        has none of those either, the first INSERT counts. Other parts of the step are ignored, because they usually
        only update a counter or archive the same rows.
        """
        if deleted := [rows for verb, rows in self.parts if verb == "DELETE"]:
            return sum(deleted)
        updated = [rows for verb, rows in self.parts if verb in ("UPDATE", "MERGE")]
        inserted = [rows for verb, rows in self.parts if verb == "INSERT"]
        if updated:
            return updated[0]
        return inserted[0] if inserted else 0


@dataclass(frozen=True, slots=True)
class Table:
    """What the catalog says of a table."""

    types: Mapping[str, str]
    """The type of each column that the account may read, by name."""
    keys: tuple[tuple[str, ...], ...]
    """The columns of each unique index."""


class Transaction:
    """One transaction on a pooled connection, used by one task."""

    def __init__(self, connection: Any, kinds: Mapping[str, ParameterKind]) -> None:
        self._connection = connection
        self._kinds = kinds
        self._has_view_of_ctid: bool | None = None
        self.changing_s = 0.0
        """The total time that this transaction has spent on steps that change rows. A rollback wastes this work."""

    @contextmanager
    def measure_step_time(self, *, is_changing: bool) -> Iterator[None]:
        """Time the SQL step in this `with` block, even if it fails.

        If it changes rows, add the time to `changing_s`.
        """
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        try:
            yield
        finally:
            if is_changing:
                self.changing_s += now_s() - began_s

    async def prepare(self, sql: SqlText, *, explained: bool = False) -> Prepared:
        """Prepare a statement, and check that its parameters can be bound. Raise `AttemptError` if they cannot."""
        # EXPLAIN ANALYZE runs the statement, and reports the rows of each of its parts.
        explain_prefix = "EXPLAIN (ANALYZE, VERBOSE, TIMING OFF, FORMAT JSON) " if explained else ""
        # The statement is unnamed and uncached. Closing a named statement costs an extra round trip, and a cached
        # statement could get a generic plan that does not suit these values.
        prepared = await self._connection.prepare(explain_prefix + sql.text, name="")
        inferred = [each.name for each in prepared.get_parameters()]
        if len(inferred) != len(sql.names):
            message = "PostgreSQL and GarbageTruck count different numbers of parameters in this SQL; simplify it"
            raise AttemptError(message, retryable=False)
        bound = tuple(
            (name, self._get_parameter_converter(name, type_)) for name, type_ in zip(sql.names, inferred, strict=True)
        )
        return Prepared(prepared, bound)

    async def run_and_roll_back(self, sql: SqlText, values: Mapping[str, str]) -> Touched | None:
        """Run a step under EXPLAIN ANALYZE, roll it back to a savepoint, and return its row counts.

        Return None if the step fails because of its data, for example with a duplicate key.
        """
        touched = None
        await self._connection.execute("SAVEPOINT trial")
        prepared = await self.prepare(sql, explained=True)
        with suppress(*_VALUE_ERRORS):
            touched = await prepared.execute_step(values)
        await self._connection.execute("ROLLBACK TO SAVEPOINT trial")
        return touched

    async def try_step(self, sql: SqlText, values: Mapping[str, str]) -> Touched | None:
        """Run a rewritten step, roll it back, and return its row counts. Return None if it is not valid."""
        touched = None
        async with self._trial():
            prepared = await self.prepare(sql, explained=True)
            touched = await prepared.execute_step(values)
        return touched  # noqa: RET504 (the trial suppresses errors)

    async def try_finding_a_row(self, query: SqlText, values: Mapping[str, str]) -> bool | None:
        """Return whether a query that the handler has put together finds a row, or None if it is not valid."""
        found = None
        async with self._trial():
            prepared = await self.prepare(query.with_rows_as_text(1))
            found = await prepared.fetch_first_row(values) is not None
        return found  # noqa: RET504 (the trial suppresses errors)

    @asynccontextmanager
    async def _trial(self) -> AsyncIterator[None]:
        """Roll back the `with` block. Suppress an error that comes from its SQL or from its data."""
        await self._connection.execute("SAVEPOINT trial")
        with suppress(*_VALUE_ERRORS, *_INVALID_SQL_ERRORS, AttemptError):
            yield
        await self._connection.execute("ROLLBACK TO SAVEPOINT trial")

    async def describe_table(self, name: str) -> Table | None:
        """Return None unless the quoted name is that of a table in which the account sees every row."""
        types = {}
        keys = defaultdict[int, list[str]](list)
        async with self._trial():
            for column, type_, indexes, may_read in await self._connection.fetch(_COLUMNS_AND_KEYS, name):
                if may_read:
                    types[column] = type_
                for index in indexes:
                    keys[index].append(column)
        return Table(types, tuple(map(tuple, keys.values()))) if types else None

    async def read_change_counters(self) -> Counter[int]:
        """Return this session's count of deleted and updated rows for each table in use, by table OID.

        Only the difference between two calls is meaningful.
        """
        return Counter(dict(await self._connection.fetch(_CHANGE_COUNTERS)))

    async def check_plan(self, sql: SqlText) -> None:
        """Plan a statement with EXPLAIN, without running it, to detect missing privileges or an unsafe `ctid`."""
        explain = await self._connection.prepare(f"EXPLAIN {sql.text}")
        await explain.fetch(*(None for _ in sql.names))
        await self.check_row_addresses(sql)

    async def list_tables_without_policy(self, sql: SqlText) -> list[str]:
        """Return the tables in which row security hides every row from `sql`. Call this after `check_plan`."""
        commands = _POLICY_COMMANDS.get(sql.verb, "*dwa")
        return [name for (name,) in await self._connection.fetch(_TABLES_WITHOUT_POLICY, commands)]

    async def check_row_addresses(self, sql: SqlText, subject: str = "this step") -> None:
        """Raise `AttemptError` if a step would mistake the rows of one partition for those of another (I1).

        The step is only planned, for the tables as they are now. The message begins with `subject`.
        """
        if not syntax.changes_rows(sql) or not await self._may_use_ctid(sql):
            return
        prepared = await self._connection.prepare(sql.text, name="")
        # The planner does not look into these subqueries, so it leaves out no partition because of a value.
        unknown_values = [f'(SELECT NULL::"{each.schema}"."{each.name}")' for each in prepared.get_parameters()]
        explain_sql = f"EXPLAIN (VERBOSE, FORMAT JSON) {sql.with_placeholders_as(unknown_values)}"
        explain = await self._connection.prepare(explain_sql, name="")
        plans = [each["Plan"] for each in json.loads(await explain.fetchval()) if "Plan" in each]
        names = [name for _, name in row_addresses.find_appended_tables(plans)]
        plain_tables = set(map(tuple, await self._connection.fetch(_PLAIN_TABLES, names))) if names else set()
        if row_addresses.mixes_up_partitions(plans, plain_tables):
            message = (
                f"{subject} uses ctid without tableoid of the same row on a table with partitions or children, and is"
                " not run"
            )
            raise AttemptError(f"{message}; {advice.NAME_ROWS_EXACTLY}", of_target=True)

    async def _may_use_ctid(self, sql: SqlText) -> bool:
        if syntax.names_ctid(sql):
            return True
        if self._has_view_of_ctid is None:
            self._has_view_of_ctid = bool(await self._connection.fetchval(_HAS_VIEW_OF_CTID))
        return self._has_view_of_ctid

    async def check_snapshot(self) -> None:
        """Raise `ConflictError` if a table in use was rewritten or replaced after the transaction's snapshot.

        The statements may then have missed rows. A rewrite after this check is impossible, because the transaction
        holds locks on those tables.
        """
        if (name := await self._connection.fetchval(_REWRITTEN)) is not None:
            raise ConflictError(f"{name} was rewritten or replaced during the transaction, which was rolled back")

    async def read_database_id(self) -> str:
        """Return the database's unique id, or "" if the server does not let this account read it."""
        # The privilege is checked first, because the server would log an error for every denied query.
        if not await self._connection.fetchval(_MAY_IDENTIFY):
            return ""
        try:
            return str(await self._connection.fetchval(DATABASE_ID))
        except asyncpg.InsufficientPrivilegeError, asyncpg.UndefinedFunctionError, asyncpg.FeatureNotSupportedError:
            return ""

    def _get_parameter_converter(self, name: str, inferred: str) -> Convert:
        """Return the function that converts a parameter's text to the type that PostgreSQL inferred for it.

        Raise `AttemptError` if the parameter cannot be bound to that type.
        """
        kind = self._kinds.get(name)
        accepted = BUILT_IN[name] if kind is None else ACCEPTED[kind]
        if inferred not in accepted:
            cast = "bigint" if "int8" in accepted else next(iter(accepted))
            message = (
                f":{name} would be of type {inferred}, which does not match the parameter's type; write CAST(:{name} "
                f"AS {cast})"
            )
            raise AttemptError(f"{message}, or see Types in `garbagetruck docs handlers/sql`", retryable=False)
        return accepted[inferred]


class Prepared:
    """A prepared statement. It is valid only until its transaction runs another statement."""

    def __init__(self, prepared: Any, bound: tuple[tuple[str, Convert], ...]) -> None:
        self._prepared = prepared
        self._bound = bound

    async def execute_step(self, values: Mapping[str, str]) -> Touched:
        """Execute the statement with these parameter values, and return the numbers of rows that it affected."""
        answer = await self._prepared.fetch(*self._convert_arguments(values))
        verb, *counts = self._prepared.get_statusmsg().split()
        if verb != "EXPLAIN":
            rows = int(counts[-1])
            return Touched(rows, ((verb, rows),))
        plans = [each["Plan"] for each in json.loads(_MERGE_COUNT.sub("", answer[0][0])) if "Plan" in each]
        rows = max(map(_count_plan_rows, plans), default=0)
        parts = tuple(
            (each["Operation"].upper(), _count_plan_rows(each)) for each in _find_plan_nodes(plans, "ModifyTable")
        )
        limited_rows = max((round(each["Actual Rows"]) for each in _find_plan_nodes(plans, "Limit")), default=0)
        return Touched(rows, parts or (("SELECT", rows),), limited_rows)

    async def fetch_rows(self, values: Mapping[str, str]) -> list[tuple[object, ...]]:
        return [tuple(row) for row in await self._prepared.fetch(*self._convert_arguments(values))]

    async def fetch_first_row(self, values: Mapping[str, str]) -> tuple[object, ...] | None:
        row = await self._prepared.fetchrow(*self._convert_arguments(values))
        return None if row is None else tuple(row)

    def _convert_arguments(self, values: Mapping[str, str]) -> list[object]:
        return [convert(values[name]) for name, convert in self._bound]


def _find_plan_nodes(nodes: list[Any], node_type: str) -> Iterator[Any]:
    """Yield all nodes of one type in an EXPLAIN plan.

    The parts of a WITH clause are yielded in order, before the main statement.
    """
    for node in nodes:
        yield from _find_plan_nodes(node.get("Plans", []), node_type)
        if node["Node Type"] == node_type:
            yield node


def _count_plan_rows(node: Any) -> int:
    """Return the number of rows that an EXPLAIN plan node processed.

    A modification without RETURNING outputs no rows, so the number of its input rows is used as an upper bound.
    """
    if node["Node Type"] == "ModifyTable" and not node.get("Output"):
        return sum(
            _count_plan_rows(each) for each in node["Plans"] if each["Parent Relationship"] in ("Outer", "Member")
        )
    return round(float(node["Actual Rows"] * node["Actual Loops"]))


class Connections:
    """The PostgreSQL connection pool of one `sql` handler. The constructor performs no I/O."""

    def __init__(self, handler: str, options: SqlOptions) -> None:
        self._handler = handler
        self._password_file = options.password_file
        address = Address(options.dsn)
        statement_ms = parse_duration_ms(options.statement_timeout)
        self._secrets: tuple[str, ...] = (address.password,) if address.password else ()
        pooled = PoolSettings(
            address=address,
            read_password=self._read_password if options.password_file else None,
            application_name="garbagetruck",
            connections_max=options.connections_max,
            connect_timeout_s=parse_duration_ms(options.connect_timeout) / 1_000,
            answer_timeout_s=statement_ms / 1_000 + ANSWER_MARGIN_S,
            writable=True,
            harmless=(*_ROW_ERRORS, AttemptError, Keep, NotStarted, NotYet),
            resets_sessions=True,
            in_transaction={
                "statement_timeout": str(statement_ms),
                "lock_timeout": str(parse_duration_ms(options.lock_timeout)),
                # End idle transactions, so that a paused leader process cannot hold database locks for long.
                "idle_in_transaction_session_timeout": str(statement_ms),
                # This is PostgreSQL's default. With a lower value, two different floats can print as the same text.
                "extra_float_digits": "1",
                # With "off", a row security policy causes an error instead of silently hiding rows.
                "row_security": "on" if options.row_security else "off",
                "standard_conforming_strings": "on",  # the tokenizer in `read_sql` depends on this setting
            },
        )
        self._pool = Pool(pooled)
        self.database_id = ""
        """The database's id from the latest call of `identify`. Empty if it is unknown."""
        self._transactions = 0
        """The number of transactions that are running or waiting for a connection."""
        self._is_identified = False
        """True if `identify` has succeeded, and no transaction since then has failed to verify the database server."""

    async def open(self) -> None:
        """Open the pool. No connection is made until the first transaction."""
        await self._pool.open()

    async def close(self) -> None:
        await self._pool.close()

    async def identify(self) -> str:
        """Return the database's id, or "" if the account may not read it. May raise `AttemptError` or `WrongStore`.

        While other transactions are running, return the cached id, so that this call need not queue behind them for a
        connection. The cached id can be trusted then, because each of those transactions verifies it.
        """
        is_cached_id_verified = self._is_identified and self._transactions > 0
        if not is_cached_id_verified:
            async with self.transaction({}, readonly=True) as transaction:
                found = await transaction.read_database_id()
            self.database_id = found
            self._is_identified = True
        return self.database_id

    @asynccontextmanager
    async def transaction(
        self, kinds: Mapping[str, ParameterKind], *, readonly: bool = False, database_id: str = ""
    ) -> AsyncIterator[Transaction]:
        """Open a transaction, which is committed when the `with` block ends, and rolled back if the block raises.

        Database errors are raised as `AttemptError`. `WrongStore` is raised if the server is a standby, or if
        `database_id` is given and does not match. Other exceptions from the block propagate unchanged.
        """
        begun = False
        committing = False
        self._transactions += 1
        try:
            # If all connections are busy, this waits for one until the attempt's deadline cancels it.
            async with self._pool.transaction(ISOLATION, readonly=readonly, database_id=database_id) as connection:
                begun = True
                yield Transaction(connection, kinds)
                committing = True
        except Exception as error:
            if not begun:
                self._is_identified = False
            if isinstance(error, WrongServerError):
                raise WrongStore(str(error)) from None
            failure = self.translate_error(error)
            if failure is None:
                raise
            # If the commit fails because of particular rows, as with a deferred constraint, nothing was committed.
            if committing and not isinstance(error, _ROW_ERRORS):
                failure = CommitUnknownError(str(failure), retryable=failure.retryable, of_target=failure.of_target)
            raise failure from None  # the original exception may contain a secret
        finally:
            self._transactions -= 1

    def _read_password(self) -> str:
        """Read the password file, and remember the password so that errors can hide it.

        This runs on the event loop, which is acceptable because the file is small and local.
        """
        password = read_password(self._handler, self._password_file)
        self._secrets = (password,)
        return password

    def translate_error(self, error: BaseException) -> AttemptError | None:
        """Convert a database or connection error into an `AttemptError`. Return None for any other exception."""
        match error:
            case asyncpg.ClientConfigurationError():
                return self._build_redacted_error(error)
            case asyncpg.InterfaceError() if isinstance(error, ValueError):
                # The driver cannot bind one of the client's values, so a retry would fail too.
                return self._build_redacted_error(error, retryable=False, of_target=True)
            case asyncpg.LockNotAvailableError():
                # PostgreSQL takes table locks while it parses, so a timeout on a table lock reports a position in the
                # SQL text. A timeout on a row lock reports none.
                is_table_lock = error.position or error.internal_position
                return self._build_redacted_error(error, of_target=not is_table_lock)
            case asyncpg.QueryCanceledError():
                return self._translate_timeout(error)
            case asyncpg.PostgresError():
                # SQLSTATE class 22 means an invalid value. Any other error may be temporary, or can be repaired.
                retryable = not str(error.sqlstate or "").startswith("22")
                return self._build_redacted_error(error, retryable=retryable, of_target=isinstance(error, _ROW_ERRORS))
            case TimeoutError():
                return AttemptError("the database did not answer in time")
            case OSError() | asyncpg.InterfaceError() | asyncpg.InternalClientError() | EOFError():
                return self._build_redacted_error(error)
            case HandlerSettingsError():
                return AttemptError(str(error))
            case _:
                return None

    def _translate_timeout(self, error: Any) -> AttemptError:
        """Convert a statement timeout into an `AttemptError` that names its likely cause.

        A timeout in a foreign key check is reported as a problem of this cleanup's target, and not of the whole
        handler, because it does not affect other statements.
        """
        query = _FOREIGN_KEY_QUERY.search(error.context or "")
        if query is None:
            return copy_error_with_advice(self._build_redacted_error(error), advice.ADD_AN_INDEX)
        columns = ", ".join(_FOREIGN_KEY_COLUMN.findall(query["condition"]))
        return copy_error_with_advice(
            self._build_redacted_error(error, of_target=True), advice.format_foreign_key_advice(query["table"], columns)
        )

    def _build_redacted_error(
        self, error: BaseException, *, retryable: bool = True, of_target: bool = False
    ) -> AttemptError:
        """Convert an exception into an `AttemptError` with a short message that hides passwords and failing rows."""
        state = str(getattr(error, "sqlstate", None) or "")
        message = str(error)
        if isinstance(error, asyncpg.IntegrityConstraintViolationError) and error.detail:
            message = message.replace(error.detail, HIDDEN)  # the detail may quote the whole row
        message = redact_secrets(" ".join(message.split()) or type(error).__name__, self._secrets)
        message = message[:MESSAGE_CHARACTERS_MAX]
        if state:
            message += f" ({state})"
        kind = _ERROR_TYPES.get(type(error), AttemptError)
        return kind(message, retryable=retryable, of_target=of_target)
