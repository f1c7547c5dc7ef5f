"""Prepares a host's root for the pods of `deploy/worker/daemonset.yaml`.

The DaemonSet runs this module twice with `python -m`:

- `give ROOT USER:GROUP` changes the folder's owner. It runs as root in the init container, because Kubernetes creates
  a missing folder with root as its owner.
- `name ROOT HANDLER NODE` creates a host id from the Kubernetes node's name. It runs before each start of the worker,
  which would otherwise derive a new id from its pod's name.

Neither command changes an existing file.
"""

import os
import stat
import sys
from pathlib import Path

from garbagetruck.base.hosts import HOST_FILE, HostError, make_label_from_node_name
from garbagetruck.cluster.handlers.file.worker_root import HostRoot

EMPTY_DISK_ENTRIES = frozenset({"lost+found"})


def change_owner(root: Path, user: int, group: int) -> None:
    """Change the folder's owner to this user, if it is empty and only root can write to it. Raises `OSError`."""
    found = root.lstat()
    if found.st_uid == user:
        return
    is_shared = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    if found.st_uid != 0 or is_shared or not stat.S_ISDIR(found.st_mode):
        problem = "other users may be using it"
    elif any(each.name not in EMPTY_DISK_ENTRIES for each in root.iterdir()):
        problem = "it is not empty"
    else:
        os.chown(root, user, group, follow_symlinks=False)
        return
    sys.stderr.write(f"Note: the owner of {root} was not changed to user {user}, because {problem}\n")


def create_host_id(root: Path, handler: str, node: str) -> None:
    """Create a random host id that begins with the node's name, unless the root already has one. Raises `HostError`."""
    if not os.path.lexists(root / HOST_FILE):
        HostRoot(os.path.realpath(root), handler).open(make_label_from_node_name(node))


def main(arguments: list[str]) -> None:
    try:
        match arguments:
            case ["give", root, owner]:
                user, _, group = owner.partition(":")
                change_owner(Path(root), int(user), int(group or user))
            case ["name", root, handler, node]:
                create_host_id(Path(root), handler, node)
            case _:
                sys.exit("Error: the arguments are `give ROOT USER:GROUP`, or `name ROOT HANDLER NODE`")
    except (HostError, OSError) as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
