"""The work that every host program does, and the ledger in which it tells the test what happened.

An order is a text such as `7-complete`: a number and a job. A job opens one block of each kind, or of the kind that
follows its name. The ledger and the gates are files in the current folder.
"""

import asyncio
import ctypes
import fcntl
import gc
import json
import os
import threading
import time
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import cache
from pathlib import Path
from uuid import uuid4

from garbagetruck import Cleanup, connect, connect_sync, temp_dir, temp_file, use

TTL_S = 3
KINDS = ("temp_dir", "temp_file", "use", "ticket", "lease", "own_client")
"""`lease` is in a session that lasts as long as the process. `own_client` also connects and opens a session."""
CLIENT_THREAD = "garbagetruck-client"
CHUNK = b"." * 1_024
PAUSE_S = 0.02
FULL_COLLECTION_PERIOD_S = 1.0
_LIBC_WITH_GIL = ctypes.PyDLL(None)


class Failure(Exception):
    """A job fails on purpose."""


def prepare():
    """An application calls this at the end of its import. It freezes the heap, as servers do before they fork."""
    if "BLOCK_AT_IMPORT" in os.environ:
        with temp_file(ttl=TTL_S):
            note("import", pid=os.getpid())
    gc.freeze()


# -- The ledger --------------------------------------------------------------------------------------------------------


def note(order, **facts):
    with Path("ledger").open("ab", buffering=0) as ledger:
        ledger.write(json.dumps([order, facts]).encode() + b"\n")


class Entry:
    """Surrounds the blocks of one job, and notes how they began and ended."""

    def __init__(self, order):
        self.order = order
        _, self.job, *kinds = order.split("-")
        self.kinds = kinds or KINDS
        self.paths = []
        self.has_ended = False
        # Only a block that completes ends its ticket. Elsewhere the ticket must expire while the test waits.
        self.ticket_ttl = "1h" if self.job.startswith("complete") else TTL_S

    def __enter__(self):
        _collect_at_every_chance(os.getpid())
        note(self.order, pid=os.getpid(), began_s=time.monotonic())
        return self

    def watch(self, stack, path):
        """The thing must still be there just before its block ends."""
        self.paths.append(str(path))
        stack.callback(lambda: path.exists() or note(self.order, lost=str(path)))
        if len(self.paths) == len(self.kinds):
            note(self.order, paths=self.paths)

    def __exit__(self, kind, error, traceback):
        ending = kind.__name__ if kind else "completed"
        thread = threading.current_thread().name
        note(self.order, ended_s=time.monotonic(), thread=thread, ending=ending, message=str(error or ""))
        self.has_ended = True


# -- The blocks --------------------------------------------------------------------------------------------------------


@cache
def _session(pid):
    return connect_sync().open().session(ttl=TTL_S, resume=True).__enter__()


def _lease_in(session, kind):
    path = Path(os.environ["GARBAGETRUCK_DIR"], f"{kind}{uuid4().hex}")
    name = f"{path.parent.name}/{path.name}"
    return path, session.lease(name, cleanup=Cleanup("file", path=name))


def enter(entry, stack):
    for kind in entry.kinds:
        if kind in ("lease", "own_client"):
            if kind == "lease":
                session = _session(os.getpid())
            else:
                session = stack.enter_context(stack.enter_context(connect_sync()).session(ttl=TTL_S, resume=True))
            path, block = _lease_in(session, kind)
            stack.enter_context(block)
            path.touch()
        elif kind in ("use", "ticket"):
            with temp_file(prefix=kind, ttl=TTL_S) as made:
                named = made.path if kind == "use" else made.hand_over(entry.ticket_ttl)
                used = stack.enter_context(use(named, ttl=TTL_S))
            path = used.path
            if kind == "ticket":
                used.end_ticket()
        else:
            path = stack.enter_context((temp_dir if kind == "temp_dir" else temp_file)(prefix=kind, ttl=TTL_S)).path
        entry.watch(stack, path)


async def enter_async(entry, stack):
    into = stack.enter_async_context
    for kind in entry.kinds:
        if kind in ("lease", "own_client"):
            if kind == "lease":
                session = (await asyncio.to_thread(_session, os.getpid())).wrapped
            else:
                session = await into((await into(connect())).session(ttl=TTL_S, resume=True))
            path, block = _lease_in(session, kind)
            await into(block)
            path.touch()
        elif kind in ("use", "ticket"):
            async with temp_file(prefix=kind, ttl=TTL_S) as made:
                named = made.path if kind == "use" else await made.hand_over(entry.ticket_ttl)
                used = await into(use(named, ttl=TTL_S))
            path = used.path
            if kind == "ticket":
                await used.end_ticket()
        else:
            path = (await into((temp_dir if kind == "temp_dir" else temp_file)(prefix=kind, ttl=TTL_S))).path
        entry.watch(stack, path)


# -- The jobs ----------------------------------------------------------------------------------------------------------


def run(order):
    entry = Entry(order)
    if entry.job.endswith("_async"):
        asyncio.run(run_async(order))
    elif entry.job == "abandon":
        _abandon(entry)
    else:
        with suppress(Failure), entry, ExitStack() as stack:
            enter(entry, stack)
            if entry.job == "fail":
                raise Failure
            if entry.job in ("wait", "hold_gil"):
                with Path(order).open() as gate:
                    (wait_at if entry.job == "wait" else hold_gil_at)(gate)


async def run_async(order):
    entry = Entry(order)
    if entry.job == "complete_async":
        await _within_blocks(entry, lambda: asyncio.sleep(0))
    elif entry.job == "abandon_async":
        generators = [stream_async(entry)]
        await anext(generators[0])
        _free_on_client_thread(generators)
    else:
        assert entry.job == "forget_task_async"
        tasks = [asyncio.create_task(_within_blocks(entry, asyncio.Future))]
        await _until(lambda: len(entry.paths) == len(entry.kinds) or entry.has_ended)
        tasks.clear()  # a loop refers to its tasks only weakly
    await _until(lambda: entry.has_ended)


def stream(entry):
    """A response that ends only when its reader leaves."""
    with entry, ExitStack() as stack:
        enter(entry, stack)
        while True:
            yield CHUNK
            time.sleep(PAUSE_S)


async def stream_async(entry):
    with entry:
        async with AsyncExitStack() as stack:
            await enter_async(entry, stack)
            while True:
                yield CHUNK
                await asyncio.sleep(PAUSE_S)


async def _within_blocks(entry, work):
    with entry:
        async with AsyncExitStack() as stack:
            await enter_async(entry, stack)
            await work()


async def _until(condition):
    while not condition():  # noqa: ASYNC110  # a finalizer on any thread makes it true
        await asyncio.sleep(PAUSE_S)


def wait_at(gate):
    """Returns when the test unlocks the file."""
    fcntl.flock(gate, fcntl.LOCK_SH)


def hold_gil_at(gate):
    """Likewise, but no other thread of Python runs meanwhile."""
    assert _LIBC_WITH_GIL.flock(gate.fileno(), fcntl.LOCK_SH) == 0


# -- The garbage collector ---------------------------------------------------------------------------------------------


@cache
def _collect_at_every_chance(pid):
    """Whatever the thresholds, Python looks at old objects only after the heap has grown. So a thread sees to those."""

    def collect():
        while True:
            time.sleep(FULL_COLLECTION_PERIOD_S)
            gc.collect()

    gc.set_threshold(1, 1, 1)
    threading.Thread(target=collect, name="collector", daemon=True).start()


def _abandon(entry):
    generators = [stream(entry)]
    next(generators[0])
    _free_on_client_thread(generators)
    while not entry.has_ended:
        time.sleep(PAUSE_S)


def _free_on_client_thread(generators):
    """The next collection on the client's thread finds the generator in a reference cycle, and closes it."""

    def drop(phase, _):
        if phase == "start" and threading.current_thread().name == CLIENT_THREAD:
            gc.callbacks.remove(drop)
            cycle = [generators.pop()]
            cycle.append(cycle)

    gc.callbacks.append(drop)
