"""The client's clock, randomness, ids and threading, which a simulation can replace.

The clock `boottime_ns` is monotonic, and keeps running while the machine is suspended. A clock that stopped during
suspend would make an expired lease look valid.
"""

import getpass
import itertools
import os
import platform
import random
import re
import secrets
import socket
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import override

from garbagetruck.base.hosts import get_holder_hostname
from garbagetruck.base.platforms import CLOCK_BOOTTIME, IS_LINUX

CLOCK_REALTIME_COARSE = 5
"""Linux's id of the coarse real-time clock, for which the module `time` has no constant."""
COARSE_S_MAX = 0.05
"""The most by which `time.time` may differ from the system's coarse real-time clock.

A larger difference indicates that `time.time` has been patched.
"""
PROGRAM_CHARACTERS_MAX = 64


@dataclass(frozen=True, slots=True)
class World:
    """The client's sources of time, randomness and ids. Pass one to `connect` to replace them in a simulation."""

    boottime_ns: Callable[[], int]
    """A monotonic clock in nanoseconds, which keeps running while the machine is suspended."""
    random: random.Random
    """The random number generator for retry jitter, and for choosing the first endpoint."""
    new_request_id: Callable[[], str]
    """A function that returns a globally unique request id of at most 128 bytes."""
    own_thread: bool = False
    """Whether the asyncio client runs its calls and heartbeats on a background thread.

    If False, they run on the event loop that opened the client, which keeps a simulation deterministic.
    """
    new_secret: Callable[[int], bytes] = secrets.token_bytes
    """A function that returns the given number of unguessable bytes, for temporary names and for tickets."""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The default labels for the leases of `temp_file` and the related functions.

    The labels identify the program, because all such leases on a host share one holder name.
    """
    has_disk: bool = False
    """Whether leased files are on a real disk, and so must be synced before they are kept."""


def boottime_ns() -> int:
    """Return the nanoseconds on a monotonic clock that keeps running while the machine is suspended."""
    if IS_LINUX:
        return time.clock_gettime_ns(CLOCK_BOOTTIME)
    if platform.system() == "Darwin":  # on macOS, `time.monotonic` stops during sleep, but this clock does not
        return time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)
    return time.monotonic_ns()


def monotonic_s() -> float:
    """Return the monotonic time in seconds, from a function that freezegun does not patch."""
    return time.clock_gettime(time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else time.monotonic()


def grpc_timeout(within_s: float) -> float:
    """Return a timeout to pass to gRPC that works even if the program has patched `time.time`.

    gRPC computes the deadline as `time.time() + timeout`, and compares it with the system clock. Under a frozen clock,
    every call would time out either immediately or never.
    """
    is_replaced = hasattr(time, "clock_gettime") and abs(time.time() - _real_time_s()) > COARSE_S_MAX
    return _FromRealTime(within_s) if is_replaced else within_s


class _FromRealTime(float):
    """A timeout for which `anything + timeout` returns the real time plus the timeout.

    This gives gRPC a correct deadline even if a test has patched `time.time`. Adjusting a plain timeout by the patched
    clock's offset would not do: it would be wrong if freezegun is configured to leave gRPC's clock alone.
    """

    __slots__ = ()

    @override
    def __radd__(self, now_s: float) -> float:
        return _real_time_s() + float(self)


def _real_time_s() -> float:
    """Return the Unix time. On Linux this reads the coarse clock, which freezegun and time-machine do not patch."""
    return time.clock_gettime(CLOCK_REALTIME_COARSE if IS_LINUX else time.CLOCK_REALTIME)


@cache
def user_at_host() -> str:
    """Return `user@host`, which stays the same from one process to the next."""
    return f"{_user_name()}@{socket.gethostname()}"


@cache
def default_holder_name() -> str:
    """Return the default holder name, `user@host`. Hosts that are all called `localhost` get distinct names."""
    return f"{_user_name()}@{get_holder_hostname()}"


def _user_name() -> str:
    try:
        return str(import_module("pwd").getpwuid(os.getuid()).pw_name)
    except ImportError, AttributeError:  # Windows has neither `pwd` nor `os.getuid`
        return getpass.getuser()
    except KeyError:
        return str(os.getuid())


def build_program_labels(script: str) -> dict[str, str]:
    """Return the label that identifies this program by its user and script, as in `program=resizer:worker.py`."""
    name = Path(script.removesuffix("__main__.py")).name
    visible_ascii = re.sub(r"[^!-~]", "_", f"{_user_name()}:{name}")
    return {"program": visible_ascii[:PROGRAM_CHARACTERS_MAX]}


def real_world() -> World:
    """Return the default `World`, which uses the system's clock and randomness, and a background thread."""
    # Request ids use a counter, because `uuid4` would release the GIL for each id. They include the pid, because a
    # forked child inherits both the prefix and the counter.
    prefix = secrets.token_urlsafe(15)
    numbers = itertools.count()
    return World(
        boottime_ns,
        random.Random(),
        lambda: f"{prefix}-{os.getpid():x}-{next(numbers):x}",
        own_thread=True,
        labels=build_program_labels(str((sys.argv or [""])[0])),
        has_disk=True,
    )
