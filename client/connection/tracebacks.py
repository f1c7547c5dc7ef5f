"""Removes the client's internal frames from the traceback of a `GarbageTruckError`.

Only the frames of the user's program remain. Any other exception may be a bug, so its traceback is not changed.
"""

import inspect
from collections.abc import Callable
from functools import wraps
from types import TracebackType
from typing import Any, override

from garbagetruck.client.errors import GarbageTruckError

OWN_MODULE_PREFIXES = ("garbagetruck.client.", "garbagetruck.base.")
HIDDEN = (*OWN_MODULE_PREFIXES, "grpc.", "google.protobuf.", "asyncio.", "concurrent.", "contextlib.")
"""The prefixes of the modules whose frames are removed from a traceback."""


class _TracebackShortener:
    """A context manager that removes the internal frames from a `GarbageTruckError` that its body raises.

    The underlying gRPC error remains available as `__context__`, but is not printed.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        if not isinstance(error, GarbageTruckError):
            return
        error.__traceback__ = _filter_program_frames(traceback)
        earlier = error.__cause__ or error.__context__
        if earlier and earlier.__traceback__ and not _filter_program_frames(earlier.__traceback__):
            error.__cause__ = None
            error.__context__ = earlier
        while earlier and earlier.__traceback__ and not _filter_program_frames(earlier.__traceback__):
            earlier.__traceback__ = None  # The frames refer to channels, which would keep gRPC's threads running.
            earlier = earlier.__cause__ or earlier.__context__


short_traceback = _TracebackShortener()


class ShortTracebacks:
    """A base class that wraps each public method of its subclasses in `short_traceback`.

    The methods that enter and exit a `with` block are wrapped too. Asynchronous generators are not.
    """

    @override
    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name, method in vars(cls).copy().items():
            is_public = not name.startswith("_") or name in {"__enter__", "__exit__", "__aenter__", "__aexit__"}
            if is_public and inspect.isfunction(method) and not inspect.isasyncgenfunction(method):
                setattr(cls, name, _wrap_with_short_traceback(method))


def _wrap_with_short_traceback(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        with short_traceback:
            return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with short_traceback:
            return await method(*args, **kwargs)

    wrapper = call_async if inspect.iscoroutinefunction(method) else call
    return wraps(method)(wrapper)


def _filter_program_frames(traceback: TracebackType | None) -> TracebackType | None:
    """Return a copy of the traceback without the frames of `HIDDEN` modules, or None if no frame is left."""
    if traceback is None:
        return None
    inner_frames = _filter_program_frames(traceback.tb_next)
    frame = traceback.tb_frame
    module_name = frame.f_globals.get("__name__")
    if f"{module_name}.".startswith(HIDDEN):
        return inner_frames
    return TracebackType(inner_frames, frame, traceback.tb_lasti, traceback.tb_lineno)
