"""What a page or an action works with: the visitor's request, the API under the visitor's token, and the curves.

Invariants:
- Every name on a page comes from an API call with the visitor's token, so the console shows and does no more than the
  command line would. Only the curves read the machine; they show counts that every grant may see.
- A list looks at a bounded number of rows, or for a bounded time, whatever the size of the state. It knows whether it
  is complete.

Must not know: HTTP and HTML.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Protocol, TypeAlias

from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from garbagetruck.base.durations import DurationError
from garbagetruck.base.moments import parse_spelled_duration_ms
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.api.pages import PAGE_SIZE_MAX
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.queries import SCANNED_ROWS_MAX, Summary
from garbagetruck.v1 import header_pb2

Context: TypeAlias = dict[str, Any]
"""What a page hands to its template."""

LIST_ROWS_MAX = 4 * SCANNED_ROWS_MAX
"""A list makes no further call after its calls may have looked at this many rows."""
CALL_ROWS = 500
"""Each call counts as at least this many rows."""
SAMPLE_INTERVAL_S = 60.0
FIRST_SAMPLE_S = 0.25
"""How often a starting node looks whether it can take its first sample."""
SAMPLES_MAX = 60
ROWS_MAX = 100
GLANCE_ROWS_MAX = 8
"""Rows of a list that shares its page with others."""
ANSWER_WAIT_S = 2.0
"""How long a page waits for the leader or the storage."""


class Invoke(Protocol):
    """`ApiServer.invoke`."""

    async def __call__(self, name: str, request: Any, /, *, token: str) -> Any: ...


class Curves:
    """The last hour's counts, one sample a minute, in this node's memory."""

    def __init__(self, machine: Machine, is_ready: Callable[[], bool]) -> None:
        self._machine = machine
        self._is_ready = is_ready
        self._samples: deque[Summary] = deque(maxlen=SAMPLES_MAX)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self.sample()
        delay_s = SAMPLE_INTERVAL_S if self._samples else FIRST_SAMPLE_S
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.start)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def sample(self) -> None:
        if self._samples or self._is_ready():  # a replay of the log would look like a burst of deletions
            self._samples.append(self._machine.summary())

    def values(self) -> dict[str, list[int]]:
        """Each curve up to this moment, the oldest value first. `deleted` counts for each minute."""
        samples = [*self._samples, self._machine.summary()]
        curves = {
            name: [getattr(each, name) for each in samples] for name in ("leases", "due", "claimed", "dead_letter")
        }
        return curves | {"deleted": [after.deleted - before.deleted for before, after in pairwise(samples)] or [0]}


@dataclass(frozen=True, slots=True)
class ListPart:
    """A part of a list."""

    rows: list[tuple[str, Any]]
    """(namespace, message)."""
    more: str = ""
    """Where the list goes on, as `Visit.gather` takes it. Empty: this is its end."""
    is_stopped: bool = False
    """Whether it ends before it is full, because it may look no further."""
    searched: int = 0
    """How many resources a search has compared."""
    answer: Any = None
    """That of the last call."""


@dataclass(slots=True)
class Visit:
    """One request of one visitor. Methods that call the API raise `CallError`."""

    invoke: Invoke
    curves: Curves
    token: str = field(repr=False)
    fields: Sequence[tuple[str, str]]
    """Those of the path, the form and the query."""
    consistency: int = header_pb2.READ_CONSISTENCY_STALE
    """Pages read this node's own state, so that they work without a leader."""
    who: Any = None
    """The answer of `WhoAmI`."""

    def get(self, name: str) -> str:
        return next(iter(self.every(name)), "")

    def every(self, name: str) -> list[str]:
        return [value for key, value in self.fields if key == name]

    def duration_ms(self, name: str, default: str = "") -> int:
        """A field such as `36h`, `60 days` or `2 weeks`."""
        typed = self.get(name) or default
        try:
            return parse_spelled_duration_ms(typed)
        except DurationError:
            raise invalid("duration", f"{typed[:40]!r} is not understood; write 36h, 60 days or 2 weeks") from None

    def may(self, verb: str, namespace: str = "", resource: str = "") -> bool:
        """What the API will say, so that a page neither offers nor asks for what counts as a refusal."""
        shown = self.who.grant
        if not shown.name:
            return True
        grant = Grant(shown.name, shown.role, tuple(shown.namespaces), resources=tuple(shown.resources))
        return grant.can(verb) and grant.covers(namespace, resource)

    async def call(self, method: str, **fields: Any) -> Any:
        kind = descriptor_pool.Default().FindMethodByName(f"garbagetruck.v1.{method}").input_type
        if "consistency" in kind.fields_by_name:
            fields["consistency"] = self.consistency
        return await self.invoke(method, GetMessageClass(kind)(**fields), token=self.token)

    async def find(self, method: str, **fields: Any) -> Any:
        """As `call`, but None for what does not exist."""
        try:
            return await self.call(method, **fields)
        except CallError as error:
            if error.answer.code is StatusCode.NOT_FOUND:
                return None
            raise

    async def namespaces(self) -> ListPart:
        """The chosen namespace, or else a page of those that the visitor may see."""
        if name := self.get("ns"):
            return ListPart([(name, (await self.call("NamespaceService.Get", namespace=name)).namespace)])
        found = await self.call("NamespaceService.List", page_size=PAGE_SIZE_MAX)
        return ListPart([(each.name, each) for each in found.namespaces], found.next_page_token)

    async def gather(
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
        """Up to `limit` rows of a list. `sizes` has the namespaces by rising name, each with its number of rows.

        It looks at `LIST_ROWS_MAX` rows, or for `for_s` seconds if that is more. If its calls are slow, only the first
        is made regardless of the time.
        """
        first, _, token = after.partition(":")
        rows: list[tuple[str, Any]] = []
        page: Any = None
        looked_at = 0
        searched = 0
        until_s = time.monotonic() + for_s
        for name in (name for name, size in sizes.items() if size and name >= first):
            token = token if name == first else ""
            while True:
                is_spent = looked_at >= (1 if is_slow else LIST_ROWS_MAX) and time.monotonic() >= until_s
                if len(rows) >= limit or is_spent:
                    return ListPart(rows, f"{name}:{token}", len(rows) < limit, searched, page)
                try:
                    page = await self.call(
                        method, namespace=name, page_size=limit - len(rows), page_token=token, **filters
                    )
                except CallError as error:
                    if not looked_at or error.answer.reason not in ("RATE_LIMITED", "OVERLOADED"):
                        raise
                    return ListPart(rows, f"{name}:{token}", is_stopped=True, searched=searched, answer=page)
                items = getattr(page, page.DESCRIPTOR.fields_by_number[2].name)  # every list has them after the header
                rows += ((name, each) for each in items)
                token = page.next_page_token
                searched += getattr(page, "searched", 0)
                looked_at += SCANNED_ROWS_MAX if token else min(CALL_ROWS + sizes[name], SCANNED_ROWS_MAX)
                if not token:
                    break
        return ListPart(rows, searched=searched, answer=page)

    async def across(
        self, method: str, namespace: str, limit: int, after: str = "", for_s: float = 0, **filters: Any
    ) -> ListPart:
        """As `gather`, for a list that spans all namespaces by itself if none is named."""
        return await self.gather(method, {namespace: 1}, limit, after, for_s, all_namespaces=not namespace, **filters)


def sizes(namespaces: ListPart, *counts: str) -> dict[str, int]:
    """For each namespace, the sum of these fields of its `NamespaceUsage`."""
    return {name: sum(getattr(each.usage, count) for count in counts) for name, each in namespaces.rows}
