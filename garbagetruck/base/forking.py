"""Turns gRPC's fork handlers off. The package imports this module first, because gRPC reads the setting on import.

The handlers restart gRPC's threads in a forked child, where they crash on the parent's calls even if the child never
uses gRPC. A value that the user has set is kept.
"""

import os
import sys


def _turn_grpc_fork_handlers_off() -> bool:
    """Return whether they are off. `os.environ` stays as it is, so the command of `lease exec` inherits nothing."""
    name = "GRPC_ENABLE_FORK_SUPPORT"
    if name in os.environ or "grpc" in sys.modules:
        return os.environ.get(name, "").lower() in {"0", "false", "no"}
    os.putenv(name, "0")
    return True


GRPC_FORK_HANDLERS_OFF = _turn_grpc_fork_handlers_off()
