"""Pauses the namespaces whose grace is too short for the holds that protect an unrecorded place (I19).

A node places a hold only after it has seen the resource, and by then a leader of an earlier version may have claimed
it. A pause is there beforehand. The state machine ends it when the place is recorded: see
`machine/references/stopgaps.py`.

Invariants:

- A namespace is paused once, so an operator's resume stands. A node that starts later learns of it from the events.
"""

from collections.abc import Iterator

import structlog

from garbagetruck.cluster.gateway import Gateway
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Event, EventType, Namespace
from garbagetruck.cluster.machine.records.operations import PauseCleanups
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.references import stopgaps

_log = structlog.get_logger(__name__)


class Pauses:
    """Pauses namespaces for one declaration. Runs on the node's main loop."""

    def __init__(self, machine: Machine, gateway: Gateway) -> None:
        self._machine = machine
        self._gateway = gateway
        self._paused_once: set[str] = set()

    async def pause_short_graces(self, timeout_s: float) -> None:
        """Pause each namespace that needs it, and was not paused for a place before. Raises `OperatingError`."""
        for namespace in self._machine.namespaces():
            if stopgaps.is_pause_for_place(namespace.pause_reason):
                self._paused_once.add(namespace.name)
            if namespace.paused or namespace.name in self._paused_once or not stopgaps.has_short_grace(namespace):
                continue
            self._paused_once.update(self._list_earlier_pauses())
            if namespace.name not in self._paused_once:
                await self._pause(namespace, timeout_s)

    def _list_earlier_pauses(self) -> Iterator[str]:
        """Yield the namespaces that were paused for a place, as far back as the cluster's events reach."""

        def is_pause(event: Event) -> bool:
            return event.type is EventType.CLEANUPS_PAUSED and stopgaps.is_pause_for_place(event.detail)

        before = 0
        while True:
            page = self._machine.events_before(before, 1, is_pause)
            yield from (each.namespace for each in page.items)
            before = page.next_after
            if not before:
                return

    async def _pause(self, namespace: Namespace, timeout_s: float) -> None:
        revision = namespace.revision + 1
        # All nodes send the same request, so that it is applied once, and leads to that revision.
        request_id = f"pause-for-a-place-{revision}"
        reason = stopgaps.describe_pause(revision)
        operation = PauseCleanups(self._gateway.entered_ms(), namespace.name, request_id, stopgaps.ACTOR, reason)
        (outcome,) = await self._gateway.submit((operation,), timeout_s=timeout_s)
        if isinstance(outcome, Refused):
            _log.warning("not_paused_for_place", namespace=namespace.name, error=outcome.message)
        else:
            self._paused_once.add(namespace.name)
            _log.warning("paused_for_place", namespace=namespace.name, reason=reason)
