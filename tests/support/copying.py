"""Copies a root while a node or worker runs in it."""

import shutil
from contextlib import suppress


def copy_live_root(source, target, **options):
    """A marker is written under a passing name, which may be gone when its turn comes."""

    def copy(*paths):
        with suppress(FileNotFoundError):
            shutil.copy2(*paths)

    return shutil.copytree(source, target, copy_function=copy, **options)
