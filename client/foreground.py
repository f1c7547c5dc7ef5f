"""Runs a long-lived coroutine, such as a worker, for a synchronous caller until it ends or a signal stops it.

The coroutine gets its own thread and event loop. So it cannot block heartbeats, it works even if the caller already has
an event loop, and an exception from a signal handler never interrupts it halfway through a step.
"""

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from typing import Any, Concatenate

from garbagetruck.base.forking import ForkStep, at_fork
from garbagetruck.client.connection.portal import SyncMethod, make_sync_method

WAKE_S_MAX = 0.25
"""How often the waiting thread wakes up to notice Ctrl-C on Windows, or a signal that another thread received."""


class _Terminated(BaseException):
    """Raised in the main thread when the process receives SIGTERM."""


def make_blocking_until_signal[**P](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, None]],
) -> SyncMethod[P, None]:
    """Wrap an asynchronous method in a synchronous one that blocks until it ends, or until Ctrl-C or SIGTERM."""
    return make_sync_method(method, lambda _, coroutine: _run_until_interrupted(coroutine))


def _run_until_interrupted(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run the coroutine on a new thread, and block until it ends.

    On the first and the second interruption (such as Ctrl-C), this function cancels the coroutine, and keeps waiting
    for it to end. On the third, it stops waiting.
    """
    first = Future[None]()
    second = Future[None]()
    ended = Future[None]()

    async def main() -> None:
        task = asyncio.create_task(coroutine)
        for interruption in (first, second):
            asyncio.wrap_future(interruption).add_done_callback(lambda _: task.cancel())
        with suppress(asyncio.CancelledError):
            await task

    def run_loop() -> None:
        try:
            ended.set_result(asyncio.run(main()))
        except BaseException as error:  # noqa: BLE001  # the calling thread raises it again
            ended.set_exception(error)

    def wait(*interruptions: Future[None], after: Future[None] | None = None) -> None:
        try:
            if after is not None:  # The next interruption may arrive during this call, and must be caught, too.
                after.set_result(None)
            # `Thread.join` is unsafe here: after it is interrupted, some Python versions treat the thread as ended.
            while not done.wait(WAKE_S_MAX):
                pass
        except BaseException:
            if interruptions:
                wait(*interruptions[1:], after=interruptions[0])
            raise

    done = threading.Event()
    ended.add_done_callback(lambda _: done.set())
    with _delayed_sigterm():
        threading.Thread(target=copy_context().run, args=[run_loop], name="garbagetruck-worker", daemon=True).start()
        wait(first, second)
    ended.result()


@contextmanager
def _delayed_sigterm() -> Iterator[None]:
    """Turn SIGTERM into an exception in the body, and terminate the process only after the body has exited.

    This does nothing outside the main thread, or if the program has its own SIGTERM handler.
    """
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    pid = os.getpid()

    def on_sigterm(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if os.getpid() != pid:  # this is a forked child in which the fork hooks did not run
            signal.raise_signal(signal.SIGTERM)
        raise _Terminated

    def restore_default_action() -> None:
        if signal.getsignal(signal.SIGTERM) is on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    # Restore SIGTERM's default action in a forked child. With a Python handler, the child would react to the signal
    # only after a blocking call returns.
    at_fork(ForkStep.SIGTERM, in_child=restore_default_action)
    signal.signal(signal.SIGTERM, on_sigterm)
    try:
        yield
    except _Terminated:
        signal.raise_signal(signal.SIGTERM)
        raise SystemExit(128 + signal.SIGTERM) from None  # for a container's PID 1, which survives SIGTERM
    finally:
        restore_default_action()
