"""Every asynchronous test here runs on a clock that leaves out stalls. gRPC, the client and other processes do not."""

import asyncio
import os
import random

import pytest
from pytest_asyncio import is_async_test

from garbagetruck.cluster.raft.pysyncobj import use_simulated_time
from tests.integration.clock import SteadyClock


@pytest.fixture
async def steady_clock(monkeypatch):
    clock = SteadyClock()
    clock.drive(asyncio.get_running_loop())
    for name in ("fsync", "fdatasync", "posix_fallocate"):
        monkeypatch.setattr(os, name, clock.waiting_for()(getattr(os, name)))
    with use_simulated_time(clock.now_s, random.Random(1)):
        yield


@pytest.fixture(autouse=True)
def _steady_if_asynchronous(request):
    if is_async_test(request.node):
        request.getfixturevalue("steady_clock")
