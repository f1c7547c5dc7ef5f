"""Parses and validates an `sql` handler's options, finds the statement that a cleanup names, and derives its target.

A *statement* is a named cleanup that the operator configures. It consists of SQL *steps*, and optional read-only
queries. A statement is *fenced* if a late attempt cannot delete rows that were re-created in the meantime.

Invariants:

- No error and no `repr` contains the address or the password.
- A client chooses only a statement's name and its values. Every placeholder is declared.
- A statement that is not fenced is rejected, unless the operator marks it `unfenced`.

This module does not deal with database connections.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import override
from urllib.parse import quote

import msgspec

from garbagetruck.cluster.handlers import PLAIN_NAME, check_plain_name
from garbagetruck.cluster.handlers.interface import InvalidParametersError, Store
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    read_duration_ms,
    read_options,
    reject_empty_secret,
    serialize_store_options,
)
from garbagetruck.cluster.handlers.sql import advice, syntax
from garbagetruck.cluster.handlers.sql.address import describe_store, read_address
from garbagetruck.cluster.handlers.sql.declarations import describe_declaration, read_declarations
from garbagetruck.cluster.handlers.sql.parameters import (
    BUILT_IN,
    ParameterKind,
    SqlText,
    SqlTextError,
    normalize_sql,
    normalize_value,
    read_sql,
)

CONNECTIONS_MAX = 100
STEP_ROWS_MAX_DEFAULT = 1


class StepOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The configuration of one SQL command that a cleanup runs, with limits on the rows that it may affect."""

    sql: str
    rows_min: int = 0
    """The minimum number of rows that the step must affect.

    With fewer rows, the transaction is rolled back and the cleanup becomes a dead letter, which is not retried.
    """
    rows_max: int = STEP_ROWS_MAX_DEFAULT
    """The maximum number of rows that the step may affect.

    With more rows, the transaction is rolled back and the cleanup becomes a dead letter, which is not retried.
    """
    batches_max: int | None = None
    """If set, the step is committed and repeated until it affects no rows, for at most this many row batches."""


class StatementOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The configuration of one named SQL cleanup, which clients select with the `statement` parameter."""

    steps: list[StepOptions]
    """The SQL commands to run, in order. They share one transaction, unless a step has `batches_max`."""
    parameters: dict[str, ParameterKind] = {}
    """The name and type of each parameter that a client must supply. All parameters are required."""
    target: str = ""
    """A path template that identifies the rows to be deleted, such as `uploads/:id`.

    The default is the statement's name, followed by all of its parameters.
    """
    observe: str = ""
    """A query that selects the rows to be deleted.

    Its result must be unchanged when the steps start, and empty when they have finished.
    """
    keep_if: str = ""
    """A query that returns a row if the application has made the resource permanent, so that it must not be deleted."""
    unless: str = ""
    """A query that returns a row with a reason if the cleanup must wait. If it returns no row, the cleanup proceeds."""
    unless_every: str = "5m"
    """How long a waiting cleanup pauses before it runs the `unless` query again."""
    unfenced: bool = False
    """Whether the operator accepts that a delayed run of this statement could delete rows that were created again."""


class SqlOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options of an `sql` handler."""

    dsn: str
    """The database's address. With `statements`, it must be that of PostgreSQL."""
    statements: dict[str, StatementOptions] = {}
    references: dict[str, object] = {}
    """The places whose files are held by rows, by name. `declarations.py` parses them."""
    password_file: str = ""
    """A file that contains only the password. It is read for every new connection, so the password can be rotated."""
    database: str = ""
    """The database's name in cleanup targets. The default is the handler's name.

    Handlers that use the same database must use the same name.
    """
    connections_max: int = 4
    connect_timeout: str = "5s"
    """The total timeout for opening a connection, including TCP, TLS and authentication."""
    lock_timeout: str = "2s"
    statement_timeout: str = "10s"
    """The time after which the server cancels a running statement, or ends an idle transaction."""
    row_security: bool = False
    """Whether row-level security policies may hide rows from the handler. A hidden row counts as already deleted."""

    @override
    def __repr__(self) -> str:
        return "SqlOptions([hidden])"


def read_sql_options(handler: str, options: Mapping[str, object]) -> SqlOptions:
    """Parse and validate an `sql` handler's options, without I/O. Raise `HandlerSettingsError` if they are invalid."""
    read = read_options(handler, options, SqlOptions)
    for name in read.statements:
        for query in ("observe", "keep_if", "unless"):
            reject_empty_secret(handler, options, "statements", name, query)
    dsn = read_address(handler, read.dsn, password_file=read.password_file, has_statements=bool(read.statements))
    if not 1 <= read.connections_max <= CONNECTIONS_MAX:
        raise HandlerSettingsError(handler, "connections_max", "is out of bounds", f"write 1 to {CONNECTIONS_MAX}")
    lock_ms = read_duration_ms(handler, "lock_timeout", read.lock_timeout)
    statement_ms = read_duration_ms(handler, "statement_timeout", read.statement_timeout)
    if lock_ms > statement_ms:
        raise HandlerSettingsError(handler, "lock_timeout", "is longer than statement_timeout", "shorten it")
    read_duration_ms(handler, "connect_timeout", read.connect_timeout)
    return msgspec.structs.replace(read, dsn=dsn)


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
"""The name of the cleanup parameter with which a client selects one of the configured statements."""
FENCING_TOKEN = "fencing_token"  # noqa: S105 - a parameter's name

_NAME = re.compile(r"[a-z][a-z0-9_]{0,62}", re.ASCII)
_CHANGING = frozenset({"DELETE", "UPDATE", "INSERT", "MERGE", "WITH", "SELECT"})
_READING = frozenset({"SELECT", "WITH"})


@dataclass(frozen=True)
class Step:
    """One validated SQL command of a cleanup, with the limits on the rows that it may affect."""

    name: str
    """The step's path in the configuration, such as `steps[0]`, for use in messages."""
    sql: SqlText
    rows_min: int
    rows_max: int
    batches_max: int | None

    @cached_property
    def only_locks(self) -> bool:
        return syntax.only_locks(self.sql)

    @property
    def uses_fencing_token(self) -> bool:
        return FENCING_TOKEN in self.sql.names

    @property
    def is_safe_for_recreated_rows(self) -> bool:
        """True if a delayed run of the step cannot harm rows that were created again, even without an `observe` query.

        That is the case if the step uses `:fencing_token`, or only locks rows.
        """
        return self.uses_fencing_token or self.only_locks

    @cached_property
    def limits(self) -> list[int]:
        """The row counts of the step's LIMIT clauses, excluding any `LIMIT 1`."""
        return [each for each in syntax.find_limits(self.sql) if each != 1]

    @cached_property
    def full_row_batch_size(self) -> int:
        """The number of rows in a full row batch: the step's smallest literal LIMIT, or else `rows_max`.

        The result is at least 2, because a step that changes a single row may only be updating a counter.
        """
        known = (each for each in self.limits if each != syntax.UNKNOWN_LIMIT)
        return max(2, min(known, default=self.rows_max))

    @cached_property
    def unbatched_limit(self) -> int | None:
        """The step's LIMIT if the step runs only once, and may therefore leave rows undeleted. Otherwise None."""
        if self.batches_max is not None or not syntax.selects_new_rows_each_run(self.sql):
            return None
        return min(self.limits, default=None)


@dataclass(frozen=True)
class Statement:
    """A validated SQL cleanup that clients can select by name, with its parameters, steps and read-only queries."""

    name: str
    parameters: Mapping[str, ParameterKind]
    target_parts: tuple[str, ...]
    """The segments of the target's path template. Each is literal text, or `:name` for a parameter."""
    observe: SqlText | None
    """The query that selects the rows to be deleted."""
    steps: tuple[Step, ...]
    keep_if: SqlText | None
    """The query that returns a row if the resource has been made permanent."""
    unless: SqlText | None
    """The query that returns a row with a reason if the cleanup must wait."""
    unless_every_s: float

    @property
    def queries(self) -> dict[str, SqlText]:
        """The configured read-only queries (`observe`, `keep_if` and `unless`), by option name."""
        texts = {"observe": self.observe, "keep_if": self.keep_if, "unless": self.unless}
        return {option: text for option, text in texts.items() if text is not None}

    @property
    def texts(self) -> dict[str, SqlText]:
        """The SQL of all steps and queries, by option name."""
        return {step.name: step.sql for step in self.steps} | self.queries

    @cached_property
    def batched_steps(self) -> tuple[Step, ...]:
        return tuple(step for step in self.steps if step.batches_max is not None)

    @cached_property
    def batches_max(self) -> tuple[int, ...]:
        """The `batches_max` of each batched step, in order. Empty if the statement runs in a single transaction."""
        return tuple(step.batches_max for step in self.steps if step.batches_max is not None)

    @property
    def compares_tokens(self) -> bool:
        """True if every step either uses `:fencing_token` or only locks rows."""
        return all(step.is_safe_for_recreated_rows for step in self.steps)

    @cached_property
    def is_fenced(self) -> bool:
        """True if a delayed attempt cannot delete rows that were created again in the meantime.

        Either the `observe` query or fencing tokens can ensure this. If the statement deletes in row batches, an
        `observe` query that selects only a count is not sufficient.
        """
        if self.observe is None:
            return self.compares_tokens
        if self.batches_max and syntax.selects_only_counts(self.observe):
            return self.compares_tokens
        return True

    def normalize_values(self, given: Mapping[str, str]) -> dict[str, str]:
        """Validate a client's parameter values, and return them in canonical form.

        May raise `InvalidParametersError`.
        """
        for name in given:
            if name not in self.parameters and name != STATEMENT:
                known = ", ".join(self.parameters) or "none"
                raise InvalidParametersError(name, f"is not a parameter of {self.name}", f"its parameters are {known}")
        values: dict[str, str] = {}
        for name, kind in self.parameters.items():
            if name not in given:
                raise InvalidParametersError(name, "is missing", f"{self.name} needs it, as {kind.value}")
            values[name] = normalize_value(kind, name, given[name])
        return values

    def format_target_path(self, values: Mapping[str, str]) -> str:
        """Return the target's path within its database, by filling the parameter values into the path template."""
        return "/".join(
            _encode_segment(values[part[1:]]) if part.startswith(":") else part for part in self.target_parts
        )


class Catalogue:
    """The validated statements and declarations of one `sql` handler. It performs no I/O."""

    def __init__(self, handler: str, options: SqlOptions) -> None:
        """Validate all statements and declarations. Raise `HandlerSettingsError` if one is invalid."""
        is_idle = not options.statements and not options.references
        if is_idle or len(options.statements) > STATEMENTS_MAX:
            problem = f"there are {len(options.statements)}"
            remedy = f"register 1 to {STATEMENTS_MAX}" + (", or declare `references`" if is_idle else "")
            raise HandlerSettingsError(handler, "statements", problem, remedy)
        database = options.database or handler
        check_plain_name(handler, "database", database)
        self.prefix = f"{SCHEME}:/{database}"
        self.statements = {
            name: _StatementParser(handler, name, each).parse() for name, each in options.statements.items()
        }
        self.declarations = read_declarations(handler, options.references)

    def find_statement(self, given: Mapping[str, str]) -> Statement:
        """Return the statement that a cleanup's parameters select, or raise `InvalidParametersError`.

        The `statement` parameter is optional if only one statement is configured.
        """
        if not self.statements:
            remedy = "lease the file itself; this handler only tells which files its rows refer to"
            raise InvalidParametersError(STATEMENT, "cannot be chosen, because the handler has none", remedy)
        known = ", ".join(self.statements)
        if STATEMENT not in given and len(self.statements) == 1:
            return next(iter(self.statements.values()))
        found = self.statements.get(given.get(STATEMENT, ""))
        if found is None:
            problem = "is not registered" if STATEMENT in given else "is missing"
            raise InvalidParametersError(STATEMENT, problem, f"name one of {known}")
        return found

    def canonical_target(self, given: Mapping[str, str]) -> str:
        """Return the canonical target for a cleanup's parameters.

        Raise `InvalidParametersError` if they are invalid.
        """
        statement = self.find_statement(given)
        values = statement.normalize_values(given)
        return f"{self.prefix}/{statement.format_target_path(values)}"


def is_fenced_statement(table: Mapping[str, object]) -> bool:
    """Return True if the statement that this valid table configures is fenced."""
    return _StatementParser("", STATEMENT, msgspec.convert(table, StatementOptions)).parse().is_fenced


@dataclass(frozen=True, slots=True)
class _StatementParser:
    """Validates the options of one configured statement, and builds a `Statement` from them."""

    handler: str
    name: str
    options: StatementOptions

    def parse(self) -> Statement:
        check_plain_name(self.handler, f"statements.{self.name}", self.name)
        options = self.options
        if len(options.parameters) > PARAMETERS_MAX:
            raise self._build_option_error("parameters", "are too many", f"declare at most {PARAMETERS_MAX}")
        for each in options.parameters:
            if not _NAME.fullmatch(each):
                raise self._build_option_error(
                    f"parameters.{each}", "is not a plain name", "use only a-z, 0-9 and _, and begin with a letter"
                )
            if each in BUILT_IN or each == STATEMENT:
                raise self._build_option_error(f"parameters.{each}", "is a reserved name", "rename it")
        observe = self._parse_sql("observe", options.observe, _READING, ()) if options.observe else None
        if not 1 <= len(options.steps) <= STEPS_MAX:
            raise self._build_option_error("steps", f"has {len(options.steps)} entries", f"write 1 to {STEPS_MAX}")
        steps = tuple(self._parse_step(f"steps[{at}]", each) for at, each in enumerate(options.steps))
        kinds = dict(options.parameters)
        keep_if = self._parse_sql("keep_if", options.keep_if, _READING, ()) if options.keep_if else None
        unless = self._parse_sql("unless", options.unless, _READING, ()) if options.unless else None
        bounds = UNLESS_EVERY_MS_MIN, UNLESS_EVERY_MS_MAX
        every_ms = read_duration_ms(self.handler, f"statements.{self.name}.unless_every", options.unless_every, *bounds)
        target_parts = self._parse_target_template()
        statement = Statement(self.name, kinds, target_parts, observe, steps, keep_if, unless, every_ms / 1_000)
        self._check_step_order(statement)
        if not statement.is_fenced and not options.unfenced:
            raise self._build_missing_fence_error(statement)
        return statement

    def _build_missing_fence_error(self, statement: Statement) -> HandlerSettingsError:
        if statement.observe is not None:
            return self._build_option_error("observe", advice.COUNT_IS_NO_IDENTITY, advice.OBSERVE_ONE_ROW)
        step = next(each for each in statement.steps if not each.is_safe_for_recreated_rows)
        problem = (
            "has no fence against late deletes: a leader that was paused could run it much later, and delete new rows"
            " that have the same key"
        )
        remedy = "compare a column with :fencing_token, or give `observe`, or set `unfenced = true`"
        return self._build_option_error(step.name, problem, remedy)

    def _check_step_order(self, statement: Statement) -> None:
        """Reject an unbatched step that changes rows and comes before a batched step.

        Such a step would run again, and be committed, with every row batch.
        """
        if not statement.batched_steps:
            return
        last = statement.batched_steps[-1]
        for step in statement.steps[: statement.steps.index(last)]:
            if step.batches_max is None and syntax.changes_rows(step.sql):
                problem = f"changes rows, and would run in every batch of {last.name}"
                raise self._build_option_error(step.name, problem, advice.RUN_IT_ONCE)

    def _parse_step(self, option: str, step: StepOptions) -> Step:
        if not 0 <= step.rows_min <= step.rows_max <= ROWS_MAX:
            remedy = (
                f"use values with 0 <= rows_min <= rows_max <= {ROWS_MAX}; more rows need a LIMIT and `batches_max`"
            )
            raise self._build_option_error(option, "has invalid row bounds", remedy)
        sql = self._parse_sql(option, step.sql, _CHANGING, tuple(BUILT_IN))
        if step.batches_max is not None:
            if not 1 <= step.batches_max <= BATCHES_MAX:
                raise self._build_option_error(f"{option}.batches_max", "is out of bounds", f"write 1 to {BATCHES_MAX}")
            if step.rows_min:
                problem = (
                    "cannot be combined with batches_max, because batches repeat until one touches no row, and that"
                    " last batch would always fall below rows_min"
                )
                raise self._build_option_error(f"{option}.rows_min", problem, "remove it")
            if not syntax.changes_rows(sql):
                problem = "is set for a plain SELECT, whose rows do not show whether anything is left"
                raise self._build_option_error(
                    f"{option}.batches_max", problem, "move `batches_max` to the step that deletes the rows"
                )
        return Step(option, sql, step.rows_min, step.rows_max, step.batches_max)

    def _parse_sql(self, option: str, written: str, verbs: frozenset[str], built_in: tuple[str, ...]) -> SqlText:
        """Parse the SQL of one option, and check that it starts with one of `verbs` and uses only known parameters."""
        try:
            read = read_sql(written)
        except SqlTextError as error:
            raise self._build_option_error(option, error.problem, error.remedy) from error
        if read.verb not in verbs:
            raise self._build_option_error(
                option, f"begins with {read.verb or 'no word'}", f"begin it with {_format_verb_choices(verbs)}"
            )
        for name in read.names:
            if name not in self.options.parameters and name not in built_in:
                remedy = "only steps can use this parameter" if name in BUILT_IN else "declare it in `parameters`"
                raise self._build_option_error(
                    option, f"uses :{name}, which is not a known parameter of this SQL", remedy
                )
        return read

    def _parse_target_template(self) -> tuple[str, ...]:
        declared = self.options.parameters
        written = self.options.target or "/".join([self.name, *(f":{each}" for each in declared)])
        parts = tuple(written.split("/"))
        if len(parts) > TARGET_PARTS_MAX:
            raise self._build_option_error("target", "has too many segments", f"use at most {TARGET_PARTS_MAX}")
        for part in parts:
            if part.startswith(":") and part[1:] not in declared:
                raise self._build_option_error(
                    "target", f"names {part}, which is not declared", "declare it in `parameters`"
                )
            if not part.startswith(":") and not PLAIN_NAME.fullmatch(part):
                remedy = "write plain names and :parameters between slashes, as in uploads/:id"
                raise self._build_option_error("target", "has a segment that is not plain text or a :parameter", remedy)
        return parts

    def _build_option_error(self, option: str, problem: str, remedy: str) -> HandlerSettingsError:
        return HandlerSettingsError(self.handler, f"statements.{self.name}.{option}", problem, remedy)


def _encode_segment(value: str) -> str:
    """Percent-encode a parameter value as one path segment, so that it contains no slash and is never `.` or `..`."""
    encoded = quote(value, safe="")
    return encoded.replace(".", "%2E") if encoded in (".", "..") else encoded


def _format_verb_choices(verbs: frozenset[str]) -> str:
    *others, last = sorted(verbs)
    return f"{', '.join(others)} or {last}"


# -- Stores ------------------------------------------------------------------------------------------------------------


def describe_stores(options: SqlOptions, catalogue: Catalogue) -> tuple[Store, ...]:
    """Return one `Store` description for the database, and one for each statement and declaration.

    The statements are included so that the cluster notices a change of their SQL, which decides what a pending cleanup
    deletes.
    """
    stores = [describe_store(options.dsn, catalogue.prefix)]
    for name, written in sorted(options.statements.items()):
        texts = serialize_store_options(
            parameters=written.parameters,
            target="/".join(catalogue.statements[name].target_parts),
            steps=[(normalize_sql(step.sql), step.rows_min, step.rows_max) for step in written.steps],
            batches_max={step.name: step.batches_max for step in catalogue.statements[name].batched_steps},
            observe=normalize_sql(written.observe),
            keep_if=normalize_sql(written.keep_if),
            unless=normalize_sql(written.unless),
        )
        stores.append(Store(f"statements.{name}", f"the statement {name}", options=texts))
    for declaration in catalogue.declarations:
        stores.extend(describe_declaration(declaration))
    return tuple(stores)
