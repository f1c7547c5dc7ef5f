"""Checks a root, and makes a missing one, before `garbagetruck-worker@.service` confines its worker there.

The unit runs `python -m` with this module, the handler and the root. Its worker sees only the folder that systemd has
found at the root's path: neither the links that led there, nor the roots above it.
"""

import os
import sys
from contextlib import ExitStack
from pathlib import Path

from garbagetruck.base.hosts import HostError
from garbagetruck.base.privileged import real_path
from garbagetruck.cluster.handlers.file.worker_root import HostRoot


def prepare(handler: str, root: Path) -> None:
    """Raises `HostError`. No folder above the root is made: its disk may be missing."""
    if root.parts[1:2] in [("dev",), ("proc",), ("sys",)]:
        raise HostError(f"the unit hides /{root.parts[1]} from its worker; choose a root elsewhere, such as below /run")
    with ExitStack() as undo:
        try:
            if not os.path.lexists(root):
                (new := Path(real_path(root.parent, strictly=True), root.name)).mkdir(0o1777)
                undo.callback(new.rmdir)
            HostRoot(real_path(root, strictly=True), handler).open()
        except OSError as error:
            if error.filename is None:
                raise HostError(f"{error.strerror}; choose a root whose path only root can change") from error
            raise HostError(f"{error.filename}: {error.strerror}; mount its disk, or create that folder") from error
        undo.pop_all()


if __name__ == "__main__":
    os.umask(0)
    try:
        prepare(sys.argv[1], Path(sys.argv[2]))
    except HostError as refusal:
        sys.exit(f"Error: {refusal}")
