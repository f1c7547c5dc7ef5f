"""Lets macOS and Windows import a node's modules, which the test cluster needs. Real nodes run only on Linux."""

import os
import sys

try:
    import fcntl
    import resource
except ImportError:  # Windows
    fcntl = resource = None  # type: ignore[assignment]

__all__ = ["IS_LINUX", "NEEDS_LINUX", "fcntl", "resource"]

NEEDS_LINUX = "this command needs Linux; run it in a container or in WSL. Client commands, such as `status`, work here"
IS_LINUX = sys.platform == "linux" and hasattr(os, "O_PATH")
