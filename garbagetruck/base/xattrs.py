"""Linux's extended attributes, also on a Python that was built without them.

The functions work like those of `os`, and are those wherever Python has them. Otherwise they call the C library.
"""

import ctypes
import os
from functools import cache

__all__ = ["getxattr", "listxattr", "setxattr"]

_BYTES_MAX = 65_536
"""The kernel's limit for one value, and for a file's list of names."""


def _get(path: str, name: str, /) -> bytes:
    buffer = ctypes.create_string_buffer(_BYTES_MAX)
    size = _call("getxattr", path, os.fsencode(name), buffer, ctypes.c_size_t(_BYTES_MAX))
    return buffer.raw[:size]


def _list(path: str, /) -> list[str]:
    buffer = ctypes.create_string_buffer(_BYTES_MAX)
    size = _call("listxattr", path, buffer, ctypes.c_size_t(_BYTES_MAX))
    return [os.fsdecode(name) for name in buffer.raw[:size].split(b"\0") if name]


def _set(path: str, name: str, value: bytes, /) -> None:
    _call("setxattr", path, os.fsencode(name), value, ctypes.c_size_t(len(value)), 0)


def _call(function: str, path: str, *arguments: object) -> int:
    """Call a function of the C library. Raises `OSError` if it fails."""
    result: int = getattr(_libc(), function)(os.fsencode(path), *arguments)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)
    return result


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


getxattr = os.getxattr if hasattr(os, "getxattr") else _get
listxattr = os.listxattr if hasattr(os, "listxattr") else _list
setxattr = os.setxattr if hasattr(os, "setxattr") else _set
