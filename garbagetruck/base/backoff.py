"""Computes exponential backoff delays for retries. The caller does the sleeping, and decides when to give up.

The retry delays of cleanups and circuit breakers are replicated state, so `cluster.machine` computes those separately.
"""

from random import Random


class Backoff:
    """Exponential backoff: a series of delays that double from `first_s` up to `longest_s`.

    With `jitter`, each delay is randomly shortened by up to half, so that many callers do not retry at the same moment.
    """

    def __init__(self, first_s: float, longest_s: float, *, jitter: Random | None = None) -> None:
        self._first_s = first_s
        self._longest_s = longest_s
        self._jitter = jitter
        self._next_s = first_s

    def next_s(self) -> float:
        """Return the seconds to wait now, and double the next delay."""
        delay_s = self._next_s
        self._next_s = min(2 * delay_s, self._longest_s)
        return delay_s if self._jitter is None else delay_s * self._jitter.uniform(0.5, 1.0)

    def reset(self) -> None:
        """Restart from the shortest delay, for example after a success."""
        self._next_s = self._first_s
