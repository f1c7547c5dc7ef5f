"""Runs a coroutine for a synchronous caller until it ends, or until the program is told to stop.

It gets a loop and a thread of its own. So it cannot block heartbeats, the caller may already have a loop, and an
exception from a signal handler never lands in the middle of it.
"""

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from typing import Any, Concatenate, ParamSpec

from garbagetruck.base.forking import ForkStep, at_fork
from garbagetruck.client.connection.portal import SyncMethod, sync_method

P = ParamSpec("P")

WAKE_S_MAX = 0.25
"""A signal that another thread receives, and Ctrl-C on Windows, are noticed this late."""


class _Terminated(BaseException):
    """SIGTERM has come."""


def in_foreground(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, None]]) -> SyncMethod[P, None]:
    """Make a method that blocks until the asynchronous one ends, or the program is told to stop."""
    return sync_method(method, lambda _, coroutine: _run(coroutine))


def _run(coroutine: Coroutine[Any, Any, None]) -> None:
    """Block until the coroutine ends. Each of the first two interruptions cancels it, and waits for its end."""
    first = Future[None]()
    second = Future[None]()
    ended = Future[None]()

    async def main() -> None:
        task = asyncio.create_task(coroutine)
        for interruption in (first, second):
            asyncio.wrap_future(interruption).add_done_callback(lambda _: task.cancel())
        with suppress(asyncio.CancelledError):
            await task

    def serve() -> None:
        try:
            ended.set_result(asyncio.run(main()))
        except BaseException as error:  # noqa: BLE001  # the caller gets it
            ended.set_exception(error)

    def wait(*interruptions: Future[None]) -> None:
        try:
            # Not `Thread.join`: once that is interrupted, some versions of Python take the thread for ended.
            while not done.wait(WAKE_S_MAX):
                pass
        except BaseException:
            if interruptions:
                interruptions[0].set_result(None)
                wait(*interruptions[1:])
            raise

    done = threading.Event()
    ended.add_done_callback(lambda _: done.set())
    with _delayed_sigterm():
        threading.Thread(target=copy_context().run, args=[serve], name="garbagetruck-worker", daemon=True).start()
        wait(first, second)
    ended.result()


@contextmanager
def _delayed_sigterm() -> Iterator[None]:
    """Let SIGTERM interrupt the body, and end the process only after that. A program's own handler is left alone."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    pid = os.getpid()

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if os.getpid() != pid:  # a child that no fork hook has reached
            signal.raise_signal(signal.SIGTERM)
        raise _Terminated

    def restore() -> None:
        if signal.getsignal(signal.SIGTERM) is interrupt:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    at_fork(ForkStep.SIGTERM, in_child=restore)  # there our handler would wait for a blocking call to return
    signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    except _Terminated:
        signal.raise_signal(signal.SIGTERM)
        raise SystemExit(128 + signal.SIGTERM) from None  # the first process of a container ignores the signal
    finally:
        restore()
