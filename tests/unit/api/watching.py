"""Causes events, and reads them from a watch."""

from typing import Any

from garbagetruck.v1 import event_pb2, lease_pb2
from tests.unit.api.stand import Stand


async def acquire(api: Stand, resource: str, namespace: str = "") -> None:
    await api.leases.Acquire(
        lease_pb2.AcquireRequest(namespace=namespace, resource=resource, holder="h", ttl_ms=60_000)
    )


async def events_until(call: Any, resource: str) -> list[event_pb2.Event]:
    """Everything that a watch tells, up to the event of a resource."""
    events: list[event_pb2.Event] = []
    while not events or events[-1].resource != resource:
        response = await call.read()
        events.extend(response.events)
    return events
