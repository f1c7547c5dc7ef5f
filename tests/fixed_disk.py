"""Shows every Python process of the tests the same half-empty disk, however large or full the host's is.

Nodes warn of a root that is nine tenths full, and refuse leases below 512 MiB. So `statvfs` answers with fixed figures
for the host's devices, and a journal's segments reserve no room there. A file system that a test mounts is real.

make copies this file into `.venv`, with a `.pth` file that calls `install` at each start of Python if `VARIABLE` is
set. That reaches the code of releases too, and children with a `PYTHONPATH` of their own. It must import only `os`.
"""

import os

VARIABLE = "FIXED_DISK_DEVICES"
BLOCK_BYTES = 4_096
TOTAL_BYTES, FREE_BYTES = 200 << 30, 100 << 30
TOTAL_INODES, FREE_INODES = 2_000_000, 1_000_000
RESERVED_BYTES_MAX = 4 << 20
"""A larger file stays sparse."""


def install():
    """Replace the functions of `os`. Python reads a `.pth` file twice where `lib64` is a link."""
    if os.statvfs.__module__ == __name__:
        return
    devices = {int(each) for each in os.environ[VARIABLE].split()}
    stat, statvfs, allocate = os.stat, os.statvfs, getattr(os, "posix_fallocate", None)

    def fixed_statvfs(path):
        real = statvfs(path)
        if stat(path).st_dev not in devices:
            return real
        total, free = TOTAL_BYTES // BLOCK_BYTES, FREE_BYTES // BLOCK_BYTES
        figures = (BLOCK_BYTES, BLOCK_BYTES, total, free, free, TOTAL_INODES, FREE_INODES, FREE_INODES)
        return os.statvfs_result((*figures, real.f_flag, real.f_namemax), {"f_fsid": real.f_fsid})

    def sparse_allocate(descriptor, offset, length):
        status = stat(descriptor)
        if length <= RESERVED_BYTES_MAX or status.st_dev not in devices:
            allocate(descriptor, offset, length)
        elif status.st_size < offset + length:
            os.ftruncate(descriptor, offset + length)

    os.statvfs = os.fstatvfs = fixed_statvfs
    if allocate:
        os.posix_fallocate = sparse_allocate
