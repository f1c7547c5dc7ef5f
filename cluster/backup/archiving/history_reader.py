"""Reads the storage's history for the API, and translates its records and errors."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import override

from garbagetruck.cluster import errors
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.backup.archiving.service import PERMANENT_ERRORS
from garbagetruck.cluster.gateway import HistoryCursor, HistorySource
from garbagetruck.storage.errors import StorageError
from garbagetruck.storage.history import TIME_MS_MAX, HistoryRow, Search
from garbagetruck.storage.protocol import HistoryStorage
from garbagetruck.v1 import history_pb2

SEARCHES_AT_ONCE_MAX = 1
"""The most concurrent reads of the history. Further reads wait, so that readers cannot starve the history's writer."""
OUTCOMES = {
    name.removeprefix("HISTORY_OUTCOME_").lower(): number for name, number in history_pb2.HistoryOutcome.items()
}
CAUSES = {name.removeprefix("HISTORY_CAUSE_").lower(): number for name, number in history_pb2.HistoryCause.items()}
"""Maps each cause, as it is stored in the history, to its enum value in the API."""


class HistoryReader(HistorySource):
    """Serves the API's history requests from the storage. Runs on the node's main loop.

    The `opened` callback returns the history, or raises `StorageError` while the storage is not open.
    """

    def __init__(self, opened: Callable[[], HistoryStorage]) -> None:
        self._opened = opened
        self._read_limit = asyncio.Semaphore(SEARCHES_AT_ONCE_MAX)

    @override
    async def coverage(self, wanted: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryResponse:
        async with self._read_limit:
            with _translate_storage_errors():
                extent = await self._opened().extent()
        if extent is None:
            return history_pb2.ListHistoryResponse()
        return history_pb2.ListHistoryResponse(
            history_since_wall_ms=max(1, extent.begins_at_ms),
            history_until_wall_ms=extent.position.at_ms,
            gaps=[
                history_pb2.HistoryGap(since_wall_ms=gap.from_ms, until_wall_ms=gap.to_ms, reason=gap.reason)
                for gap in extent.gaps_within(wanted.since_wall_ms, wanted.until_wall_ms or TIME_MS_MAX)
            ],
        )

    @override
    async def search(
        self,
        wanted: history_pb2.ListHistoryRequest,
        after: HistoryCursor | None,
        rows_max: int,
        grant: Grant,
        other_targets: Iterable[str] = (),
    ) -> tuple[Iterable[tuple[HistoryCursor, history_pb2.HistoryRow]], HistoryCursor | None]:
        causes = frozenset(word for word, number in CAUSES.items() if number in wanted.causes)
        with_unknown = history_pb2.HISTORY_CAUSE_UNSPECIFIED in wanted.causes  # includes causes from newer versions
        if with_unknown:  # unknown causes cannot be listed, so exclude the known ones that were not requested
            except_causes = frozenset(CAUSES.keys() - causes)
            causes = frozenset()
        else:
            except_causes = frozenset()
        search = Search(
            namespace=wanted.namespace,
            name=wanted.resource,
            name_prefix=wanted.name_prefix,
            target=wanted.target,
            other_targets=tuple(other_targets),
            outcomes=frozenset(word for word, number in OUTCOMES.items() if number in wanted.outcomes),
            causes=causes,
            except_causes=except_causes,
            since_ms=wanted.since_wall_ms,
            until_ms=wanted.until_wall_ms or TIME_MS_MAX,
            granted_namespaces=() if grant.covers_namespace("") else grant.namespaces,
            granted_names=grant.resources,
        )
        async with self._read_limit:
            with _translate_storage_errors():
                page = await self._opened().search(search, after, rows_max)
        return ((cursor, _row_to_proto(row)) for cursor, row in page.found), page.next_after


def _row_to_proto(row: HistoryRow) -> history_pb2.HistoryRow:
    return history_pb2.HistoryRow(
        at_wall_ms=row.at_ms,
        namespace=row.namespace,
        resource=row.resource,
        generation=row.generation,
        step=row.step,
        handler=row.handler,
        target=row.target,
        outcome=OUTCOMES.get(row.outcome, history_pb2.HISTORY_OUTCOME_UNSPECIFIED),
        last_holder=row.last_holder,
        labels=row.labels,
        actor=row.actor,
        trash_until_wall_ms=row.trash_until_ms,
        cause=CAUSES.get(row.cause, history_pb2.HISTORY_CAUSE_UNSPECIFIED),
        reason=row.reason,
        removed_bytes=row.removed_bytes,
    )


@contextmanager
def _translate_storage_errors() -> Iterator[None]:
    try:
        yield
    except StorageError as error:
        kind = errors.StorageRefused if isinstance(error, PERMANENT_ERRORS) else errors.StorageAway
        raise kind(f"the history cannot be read: {error}") from error
