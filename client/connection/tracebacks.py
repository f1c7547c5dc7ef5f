"""Leaves only the program's own frames in the traceback of a `GarbageTruckError`. A bug's traceback stays whole."""

import inspect
from collections.abc import Callable
from functools import wraps
from types import TracebackType
from typing import Any

from typing_extensions import override

from garbagetruck.client.errors import GarbageTruckError

OURS = ("garbagetruck.client.", "garbagetruck.base.")
HIDDEN = (*OURS, "grpc.", "google.protobuf.", "asyncio.", "concurrent.", "contextlib.")


class _Shortening:
    """Removes the frame of the `with` statement, and those below. gRPC's error stays as an unprinted `__context__`."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        if not isinstance(error, GarbageTruckError):
            return
        error.__traceback__ = _of_the_program(traceback)
        earlier = error.__cause__ or error.__context__
        if earlier and earlier.__traceback__ and not _of_the_program(earlier.__traceback__):
            error.__cause__ = None
            error.__context__ = earlier
        while earlier and earlier.__traceback__ and not _of_the_program(earlier.__traceback__):
            earlier.__traceback__ = None  # its frames refer to channels, which keep gRPC's threads running
            earlier = earlier.__cause__ or earlier.__context__


short_traceback = _Shortening()


class ShortTracebacks:
    """A subclass's public methods, and the ends of its `with` blocks, run within `short_traceback`."""

    @override
    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name, method in vars(cls).copy().items():
            is_public = not name.startswith("_") or name in {"__enter__", "__exit__", "__aenter__", "__aexit__"}
            if is_public and inspect.isfunction(method) and not inspect.isasyncgenfunction(method):
                setattr(cls, name, _shortened(method))


def _shortened(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        with short_traceback:
            return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with short_traceback:
            return await method(*args, **kwargs)

    return wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)


def _of_the_program(traceback: TracebackType | None) -> TracebackType | None:
    if traceback is None:
        return None
    below = _of_the_program(traceback.tb_next)
    frame = traceback.tb_frame
    if f"{frame.f_globals.get('__name__')}.".startswith(HIDDEN):
        return below
    return TracebackType(below, frame, traceback.tb_lasti, traceback.tb_lineno)
