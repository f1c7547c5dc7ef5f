"""Two ways to pace recurring work: a token bucket, and periodic sleeps that end together."""

import asyncio
import math


class TokenBucket:
    """A limit of one event in `interval_ns` on average, and of `burst` events at once. It starts full.

    The bucket is stored as the time at which it will be full again (the generic cell rate algorithm). It reads no
    clock: the caller passes the time.
    """

    def __init__(self, *, interval_ns: int, burst: int) -> None:
        self._interval_ns = interval_ns
        self._burst = burst
        self._full_ns: int | None = None

    def ns_until_token(self, now_ns: int) -> int:
        """Return the time until the bucket has a token, which is 0 if it has one now."""
        if self._full_ns is None:
            return 0
        return max(0, self._full_ns - now_ns - (self._burst - 1) * self._interval_ns)

    def take(self, now_ns: int) -> bool:
        """Take a token. Return False, and change nothing, if there is none."""
        if self.ns_until_token(now_ns):
            return False
        since_ns = now_ns if self._full_ns is None else max(self._full_ns, now_ns)
        self._full_ns = since_ns + self._interval_ns
        return True


def seconds_until_in_step(period_s: float) -> float:
    """Return the time until the running loop's clock shows a multiple of `period_s`, but at least half a period.

    Waking an idle process costs more than most periodic checks do. Tasks that wait in step share their wake-ups.
    """
    now_s = asyncio.get_running_loop().time()
    return math.ceil(now_s / period_s + 0.5) * period_s - now_s


async def sleep_in_step(period_s: float) -> None:
    """Sleep between two runs of a periodic task. See `seconds_until_in_step`."""
    await asyncio.sleep(seconds_until_in_step(period_s))
