"""How many attempts a worker is sent ahead, beyond those that it can run at once.

A round trip and two log entries take far longer than a quick function, so such a worker needs a queue of its own. But
an attempt in that queue holds a claim, and no other worker can have it. So the queue is as long as the worker has just
shown that it can work off in `AHEAD_S`. It starts empty, and grows by at most one for each cleanup.

Must not know: tasks, clocks.
"""

from dataclasses import dataclass

AHEAD_S = 0.2
AHEAD_MAX = 500
VALID_S = 1.0
"""A worker that has finished nothing for this long starts anew."""
MEAN_OF = 64
"""The mean follows about this many cleanups, so that one pause of the worker's process does not empty its queue."""


@dataclass(slots=True)
class Pace:
    _earned: int = 0
    _mean_s: float = 0.0
    _valid_until_s: float = 0.0

    def ahead(self, concurrency: int, now_s: float) -> int:
        if now_s >= self._valid_until_s:
            return 0
        return min(self._earned, concurrency * int(AHEAD_S / self._mean_s))

    def finished(self, busy_s: float, now_s: float) -> None:
        """Count a cleanup whose functions ran for `busy_s`. A worker that does not tell that time earns nothing."""
        if busy_s <= 0:
            return
        self._earned = min(self._earned + 1, AHEAD_MAX) if now_s < self._valid_until_s else 1
        self._mean_s += (busy_s - self._mean_s) / min(self._earned, MEAN_OF)
        self._valid_until_s = now_s + VALID_S

    def failed(self) -> None:
        """Failing quickly earns nothing: it would use up the attempts of many cleanups before a breaker opens."""
        self._earned //= 2

    def not_started(self) -> None:
        self._earned = 0
