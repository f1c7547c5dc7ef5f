"""Hooks through which other code, such as `garbagetruck.testing`, can observe the clients of this process.

The client itself never adds an observer.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class Observer:
    """A set of callbacks for the clients that connect to certain addresses. The default callbacks do nothing.

    Any thread may call them. Their arguments are typed `Any`, because importing the real types would be circular.
    """

    addresses: frozenset[str] = frozenset()
    """The addresses to observe. The observer applies to each client that has one of them among its endpoints."""
    redirect: Callable[[], str] | None = None
    """A function that returns endpoints to replace the defaults of `connect`. They are used without a token or TLS."""
    outage: str = ""
    """The reason for a simulated outage, or "". While it is set, calls fail without waiting for their timeout."""
    run_cleanups: Callable[[Any], None] | None = None
    """For a cluster whose clock stands still, a blocking function that runs the cleanups that are due.

    `erase` calls it instead of waiting. Its argument is the event loop that awaits `erase`, or None.
    """

    @property
    def skips_time(self) -> bool:
        """True for a cluster whose clock stands still. A client then leaves nothing to its own timers."""
        return self.run_cleanups is not None

    def on_client_created(self, leases: Any, /) -> None:
        """Handle the creation of a client. `leases` is the new client's `HeldLeases`."""

    def on_session_opened(self, session: Any, /) -> None:
        """Handle the opening of a `Session`. This is called on the event loop that runs the session's heartbeat."""

    def track_worker(self, _offer: Any, /) -> AbstractContextManager[None]:
        """Return a context manager that stays entered while a worker runs, on the worker's event loop."""
        return nullcontext()


OBSERVERS: set[Observer] = set()


def find_observer(addresses: Sequence[str]) -> Observer:
    """Return the observer that is registered for one of these addresses, or else an observer that does nothing."""
    return next((each for each in OBSERVERS.copy() if each.addresses.intersection(addresses)), Observer())
