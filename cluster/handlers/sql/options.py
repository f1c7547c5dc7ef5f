"""Reads and checks an `sql` handler's options, finds the statement that a client names, and derives its target.

Invariants:

- An address on another host must state its TLS mode. No error and no `repr` contains the address or the password.
- A client chooses only a statement's name and its values. Every placeholder is declared.
- A statement without a fence is refused, unless the operator marks it `unfenced`.

Must not know: connections.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from urllib.parse import quote

import msgspec
from typing_extensions import override

from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.reading import FileError, read_secret
from garbagetruck.cluster.handlers import PLAIN_NAME, check_plain_name
from garbagetruck.cluster.handlers.interface import InvalidParametersError, Store
from garbagetruck.cluster.handlers.services import place_of
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    read_duration_ms,
    read_options,
    refuse_empty_secret,
    store_options,
)
from garbagetruck.cluster.handlers.sql import advice, syntax
from garbagetruck.cluster.handlers.sql.parameters import (
    BUILT_IN,
    ParameterKind,
    SqlText,
    SqlTextError,
    canonical_sql,
    read_sql,
    spelled,
)
from garbagetruck.storage.postgres.address import Address

CONNECTIONS_MAX = 100
PASSWORD_BYTES_MAX = 4_096
STEP_ROWS_MAX_DEFAULT = 1

_TLS_MODES = ("disable", "require", "verify-ca", "verify-full")
_TLS_REMEDY = "append sslmode=verify-full&sslrootcert=FILE; sslmode=disable says that you mean plain text"


class StepOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One statement of a transaction."""

    sql: str
    rows_min: int = 0
    """With fewer rows everything is rolled back, and the cleanup becomes a dead letter."""
    rows_max: int = STEP_ROWS_MAX_DEFAULT
    """Likewise with more."""
    batches_max: int | None = None
    """If set, the step commits and repeats until it touches no row. It may commit this often."""


class StatementOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """What a client may name."""

    steps: list[StepOptions]
    """In this order. They share one transaction, unless one has `batches_max`."""
    parameters: dict[str, ParameterKind] = {}
    """What the client gives, all of it required."""
    target: str = ""
    """Which of them say what would be touched, as in `uploads/:id`; by default the statement's name and all of them."""
    observe: str = ""
    """Selects what is to be removed: compared before, and empty afterwards."""
    keep_if: str = ""
    """Selects a row if the application has made the resource permanent."""
    unless: str = ""
    """Selects a reason why the cleanup has to wait; without a row it goes ahead."""
    unless_every: str = "5m"
    """How long it waits before `unless` is asked again."""
    unfenced: bool = False
    """Whether the operator accepts that nothing fences this statement."""


class SqlOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of an `sql` handler."""

    dsn: str
    """As libpq's: `postgresql://USER@HOST:PORT/DATABASE?sslmode=verify-full&sslrootcert=FILE`."""
    statements: dict[str, StatementOptions]
    password_file: str = ""
    """Holds the password and nothing else; read for every new connection, so that it may change meanwhile."""
    database: str = ""
    """What the database is called in targets; by default as the handler. Handlers of one database share a name."""
    connections_max: int = 4
    connect_timeout: str = "5s"
    """For TCP, TLS and log-in together."""
    lock_timeout: str = "2s"
    statement_timeout: str = "10s"
    """The server cancels a statement, or an idle transaction, after this time."""
    row_security: bool = False
    """Whether the database's policies may hide rows from the account. A hidden row counts as already gone."""

    @override
    def __repr__(self) -> str:
        return "SqlOptions([hidden])"


def read_password(handler: str, path: str) -> str:
    """Read a password file, without its line's end. Raises `HandlerSettingsError`."""
    try:
        password = read_secret(path)
    except FileError as error:
        raise HandlerSettingsError(handler, "password_file", error.what, error.remedy) from error
    if not 0 < len(password.encode()) <= PASSWORD_BYTES_MAX:
        problem = f"{path} is empty, or too long to hold a password"
        raise HandlerSettingsError(handler, "password_file", problem, "put only the password there")
    return password


def read_sql_options(handler: str, options: Mapping[str, object]) -> SqlOptions:
    """Read and check the options. Performs no I/O. Raises `HandlerSettingsError`."""
    read = read_options(handler, options, SqlOptions)
    for name in read.statements:
        for query in ("observe", "keep_if", "unless"):
            refuse_empty_secret(handler, options, "statements", name, query)
    _check_address(handler, read)
    if not 1 <= read.connections_max <= CONNECTIONS_MAX:
        raise HandlerSettingsError(handler, "connections_max", "is out of bounds", f"write 1 to {CONNECTIONS_MAX}")
    lock_ms = read_duration_ms(handler, "lock_timeout", read.lock_timeout)
    statement_ms = read_duration_ms(handler, "statement_timeout", read.statement_timeout)
    if lock_ms > statement_ms:
        raise HandlerSettingsError(handler, "lock_timeout", "is longer than statement_timeout", "shorten it")
    read_duration_ms(handler, "connect_timeout", read.connect_timeout)
    return read


def _check_address(handler: str, options: SqlOptions) -> None:
    remedy = "write postgresql://USER@HOST:PORT/DATABASE?sslmode=verify-full&sslrootcert=FILE"

    def wrong(problem: str, remedy: str = remedy) -> HandlerSettingsError:
        return HandlerSettingsError(handler, "dsn", problem, remedy)

    try:
        address = Address(options.dsn)
    except ValueError as error:
        raise wrong(str(error)) from None
    if address.is_malformed:
        raise wrong("is no address of a PostgreSQL server")
    hosts = [host.name or "" for host in address.hosts]
    if not address.user or not address.database or not all(hosts):
        # What is left out would come from the process's environment, and differ from node to node.
        raise wrong("names no user, no host or no database")
    mode = address.for_driver.get("sslmode")
    if mode not in (None, *_TLS_MODES):
        raise wrong("has an sslmode that is unknown or falls back to plain text", _TLS_REMEDY)
    if mode is None and not all(is_loopback(host) or host.startswith("/") for host in hosts):
        raise wrong("connects to another machine and has no sslmode", _TLS_REMEDY)
    if address.password is not None and options.password_file:
        raise HandlerSettingsError(
            handler, "password_file", "is set, but the dsn has a password, too", "remove it from the dsn"
        )


# -- Statements --------------------------------------------------------------------------------------------------------

SCHEME = "sql"
STATEMENTS_MAX = 100
STEPS_MAX = 16
PARAMETERS_MAX = 16
TARGET_PARTS_MAX = 32
ROWS_MAX = 1_000_000
BATCHES_MAX = 1_000_000
UNLESS_EVERY_MS_MIN = 1_000
UNLESS_EVERY_MS_MAX = 86_400_000

STATEMENT = "statement"
"""The parameter by which a client names a statement."""
FENCING_TOKEN = "fencing_token"  # noqa: S105 - a parameter's name

_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}", re.ASCII)
_CHANGING = frozenset({"DELETE", "UPDATE", "INSERT", "MERGE", "WITH", "SELECT"})
_READING = frozenset({"SELECT", "WITH"})


@dataclass(frozen=True)
class Step:
    """One statement of a transaction, and how many rows it may touch."""

    name: str
    """As in `steps[0]`."""
    sql: SqlText
    rows_min: int
    rows_max: int
    batches_max: int | None

    @cached_property
    def only_locks(self) -> bool:
        return syntax.only_locks(self.sql)

    @property
    def compares_token(self) -> bool:
        return FENCING_TOKEN in self.sql.names

    @property
    def spares_newer_rows(self) -> bool:
        """Whether it needs no `observe` as its fence."""
        return self.compares_token or self.only_locks

    @cached_property
    def limits(self) -> list[int]:
        """Its LIMITs, except for those that pick a single row."""
        return [each for each in syntax.limits(self.sql) if each != 1]

    @cached_property
    def full_batch_rows(self) -> int:
        """How many rows a batch has if more follow. It is at least 2, since one row may be that of a counter."""
        known = (each for each in self.limits if each != syntax.UNKNOWN_LIMIT)
        return max(2, min(known, default=self.rows_max))

    @cached_property
    def single_limit(self) -> int | None:
        """The LIMIT at which a step without batches may leave rows, if it has one."""
        if self.batches_max is not None or not syntax.works_rows_off(self.sql):
            return None
        return min(self.limits, default=None)


@dataclass(frozen=True)
class Statement:
    """What a client names."""

    name: str
    parameters: Mapping[str, ParameterKind]
    target_parts: tuple[str, ...]
    """Segments of the target: plain text, or a parameter's name behind a colon."""
    observe: SqlText | None
    """Selects what is there to be removed."""
    steps: tuple[Step, ...]
    keep_if: SqlText | None
    """Selects a row if the resource is permanent."""
    unless: SqlText | None
    """Selects a reason why the cleanup has to wait."""
    unless_every_s: float

    @property
    def queries(self) -> dict[str, SqlText]:
        """The texts that only read, by their options' names."""
        texts = {"observe": self.observe, "keep_if": self.keep_if, "unless": self.unless}
        return {option: text for option, text in texts.items() if text is not None}

    @cached_property
    def batched_steps(self) -> tuple[Step, ...]:
        return tuple(step for step in self.steps if step.batches_max is not None)

    @cached_property
    def batches_max(self) -> tuple[int, ...]:
        """That of each batched step. It is empty for a statement that is a single transaction."""
        return tuple(step.batches_max for step in self.steps if step.batches_max is not None)

    @property
    def compares_tokens(self) -> bool:
        return all(step.spares_newer_rows for step in self.steps)

    @cached_property
    def is_fenced(self) -> bool:
        """Whether it spares re-created rows, by `observe` or by tokens. A count is no fence for batches."""
        if self.observe is None or (self.batches_max and syntax.selects_only_counts(self.observe)):
            return self.compares_tokens
        return True

    def values(self, given: Mapping[str, str]) -> dict[str, str]:
        """The client's values, each in its one spelling. Raises `InvalidParametersError`."""
        for name in given:
            if name not in self.parameters and name != STATEMENT:
                known = ", ".join(self.parameters) or "none"
                raise InvalidParametersError(name, f"is not a parameter of {self.name}", f"its parameters are {known}")
        values: dict[str, str] = {}
        for name, kind in self.parameters.items():
            if name not in given:
                raise InvalidParametersError(name, "is missing", f"{self.name} needs it, as {kind.value}")
            values[name] = spelled(kind, name, given[name])
        return values

    def target(self, values: Mapping[str, str]) -> str:
        """The path of the target within its database."""
        return "/".join(_segment(values[part[1:]]) if part.startswith(":") else part for part in self.target_parts)


class Catalogue:
    """All statements of a handler. Pure."""

    def __init__(self, handler: str, options: SqlOptions) -> None:
        """Raises `HandlerSettingsError`."""
        if not 1 <= len(options.statements) <= STATEMENTS_MAX:
            problem = f"there are {len(options.statements)}"
            remedy = f"register 1 to {STATEMENTS_MAX}"
            raise HandlerSettingsError(handler, "statements", problem, remedy)
        database = options.database or handler
        check_plain_name(handler, "database", database)
        self.prefix = f"{SCHEME}:/{database}"
        self.statements = {name: _Reader(handler, name, each).read() for name, each in options.statements.items()}

    def find(self, given: Mapping[str, str]) -> Statement:
        """The statement that a client names. Raises `InvalidParametersError`."""
        known = ", ".join(self.statements)
        if STATEMENT not in given and len(self.statements) == 1:
            return next(iter(self.statements.values()))
        found = self.statements.get(given.get(STATEMENT, ""))
        if found is None:
            problem = "is not registered" if STATEMENT in given else "is missing"
            raise InvalidParametersError(STATEMENT, problem, f"name one of {known}")
        return found

    def target(self, given: Mapping[str, str]) -> str:
        """The canonical target. Raises `InvalidParametersError`."""
        statement = self.find(given)
        return f"{self.prefix}/{statement.target(statement.values(given))}"


@dataclass(frozen=True, slots=True)
class _Reader:
    handler: str
    name: str
    options: StatementOptions

    def read(self) -> Statement:
        check_plain_name(self.handler, f"statements.{self.name}", self.name)
        options = self.options
        if len(options.parameters) > PARAMETERS_MAX:
            raise self._wrong("parameters", "are too many", f"declare at most {PARAMETERS_MAX}")
        for each in options.parameters:
            if not _NAME.fullmatch(each):
                raise self._wrong(f"parameters.{each}", "is not a plain name", "write a-z, 0-9 and _, a letter first")
            if each in BUILT_IN or each == STATEMENT:
                raise self._wrong(f"parameters.{each}", "is a reserved name", "rename it")
        observe = self._sql("observe", options.observe, _READING, ()) if options.observe else None
        if not 1 <= len(options.steps) <= STEPS_MAX:
            raise self._wrong("steps", f"has {len(options.steps)} entries", f"write 1 to {STEPS_MAX}")
        steps = tuple(self._step(f"steps[{at}]", each) for at, each in enumerate(options.steps))
        kinds = dict(options.parameters)
        keep_if = self._sql("keep_if", options.keep_if, _READING, ()) if options.keep_if else None
        unless = self._sql("unless", options.unless, _READING, ()) if options.unless else None
        bounds = UNLESS_EVERY_MS_MIN, UNLESS_EVERY_MS_MAX
        every_ms = read_duration_ms(self.handler, f"statements.{self.name}.unless_every", options.unless_every, *bounds)
        read = Statement(self.name, kinds, self._target_parts(), observe, steps, keep_if, unless, every_ms / 1_000)
        self._check_order(read)
        if not read.is_fenced and not options.unfenced:
            raise self._missing_fence(read)
        return read

    def _missing_fence(self, statement: Statement) -> HandlerSettingsError:
        if statement.observe is not None:
            return self._wrong("observe", advice.COUNT_IS_NO_IDENTITY, advice.OBSERVE_ONE_ROW)
        step = next(each for each in statement.steps if not each.spares_newer_rows)
        problem = "has no fence: a paused leader could run it on re-created rows"
        remedy = "compare a column with :fencing_token, or give `observe`, or say `unfenced = true`"
        return self._wrong(step.name, problem, remedy)

    def _check_order(self, statement: Statement) -> None:
        """A step before a batched one runs in every batch, and is committed with it."""
        if not statement.batched_steps:
            return
        last = statement.batched_steps[-1]
        for step in statement.steps[: statement.steps.index(last)]:
            if step.batches_max is None and syntax.changes_rows(step.sql):
                problem = f"changes rows, and would run in every batch of {last.name}"
                raise self._wrong(step.name, problem, advice.RUN_IT_ONCE)

    def _step(self, option: str, step: StepOptions) -> Step:
        if not 0 <= step.rows_min <= step.rows_max <= ROWS_MAX:
            remedy = f"0 <= rows_min <= rows_max <= {ROWS_MAX}; more rows need a LIMIT and `batches_max`"
            raise self._wrong(option, "has invalid row bounds", remedy)
        sql = self._sql(option, step.sql, _CHANGING, tuple(BUILT_IN))
        if step.batches_max is not None:
            if not 1 <= step.batches_max <= BATCHES_MAX:
                raise self._wrong(f"{option}.batches_max", "is out of bounds", f"write 1 to {BATCHES_MAX}")
            if step.rows_min:
                problem = "cannot be combined with batches_max, because the last batch touches no row"
                raise self._wrong(f"{option}.rows_min", problem, "remove it")
            if not syntax.changes_rows(sql):
                problem = "is set for a plain SELECT, whose rows do not show whether anything is left"
                raise self._wrong(f"{option}.batches_max", problem, "give it to the step that deletes the rows")
        return Step(option, sql, step.rows_min, step.rows_max, step.batches_max)

    def _sql(self, option: str, written: str, verbs: frozenset[str], built_in: tuple[str, ...]) -> SqlText:
        try:
            read = read_sql(written)
        except SqlTextError as error:
            raise self._wrong(option, error.problem, error.remedy) from error
        if read.verb not in verbs:
            raise self._wrong(option, f"begins with {read.verb or 'no word'}", f"begin it with {_listed(verbs)}")
        for name in read.names:
            if name not in self.options.parameters and name not in built_in:
                remedy = "only steps can use it" if name in BUILT_IN else "declare it in `parameters`"
                raise self._wrong(option, f"names :{name}, which is not known here", remedy)
        return read

    def _target_parts(self) -> tuple[str, ...]:
        declared = self.options.parameters
        written = self.options.target or "/".join([self.name, *(f":{each}" for each in declared)])
        parts = tuple(written.split("/"))
        if len(parts) > TARGET_PARTS_MAX:
            raise self._wrong("target", "has too many segments", f"use at most {TARGET_PARTS_MAX}")
        for part in parts:
            if part.startswith(":") and part[1:] not in declared:
                raise self._wrong("target", f"names {part}, which is not declared", "declare it in `parameters`")
            if not part.startswith(":") and not PLAIN_NAME.fullmatch(part):
                remedy = "write plain names and :parameters between slashes, as in uploads/:id"
                raise self._wrong("target", "has a segment that is not plain", remedy)
        return parts

    def _wrong(self, option: str, problem: str, remedy: str) -> HandlerSettingsError:
        return HandlerSettingsError(self.handler, f"statements.{self.name}.{option}", problem, remedy)


def _segment(value: str) -> str:
    """A value as one segment of a target: a slash in it makes no second one, and no value is `.` or `..`."""
    encoded = quote(value, safe="")
    return encoded.replace(".", "%2E") if encoded in (".", "..") else encoded


def _listed(verbs: frozenset[str]) -> str:
    *others, last = sorted(verbs)
    return f"{', '.join(others)} or {last}"


# -- Stores ------------------------------------------------------------------------------------------------------------

_PORT = 5432
_SCHEMA = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)')


def stores_of(options: SqlOptions, catalogue: Catalogue) -> tuple[Store, ...]:
    """The database, and each statement: its texts decide what a recorded cleanup deletes."""
    stores = [_database_store(Address(options.dsn), catalogue.prefix)]
    for name, written in sorted(options.statements.items()):
        texts = store_options(
            parameters=written.parameters,
            target="/".join(catalogue.statements[name].target_parts),
            steps=[(canonical_sql(step.sql), step.rows_min, step.rows_max) for step in written.steps],
            batches_max={step.name: step.batches_max for step in catalogue.statements[name].batched_steps},
            observe=canonical_sql(written.observe),
            keep_if=canonical_sql(written.keep_if),
            unless=canonical_sql(written.unless),
        )
        stores.append(Store(f"statements.{name}", f"the statement {name}", options=texts))
    return tuple(stores)


def _database_store(address: Address, prefix: str) -> Store:
    """Account and TLS may change. The server's settings may not, since `search_path` and `role` are among them."""
    hosts = set()
    for host in address.hosts:
        name = host.name or ""
        port = host.port or _PORT
        hosts.add(f"{name.rstrip('/')}:{port}" if name.startswith("/") else place_of(name, port))
    given = address.at_start | address.settings
    schemas = [quoted or plain.lower() for quoted, plain in _SCHEMA.findall(given.pop("search_path", ""))]
    settings = {name: value for name, value in given.items() if not name.endswith("_timeout")}
    place = f"{','.join(sorted(hosts))}/{address.database}"
    if schemas:  # with a schema for each tenant, two handlers of one database are no second names
        place += f" ({', '.join(schemas)})"
    return Store("", place, prefix, store_options(settings=settings))
