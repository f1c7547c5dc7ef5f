"""The calls that end a block, when the program does not wait for them because of an outage.

- They are sent as soon as the cluster answers. Those of one ticket keep their order, so it ends before its lease.
- Closing the client, or the end of the program, gives them a last try.
- Only calls that give something up are postponed. If one is never sent, a deletion comes later, and never earlier.
"""

import asyncio
import atexit
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from garbagetruck.client.connection.failures import is_outage, is_unanswered
from garbagetruck.client.connection.outage import PROBE_EVERY_S, BriefWait, NoAnswerInTime, Outage
from garbagetruck.client.connection.portal import Portal
from garbagetruck.client.errors import GarbageTruckError

Send = Callable[[], Coroutine[Any, Any, object]]

LAST_TRY_S = 3 * PROBE_EVERY_S
"""How long a closing client waits for the end of an outage. In that time the probe asks three nodes."""
RETRY_S = 0.5


class Postponed:
    """The postponed calls of one connection. Use it on the client's thread.

    There are at most a few for each block that was open when the outage began.
    """

    def __init__(self, outage: Outage, portal: Portal | None) -> None:
        self._outage = outage
        self._portal = portal
        self._tasks: set[asyncio.Task[None]] = set()
        self._latest_by_ticket: dict[str, asyncio.Task[None]] = {}

    async def send(self, call: Send, *, ticket: str = "", wait: BriefWait | None = None) -> None:
        """Make the call now, or postpone it if the cluster is down or does not answer within `wait`."""
        may_go_now = not self._outage.is_down and ticket not in self._latest_by_ticket
        is_answered = may_go_now and await self._try(call, wait)
        if not is_answered:
            self.add(call, ticket=ticket)

    async def _try(self, call: Send, wait: BriefWait | None) -> bool:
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
        """Postpone a call. It is repeated until the cluster answers, and a refusal is such an answer."""
        if not self._tasks:
            atexit.register(self._finish_at_exit)
        task = asyncio.create_task(self._send_later(call, self._latest_by_ticket.get(ticket)))
        self._tasks.add(task)
        if ticket:
            self._latest_by_ticket[ticket] = task
        task.add_done_callback(partial(self._forget, ticket))

    async def _send_later(self, call: Send, earlier: asyncio.Task[None] | None) -> None:
        if earlier:
            await asyncio.wait([earlier])
        while True:
            await self._outage.wait_for_end()
            try:
                await call()
            except GarbageTruckError as error:
                if is_unanswered(error):
                    await asyncio.sleep(RETRY_S)
                    continue
            return

    def _forget(self, ticket: str, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self._latest_by_ticket.get(ticket) is task:
            del self._latest_by_ticket[ticket]
        if not self._tasks:
            atexit.unregister(self._finish_at_exit)

    async def finish(self) -> None:
        """Give the calls a last try, and drop those that are left. Their leases and tickets then expire."""
        if not self._tasks:
            return
        tasks = self._tasks.copy()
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
