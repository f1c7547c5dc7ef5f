"""Runs one job of a survey in a child process, so that neither its time nor its memory is the node's.

The child has the lowest priority, unless the job is `Urgent`.

The job is pickled into the child's standard input. The child answers with a `None` now and then while it makes
progress, and last with its result. It ends when its standard input is closed, as it is when the node dies.
"""

import asyncio
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO, Protocol

from garbagetruck.base.children import python
from garbagetruck.base.durations import format_duration
from garbagetruck.base.units import MS_PER_S
from garbagetruck.survey.errors import SurveyError

SILENCE_S_MAX = 900
"""A job is given up if it uses no processor time for so long, as with a disk or a database that hangs."""
BEAT_EVERY_S = 10.0
PROGRESS_S_MIN = 0.01
NICENESS = 19


class JobError(Exception):
    """A job has no result. The message says why and what to do, and has no secret."""


class Urgent[ResultT](partial[ResultT]):
    """A job for which somebody waits. It runs at the priority of the node."""


class RunJob(Protocol):
    """A function like `run_in_child`."""

    def __call__[ResultT](self, job: Callable[[], ResultT], /) -> Awaitable[ResultT]: ...


async def run_in_child[ResultT](job: Callable[[], ResultT], /) -> ResultT:
    """Return the job's result. Raise `JobError`."""
    loop = asyncio.get_running_loop()
    thread = ThreadPoolExecutor(1, "survey")
    starting = thread.submit(_start, 0 if isinstance(job, Urgent) else NICENESS)
    try:
        child = await asyncio.shield(asyncio.wrap_future(starting))
        assert child.stdin and child.stdout
        await loop.run_in_executor(thread, _send, child.stdin, job)
        answer: Any = None
        while answer is None:
            async with asyncio.timeout(SILENCE_S_MAX):
                answer = await loop.run_in_executor(thread, pickle.load, child.stdout)
    except TimeoutError:
        silence = format_duration(SILENCE_S_MAX * MS_PER_S)
        raise JobError(f"the survey has made no progress for {silence}; check the store and the database") from None
    except (OSError, EOFError, pickle.UnpicklingError) as error:
        problem = "the process of the survey has ended without a result"
        raise JobError(f"{problem}; check the node's log, and that its machine has enough memory") from error
    finally:
        starting.add_done_callback(_kill)
        thread.submit(lambda: _reap(starting.result()))
        thread.shutdown(wait=False)
    (result,) = answer
    if isinstance(result, JobError):
        raise result
    return result  # type: ignore[no-any-return]  # it has come through pickle


def run_here[ResultT](job: Callable[[], ResultT]) -> ResultT:
    """Run a job in this thread. Raise `JobError`."""
    try:
        return job()
    except SurveyError as error:
        raise JobError(str(error)) from None


def _start(niceness: int) -> subprocess.Popen[bytes]:
    command = (*python(), "-c", f"from {__name__} import serve; serve({niceness})")
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0)  # noqa: S603


def _send(pipe: Any, message: object) -> None:
    pickle.dump(message, pipe)
    pipe.flush()


def _kill(started: Future[subprocess.Popen[bytes]]) -> None:
    if started.exception() is None:
        started.result().kill()


def _reap(child: subprocess.Popen[bytes]) -> None:
    with suppress(OSError), child:
        pass


# -- In the child ------------------------------------------------------------------------------------------------------


def serve(niceness: int) -> None:
    os.nice(niceness)
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # a library may print
    job = pickle.load(sys.stdin.buffer)  # noqa: S301 - it comes from the node
    sending = threading.Lock()
    threading.Thread(target=_end_with_parent, daemon=True).start()
    threading.Thread(target=_tell_of_progress, args=(answers, sending), daemon=True).start()
    try:
        result = run_here(job)
    except JobError as error:
        result = error
    with sending:
        _send(answers, (result,))
        os._exit(0)


def _end_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def _tell_of_progress(answers: BinaryIO, sending: threading.Lock) -> None:
    while True:
        used_s = time.process_time()
        time.sleep(BEAT_EVERY_S)
        if time.process_time() > used_s + PROGRESS_S_MIN:
            with sending:
                _send(answers, None)
