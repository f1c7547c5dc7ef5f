"""I15 in a notebook's kernel, whose cells run on a loop, and are interrupted."""

import os
import signal
import sys
from importlib import import_module

import pytest

from tests.cluster_fixtures.local import has_exited
from tests.hosts.apps.jobs import CLIENT_THREAD, TTL_S
from tests.hosts.site import PATIENCE_S
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)

FIRST_CELL = """
import asyncio, contextlib
from tests.hosts.apps import jobs
jobs.prepare()
"""
WITH = """
with jobs.Entry({order!r}) as entry, contextlib.ExitStack() as stack, open({order!r}) as gate:
    jobs.enter(entry, stack)
    {body}
"""
ASYNC_WITH = """
with jobs.Entry({order!r}) as entry, open({order!r}) as gate:
    async with contextlib.AsyncExitStack() as stack:
        await jobs.enter_async(entry, stack)
        {body}
"""


class Kernel:
    def __init__(self, site):
        self.site = site
        jupyter, connection_file = import_module("jupyter_client"), str(site.folder / "kernel.json")
        site.variables["IPYTHONDIR"] = str(site.folder / "ipython")
        jupyter.write_connection_file(connection_file, ip=str(site.folder / "kernel"), transport="ipc", key=b"test")
        self.process = site.start(sys.executable, "-m", "ipykernel_launcher", "-f", connection_file)
        self.client = jupyter.BlockingKernelClient(connection_file=connection_file)
        self.client.load_connection_file()
        self.client.start_channels(hb=False)
        site.callback(self.client.stop_channels)
        assert self.client.execute(FIRST_CELL, reply=True, timeout=PATIENCE_S)["content"]["status"] == "ok"

    def run(self, job, cell, body=""):
        order = self.site.new_order(job)
        self.client.execute(cell.format(order=order, body=body), stop_on_error=False)
        return order

    def wait(self, cell, body):
        order = self.run("wait", cell, body)
        self.site.until_entered(order)
        return order

    def interrupt(self):
        """As the button does."""
        os.killpg(self.process.pid, signal.SIGINT)


@pytest.fixture
def site(new_site):
    with new_site() as made:
        yield made


@pytest.mark.parametrize(
    ("cell", "waiting", "interrupted"),
    [
        (WITH, "jobs.wait_at(gate)", "KeyboardInterrupt"),
        # The kernel notices an interrupt only when its loop wakes up.
        (ASYNC_WITH, "while True: await asyncio.sleep(0.05)", "CancelledError"),
    ],
    ids=["with", "async_with"],
)
def test_i15_blocks_survive_kernel(site, cell, waiting, interrupted):
    killed = Kernel(site)
    killed.wait(cell, waiting)
    killed.process.kill()
    until(lambda: has_exited(killed.process.pid))

    kernel = Kernel(site)
    order = kernel.wait(cell, waiting)
    kernel.interrupt()
    site.until_ended(order, interrupted)

    order = kernel.wait(cell, "jobs.hold_gil_at(gate)")
    until(lambda: site.is_waited_at(order))
    site.outlast(TTL_S + 1)
    site.open_gate(order)
    site.until_ended(order, "completed")

    assert site.until_ended(kernel.run("abandon", "jobs.run({order!r})"), "GeneratorExit")["thread"] == CLIENT_THREAD
    for job in ("abandon_async", "forget_task_async"):
        site.until_ended(kernel.run(job, "await jobs.run_async({order!r})"), "GeneratorExit")
    site.until_ended(kernel.run("complete", cell, "pass"), "completed")
    site.until_nothing_is_left()
    assert kernel.process.poll() is None
