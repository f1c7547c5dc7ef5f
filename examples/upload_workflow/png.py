"""A stand-in for an image library: square PNG files with 8-bit RGB pixels, one data chunk and no filters."""

import struct
import zlib

SIGNATURE = b"\x89PNG\r\n\x1a\n"
SHRINK = 4
"""A thumbnail has every fourth pixel of every fourth line."""


def encode(lines: list[bytes]) -> bytes:
    header = struct.pack(">IIBBBBB", len(lines), len(lines), 8, 2, 0, 0, 0)
    pixels = zlib.compress(b"".join(b"\0" + line for line in lines))
    return SIGNATURE + _chunk(b"IHDR", header) + _chunk(b"IDAT", pixels) + _chunk(b"IEND", b"")


def decode(picture: bytes) -> list[bytes]:
    """Read the lines of a file that `encode` wrote."""
    (side,) = struct.unpack_from(">I", picture, picture.index(b"IHDR") + 4)
    pixels = zlib.decompress(picture[picture.index(b"IDAT") + 4 :])
    stride = 1 + 3 * side
    return [pixels[start + 1 : start + stride] for start in range(0, len(pixels), stride)]


def shrink(picture: bytes) -> bytes:
    lines = decode(picture)[::SHRINK]
    return encode([b"".join(line[x : x + 3] for x in range(0, len(line), 3 * SHRINK)) for line in lines])


def _chunk(name: bytes, content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + name + content + struct.pack(">I", zlib.crc32(name + content))
