"""Reads the history for an erasure.

Invariant: a history that does not answer is never taken for one without rows.
"""

import asyncio

from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.v1.history_pb2 import HistoryRow, ListHistoryRequest

ROWS_MAX = 10_000
"""How many rows are read at most. Whoever gets this many must expect that there are more."""
PAGE_ROWS_MAX = 1_000
HISTORY_SHARE = 0.5
"""The fraction of a call's remaining time that the history may take to answer."""


async def read(call: Call, *, resource: str = "", target: str = "") -> list[HistoryRow]:
    """Return the namespace's latest rows that match and that the caller may see, the newest first.

    A cluster without a history has no rows. Raises `OperatingError`.
    """
    history = call.node.history
    wanted = ListHistoryRequest(namespace=call.namespace, resource=resource, target=target)
    rows: list[HistoryRow] = []
    after = None
    try:
        async with asyncio.timeout(call.timeout_s * HISTORY_SHARE):
            while history is not None and len(rows) < ROWS_MAX:
                page, after = await history.search(wanted, after, PAGE_ROWS_MAX, call.rights.effective_grant)
                rows += (row for _, row in page)
                if after is None:
                    break
    except TimeoutError:
        raise StorageAway("the history did not answer in time; try again, or erase by path or URL") from None
    return rows
