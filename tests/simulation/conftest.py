"""Settings of the simulated tests.

Simulated time does not depend on the machine's speed, but tests of real processes that run at the same time do. So each
simulated test runs in its own thread, at a low priority.
"""

import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from garbagetruck.chaos.simulator.worlds import silence_logs

MODEST = 5
"""The niceness of a simulated test: a third of the others' share while they want all of the machine."""
TIMEOUT_S = 1_200
"""Ten times that of other tests, because a busy host leaves little to a low priority."""


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Silence the nodes' logs, which add nothing to the history."""
    silence_logs()
    yield
    structlog.reset_defaults()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    simulated = set(Path(__file__).parent.rglob("test_*.py"))
    for item in items:
        if item.path in simulated:
            item.add_marker(pytest.mark.timeout(TIMEOUT_S))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test here; what it raises is raised."""
    if sys.platform != "linux":  # elsewhere a thread has no priority of its own
        return None
    raised: list[BaseException] = []

    def run() -> None:
        # Only root can raise a priority again, so only this thread is lowered.
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), os.nice(0) + MODEST)
        try:
            pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames})
        except BaseException as error:  # noqa: BLE001 - raised again below, also when it skips
            raised.append(error)

    thread = threading.Thread(target=run, name="modest")
    thread.start()
    thread.join()
    if raised:
        raise raised[0]
    return True
