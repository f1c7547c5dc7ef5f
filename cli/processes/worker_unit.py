"""Validates a worker's root, and creates it if it is missing, before `garbagetruck-worker@.service` starts the worker.

The unit runs this module with `python -m`, passing the handler and the root. The worker cannot do these checks itself,
because systemd confines it to the root's folder: it sees neither the symbolic links that led there, nor other roots
above it.
"""

import os
import sys
from contextlib import ExitStack
from pathlib import Path

from garbagetruck.base.hosts import HostError
from garbagetruck.base.privileged import real_path
from garbagetruck.cluster.handlers.file.worker_root import HostRoot


def prepare_root(handler: str, root: Path) -> None:
    """Create the root if it is missing, and check that a worker can use it. Raise `HostError` if it cannot.

    Parent folders are not created, because a missing parent may mean that its disk is not mounted.
    """
    if root.parts[1:2] in [("dev",), ("proc",), ("sys",)]:
        raise HostError(f"the unit hides /{root.parts[1]} from its worker; choose a root elsewhere, such as below /run")
    with ExitStack() as undo:
        try:
            if not os.path.lexists(root):
                new = Path(real_path(root.parent, strictly=True), root.name)
                new.mkdir(0o1777)
                undo.callback(new.rmdir)
            HostRoot(real_path(root, strictly=True), handler).open()
        except OSError as error:
            if error.filename is None:
                raise HostError(
                    f"{error.strerror}; choose a folder whose path only the superuser can change"
                ) from error
            raise HostError(f"{error.filename}: {error.strerror}; mount its disk, or create that folder") from error
        undo.pop_all()


if __name__ == "__main__":
    os.umask(0)
    try:
        prepare_root(sys.argv[1], Path(sys.argv[2]))
    except HostError as refusal:
        sys.exit(f"Error: {refusal}")
