"""What deletes things: the handlers' interface, and the built-in handlers. Nothing here knows the state machine.

This module has what the built-in handlers share. Plug-ins register theirs by entry point.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from importlib.util import find_spec
from typing import Generic, TypeVar

from garbagetruck.cluster.handlers.interface import CleanupResult, InvalidParametersError, ObservationError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError

T = TypeVar("T")

STOPPED = "the attempt was stopped: it ran out of time, or this node lost leadership"
RESERVED_PREFIX = ".garbagetruck-"
"""Begins the names of a handler's own files and objects. No client can name them."""
PLAIN_NAME = re.compile(r"[A-Za-z0-9_~-][A-Za-z0-9._~-]{0,127}", re.ASCII)
CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class AttemptError(ObservationError):
    """Carries a failure out of a handler's nested calls. `observe` lets it pass, and `clean` returns its result."""

    def result(self, *, untouched: bool = False) -> CleanupResult:
        return CleanupResult.failed(str(self), retryable=self.retryable, of_target=self.of_target, untouched=untouched)


def changed(was: str, now: str) -> AttemptError:
    """The failure for a target whose identity is not the one that its claim committed."""
    message = f"changed since it was observed: it was {was or 'absent'}, and is {now or 'absent'}"
    return AttemptError(message, of_target=True)


def require_extra(handler: str, module: str, extra: str) -> None:
    if find_spec(module) is None:
        problem = f"needs {module}, which is not installed"
        raise HandlerSettingsError(handler, "kind", problem, f"run pip install '.[{extra}]' in a checkout")


@contextmanager
def importing_libraries() -> Iterator[None]:
    """For a handler's start. If a library fails only then, the node serves, and the handler still derives targets."""
    try:
        yield
    except (Exception, SystemExit) as error:
        raise AttemptError(import_problem(error)) from error


def import_problem(error: BaseException) -> str:
    remedy = "install the tested versions with `pip install --requirement requirements.txt .` in a checkout"
    return f"a library cannot be imported: {type(error).__name__}: {error}; {remedy}"


def check_plain_name(handler: str, option: str, name: str) -> None:
    if not PLAIN_NAME.fullmatch(name):
        remedy = "write a name of letters, digits, `.`, `_`, `~` and `-`"
        raise HandlerSettingsError(handler, option, "is not a plain name", remedy)


def check_keys(parameters: Mapping[str, str], known: Sequence[str], remedy: str) -> None:
    for key in parameters:
        if key not in known:
            raise InvalidParametersError(key, "is not a parameter of this handler", remedy)


class Replaceable(Generic[T]):
    """A handler or channel that is closed once it has been retired and its last call has ended. Used on one loop."""

    def __init__(self, value: T, close: Callable[[T], Awaitable[None]]) -> None:
        self.value = value
        self._close = close
        self._users = 1  # its owner

    @asynccontextmanager
    async def use(self) -> AsyncIterator[T]:
        self._users += 1
        try:
            yield self.value
        finally:
            await self.release()

    async def release(self) -> None:
        """The owner calls this once, to retire the value."""
        self._users -= 1
        if not self._users:
            await self._close(self.value)
