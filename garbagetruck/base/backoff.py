"""The delays between the attempts of something that keeps failing. The caller sleeps, and decides when to give up.

The delays of cleanups and breakers are replicated state, so `cluster.machine` computes its own.
"""

from random import Random


class Backoff:
    """Delays that double from `first_s` up to `longest_s`.

    With `jitter`, each delay is shortened at random by up to a half, so that many callers do not retry together.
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
        """Begin with the first delay again, as after a success."""
        self._next_s = self._first_s
