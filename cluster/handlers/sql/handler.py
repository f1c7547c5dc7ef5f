"""The `sql` handler: an attempt commits the operator's statements in one transaction, or in batches (batching.py).

The database fences (I1, I5):

- A step that compares a column with `:fencing_token` touches nothing that was written under a later lease.
- `observe` runs again in the transaction, and must find the identity that the claim committed. All statements see one
  snapshot (connections.py).
- After a conflict the transaction is repeated from its beginning, so it compares again.
- `keep_if` is asked first (I14). A confirmation that its snapshot misses either conflicts with the step that deletes
  the row, so that `keep_if` is asked again, or waits for that step and then finds no row.

Invariants:

- Each step stays within its bounds of rows. Without `batches_max`, all steps are committed or none.
- `may_proceed` is checked before each step and before the commit.
- A client's value is never part of a statement's text.

Must not know: the driver.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, ClassVar

from typing_extensions import override

from garbagetruck.cluster.handlers import AttemptError, importing_libraries
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import (
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    Handler,
    NotYet,
    Store,
    WrongStore,
)
from garbagetruck.cluster.handlers.row_batches import BatchedIdentity
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql import advice, queries
from garbagetruck.cluster.handlers.sql.batching import BatchedAttempt
from garbagetruck.cluster.handlers.sql.errors import CommitUnknownError, LeftoverError, with_advice
from garbagetruck.cluster.handlers.sql.options import SCHEME, Catalogue, SqlOptions, Statement, read_password, stores_of
from garbagetruck.cluster.handlers.sql.steps import run_steps
from garbagetruck.cluster.handlers.sql.transactions import transact

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Connections

CHECK_TIMEOUT_S = 20.0


class SqlHandler(Handler):
    """Runs registered statements in one database."""

    scheme: ClassVar[str] = SCHEME

    def __init__(self, name: str, options: SqlOptions, catalogue: Catalogue, run_blocking: RunBlocking) -> None:
        self._name = name
        self._options = options
        self._catalogue = catalogue
        self._stores = stores_of(options, catalogue)
        self._run_blocking = run_blocking
        self._connections: Connections | None = None

    @override
    def check(self) -> Sequence[str]:
        """Connects, and has the server read every statement. Blocks, and must not be called on a loop."""
        return asyncio.run(self._check())

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return self._catalogue.target(parameters)

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return self._catalogue.find(parameters).is_fenced

    @override
    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        return self._catalogue.find(parameters).keep_if is not None

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        assert self._connections is not None, "the handler was started"
        database_id = await self._connections.identify()
        return {"": database_id} if database_id else {}

    @override
    async def start(self) -> None:
        await self._run_blocking(self._check_password_file)  # report a bad file now, not at the first cleanup
        self._connections = await self._run_blocking(self._make_connections)
        await self._connections.open()

    @override
    async def probe(self) -> None:
        """One statement that can run is enough: the others fail by themselves, and change nothing."""
        assert self._connections is not None, "the handler was started"
        problems: list[str] = []
        for statement in self._catalogue.statements.values():
            if not (found := await _problems_with(self._connections, statement)):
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
    async def observe(self, parameters: Mapping[str, str]) -> str:
        statement = self._catalogue.find(parameters)
        identity = NOT_OBSERVED
        if statement.queries:
            assert self._connections is not None, "the handler was started"
            work = partial(queries.observe, statement, statement.values(parameters))
            identity = await transact(self._connections, statement, work)
        return BatchedIdentity(identity, statement.batches_max) if statement.batches_max else identity

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        """With batches, `untouched` speaks of the last transaction. The executor adds what the call's tally shows."""
        statement = self._catalogue.find(call.parameters)
        try:
            return await self._run(statement, call)
        except NotYet as answer:  # the reason came up since the claim
            return CleanupResult.accepted(str(answer), again_in_s=answer.again_in_s, put_off=True, untouched=True)
        except AttemptError as error:
            return _with_likely_cause(statement, error).result(untouched=not isinstance(error, CommitUnknownError))

    async def _run(self, statement: Statement, call: CleanupCall) -> CleanupResult:
        assert self._connections is not None, "the handler was started"
        if statement.batches_max:
            return await BatchedAttempt(self._connections, statement, call).run()
        result = await transact(self._connections, statement, partial(run_steps, statement, call), call)
        assert isinstance(result, CleanupResult), "only a batched step is left unfinished"
        return result

    def _make_connections(self) -> Connections:
        with importing_libraries():
            from garbagetruck.cluster.handlers.sql.connections import Connections
        return Connections(self._name, self._options)

    def _check_password_file(self) -> None:
        if self._options.password_file:
            read_password(self._name, self._options.password_file)

    async def _check(self) -> list[str]:
        problems: list[str] = []
        try:
            connections = self._make_connections()
            async with AsyncExitStack() as opened, asyncio.timeout(CHECK_TIMEOUT_S):
                opened.push_async_callback(connections.close)
                await connections.open()
                self._check_password_file()
                for statement in self._catalogue.statements.values():
                    problems += await _problems_with(connections, statement)
        except (AttemptError, HandlerSettingsError, WrongStore) as error:
            problems.append(str(error))
        except TimeoutError:
            problems.append(f"the database did not answer in {CHECK_TIMEOUT_S:g} s; see that it can be reached")
        return problems


async def _problems_with(connections: Connections, statement: Statement) -> list[str]:
    """Return the server's error for each text of a statement. Raise errors that concern the whole database."""
    texts = [(step.name, step.sql) for step in statement.steps]
    texts += statement.queries.items()
    problems = []
    async with connections.transaction(statement.parameters, readonly=True) as transaction:
        await transaction.check_snapshot()  # so that an error below is the statement's
    for option, sql in texts:
        try:
            async with connections.transaction(statement.parameters, readonly=True) as transaction:
                await transaction.prepare(sql)
                await transaction.rehearse(sql)
        except AttemptError as error:
            problems.append(f"statements.{statement.name}.{option}: {error}")
    return problems


def _with_likely_cause(statement: Statement, error: AttemptError) -> AttemptError:
    """Where rows are left, point at a step that has a LIMIT and runs only once."""
    limited = next((each for each in statement.steps if each.single_limit is not None), None)
    if limited is None or not isinstance(error, LeftoverError):
        return error
    return with_advice(error, f"{limited.name} has a LIMIT: {advice.REPEAT_IT}")
