"""What happens at a fork: our own steps, in the order of `ForkStep`, and none of gRPC's. An import changes nothing.

gRPC's fork handlers restart its threads in a child, where they crash on the parent's calls even if the child never
uses gRPC. But other libraries rely on them, and gRPC reads the setting only once for the whole process: on its import,
or in older versions with its first channel. So the client turns them off just before it first needs gRPC.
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
    """Before a fork the steps run in this order, and after it in the reverse order."""

    SHARED_CLIENT = auto()
    """The process's own client closes if it is idle. No thread can connect it again until the fork is over."""
    CONNECTIONS = auto()
    """If all are closed by now, gRPC's threads are waited for. Otherwise the child refuses to use gRPC."""
    LOCKS = auto()
    """A child inherits the locks of the blocks that are open now, and no later ones."""
    SIGTERM = auto()
    """The child of a synchronous worker gets the default action back."""


Hook = Callable[[], object] | None
_HOOKS: dict[ForkStep, dict[str, Hook]] = {}


def at_fork(step: ForkStep, *, before: Hook = None, in_parent: Hook = None, in_child: Hook = None) -> None:
    """Set what a step does before a fork, and after it. Call it at first use, never on import."""
    _HOOKS[step] = {"before": before, "after_in_parent": in_parent, "after_in_child": in_child}
    _register()


@cache
def _register() -> None:
    if hasattr(os, "register_at_fork"):
        moments = ("before", "after_in_parent", "after_in_child")
        os.register_at_fork(**{moment: partial(_run_steps, moment) for moment in moments})


def _run_steps(moment: str) -> None:
    with ExitStack() as stack:  # it calls the last one first, and goes on after an exception such as Ctrl-C
        for step in reversed(ForkStep) if moment == "before" else ForkStep:
            if step in _HOOKS and (hook := _HOOKS[step][moment]):
                stack.callback(hook)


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
