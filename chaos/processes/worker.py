"""The code inside a chaos worker process: the product's worker, made to suspend itself at a chosen step.

The test chooses the step by writing `STEP PATH` or `idle` into a file (the "order file"). The worker suspends itself
with SIGSTOP at most once, and is killed when its parent exits.
"""

import asyncio
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, override
from unittest import mock

from grpc import aio

from garbagetruck.chaos.processes.lifetime import end_with_parent
from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.chaos.worker_steps import Reached, Step, StepReader
from garbagetruck.client import Task, connect_sync
from garbagetruck.cluster.handlers.file import removal
from garbagetruck.v1 import worker_pb2

READY = "ready"
"""The line that a worker logs for the test when a leader first responds to its poll."""
PROXIES = "CHAOS_PROXIES"
"""The environment variable that maps each node's address to its proxy's address, as JSON.

A mapping is needed because the client also connects to addresses that it learns from the cluster.
"""
IDLE_S = 0.1
"""How long a Poll call must be open before it is assumed to be waiting at the leader."""


class Trap(aio.UnaryUnaryClientInterceptor):
    """A gRPC interceptor that follows the worker's calls, and suspends it at the cleanup step that the test chose."""

    def __init__(self, orders: Orders) -> None:
        self._orders = orders
        self._reader = StepReader()
        self._is_ready = self._has_stopped = False

    def suspend_if_at_requested_step(self, step: Step, *path: str) -> None:
        """Suspend this process with SIGSTOP if the test chose this step and path. This happens at most once."""
        if not self._has_stopped and self._orders.read_requested_fault() == [step, *path]:
            self._has_stopped = True
            self._orders.record_effect(step)
            # The signal goes to this thread, because after `os.kill` the thread might keep running for a moment.
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)

    @override
    async def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        self._suspend_if_any_step_requested(self._reader.steps_before_request(request))
        call = await continuation(client_call_details, request)
        is_poll = isinstance(request, worker_pb2.PollRequest) and self._is_ready
        idling = asyncio.create_task(self._suspend_when_idle_if_requested()) if is_poll else None
        try:
            response = await call
        except aio.AioRpcError:
            return call
        finally:
            if idling is not None:
                idling.cancel()
        if isinstance(response, worker_pb2.PollResponse) and not self._is_ready:
            self._is_ready = True
            self._orders.record_effect(READY)
        self._suspend_if_any_step_requested(self._reader.steps_after_response(request, response))
        return call

    def _suspend_if_any_step_requested(self, reached: Reached) -> None:
        for step, task in reached:
            self.suspend_if_at_requested_step(step, task.path)

    async def _suspend_when_idle_if_requested(self) -> None:
        while True:
            await asyncio.sleep(IDLE_S)
            if self._reader.holds_no_task:
                self.suspend_if_at_requested_step(Step.IDLE)


def _install_suspending_interceptor(orders: str) -> Trap:
    """Route the worker's gRPC channels through the proxies and a new `Trap`, and return that trap."""
    end_with_parent(signal.SIGKILL)
    trap = Trap(Orders(Path(orders)))
    proxies = json.loads(os.environ[PROXIES])
    connect = aio.insecure_channel

    def connect_through_proxy(address: str, options: Any) -> aio.Channel:
        return connect(proxies[address], options, interceptors=[trap])

    mock.patch.object(aio, "insecure_channel", connect_through_proxy).start()
    return trap


def run_custom_function_worker(orders: str, handler: str, root: str) -> None:
    """Run a worker whose delete function is unsafe: it checks neither fencing tokens nor its deadline."""
    trap = _install_suspending_interceptor(orders)

    def delete(task: Task) -> None:
        trap.suspend_if_at_requested_step(Step.DELETING, task.path)
        try:
            Path(root, task.path).unlink()
        except FileNotFoundError:
            task.already_gone()

    with connect_sync() as truck:
        truck.work(handler, delete)


def run_builtin_file_worker(main: Callable[[], None], orders: str, handler: str, root: str) -> None:
    """Run the built-in file worker, `garbagetruck worker HANDLER --root ROOT`.

    A test that chooses the DELETING step suspends the worker just before it renames the file, which is its first change
    to the file.
    """
    trap = _install_suspending_interceptor(orders)
    rename = vars(removal)["rename_no_replace"]

    def suspend_then_rename(directory: int, old: bytes, new: bytes) -> None:
        trap.suspend_if_at_requested_step(Step.DELETING, os.fsdecode(old))
        rename(directory, old, new)

    mock.patch.object(removal, "rename_no_replace", suspend_then_rename).start()
    sys.argv[1:] = ["worker", handler, "--root", root]
    main()
