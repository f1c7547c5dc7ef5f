"""Handlers, the code that deletes things: their interface, and the built-in implementations.

This package does not depend on the state machine. This module contains the helpers that the built-in handlers share.
Plug-ins register their handlers through entry points.

`interface.py` is all that a plug-in sees. The executor and the built-in handlers tell each other more, in the records
of `observations.py`, `witnesses.py`, `row_batches.py`, `sparing.py` and `problems.py`.

Terms:

- A *place* is the checked location that a cleanup's parameters name. References use the word for something else.
- A *hop* is one trip of blocking calls to a thread and back.
- A *batch request* is one request to an object store that deletes several objects.
- A *tally* is the count of the row batches that an `sql` cleanup has committed under one claim.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from importlib.util import find_spec

from garbagetruck.base import pods
from garbagetruck.cluster.handlers.interface import CleanupResult, InvalidParametersError, ObservationError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError

STOPPED = "the attempt was stopped: it ran out of time, or this node lost leadership"
RESERVED_PREFIX = ".garbagetruck-"
"""The name prefix of the files and objects that handlers create for internal use. Clients cannot target them."""
PLAIN_NAME = re.compile(r"[A-Za-z0-9_~-][A-Za-z0-9._~-]{0,127}", re.ASCII)
CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class AttemptError(ObservationError):
    """An error that fails the current cleanup attempt. It may be raised anywhere inside a handler.

    A handler's `observe` method lets this error propagate, since it is an `ObservationError`. A handler's `clean`
    method catches the error, and returns `error.result()`.
    """

    def result(self, *, untouched: bool = False) -> CleanupResult:
        """Convert this error to a failed `CleanupResult`."""
        return CleanupResult.failed(str(self), retryable=self.retryable, of_target=self.of_target, untouched=untouched)


def build_identity_changed_error(was: str, now: str) -> AttemptError:
    """Build the error for a target that was modified or replaced after the handler inspected it for the claim."""
    message = f"the target has changed since it was observed: it was {was or 'absent'}, and is {now or 'absent'}"
    return AttemptError(message, of_target=True)


def require_extra(handler: str, module: str, extra: str) -> None:
    """Raise `HandlerSettingsError` if `module`, which comes with the pip extra `extra`, is not installed."""
    if not _is_installed(module):
        problem = f"needs {module}, which is not installed"
        remedy = pods.choose_remedy(
            f"run pip install '.[{extra}]' in a checkout", in_pod=pods.advise_on_missing_package(f"the extra `{extra}`")
        )
        raise HandlerSettingsError(handler, "kind", problem, remedy)


def _is_installed(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # a package above the module is missing
        return False


@contextmanager
def convert_import_errors() -> Iterator[None]:
    """Convert any exception from the imports in this block to an `AttemptError` with installation advice.

    Handlers use this when they start. If a library is installed but fails to import, the node then keeps serving, and
    the handler can still compute canonical targets.
    """
    try:
        yield
    except (Exception, SystemExit) as error:
        raise AttemptError(format_import_error(error)) from error


def format_import_error(error: BaseException) -> str:
    """Format an import failure as a message that explains how to install the tested library versions."""
    remedy = pods.choose_remedy(
        "install the tested versions with `pip install --requirement requirements.txt .` in a checkout",
        in_pod=pods.advise_on_missing_package("the tested versions of `requirements.txt`"),
    )
    return f"a library cannot be imported: {type(error).__name__}: {error}; {remedy}"


def check_plain_name(handler: str, option: str, name: str) -> None:
    """Raise `HandlerSettingsError` if `name` does not match `PLAIN_NAME`."""
    if not PLAIN_NAME.fullmatch(name):
        remedy = "write a name of letters, digits, `.`, `_`, `~` and `-`"
        raise HandlerSettingsError(handler, option, "is not a plain name", remedy)


def reject_unknown_parameters(parameters: Mapping[str, str], known: Sequence[str], remedy: str) -> None:
    """Raise `InvalidParametersError` if `parameters` has a key that is not in `known`."""
    for key in parameters:
        if key not in known:
            raise InvalidParametersError(key, "is not a parameter of this handler", remedy)


class Replaceable[T]:
    """A reference-counted handler or connection, which can be replaced while calls are still using it.

    The value is closed when its owner has called `release` and the last `use` block has ended. Use an instance on one
    event loop only.
    """

    def __init__(self, value: T, close: Callable[[T], Awaitable[None]]) -> None:
        self.value = value
        self._close = close
        self._users = 1  # The owner holds the first reference.

    @asynccontextmanager
    async def use(self) -> AsyncIterator[T]:
        """Yield the value, and keep it open until the block ends."""
        self._users += 1
        try:
            yield self.value
        finally:
            await self.release()

    async def release(self) -> None:
        """Drop one reference, and close the value if none is left. The owner calls this once, to retire the value."""
        self._users -= 1
        if not self._users:
            await self._close(self.value)
