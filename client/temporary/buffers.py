"""Flushes what the program's file objects have buffered for some descriptors.

Python has no list of its open files, so this searches all objects of the process. Those belong to the program and its
libraries, so the search runs none of their code. Even `fileno()` may raise, or move a spooled file to the disk.
"""

import gc
import inspect
import io
import os
from collections.abc import Collection
from contextlib import suppress
from itertools import chain, compress, starmap
from typing import Any

from garbagetruck.base.nfs import is_nfs

BUFFER_TYPE_IDS = frozenset(map(id, (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)))
"""The ids of the types that buffer writes. Comparing the types themselves would call a foreign metaclass."""
INNER_ATTRIBUTES = {io.TextIOWrapper: "buffer", io.BufferedWriter: "raw", io.BufferedRandom: "raw"}
"""Where each layer of `open` stores the layer below it."""
LAYERS_MAX = 8


def flush(descriptors: Collection[int]) -> None:
    """Write the buffers of these descriptors to their files. Raises `OSError` if such a file cannot be written."""
    files = set(filter(os.path.isfile, descriptors))  # a pipe could block, and a descriptor may be closed by now
    for buffer in _all_buffers():
        with suppress(ValueError, AttributeError):  # it is closed, detached or half built
            if _descriptor_below(buffer) in files:
                buffer.flush()
    for each in filter(os.path.isfile, files):
        if is_nfs(os.fstat(each).st_dev):  # another machine sees only what the server has
            os.fsync(each)


def _all_buffers() -> list[Any]:
    """Return the text and write buffers of the process.

    While we refer to all objects, a thread that is building a tuple would get a `SystemError`. So the three steps are
    lazy, and run within one call of `list`, in C, which no other thread can interrupt.
    """
    objects: list[Any] = []
    once = [()]
    filling = map(objects.extend, starmap(gc.get_objects, once))
    selecting = compress(objects, map(BUFFER_TYPE_IDS.__contains__, map(id, map(type, objects))))
    clearing = starmap(objects.clear, once)
    results = list(chain(filling, selecting, clearing))
    return [each for each in results if each is not None]


def _descriptor_below(layer: Any) -> int | None:
    """Return the descriptor to which a buffer writes in the end, or None if that is no file."""
    for _ in range(LAYERS_MAX):
        if issubclass(type(layer), io.FileIO):
            return io.FileIO.fileno(layer)
        layer = _layer_below(layer)
        if layer is None:
            break
    return None


def _layer_below(layer: object) -> object:
    """Return the stream that this one wraps, or None. It reads attributes without calling any property."""
    for kind, name in INNER_ATTRIBUTES.items():
        if issubclass(type(layer), kind):
            return getattr(kind, name).__get__(layer)
    for name in ("fileobj", "file"):  # of `GzipFile`, and of `NamedTemporaryFile`
        inner = inspect.getattr_static(layer, name, None)
        if inner is not None:
            return inner
    return None
