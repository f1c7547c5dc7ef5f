"""Runs GarbageTruck's fork hooks in the order of `ForkStep`, and disables gRPC's. Importing it has no side effects.

gRPC's fork handlers restart its threads in the child process. There the threads crash on the parent's calls, even if
the child never uses gRPC. An environment variable disables the handlers, but other libraries rely on them. gRPC reads
the variable only once per process: on import, or in older versions when the first channel is created. The client
therefore disables the handlers as late as possible, just before it first needs gRPC.
"""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING

SETTING = "GRPC_ENABLE_FORK_SUPPORT"
POLLER_STACK_BYTES = 1 << 20


class ForkStep(Enum):
    """The steps that GarbageTruck takes around a fork: in this order before the fork, and in reverse after it."""

    SHARED_CLIENT = auto()
    """Close the process-wide client if it is idle, and keep other threads from reconnecting it during the fork."""
    CONNECTIONS = auto()
    """Wait for gRPC's threads to exit if all connections are closed. Otherwise, make the child refuse to use gRPC."""
    LOCKS = auto()
    """Let the child inherit only the file locks that are held at the time of the fork, and no later ones."""
    SIGTERM = auto()
    """Restore the default SIGTERM action in the child of a synchronous worker."""


Hook = Callable[[], object] | None
_HOOKS: dict[ForkStep, dict[str, Hook]] = {}


def at_fork(step: ForkStep, *, before: Hook = None, in_parent: Hook = None, in_child: Hook = None) -> None:
    """Register the callbacks that one step runs before a fork, and afterwards in the parent and in the child.

    Call this when the feature is first used, never at import time.
    """
    _HOOKS[step] = {"before": before, "after_in_parent": in_parent, "after_in_child": in_child}
    _register_os_fork_hooks()


@cache
def _register_os_fork_hooks() -> None:
    if hasattr(os, "register_at_fork"):
        moments = ("before", "after_in_parent", "after_in_child")
        os.register_at_fork(**{moment: partial(_run_fork_callbacks, moment) for moment in moments})


def _run_fork_callbacks(moment: str) -> None:
    # ExitStack runs its callbacks in reverse order, and runs them all even after an exception such as Ctrl-C.
    steps = reversed(ForkStep) if moment == "before" else ForkStep
    with ExitStack() as stack:
        for step in steps:
            if step in _HOOKS and (hook := _HOOKS[step][moment]):
                stack.callback(hook)


@cache
def turn_fork_handlers_off() -> bool:
    """Disable gRPC's fork handlers, and return True if that was possible.

    Nothing is changed if gRPC is already imported, or if the user has set the environment variable. `os.environ` is not
    modified, so the command that `lease exec` runs does not inherit the setting.
    """
    if SETTING in os.environ or "grpc" in sys.modules:
        return False
    os.putenv(SETTING, "0")
    return True


def fork_handlers_are_off() -> bool:
    """Return True if gRPC's fork handlers are disabled. Call this only after the client has connected."""
    return turn_fork_handlers_off() or os.environ.get(SETTING, "").lower() in {"0", "false", "no"}


@contextmanager
def use_small_thread_stacks() -> Iterator[None]:
    """Give new threads a small stack during the `with` block, to avoid a crash in gRPC's fork handlers.

    Use this while creating gRPC channels, because the first channel starts the polling thread of `grpc.aio`. That
    thread does not exist in a forked child, so the C library gives its stack to one of gRPC's new threads there. gRPC's
    fork handlers still write to the stack, to wake the polling thread for the parent's failed calls. A stack that is
    too small for the new threads is not given to them, which avoids the crash.

    This does nothing if gRPC's fork handlers are disabled.
    """
    previous_size = None if fork_handlers_are_off() else threading.stack_size(POLLER_STACK_BYTES)
    try:
        yield
    finally:
        if previous_size is not None:
            threading.stack_size(previous_size)


@cache
def _import_grpc() -> object:
    """Import and return the `grpc` module, with its fork handlers disabled if that is still possible."""
    turned_off = turn_fork_handlers_off()
    module = import_module("grpc")
    if turned_off and SETTING not in os.environ:
        # Creating a channel makes gRPC read the setting. The channel never connects.
        module.insecure_channel("localhost:0").close()
        os.unsetenv(SETTING)  # programs that the application starts must not inherit the setting
    return module


class _LateGrpc:
    """A proxy for the `grpc` module, which imports the module on the first attribute access."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):  # tools such as doctest and mock inspect every global of a module
            raise AttributeError(name)
        return getattr(_import_grpc(), name)


if TYPE_CHECKING:
    import grpc as grpc  # noqa: PLC0414  # an explicit export
else:
    grpc = _LateGrpc()
