"""The one seam through which other code can follow the clients of this process. The client itself adds no observer."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class Observer:
    """Any thread may call its methods, which do nothing here. Their arguments' modules import this one, hence `Any`."""

    addresses: frozenset[str] = frozenset()
    """It follows each connection that is made to one of these."""
    redirect: Callable[[], str] | None = None
    """Gives the endpoints that `connect` calls in place of its default ones, without a token or TLS."""
    outage: str = ""
    """Why the cluster is known to be unreachable. While it is set, calls fail at once, not after their timeout."""

    def client_made(self, leases: Any, /) -> None:
        """Receives the `HeldLeases` of a new client."""

    def session_opened(self, session: Any, /) -> None:
        """Receives a `Session`, on the loop of its heartbeat."""

    def working(self, _offer: Any, /) -> AbstractContextManager[None]:
        """Surrounds the run of a worker with this `Offer`, on the worker's loop."""
        return nullcontext()


OBSERVERS: set[Observer] = set()


def observer_of(addresses: Sequence[str]) -> Observer:
    return next((each for each in OBSERVERS.copy() if each.addresses.intersection(addresses)), Observer())
