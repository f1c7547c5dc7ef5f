"""What a cluster of `garbagetruck.testing` knows of its clients in this process, so that it can skip their time, too.

A client registers here only if it calls such a cluster. In any other program `BY_ENDPOINT` stays empty.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol
from weakref import WeakSet


class SessionUnderTest(Protocol):
    """See `Session`. Its coroutines run on the client's thread."""

    @property
    def id(self) -> str: ...

    @property
    def holder(self) -> str: ...

    @property
    def is_beating(self) -> bool: ...

    def skip(self, duration_ms: int) -> None: ...

    async def beat_now(self, within_s: float) -> None: ...

    async def crash(self) -> None: ...


class LeasesUnderTest(Protocol):
    """See `HeldLeases`."""

    def skip(self, duration_ms: int) -> None: ...


class WorkerUnderTest(NamedTuple):
    handler: str
    per_host: bool
    loop: asyncio.AbstractEventLoop


@dataclass(eq=False)
class ClientsUnderTest:
    """Any thread may add to it."""

    is_unavailable: bool = False
    """While it is set, calls fail at once, as they would after their timeout."""
    sessions: dict[SessionUnderTest, asyncio.AbstractEventLoop] = field(default_factory=dict)
    """Those that were opened, each with the loop of its heartbeat."""
    leases: WeakSet[LeasesUnderTest] = field(default_factory=WeakSet)
    workers: list[WorkerUnderTest] = field(default_factory=list)
    """Those that run."""


BY_ENDPOINT: dict[str, ClientsUnderTest] = {}
WHILE_IMPORTING: list[Callable[[], str]] = []
"""While pytest imports the tests: what starts the fixture's cluster, and returns its endpoint.

An application that connects as it is imported must not reach a real cluster in place of that one.
"""


def clients_under_test(addresses: Sequence[str]) -> ClientsUnderTest | None:
    """The record of the test cluster at one of these addresses, if there is one."""
    found = (BY_ENDPOINT.get(each.replace("localhost:", "127.0.0.1:")) for each in addresses)
    return next((each for each in found if each is not None), None)
