"""Asks the cluster whether cleanups are paused, before a worker purges an entry of its trash."""

import asyncio
import time

from garbagetruck.client import Truck
from garbagetruck.client.errors import GarbageTruckError, NamespaceNotFound, PermissionDenied

ASK_S_MAX = 1.0
ANSWER_VALID_S = 0.2
REFUSAL_VALID_S = 600.0
SILENCE_VALID_S = 5.0
"""How long the cluster is not asked again after it gave no answer. Waiting for it delays the purges for the floor."""


class Pauses:
    """The cluster's pauses, as a worker sees them. `loop` is the event loop on which `truck` is used."""

    def __init__(self, truck: Truck, loop: asyncio.AbstractEventLoop) -> None:
        self._truck = truck
        self._loop = loop
        self._answers: dict[str, tuple[bool, float]] = {}
        """For each namespace, whether it may be purged, and until when that answer counts."""
        self._silent_until_s = 0.0

    def may_purge(self, namespace: str) -> bool:
        """Return True if the cluster has just said that the namespace is not paused.

        This blocks, so call it on another thread than the loop's.
        """
        is_allowed, valid_until_s = self._answers.get(namespace, (False, 0.0))
        if time.monotonic() < valid_until_s:
            return is_allowed
        if time.monotonic() < self._silent_until_s:
            return False
        answer = asyncio.run_coroutine_threadsafe(self._ask(namespace), self._loop)
        try:
            is_allowed = answer.result(ASK_S_MAX)
        except PermissionDenied:  # The entry is left to a worker whose grant has its namespace.
            self._answers[namespace] = (False, time.monotonic() + REFUSAL_VALID_S)
            return False
        except GarbageTruckError, TimeoutError:
            answer.cancel()
            self._silent_until_s = time.monotonic() + SILENCE_VALID_S
            return False
        self._answers[namespace] = (is_allowed, time.monotonic() + ANSWER_VALID_S)
        return is_allowed

    async def _ask(self, namespace: str) -> bool:
        try:
            return not (await self._truck.namespaces.get(namespace)).cleanups_paused
        except NamespaceNotFound:  # It has been deleted, so only a pause of all namespaces counts.
            return not any([each.pause_is_global async for each in self._truck.namespaces.list()])
