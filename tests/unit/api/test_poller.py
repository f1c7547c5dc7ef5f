"""The thread that polls gRPC waits its turn only while the server is crowded."""

import os
import subprocess
import sys
import threading
from unittest import mock

import pytest

from garbagetruck.cluster.api.poller import Poller


@pytest.fixture
def started():
    """A poller, and a function that tells the policy of its thread."""
    poller, ended = Poller(), threading.Event()
    with poller.capture_new_threads():
        (thread := threading.Thread(target=ended.wait)).start()
    yield poller, lambda: os.sched_getscheduler(thread.native_id)
    ended.set()
    thread.join()


def test_policy_follows_the_crowd(started):
    poller, policy = started
    seen = []

    for is_crowded in (False, True, True, False):
        poller.saw_crowd |= is_crowded
        poller.update_policy()
        seen.append(policy())

    assert seen == [os.SCHED_OTHER, os.SCHED_BATCH, os.SCHED_BATCH, os.SCHED_OTHER]
    assert os.sched_getscheduler(0) == os.SCHED_OTHER


def test_sandbox_may_forbid_it(started):
    poller, policy = started
    poller.saw_crowd = True

    with mock.patch.object(os, "sched_setscheduler", side_effect=PermissionError) as forbidden:
        poller.update_policy()

    assert (forbidden.call_count, policy()) == (1, os.SCHED_OTHER)


def test_grpc_starts_one_thread_with_its_first_server():
    program = """
import asyncio, os, grpc
from garbagetruck.cluster.api.poller import Poller

async def main():
    with (poller := Poller()).capture_new_threads():
        server = grpc.aio.server()
    poller.saw_crowd = True
    poller.update_policy()
    print([os.sched_getscheduler(int(each)) for each in os.listdir("/proc/self/task")].count(os.SCHED_BATCH))

asyncio.run(main())
"""

    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "1\n"
