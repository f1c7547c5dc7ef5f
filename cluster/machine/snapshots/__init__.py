"""Snapshots and migrations."""

from garbagetruck.cluster.machine.snapshots.capturing import Capture, build_header, write
from garbagetruck.cluster.machine.snapshots.chunk_format import (
    CHUNK_BYTES_MAX,
    NAMES,
    PREFIX,
    ChunkKind,
    Header,
    decode_chunk,
    decode_header,
    encode_chunk,
    require_chunk_count,
)
from garbagetruck.cluster.machine.snapshots.inspecting import Inspection
from garbagetruck.cluster.machine.snapshots.loading import read_until_end_marker

__all__ = [
    "CHUNK_BYTES_MAX",
    "Capture",
    "ChunkKind",
    "Header",
    "Inspection",
    "NAMES",
    "PREFIX",
    "build_header",
    "decode_chunk",
    "decode_header",
    "encode_chunk",
    "read_until_end_marker",
    "require_chunk_count",
    "write",
]
