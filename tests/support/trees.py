"""Folders that are deeper than the longest path."""

import os


def make_chain(top, depth, name="d"):
    """Make `depth` folders below `top`, each within the one before."""
    descriptor = os.open(top, os.O_RDONLY)
    for _ in range(depth):
        os.mkdir(name, dir_fd=descriptor)
        above, descriptor = descriptor, os.open(name, os.O_RDONLY, dir_fd=descriptor)
        os.close(above)
    os.close(descriptor)
