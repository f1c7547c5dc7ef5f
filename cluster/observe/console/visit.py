"""The context of one console request (a visit), and helpers that call the API with the visitor's token.

This module also samples the counts for the small charts ("curves") on the overview page.

Invariants:
- Every name on a page comes from an API call with the visitor's token, so the console shows and allows no more than
  the command line would. Only the charts read the state machine directly, and they show counts that any grant may see.
- Fetching a list scans a bounded number of rows, or runs for a bounded time, however large the state is. The result
  records whether the list is complete.

This module must not depend on HTTP or HTML.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Protocol

from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from garbagetruck.base.durations import DurationError
from garbagetruck.base.moments import parse_spelled_duration_ms
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.api.pages import PAGE_SIZE_MAX
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import SCANNED_ROWS_MAX, Summary
from garbagetruck.v1 import header_pb2

type Context = dict[str, Any]
"""The variables that a page function passes to its template."""

LIST_ROWS_MAX = 4 * SCANNED_ROWS_MAX
"""The scan budget for one list: the estimated number of rows that its API calls may scan in total."""
CALL_ROWS = 500
"""The fixed cost of one API call, in rows, which is charged against `LIST_ROWS_MAX`."""
SAMPLE_INTERVAL_S = 60.0
FIRST_SAMPLE_S = 0.25
"""The interval at which a starting node checks whether it has caught up, and can take the first chart sample."""
SAMPLES_MAX = 60
ROWS_MAX = 100
GLANCE_ROWS_MAX = 8
"""The maximum number of rows in a list that shares its page with other content."""
ANSWER_WAIT_S = 2.0
"""The timeout for a page's optional calls to the leader or the backup storage."""


class Invoke(Protocol):
    """The signature of `ApiServer.invoke`, which calls an API method in this process with the given token."""

    async def __call__(self, name: str, request: Any, /, *, token: str) -> Any: ...


class Curves:
    """The data for the overview page's charts: the last hour's counts, sampled once a minute and kept in memory."""

    def __init__(self, machine: Machine, has_caught_up: Callable[[], bool]) -> None:
        self._machine = machine
        self._has_caught_up = has_caught_up
        self._samples: deque[Summary] = deque(maxlen=SAMPLES_MAX)
        self._began_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Take a sample, and schedule the next call of this method."""
        self.take_sample()
        delay_s = SAMPLE_INTERVAL_S if self._samples else FIRST_SAMPLE_S
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.start)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def take_sample(self) -> None:
        """Record the cluster's current counts, unless the node still replays its log, with deletions of the past."""
        if not self._samples:
            if not self._has_caught_up():
                return
            self._began_s = time.time()
        self._samples.append(self._machine.summary())

    def describe_period(self) -> str:
        """Return "in 60 min", or in a node's first hour a phrase such as "since 14:03:10", in UTC."""
        if len(self._samples) == SAMPLES_MAX:
            return f"in {SAMPLES_MAX} min"
        return time.strftime("since %H:%M:%S", time.gmtime(self._began_s or time.time()))

    def get_series(self) -> dict[str, list[int]]:
        """Return each chart's values, from the oldest sample to the current state.

        The values of `deleted` are the number of deletions between consecutive samples.
        """
        samples = [*self._samples, self._machine.summary()]
        curves = {
            name: [getattr(each, name) for each in samples] for name in ("leases", "due", "claimed", "dead_letter")
        }
        deletions = [after.deleted - before.deleted for before, after in pairwise(samples)]
        return curves | {"deleted": deletions or [0]}


@dataclass(frozen=True, slots=True)
class ListPart:
    """One page of rows from a list API, with the cursor for the next page."""

    rows: list[tuple[str, Any]]
    """The rows, as (namespace, protobuf message)."""
    more: str = ""
    """The cursor for the next page, to pass as `after` to `Visit.fetch_rows`. Empty if the list is complete."""
    is_stopped: bool = False
    """True if fetching stopped before the page was full, because a budget ran out or the API throttled a call."""
    searched: int = 0
    """The number of resources that were compared with the search text."""
    answer: Any = None
    """The response to the last successful API call, or None if it was not recorded."""


@dataclass(slots=True)
class Visit:
    """One HTTP request to the console, with the visitor's token. Methods that call the API may raise `CallError`."""

    invoke: Invoke
    curves: Curves
    token: str = field(repr=False)
    fields: Sequence[tuple[str, str]]
    """The request's parameters as (name, value), from the URL path and then from the form or the query string."""
    consistency: int = header_pb2.READ_CONSISTENCY_STALE
    """The read consistency for API calls. By default they read local state, so that pages work without a leader."""
    who: Any = None
    """The visitor's identity, as the response to `AccessService.WhoAmI`. None until that call has succeeded."""

    def get(self, name: str) -> str:
        """Return the first value of this request parameter, or "" if it is missing."""
        return next(iter(self.get_all(name)), "")

    def get_all(self, name: str) -> list[str]:
        """Return all values of this request parameter."""
        return [value for key, value in self.fields if key == name]

    def parse_duration_ms(self, name: str, default: str = "") -> int:
        """Parse a request parameter such as `36h` or `2 weeks` into milliseconds.

        Raise `CallError` if it is invalid.
        """
        typed = self.get(name) or default
        try:
            return parse_spelled_duration_ms(typed)
        except DurationError:
            raise invalid("duration", f"{typed[:40]!r} is not understood; write 36h, 60 days or 2 weeks") from None

    def is_allowed(self, verb: str, namespace: str = "", resource: str = "") -> bool:
        """Return True if the visitor's grant allows `verb` on this namespace and resource.

        Pages check this first, so that they do not offer or make calls that the API would count as refused. For a
        visitor without a grant, the result is always True.
        """
        reported = self.who.grant
        if not reported.name:
            return True
        grant = Grant(reported.name, reported.role, tuple(reported.namespaces), resources=tuple(reported.resources))
        return grant.can(verb) and grant.covers(namespace, resource)

    async def call(self, method: str, **fields: Any) -> Any:
        """Call an API method such as "NamespaceService.Get" with the visitor's token, and return the response."""
        request_type = descriptor_pool.Default().FindMethodByName(f"garbagetruck.v1.{method}").input_type
        if "consistency" in request_type.fields_by_name:
            fields["consistency"] = self.consistency
        return await self.invoke(method, GetMessageClass(request_type)(**fields), token=self.token)

    async def call_or_none(self, method: str, **fields: Any) -> Any:
        """Call an API method and return the response, or None if the call fails with NOT_FOUND."""
        try:
            return await self.call(method, **fields)
        except CallError as error:
            if error.answer.code is StatusCode.NOT_FOUND:
                return None
            raise

    async def fetch_namespaces(self) -> ListPart:
        """Return the namespace that the `ns` parameter selects, or else the first page of all visible namespaces."""
        if name := self.get("ns"):
            return ListPart([(name, (await self.call("NamespaceService.Get", namespace=name)).namespace)])
        found = await self.call("NamespaceService.List", page_size=PAGE_SIZE_MAX)
        return ListPart([(each.name, each) for each in found.namespaces], found.next_page_token)

    async def fetch_rows(
        self,
        method: str,
        sizes: Mapping[str, int],
        limit: int,
        after: str = "",
        for_s: float = 0,
        *,
        is_slow: bool = False,
        **filters: Any,
    ) -> ListPart:
        """Fetch up to `limit` rows by calling a paginated list method for one namespace after another.

        `sizes` maps each namespace to its number of rows, and must be sorted by name. Empty namespaces are skipped.
        `after` is the cursor from a previous result's `more`.

        Fetching stops early once the calls have scanned an estimated `LIST_ROWS_MAX` rows and `for_s` seconds have also
        passed. If `is_slow` is set, the first call counts as having scanned all of those rows.
        """
        first_namespace, _, token = after.partition(":")
        rows: list[tuple[str, Any]] = []
        page: Any = None
        scanned = 0
        scan_budget = 1 if is_slow else LIST_ROWS_MAX
        searched = 0
        deadline_s = time.monotonic() + for_s
        for name, size in sizes.items():
            if not size or name < first_namespace:
                continue
            token = token if name == first_namespace else ""
            while True:
                is_over_budget = scanned >= scan_budget and time.monotonic() >= deadline_s
                is_full = len(rows) >= limit
                if is_full or is_over_budget:
                    return ListPart(rows, f"{name}:{token}", is_stopped=not is_full, searched=searched, answer=page)
                try:
                    page = await self.call(
                        method, namespace=name, page_size=limit - len(rows), page_token=token, **filters
                    )
                except CallError as error:
                    is_throttled = error.answer.reason in ("RATE_LIMITED", "OVERLOADED")
                    if not scanned or not is_throttled:
                        raise
                    return ListPart(rows, f"{name}:{token}", is_stopped=True, searched=searched, answer=page)
                # Every list response has its items in field number 2, after the header.
                items = getattr(page, page.DESCRIPTOR.fields_by_number[2].name)
                rows += ((name, each) for each in items)
                token = page.next_page_token
                searched += getattr(page, "searched", 0)
                scanned += SCANNED_ROWS_MAX if token else min(CALL_ROWS + size, SCANNED_ROWS_MAX)
                if not token:
                    break
        return ListPart(rows, searched=searched, answer=page)

    async def fetch_rows_across_namespaces(
        self, method: str, namespace: str, limit: int, after: str = "", for_s: float = 0, **filters: Any
    ) -> ListPart:
        """Fetch up to `limit` rows from one namespace, or from all namespaces if `namespace` is empty.

        The list method must support the `all_namespaces` field. `fetch_rows` explains `after` and `for_s`.
        """
        return await self.fetch_rows(
            method, {namespace: 1}, limit, after, for_s, all_namespaces=not namespace, **filters
        )


def sum_usage_by_namespace(namespaces: ListPart, *counts: str) -> dict[str, int]:
    """Return for each namespace the sum of the `NamespaceUsage` fields that `counts` names."""
    return {name: sum(getattr(each.usage, count) for count in counts) for name, each in namespaces.rows}
