"""Puts a file or folder on the disk, before a call makes it permanent or hands it over (I21).

The cluster's record of a keep or a ticket survives a power failure, so the file has to survive it, too.

- `descriptors` finds the files that this process has open.
- `buffers` flushes what Python has not yet passed to the kernel.
- `syncing` has the kernel write to the disk.
- `steps` puts these together.
"""

from garbagetruck.client.durability.steps import make_durable

__all__ = ["make_durable"]
