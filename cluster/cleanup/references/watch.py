"""What the leader knows of the database of each place, and its reasons to doubt that database (I19).

Invariants:

- The identity of a place's tables is in the replicated state before any question is asked about them.
- Nothing is deleted within the undo window after the tables were created again, because the rows may be coming back.
- Until a row has been seen to name an existing file, the rows are sampled anew before every deletion.
- A database that has failed is not asked about files until `Watch.examine` has succeeded, so nothing waits for it.
"""

import asyncio
from collections.abc import Awaitable

import structlog

from garbagetruck.base.commands import PROGRAM, argument_words, format_inline
from garbagetruck.base.durations import format_duration
from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.references.places import Place, PlaceKey, Places
from garbagetruck.cluster.cleanup.references.sample import SAMPLE_ROWS, WrongPlaceError, verify_sample
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.handlers.references import Review, RowsUnknownError
from garbagetruck.cluster.machine.records.operations import NoteTables
from garbagetruck.cluster.machine.records.outcomes import Refused

QUESTION_S_MAX = 10.0
"""The timeout of a question about some files."""
REVIEW_S_MAX = 300.0
"""The timeout of a call that may have to read all entries of a place."""

_log = structlog.get_logger(__name__)


async def call_database[ResultT](call: Awaitable[ResultT], within_s: float = QUESTION_S_MAX) -> ResultT:
    """Await a call of a `RowDatabase` with a timeout. Raises `RowsUnknownError` for every failure."""
    try:
        async with asyncio.timeout(within_s):
            return await call
    except RowsUnknownError:
        raise
    except TimeoutError as error:
        message = f"the database did not answer in {within_s:.0f} s"
        raise RowsUnknownError(message, may_have_committed=True) from error
    except Exception as error:  # a driver may raise anything, for example when a reload closes its connections
        message = f"the database could not be asked: {type(error).__name__}"
        _log.exception("references_call_failed")
        raise RowsUnknownError(message, may_have_committed=True) from error


class Watch:
    """The leader's knowledge of one place that has no problem. It lasts as long as the place's database and site."""

    def __init__(self, place: Place, places: Places, ledger: Ledger, registry: HandlerRegistry) -> None:
        assert place.declaration and place.database and place.site, "the place must have no problem"
        self.place = place
        self.declaration = place.declaration
        self.database = place.database
        self.site = place.site
        self._places = places
        self._ledger = ledger
        self._registry = registry
        self.failure = ""
        """Why the database cannot be asked, as of the latest try."""
        self.wrong_place = ""
        """What the latest sample has found to be wrong."""
        self.handover_problem = ""
        self.review = Review(0, None)
        self._has_seen_file = False

    @property
    def rebuilt_wait_ms(self) -> int:
        """How much longer nothing is deleted because the tables were created again."""
        record = self._places.find_record(self.place.target)
        if record is None or not record.rebuilt_ms:
            return 0
        return max(0, record.rebuilt_ms + self.declaration.undo_window_ms - self._ledger.clock_ms())

    def find_reason_not_to_delete(self) -> str:
        """Return why a file must stay although the database knows no row of it, or ""."""
        if not self.rebuilt_wait_ms:
            return self.wrong_place
        window = format_duration(self.declaration.undo_window_ms)
        approve = format_inline(PROGRAM, "handler", "approve", *argument_words(self.place.handler))
        return (
            f"its tables were created again, or others were declared, so nothing is deleted for {window}; if no row is"
            f" missing, run {approve}"
        )

    def is_usable(self) -> bool:
        """Return True if this node leads, and the place is still as it was when this watch began."""
        return self._ledger.is_leading() and self._places.is_still_usable(self.place)

    async def get_tables(self) -> str:
        """Return the recorded identity of the tables. Raises `RowsUnknownError`, at once if the database has failed."""
        if self.failure:
            raise RowsUnknownError(self.failure)
        record = self._places.find_record(self.place.target)
        return record.tables if record is not None and record.tables else await self.examine()

    async def examine(self) -> str:
        """Verify the database, and record and return the identity of its tables. Raises `RowsUnknownError`."""
        try:
            tables = await call_database(self.database.identify_tables())
            await self._record_tables(tables)
        except RowsUnknownError as error:
            self.set_failure(str(error))
            raise
        self.set_failure("")
        return tables

    async def _record_tables(self, tables: str) -> None:
        record = self._places.find_record(self.place.target)
        if record is not None and record.tables == tables:
            return
        if not self.is_usable():
            raise RowsUnknownError("the leader or its handlers have just changed")
        try:
            (outcome,) = await self._ledger.propose([NoteTables(self.place.target, tables)])
        except ProposalError as error:
            raise RowsUnknownError(f"the cluster could not record which tables hold the rows: {error}") from error
        if isinstance(outcome, Refused):
            raise RowsUnknownError(outcome.message)

    def count_handed_over_file(self) -> None:
        self._places.files_handed_over[self.place.key] += 1

    def set_failure(self, failure: str) -> None:
        """Note why the database cannot be asked, or with "" that it can. Only a change is logged."""
        if failure and failure != self.failure:
            _log.warning("references_unknown", place=self.place.label, reason=failure, effect="its files wait")
        elif self.failure and not failure:
            _log.info("references_known", place=self.place.label)
        self.failure = failure

    async def take_sample(self) -> None:
        """Update `wrong_place`, unless a row has been seen to name an existing file. Raises `RowsUnknownError`."""
        if self._has_seen_file:
            return
        values = await call_database(self.database.sample(SAMPLE_ROWS))
        registered = self._registry.find(self.site.handler)
        if registered is None or self.site.handler in self._registry.disabled:
            raise RowsUnknownError(f"the handler {self.site.handler!r}, which cleans in the place, is disabled")
        try:
            if await verify_sample(values, self.declaration, self.site, registered.handler.observe):
                self._has_seen_file = True
        except WrongPlaceError as error:
            if not self.wrong_place:
                _log.error("references_name_no_file", place=self.place.label, reason=str(error))
            self.wrong_place = "" if self._has_seen_file else str(error)
        else:
            self.wrong_place = ""


class Watches:
    """The leader's `Watch` of each place. Runs on the node's main loop."""

    def __init__(self, places: Places, ledger: Ledger, registry: HandlerRegistry) -> None:
        self.places = places
        self._ledger = ledger
        self._registry = registry
        self._watches: dict[PlaceKey, Watch] = {}

    def find(self, place: Place) -> Watch | None:
        """Return the place's watch, unless it has none, or its database or site has changed since."""
        watch = self._watches.get(place.key)
        if watch is None or watch.database is not place.database:
            return None
        return watch if (watch.site, watch.place.target) == (place.site, place.target) else None

    def get(self, place: Place) -> Watch:
        """Return the watch of a place that has no problem, and begin one if needed."""
        watch = self.find(place)
        if watch is None:
            watch = self._watches[place.key] = Watch(place, self.places, self._ledger, self._registry)
        return watch

    def forget(self, key: PlaceKey) -> None:
        self._watches.pop(key, None)
