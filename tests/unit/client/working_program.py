"""A program with a synchronous worker, whose function ends when a line comes in. Usage: ENDPOINT HOW"""

import asyncio
import multiprocessing
import os
import signal
import sys
import threading
from concurrent.futures import Future

import garbagetruck
from garbagetruck.client import foreground


class SlowFuture[T](Future):
    """The main thread stays in its first `set_result` until the next signal, as if it had lost the processor there."""

    has_stalled = False

    def set_result(self, result):
        super().set_result(result)
        if threading.current_thread() is threading.main_thread() and not SlowFuture.has_stalled:
            SlowFuture.has_stalled = True
            while not threading.Event().wait(0.05):
                pass


def delete(task):
    print("running", flush=True)
    sys.stdin.buffer.raw.readline()


def child(started):
    started.put(signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)  # a Python handler would wait for a native call
    threading.Event().wait()


def delete_with_a_child(task):
    forking = multiprocessing.get_context("fork")
    started = forking.SimpleQueue()
    process = forking.Process(target=child, args=[started])
    process.start()
    os.kill(process.pid, signal.SIGTERM if started.get() else signal.SIGKILL)
    process.join()
    assert process.exitcode == -signal.SIGTERM
    delete(task)


async def in_a_notebook(truck):
    truck.work("carts", delete)


def main(endpoint, how):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it for what runs in the background
    with garbagetruck.connect_sync(endpoint) as truck:
        if how == "preempted":
            foreground.Future = SlowFuture
        if how == "exit":
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
        if how == "close":
            signal.signal(signal.SIGTERM, lambda *_: truck.close())
        if how == "thread":
            threading.Thread(target=truck.work, args=["carts", delete]).start()
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
            while not threading.Event().wait(0.05):
                pass
        elif how == "loop":
            asyncio.new_event_loop().run_until_complete(in_a_notebook(truck))
        else:
            truck.work("carts", delete_with_a_child if how == "fork" else delete)


if __name__ == "__main__":
    main(*sys.argv[1:])
