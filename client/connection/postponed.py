"""Queues the calls that end a `with` block during an outage, so that the program does not have to wait for them.

- The calls are sent as soon as the cluster answers again. Calls for the same ticket keep their order, so that the
  ticket is ended before the block's lease is released.
- When the client is closed or the program exits, the queued calls get one last attempt. A fork only pauses them.
- Only calls that give up a protection, such as releases, are postponed. If such a call is never sent, a deletion can
  only happen later, never earlier.
"""

import asyncio
import atexit
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from garbagetruck.client.connection.failures import is_outage, is_outage_or_overload
from garbagetruck.client.connection.outage import PROBE_EVERY_S, BriefWait, NoAnswerInTime, Outage
from garbagetruck.client.connection.portal import Portal
from garbagetruck.client.errors import GarbageTruckError

Send = Callable[[], Coroutine[Any, Any, object]]

LAST_TRY_S = 3 * PROBE_EVERY_S
"""How long a closing client waits for an outage to end. It is long enough to poll three nodes."""
RETRY_S = 0.5


class Postponed:
    """The calls, such as releases, that one connection has postponed until an outage is over.

    The queue holds at most a few calls for each `with` block that was open when the outage began. Use the queue only on
    the client's thread.
    """

    def __init__(self, outage: Outage, portal: Portal | None) -> None:
        self._outage = outage
        self._portal = portal
        self._tasks: dict[asyncio.Task[None], tuple[Send, str]] = {}
        """The task of each queued call, with the call and its ticket, oldest first."""
        self._latest_by_ticket: dict[str, asyncio.Task[None]] = {}

    def __bool__(self) -> bool:
        """Return True if a call is queued. Any thread may ask."""
        return bool(self._tasks)

    async def send(self, call: Send, *, ticket: str = "", wait: BriefWait | None = None) -> None:
        """Make the call now, or postpone it if the cluster is down or does not answer within `wait`.

        The call is also postponed if an earlier call for the same `ticket` is still queued.
        """
        may_send_now = not self._outage.is_down and ticket not in self._latest_by_ticket
        is_answered = may_send_now and await self._try_call_now(call, wait)
        if not is_answered:
            self.add(call, ticket=ticket)

    async def _try_call_now(self, call: Send, wait: BriefWait | None) -> bool:
        """Make the call, and return False if it got no answer and should be postponed. Other errors are raised."""
        try:
            await (wait.run(call()) if wait else call())
        except NoAnswerInTime:
            return False
        except GarbageTruckError as error:
            if self._outage.is_down and is_outage(error):
                return False
            raise
        return True

    def add(self, call: Send, *, ticket: str = "") -> None:
        """Queue a call, and retry it in the background until the cluster accepts or refuses it."""
        if not self._tasks:
            atexit.register(self._finish_at_exit)
        task = asyncio.create_task(self._send_after_outage(call, self._latest_by_ticket.get(ticket)))
        self._tasks[task] = (call, ticket)
        if ticket:
            self._latest_by_ticket[ticket] = task
        task.add_done_callback(partial(self._remove_task, ticket))

    async def _send_after_outage(self, call: Send, earlier: asyncio.Task[None] | None) -> None:
        """Wait for the `earlier` call and for the end of the outage, then retry `call` until it is answered."""
        if earlier:
            await asyncio.wait([earlier])
        while True:
            await self._outage.wait_for_end()
            try:
                await call()
            except GarbageTruckError as error:
                if is_outage_or_overload(error):
                    await asyncio.sleep(RETRY_S)
                    continue
            return

    def _remove_task(self, ticket: str, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if self._latest_by_ticket.get(ticket) is task:
            del self._latest_by_ticket[ticket]
        if not self._tasks:
            atexit.unregister(self._finish_at_exit)

    async def take_all(self) -> list[tuple[Send, str]]:
        """Stop sending the queued calls, and return each with its ticket, in the order in which to `add` them again."""
        taken = self._tasks.copy()
        for task in taken:
            task.cancel()
        if taken:
            await asyncio.wait(taken)
        return list(taken.values())

    async def finish(self) -> None:
        """Give the queued calls one last chance to complete, and cancel the rest.

        The leases and tickets of the cancelled calls expire on their own.
        """
        if not self._tasks:
            return
        tasks = set(self._tasks)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(LAST_TRY_S):
                    await self._outage.wait_for_end()
                await asyncio.wait(tasks, timeout=self._outage.timeout_s)
        finally:
            for task in tasks:
                task.cancel()
        await asyncio.wait(tasks)

    def _finish_at_exit(self) -> None:
        if self._portal is not None and self._portal.is_open:
            self._portal.run(self.finish())
