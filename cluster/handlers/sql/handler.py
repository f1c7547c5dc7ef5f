"""The `sql` handler: an attempt commits one transaction of the operator's statements.

The database fences (I1, I5):

- A step that compares a column with `:fencing_token` touches nothing that was written under a later lease.
- `observe` runs again in the transaction, and must find the identity that the claim committed. All statements see one
  snapshot (connections.py).
- After a conflict the transaction is repeated from its beginning, so it compares again.
- `keep_if` is asked first (I14). A confirmation that its snapshot misses either conflicts with the step that deletes
  the row, so that `keep_if` is asked again, or waits for that step and then finds no row.

Invariants:

- All steps are committed or none, each within its bounds of rows. An attempt commits once.
- `may_proceed` is checked before each step and before the commit.
- A client's value is never part of a statement's text.

Must not know: the driver.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, ClassVar, TypeVar

from typing_extensions import override

from garbagetruck.base.backoff import Backoff
from garbagetruck.cluster.handlers import STOPPED, AttemptError, changed, importing_libraries
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    Handler,
    Keep,
    NotYet,
    Store,
    WrongStore,
)
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql.errors import CommitUnknownError, ConflictError
from garbagetruck.cluster.handlers.sql.options import SCHEME, Catalogue, SqlOptions, Statement, read_password, stores_of
from garbagetruck.cluster.handlers.sql.parameters import SqlText, built_in_values

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Connections, Transaction

OBSERVED_ROWS_MAX = 1_000
CHECK_TIMEOUT_S = 20.0
CONFLICTS_MAX = 50
"""How often one attempt repeats its transaction after a serialization failure, a deadlock or a table's rewrite."""
CONFLICT_PAUSE_S_MIN = 0.005
CONFLICT_PAUSE_S_MAX = 0.25
"""The pause before that is random, below a bound that doubles from the first of these to the second."""

AnswerT = TypeVar("AnswerT")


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
        connections, self._connections = self._connections, None
        if connections is not None:
            await connections.close()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        statement = self._catalogue.find(parameters)
        if not statement.queries:
            return NOT_OBSERVED
        assert self._connections is not None, "the handler was started"
        return await _transact(self._connections, statement, partial(_observe, statement, statement.values(parameters)))

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        assert self._connections is not None, "the handler was started"
        statement = self._catalogue.find(call.parameters)
        try:
            return await _transact(self._connections, statement, partial(_run, statement, call), call)
        except NotYet as answer:  # the reason came up since the claim
            return CleanupResult.accepted(str(answer), again_in_s=answer.again_in_s, put_off=True, untouched=True)
        except AttemptError as error:
            return error.result(untouched=not isinstance(error, CommitUnknownError))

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
    texts = [(f"steps[{at}]", step.sql) for at, step in enumerate(statement.steps)]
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


async def _transact(
    connections: Connections,
    statement: Statement,
    work: Callable[[Transaction], Awaitable[AnswerT]],
    call: CleanupCall | None = None,
) -> AnswerT:
    """Run `work` in a transaction, and again after each conflict while there is time. Read-only without a `call`."""
    conflicts, backoff = 0, Backoff(CONFLICT_PAUSE_S_MIN, CONFLICT_PAUSE_S_MAX)
    database_id = connections.database_id
    while True:
        try:
            async with connections.transaction(
                statement.parameters, readonly=call is None, database_id=database_id
            ) as transaction:
                try:
                    answer = await work(transaction)
                except (AttemptError, Keep, NotYet):  # these are conclusions from the snapshot, too
                    await transaction.check_snapshot()
                    raise
                await transaction.check_snapshot()
                if call is not None:
                    _proceed(call)
                return answer
        except ConflictError:
            if conflicts == CONFLICTS_MAX or (call is not None and call.remaining_s() < 2 * CONFLICT_PAUSE_S_MAX):
                raise
        await asyncio.sleep(random.uniform(0, backoff.next_s()))  # the whole range spreads rival transactions best
        conflicts += 1


async def _observe(statement: Statement, values: Mapping[str, str], transaction: Transaction) -> str:
    """Return the target's identity. Raises `Keep` and `NotYet` where the statement's conditions say so."""
    if (row := await _first_row(transaction, statement.keep_if, values)) is not None:
        if row == (False,):  # as from EXISTS or count(*), whose row would keep every resource for ever
            problem = (
                f"`keep_if` of {statement.name} answers {row[0]}; put the condition in WHERE, so that it finds no row"
            )
            raise AttemptError(problem)
        raise Keep(_reason_in(row) or f"`keep_if` of {statement.name} finds a row")
    if (row := await _first_row(transaction, statement.unless, values)) is not None:
        because = _reason_in(row) or f"`unless` of {statement.name} finds a row"
        raise NotYet(because, again_in_s=statement.unless_every_s)
    return await _identity(transaction, statement, values)


async def _run(statement: Statement, call: CleanupCall, transaction: Transaction) -> CleanupResult:
    """All of one attempt but its commit. Whatever it raises rolls the transaction back."""
    given = statement.values(call.parameters)
    values = {**given, **built_in_values(call)}
    before = await _observe(statement, given, transaction)
    if before != call.identity:
        raise changed(call.identity, before)
    parts: list[tuple[str, int]] = []
    for at, step in enumerate(statement.steps):
        prepared = await transaction.prepare(step.sql, step=True)
        _proceed(call)
        touched = await prepared.change(values)
        most = max(touched.rows, *(rows for _, rows in touched.parts))
        if most > step.rows_max or touched.rows < step.rows_min:
            rows = most if most > step.rows_max else touched.rows
            counted = "1 row" if rows == 1 else f"{rows} rows"
            message = f"steps[{at}] of {statement.name} touches {counted}, not {step.rows_min} to {step.rows_max}"
            raise AttemptError(f"{message}; nothing was changed", retryable=False, of_target=True)
        parts += touched.parts
    if await _identity(transaction, statement, given) not in (ABSENT, NOT_OBSERVED):
        message = (
            f"{statement.name} leaves rows that its `observe` still finds: their token may be NULL or"
            f" not lower than {call.fencing_token}, or a trigger keeps them; nothing was changed"
        )
        raise AttemptError(message, of_target=True)
    return CleanupResult.done() if _was_there(before, parts) else CleanupResult.already_gone()


def _was_there(identity: str, parts: Sequence[tuple[str, int]]) -> bool:
    """Whether the attempt found anything to remove, by what it observed and by the verb and rows of what it ran."""
    if identity != NOT_OBSERVED:
        return identity != ABSENT or any(rows for verb, rows in parts if verb == "DELETE")
    # An INSERT beside other steps keeps a record. Alone, it is the cleanup.
    return any([rows for verb, rows in parts if verb != "INSERT"] or [rows for _, rows in parts])


async def _first_row(
    transaction: Transaction, query: SqlText | None, values: Mapping[str, str]
) -> tuple[object, ...] | None:
    if query is None:
        return None
    prepared = await transaction.prepare(query)
    return next(iter(await prepared.rows(values, 1)), None)


def _reason_in(row: tuple[object, ...]) -> str:
    """The text in the first column, on one line; empty if that is no text."""
    return " ".join(row[0].split()) if row and isinstance(row[0], str) else ""


def _proceed(call: CleanupCall) -> None:
    if not call.may_proceed():
        raise AttemptError(STOPPED)


async def _identity(transaction: Transaction, statement: Statement, values: Mapping[str, str]) -> str:
    """What `observe` finds, as a digest of its rows in whatever order they come.

    Its form may change between releases: an attempt compares only what its own process has observed.
    """
    if statement.observe is None:
        return NOT_OBSERVED
    prepared = await transaction.prepare(statement.observe.as_text())
    rows = await prepared.rows(values, OBSERVED_ROWS_MAX + 1)
    if not rows:
        return ABSENT
    if len(rows) > OBSERVED_ROWS_MAX:
        message = f"observe of {statement.name} finds more than {OBSERVED_ROWS_MAX} rows; select an aggregate instead"
        raise AttemptError(message, retryable=False, of_target=True)
    digest = hashlib.blake2b("\n".join(sorted(map(repr, rows))).encode("utf-8", "surrogatepass"), digest_size=16)
    return f"{len(rows)} rows {digest.hexdigest()}"
