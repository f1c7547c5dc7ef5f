"""Constants and imports that differ between operating systems, and between builds of Python.

Production nodes run only on Linux. macOS and Windows still import a node's modules, because the test cluster needs
them.

A Python that was built against an old C library lacks some constants, even if the running kernel supports them. Their
values are part of Linux's stable interface, so they are hard-coded here. Use them only on Linux.
"""

import os
import sys

try:
    import fcntl
    import resource
except ImportError:  # Windows
    fcntl = resource = None  # type: ignore[assignment]

__all__ = ["CLOCK_BOOTTIME", "F_OFD_GETLK", "F_OFD_SETLK", "IS_LINUX", "NEEDS_LINUX", "O_PATH", "fcntl", "resource"]

NEEDS_LINUX = "this command needs Linux; run it in a container or in WSL. Client commands, such as `status`, work here"
IS_LINUX = sys.platform == "linux"

CLOCK_BOOTTIME = 7
F_OFD_GETLK = 36
F_OFD_SETLK = 37
O_PATH: int = getattr(os, "O_PATH", 0o10_000_000)
"""Linux's `O_PATH` flag. Python's value is preferred, because the number differs on Alpha, PA-RISC and SPARC."""
