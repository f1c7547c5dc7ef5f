"""Two ordinary users, who need no account, and a way to see that nobody has touched a folder."""

import os
import sys
from pathlib import Path

import pytest

from tests.architecture.checkout import ROOT
from tests.programs import program

ANN, BOB = 61_101, 61_102

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="it acts for other users")


def as_user(user, command, shown=()):
    """The command line for a user without any capability.

    In mounts of its own, that user sees this Python and the folders in `shown`, also if they lie in closed ones.
    `shown` has pairs of a folder and the path at which it appears.
    """
    own = {Path(each).resolve() for each in (sys.base_prefix, sys.prefix, Path(sys.executable).resolve().parent, ROOT)}
    own.add(Path(sys.base_prefix))  # the environment may reach its Python through a link in a closed folder
    pairs = [*((each, each) for each in sorted(own)), *shown]
    closed = {each for _, path in pairs for each in Path(path).parents if not each.stat().st_mode & 0o001}
    script = [f"exec {10 + number}< '{folder}'" for number, (folder, _) in enumerate(pairs)]
    script += [f"mount -t tmpfs -o mode=755 none '{each}'" for each in closed if closed.isdisjoint(each.parents)]
    for number, (_, path) in enumerate(pairs):
        script.append(f"mkdir -p '{path}'; mount --no-canonicalize --bind /proc/self/fd/{10 + number} '{path}'")
    mounts = [program("unshare"), "--mount", "bash", "-ec", "; ".join(["umask 022", *script, 'exec "$@"']), "-"]
    return [*mounts, program("setpriv"), f"--reuid={user}", f"--regid={user}", "--clear-groups", *map(str, command)]


def state_of(folder):
    """The content, mode, owner and mtime of a folder and of all that is in it."""
    return {
        path: (path.is_file() and path.read_bytes(), found.st_mode, found.st_uid, found.st_gid, found.st_mtime_ns)
        for path in (folder, *folder.rglob("*"))
        for found in [path.lstat()]
    }
