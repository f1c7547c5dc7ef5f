"""The client's clock, randomness, ids and threading, which a simulation can replace.

`boottime_ns` never goes back, and includes the time that the machine was suspended. A clock that stopped while the
cluster's ran on would make an expired lease look valid.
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

from typing_extensions import override

from garbagetruck.base.hosts import holder_host
from garbagetruck.base.platforms import CLOCK_BOOTTIME, IS_LINUX

CLOCK_REALTIME_COARSE = 5
"""Linux's number for it."""
COARSE_S_MAX = 0.05
PROGRAM_CHARACTERS_MAX = 64


@dataclass(frozen=True, slots=True)
class World:
    """Everything about the surroundings that the client does not get through the network."""

    boottime_ns: Callable[[], int]
    """Nanoseconds since some moment in the past; suspend included."""
    random: random.Random
    """For jitter and the choice of the first endpoint."""
    new_request_id: Callable[[], str]
    """A fresh id, at most 128 bytes, that no other request ever had."""
    own_thread: bool = False
    """Whether the asyncio client works on a thread of its own. Otherwise it stays on the loop that enters it, which
    keeps a simulation deterministic."""
    new_secret: Callable[[int], bytes] = secrets.token_bytes
    """So many unguessable bytes, for the names of temporary things and for tickets."""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """For the blocks that have none. They name the program, since all blocks of a host share one holder."""


def boottime_ns() -> int:
    """Read a clock that runs on while the machine sleeps."""
    if IS_LINUX:
        return time.clock_gettime_ns(CLOCK_BOOTTIME)
    if platform.system() == "Darwin":  # there `time.monotonic` stops in sleep, and this clock does not
        return time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW)
    return time.monotonic_ns()


def monotonic_s() -> float:
    """Read the monotonic clock in a way that freezegun does not replace."""
    return time.clock_gettime(time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else time.monotonic()


def grpc_timeout(within_s: float) -> float:
    """A call's timeout in seconds, which also holds where the program has replaced `time.time`.

    gRPC computes `time.time() + timeout`, and compares that with the system's clock. Under a frozen time every call
    would be overdue at once, or never.
    """
    is_replaced = hasattr(time, "clock_gettime") and abs(time.time() - _real_time_s()) > COARSE_S_MAX
    return _FromRealTime(within_s) if is_replaced else within_s


class _FromRealTime(float):
    """Ignores what it is added to. A corrected number would be wrong where freezegun is told to leave gRPC alone."""

    __slots__ = ()

    @override
    def __radd__(self, now_s: float) -> float:
        return _real_time_s() + float(self)


def _real_time_s() -> float:
    """The coarse clock is the one time of day that neither freezegun nor time-machine replaces."""
    return time.clock_gettime(CLOCK_REALTIME_COARSE if IS_LINUX else time.CLOCK_REALTIME)


@cache
def user_at_host() -> str:
    """Return `user@host`, which stays the same from one process to the next."""
    return f"{_user()}@{socket.gethostname()}"


@cache
def own_holder() -> str:
    """Return `user@host` as a holder, which tells this host from others that are called `localhost`."""
    return f"{_user()}@{holder_host()}"


def _user() -> str:
    try:
        return str(import_module("pwd").getpwuid(os.getuid()).pw_name)
    except (ImportError, AttributeError):  # Windows
        return getpass.getuser()
    except KeyError:
        return str(os.getuid())


def program_labels(script: str) -> dict[str, str]:
    name = Path(script.removesuffix("__main__.py")).name
    return {"program": re.sub(r"[^!-~]", "_", f"{_user()}:{name}")[:PROGRAM_CHARACTERS_MAX]}


def real_world() -> World:
    """Use the system's clock and randomness, and a thread of the client's own."""
    # A counter, because `uuid4` releases the GIL for each id. A forked child inherits the prefix, not the pid.
    prefix = secrets.token_urlsafe(15)
    numbers = itertools.count()
    return World(
        boottime_ns,
        random.Random(),
        lambda: f"{prefix}-{os.getpid():x}-{next(numbers):x}",
        own_thread=True,
        labels=program_labels(str((sys.argv or [""])[0])),
    )
