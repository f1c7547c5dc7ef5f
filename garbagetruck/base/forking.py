"""Imports gRPC at its first use, and turns its fork handlers off before that.

The handlers restart gRPC's threads in a forked child, where they crash on the parent's calls even if the child never
uses gRPC. But other libraries rely on them, and gRPC reads the setting only once for the whole process: on its import,
or in older versions with its first channel. So importing the client must neither import gRPC nor change the setting.
"""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING

SETTING = "GRPC_ENABLE_FORK_SUPPORT"
POLLER_STACK_BYTES = 1 << 20


@cache
def turn_fork_handlers_off() -> bool:
    """Return whether this turned them off. It is too late once gRPC is imported, and a user's value is kept.

    `os.environ` stays as it is, so the command of `lease exec` inherits nothing.
    """
    if SETTING in os.environ or "grpc" in sys.modules:
        return False
    os.putenv(SETTING, "0")
    return True


def fork_handlers_are_off() -> bool:
    """Ask only after the client has connected."""
    return turn_fork_handlers_off() or os.environ.get(SETTING, "").lower() in {"0", "false", "no"}


@contextmanager
def small_stack_for_poller() -> Iterator[None]:
    """Wrap the making of channels in this. The first one starts the thread that polls for `grpc.aio`.

    Where the handlers are on, they fail the parent's calls in the child, and write to that thread's stack to wake it.
    By then the C library has given the stack to one of their new threads, unless it is too small for those.
    """
    usual = None if fork_handlers_are_off() else threading.stack_size(POLLER_STACK_BYTES)
    try:
        yield
    finally:
        if usual is not None:
            threading.stack_size(usual)


@cache
def _loaded_grpc() -> object:
    turned_off = turn_fork_handlers_off()
    module = import_module("grpc")
    if turned_off and SETTING not in os.environ:
        module.insecure_channel("localhost:0").close()  # it connects nowhere, but gRPC has read the setting now
        os.unsetenv(SETTING)  # programs that the application starts keep their handlers
    return module


class _LateGrpc:
    """Stands for the module `grpc` in the client."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):  # tools such as doctest and mock inspect every global of a module
            raise AttributeError(name)
        return getattr(_loaded_grpc(), name)


if TYPE_CHECKING:
    import grpc as grpc  # noqa: PLC0414  # an explicit export
else:
    grpc = _LateGrpc()
