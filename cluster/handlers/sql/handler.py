"""The `sql` handler. An attempt runs the operator's SQL in one transaction, or in several row batches (row_batches.py).

These mechanisms keep a late attempt from deleting newer rows (I1, I5):

- A step that compares a column with `:fencing_token` touches no row that was written under a later lease.
- The `observe` query runs again in the transaction, and must return the same result (the rows' *identity*) that was
  recorded with the claim. All statements see one snapshot (see connections.py).
- After a conflict, the whole transaction is retried, so the identity is compared again.
- The `keep_if` query runs first (I14). The application may still make a row permanent after the snapshot was taken.
  Then one of two things happens. Either its update conflicts with the step that deletes the row, and `keep_if` runs
  again. Or its update waits for that step, and then finds no row.

Invariants:

- Each step stays within its `rows_min` and `rows_max`. Without `batches_max`, either all steps are committed or none.
- `may_proceed` is checked before each step and before the commit.
- A client's value is never part of a statement's text.

This module does not use the PostgreSQL driver directly (see connections.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, ClassVar, override

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers import AttemptError, convert_import_errors
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.examining import ExaminingHandler, Findings
from garbagetruck.cluster.handlers.interface import (
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    NotYet,
    Store,
    WrongStore,
)
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation, ObserveCall
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql import advice, queries
from garbagetruck.cluster.handlers.sql.address import open_for_survey, read_password
from garbagetruck.cluster.handlers.sql.errors import CommitUnknownError, LeftoverError, copy_error_with_advice
from garbagetruck.cluster.handlers.sql.options import (
    SCHEME,
    Catalogue,
    SqlOptions,
    Statement,
    describe_stores,
)
from garbagetruck.cluster.handlers.sql.row_batches import RowBatchAttempt
from garbagetruck.cluster.handlers.sql.steps import run_steps
from garbagetruck.cluster.handlers.sql.transactions import run_transaction_with_retries
from garbagetruck.survey.databases.interface import Database
lazy from garbagetruck.cluster.handlers.sql.declaration_checks import examine_declarations

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Connections

CHECK_TIMEOUT_S = 20.0


class SqlHandler(InspectingHandler, ExaminingHandler):
    """A cleanup handler that runs the operator's configured statements in one PostgreSQL database.

    It also has the declarations of places. Only surveys connect for those, so without statements it has no connection.
    """

    scheme: ClassVar[str] = SCHEME

    def __init__(self, name: str, options: SqlOptions, catalogue: Catalogue, run_blocking: RunBlocking) -> None:
        self._name = name
        self._options = options
        self._catalogue = catalogue
        self._stores = describe_stores(options, catalogue)
        self._run_blocking = run_blocking
        self._connections: Connections | None = None

    @property
    def declarations(self) -> Sequence[Declaration]:
        """The places whose files are held by this database's rows, ordered by name."""
        return self._catalogue.declarations

    def describe_database(self) -> Callable[[], Database]:
        return partial(open_for_survey, self._name, self._options.dsn, self._options.password_file)

    @override
    def examine(self) -> Findings:
        """Have the database plan every statement, try every declaration, and return what is wrong.

        This blocks, and must not be called from an event loop.
        """
        found = asyncio.run(self._examine_database()) if self._catalogue.statements else Findings()
        if found.problems or not self.declarations:
            return found
        declared = examine_declarations(self.describe_database(), self.declarations)
        return Findings(problems=declared.problems, warnings=[*found.warnings, *declared.warnings])

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return self._catalogue.canonical_target(parameters)

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return self._catalogue.find_statement(parameters).is_fenced

    @override
    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        return self._catalogue.find_statement(parameters).keep_if is not None

    @property
    def has_keep_if(self) -> bool:
        """True if any of the statements has a `keep_if`."""
        return any(each.keep_if is not None for each in self._catalogue.statements.values())

    def asks_database(self, parameters: Mapping[str, str]) -> bool:
        """Return True if a query of the statement may keep the rows, or postpone their cleanup."""
        statement = self._catalogue.find_statement(parameters)
        return statement.keep_if is not None or statement.unless is not None

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        if not self._catalogue.statements:
            return {}  # each survey identifies the database, and starts all windows again for another one
        assert self._connections is not None, "the handler must be started first"
        database_id = await self._connections.identify()
        return {"": database_id} if database_id else {}

    @override
    async def start(self) -> None:
        await self._run_blocking(self._check_password_file)  # report a bad file now, not at the first cleanup
        if self._catalogue.statements:
            self._connections = await self._run_blocking(self._create_connections)
            await self._connections.open()

    @override
    async def probe(self) -> None:
        """Raise `AttemptError` unless the database accepts at least one configured statement.

        One valid statement is enough, because an invalid statement fails only its own cleanups, and changes nothing.
        """
        if not self._catalogue.statements:
            return
        assert self._connections is not None, "the handler must be started first"
        problems: list[str] = []
        for statement in self._catalogue.statements.values():
            found = await _find_statement_problems(self._connections, statement)
            if not found:
                return
            problems += found
        raise AttemptError("; ".join(problems))

    @override
    async def stop(self) -> None:
        connections = self._connections
        self._connections = None
        if connections is not None:
            await connections.close()

    @override
    async def inspect_target(self, call: ObserveCall) -> Observation:
        statement = self._catalogue.find_statement(call.parameters)
        identity = NOT_OBSERVED
        if statement.queries:
            assert self._connections is not None, "the handler must be started first"
            observe = queries.observe_rows if call.asks_only_existence else queries.observe_target
            work = partial(observe, statement, statement.normalize_values(call.parameters))
            identity = await run_transaction_with_retries(self._connections, statement, work)
        return Observation(identity, row_batches_max=statement.batches_max)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        """Run the statement that the cleanup names, and return the attempt's result.

        If the statement runs in several transactions, the result's `untouched` flag (nothing was deleted) covers only
        the last one. The caller accounts for the earlier transactions through the call's `Tally`.
        """
        statement = self._catalogue.find_statement(call.parameters)
        try:
            return await self._run_statement(statement, call)
        except (
            NotYet
        ) as wait:  # since the claim, a reason to wait has arisen, which the operator's `unless` query found
            return CleanupResult.accepted(str(wait), again_in_s=wait.again_in_s, put_off=True, untouched=True)
        except AttemptError as error:
            may_have_committed = isinstance(error, CommitUnknownError)
            return _add_limit_advice(statement, error).result(untouched=not may_have_committed)

    async def _run_statement(self, statement: Statement, call: CleanupCall) -> CleanupResult:
        assert self._connections is not None, "the handler must be started first"
        if statement.batches_max:
            return await RowBatchAttempt(self._connections, statement, call).run()
        result = await run_transaction_with_retries(
            self._connections, statement, partial(run_steps, statement, call), call
        )
        assert isinstance(result, CleanupResult), "a statement without batches must finish in one transaction"
        return result

    def _create_connections(self) -> Connections:
        with convert_import_errors():
            from garbagetruck.cluster.handlers.sql.connections import Connections
        return Connections(self._name, self._options)

    def _check_password_file(self) -> None:
        if self._options.password_file:
            read_password(self._name, self._options.password_file)

    async def _examine_database(self) -> Findings:
        problems: list[str] = []
        warnings: list[str] = []
        try:
            connections = self._create_connections()
            async with AsyncExitStack() as opened, asyncio.timeout(CHECK_TIMEOUT_S):
                opened.push_async_callback(connections.close)
                await connections.open()
                self._check_password_file()
                for statement in self._catalogue.statements.values():
                    problems += await _find_statement_problems(connections, statement)
                if self._options.row_security and not problems:
                    for statement in self._catalogue.statements.values():
                        warnings += await _find_policy_warnings(connections, statement)
        except (AttemptError, HandlerSettingsError, WrongStore) as error:
            problems.append(str(error))
        except TimeoutError:
            problems.append(f"the database did not answer in {CHECK_TIMEOUT_S:g} s; check that it is reachable")
        return Findings(problems=problems, warnings=warnings)


async def _find_statement_problems(connections: Connections, statement: Statement) -> list[str]:
    """Have the database validate each step and query of a statement, and return the error messages.

    An error that affects the whole database is raised instead.
    """
    problems = []
    async with connections.transaction(statement.parameters, readonly=True) as transaction:
        # Check the database itself first, so that any error further down must be caused by the statement.
        await transaction.check_snapshot()
    for option, sql in statement.texts.items():
        try:
            async with connections.transaction(statement.parameters, readonly=True) as transaction:
                await transaction.prepare(sql)
                await transaction.check_plan(sql)
        except AttemptError as error:
            problems.append(f"statements.{statement.name}.{option}: {error}")
    return problems


async def _find_policy_warnings(connections: Connections, statement: Statement) -> list[str]:
    """Return a warning for each step or query from which row security hides all rows of a table."""
    warnings = []
    for option, sql in statement.texts.items():
        async with connections.transaction(statement.parameters, readonly=True) as transaction:
            await transaction.check_plan(sql)
            tables = await transaction.list_tables_without_policy(sql)
        if tables:
            warnings.append(
                f"statements.{statement.name}.{option}: row security hides every row of {', '.join(tables)} from it,"
                " and a hidden row counts as gone; give the handler's role a policy for that command"
            )
    return warnings


def _add_limit_advice(statement: Statement, error: AttemptError) -> AttemptError:
    """If the error reports undeleted rows, add advice that names the step whose SQL LIMIT may have left them behind.

    The advice only ever names a step that runs once, that is, a step without `batches_max`.
    """
    limited = next((each for each in statement.steps if each.unbatched_limit is not None), None)
    if limited is None or not isinstance(error, LeftoverError):
        return error
    return copy_error_with_advice(error, f"{limited.name} has a LIMIT: {advice.REPEAT_IT}")
