"""Asks the cluster whether cleanups are paused, before a worker purges an entry of its trash."""

import asyncio
import time
from collections.abc import Sequence

from garbagetruck.client import Truck
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.client.records.overview import Namespace

ASK_S_MAX = 1.0
ANSWER_VALID_S = 0.2
SILENCE_VALID_S = 5.0
"""How long the cluster is not asked again after it gave no answer. Waiting for it delays the purges for the floor."""


class Pauses:
    """The cluster's pauses, as a worker sees them. `loop` is the event loop on which `truck` is used."""

    def __init__(self, truck: Truck, loop: asyncio.AbstractEventLoop) -> None:
        self._truck = truck
        self._loop = loop
        self._namespaces: Sequence[Namespace] = ()
        self._valid_until_s = 0.0

    def may_purge(self, namespace: str) -> bool:
        """Return True if the cluster has just said that the namespace is not paused.

        This blocks, so call it on another thread than the loop's.
        """
        if time.monotonic() >= self._valid_until_s:
            self._namespaces = self._ask()
            self._valid_until_s = time.monotonic() + (ANSWER_VALID_S if self._namespaces else SILENCE_VALID_S)
        is_paused = any(
            each.cleanups_paused if each.name == namespace else each.pause_is_global for each in self._namespaces
        )
        return bool(self._namespaces) and not is_paused

    def _ask(self) -> Sequence[Namespace]:
        answer = asyncio.run_coroutine_threadsafe(self._list_namespaces(), self._loop)
        try:
            return answer.result(ASK_S_MAX)
        except GarbageTruckError, TimeoutError:
            answer.cancel()
            return ()

    async def _list_namespaces(self) -> Sequence[Namespace]:
        return [each async for each in self._truck.namespaces.list()]
