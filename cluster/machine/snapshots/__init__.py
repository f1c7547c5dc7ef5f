"""Writes the state as compressed chunks with checksums, and loads or inspects those chunks.

The same format is used for local files, for followers that have fallen behind, and for backups in the storage. Indexes
and timers are not written, because they are rebuilt from the tables. This folder does no I/O.

Files, from the top:
- `inspecting` verifies a snapshot without loading it.
- `loading` builds a state from it.
- `capturing` writes it, while the state goes on changing.
- `chunk_format` encodes and decodes one chunk.

A snapshot that a restore has written is read by `restoring`.
"""

from garbagetruck.cluster.machine.snapshots import chunk_format
from garbagetruck.cluster.machine.snapshots.capturing import Capture, build_header, write
from garbagetruck.cluster.machine.snapshots.inspecting import Inspection
from garbagetruck.cluster.machine.snapshots.loading import read_until_end_marker

__all__ = [
    # A snapshot is written.
    "Capture",
    "write",
    "build_header",
    # A snapshot is read.
    "read_until_end_marker",
    "Inspection",
    # Its chunks are stored, sent or restored.
    "chunk_format",
]
