"""Flushes the write buffers of the Python file objects that belong to given open files.

Python has no list of its open files, so this module searches all objects in the process. Those objects belong to the
program and its libraries, so the search calls none of their methods. Even `fileno()` can raise, or make a spooled
temporary file move to disk.
"""

import gc
import inspect
import io
import os
import weakref
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain, compress, starmap
from typing import Any

from garbagetruck.client.durability.descriptors import OpenFile

BUFFER_TYPE_IDS = frozenset(map(id, (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)))
"""The ids of the types that buffer writes. Comparing ids avoids calling `__hash__` on another library's metaclass."""
INNER_ATTRIBUTES = {io.TextIOWrapper: "buffer", io.BufferedWriter: "raw", io.BufferedRandom: "raw"}
"""For each wrapper type that `open` uses, the attribute that holds the wrapped stream."""
LAYERS_MAX = 8


def flush(open_files: Iterable[OpenFile]) -> None:
    """Write the buffers of these files to the kernel. Raises `OSError` if such a file cannot be written."""
    # Flushing a pipe could block, and a descriptor may be closed by now.
    files = set(filter(os.path.isfile, (each.descriptor for each in open_files if each.is_writing)))
    if not files:
        return
    in_order: deque[Any] = deque()
    for buffer in _all_buffers():
        with suppress(ValueError, AttributeError):  # the buffer is closed, detached or not fully initialized
            if _underlying_descriptor(buffer) not in files:
                continue
            if _writes_directly_to_file(buffer):
                in_order.append(buffer)
            else:  # The buffer within a `GzipFile` writes into the file's buffer, but does not flush it.
                in_order.appendleft(buffer)
    for buffer in in_order:
        with suppress(ValueError):  # another thread has closed it
            buffer.flush()


def _all_buffers() -> list[Any]:
    """Return all text and buffered file objects in the process.

    While a list refers to every object, another thread that is building a tuple would get a `SystemError`. So filling,
    filtering and clearing that list are lazy steps that all run within one call of `list`. That call stays in C code,
    which no other thread can interrupt.
    """
    objects: list[Any] = []
    once = [()]
    filling = map(objects.extend, starmap(gc.get_objects, once))
    selecting = compress(objects, map(BUFFER_TYPE_IDS.__contains__, map(id, map(type, objects))))
    clearing = starmap(objects.clear, once)
    results = list(chain(filling, selecting, clearing))
    return [each for each in results if each is not None]


def _underlying_descriptor(layer: Any) -> int | None:
    """Return the file descriptor that a stream ultimately writes to, or None if it does not write to a file."""
    for _ in range(LAYERS_MAX):
        if issubclass(type(layer), io.FileIO):
            return io.FileIO.fileno(layer)
        layer = _wrapped_stream(layer)
        if layer is None:
            break
    return None


def _writes_directly_to_file(buffer: object) -> bool:
    return issubclass(type(_wrapped_stream(buffer)), io.FileIO)


def _wrapped_stream(layer: object) -> object:
    """Return the stream that `layer` wraps, or None. No property of a third-party class is called."""
    for kind, name in INNER_ATTRIBUTES.items():
        if issubclass(type(layer), kind):
            return getattr(kind, name).__get__(layer)
    for name in ("fileobj", "file"):  # `GzipFile` uses the first name, and `NamedTemporaryFile` the second
        inner = inspect.getattr_static(layer, name, None)
        if inner is not None:
            return inner
    owner = inspect.getattr_static(layer, "gzip_file", None)  # the buffer within a `GzipFile` leads back to it
    return owner() if type(owner) is weakref.ref else None
