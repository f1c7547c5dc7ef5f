"""Provides Linux's extended attribute functions, even on a Python that was built without them.

The functions from `os` are used where they exist. Otherwise, equivalent functions call the C library through ctypes.
"""

import ctypes
import os
from functools import cache

__all__ = ["getxattr", "listxattr", "setxattr"]

_BYTES_MAX = 65_536
"""The kernel's size limit for one attribute value, and for the list of a file's attribute names."""


def _getxattr_via_libc(path: str, name: str, /) -> bytes:
    buffer = ctypes.create_string_buffer(_BYTES_MAX)
    size = _call_libc("getxattr", path, os.fsencode(name), buffer, ctypes.c_size_t(_BYTES_MAX))
    return buffer.raw[:size]


def _listxattr_via_libc(path: str, /) -> list[str]:
    buffer = ctypes.create_string_buffer(_BYTES_MAX)
    size = _call_libc("listxattr", path, buffer, ctypes.c_size_t(_BYTES_MAX))
    return [os.fsdecode(name) for name in buffer.raw[:size].split(b"\0") if name]


def _setxattr_via_libc(path: str, name: str, value: bytes, /) -> None:
    _call_libc("setxattr", path, os.fsencode(name), value, ctypes.c_size_t(len(value)), 0)


def _call_libc(function: str, path: str, *arguments: object) -> int:
    """Call a function of the C library. Raises `OSError` if it fails."""
    result: int = getattr(_load_libc(), function)(os.fsencode(path), *arguments)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), path)
    return result


@cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


getxattr = os.getxattr if hasattr(os, "getxattr") else _getxattr_via_libc
listxattr = os.listxattr if hasattr(os, "listxattr") else _listxattr_via_libc
setxattr = os.setxattr if hasattr(os, "setxattr") else _setxattr_via_libc
