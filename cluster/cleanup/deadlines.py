"""Time limits that share their timers. A timer for each call of a batch would cost more than the call's task.

A limit acts like `asyncio.timeout`, up to `STEP_S` later: it cancels its task, and raises `TimeoutError` in place of
the cancellation. It only ends the waiting. `CleanupCall.may_proceed` stops effects, and is exact.
"""

import asyncio
import math
from typing import Any, Self

STEP_S = 0.01


class Deadlines:
    """Used on one loop."""

    def __init__(self) -> None:
        self._timers: dict[int, tuple[asyncio.TimerHandle, dict[Limit, None]]] = {}
        """By the step of the loop's clock at which they fire."""

    def add(self, limit: "Limit", loop: asyncio.AbstractEventLoop, delay_s: float) -> int:
        """Return the step at which the limit expires."""
        step = math.ceil((loop.time() + delay_s) / STEP_S)
        if step not in self._timers:
            self._timers[step] = (loop.call_at(step * STEP_S, self._fire, step), {})
        self._timers[step][1][limit] = None
        return step

    def remove(self, limit: "Limit", step: int) -> None:
        """Remove a limit that has not expired."""
        timer, limits = self._timers[step]
        del limits[limit]
        if not limits:
            timer.cancel()
            del self._timers[step]

    def _fire(self, step: int) -> None:
        for limit in self._timers.pop(step)[1]:
            limit.expire()


class Limit:
    """Bounds the time of a `with` block in the current task. Used once."""

    __slots__ = ("_deadlines", "_delay_s", "_step", "_task", "expired")

    _task: asyncio.Task[Any]

    def __init__(self, deadlines: Deadlines, delay_s: float) -> None:
        self._deadlines = deadlines
        self._delay_s = delay_s
        self.expired = False

    def __enter__(self) -> Self:
        task = asyncio.current_task()
        assert task is not None, "only a task can be cancelled"
        self._task, self._step = task, self._deadlines.add(self, task.get_loop(), self._delay_s)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _traceback: object) -> None:
        if not self.expired:
            self._deadlines.remove(self, self._step)
        elif self._task.uncancel() == 0 and kind is asyncio.CancelledError:  # nobody else has cancelled it
            raise TimeoutError from error

    def expire(self) -> None:
        self.expired = True
        self._task.cancel()
