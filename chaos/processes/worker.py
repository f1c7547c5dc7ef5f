"""The inside of a chaos worker: the product's worker, which stops itself with SIGSTOP at a chosen step.

An order is `STEP PATH`, or `idle`, and is carried out once. The worker dies with its parent.
"""

import asyncio
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from grpc import aio
from typing_extensions import override

from garbagetruck.chaos.processes.lifetime import end_with_parent
from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.chaos.worker_steps import Reached, Step, StepReader
from garbagetruck.client import Task, connect_sync
from garbagetruck.cluster.handlers.file import removal
from garbagetruck.v1 import worker_pb2

READY = "ready"
"""The effect that a worker records when a leader has first accepted it."""
PROXIES = "CHAOS_PROXIES"
"""The variable that maps each node's address to its proxy, as JSON. A client also dials addresses that it is told."""
IDLE_S = 0.1
"""A Poll that has been open for so long waits at the leader."""


class Trap(aio.UnaryUnaryClientInterceptor):
    """Sees every call of the worker."""

    def __init__(self, orders: Orders) -> None:
        self._orders = orders
        self._reader = StepReader()
        self._is_ready = self._has_stopped = False

    def reach(self, step: Step, *path: str) -> None:
        if not self._has_stopped and self._orders.words() == [step, *path]:
            self._has_stopped = True
            self._orders.bit(step)
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)  # `os.kill` may let this thread run on a little

    @override
    async def intercept_unary_unary(self, continuation: Any, client_call_details: Any, request: Any) -> Any:
        self._reach_all(self._reader.sending(request))
        call = await continuation(client_call_details, request)
        is_poll = isinstance(request, worker_pb2.PollRequest) and self._is_ready
        idling = asyncio.create_task(self._idle()) if is_poll else None
        try:
            response = await call
        except aio.AioRpcError:
            return call
        finally:
            if idling is not None:
                idling.cancel()
        if isinstance(response, worker_pb2.PollResponse) and not self._is_ready:
            self._is_ready = True
            self._orders.bit(READY)
        self._reach_all(self._reader.received(request, response))
        return call

    def _reach_all(self, reached: Reached) -> None:
        for step, task in reached:
            self.reach(step, task.path)

    async def _idle(self) -> None:
        while True:
            await asyncio.sleep(IDLE_S)
            if self._reader.holds_nothing:
                self.reach(Step.IDLE)


def _install(orders: str) -> Trap:
    end_with_parent(signal.SIGKILL)
    trap = Trap(Orders(Path(orders)))
    proxies = json.loads(os.environ[PROXIES])
    connect = aio.insecure_channel

    def through_proxy(address: str, options: Any) -> aio.Channel:
        return connect(proxies[address], options, interceptors=[trap])

    mock.patch.object(aio, "insecure_channel", through_proxy).start()
    return trap


def run_function(orders: str, handler: str, root: str) -> None:
    """Work with a function that cannot fence: it removes whatever has the name, and never looks at its deadline."""
    trap = _install(orders)

    def delete(task: Task) -> None:
        trap.reach(Step.DELETING, task.path)
        try:
            Path(root, task.path).unlink()
        except FileNotFoundError:
            task.already_gone()

    with connect_sync() as truck:
        truck.work(handler, delete)


def run_on_host(main: Callable[[], None], orders: str, handler: str, root: str) -> None:
    """Run `garbagetruck worker HANDLER --root ROOT`. The file handler's first effect is a rename."""
    trap = _install(orders)
    rename = vars(removal)["rename_no_replace"]

    def trapped(directory: int, old: bytes, new: bytes) -> None:
        trap.reach(Step.DELETING, os.fsdecode(old))
        rename(directory, old, new)

    mock.patch.object(removal, "rename_no_replace", trapped).start()
    sys.argv[1:] = ["worker", handler, "--root", root]
    main()
