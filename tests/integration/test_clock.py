"""The tests' own clock goes on, wherever the host stalls."""

import asyncio
import itertools
import threading
from types import SimpleNamespace

from tests.integration import clock


def test_clock_goes_on_with_a_stall_between_any_two_readings(monkeypatch):
    monkeypatch.setattr(clock, "time", SimpleNamespace(monotonic=itertools.count().__next__))

    async def sleep():
        clock.SteadyClock().drive(asyncio.get_running_loop())
        await asyncio.sleep(4 * clock.LEAD_S_MAX)

    sleeper = threading.Thread(target=asyncio.run, args=[sleep()], daemon=True)
    sleeper.start()
    sleeper.join(20)
    assert not sleeper.is_alive()
