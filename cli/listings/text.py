"""Reads a file of UTF-8, which may be gzipped, as chunks of text, and splits them into lines."""

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import IO, Self

from garbagetruck.base.reading import TextError, build_encoding_error, build_nul_error

PIECE_BYTES = 256 << 10
LINE_BYTES_MAX = 1 << 20
BLANK_BYTES_MAX = 64 << 20
"""The most bytes of consecutive empty lines. An input with more is rejected."""
HEAD_LINES_MAX = 200
"""The number of lines at the start of a file that are used to detect its format."""

SURROGATE = re.compile(r"[\ud800-\udfff]")
_BOM = "\ufeff"
_GZIP_MAGIC = b"\x1f\x8b"


@dataclass(frozen=True, slots=True)
class Text:
    """The decoded content of a file, which can be iterated only once. Reading raises `OSError` and `TextError`."""

    start: str
    """The first chunk. It is either the whole text, or was decoded from `PIECE_BYTES` bytes."""
    pieces: Iterator[str]
    """All chunks, including the first. Bytes that are not valid UTF-8 appear as surrogates."""
    is_whole: bool
    """True if `start` is the whole text."""
    was_gzipped: bool

    @classmethod
    def from_file(cls, file: IO[bytes]) -> Self:
        """Begin to read a buffered file or pipe."""
        chunks = _read_chunks(file)
        start = next(chunks)
        was_gzipped = start.startswith(_GZIP_MAGIC)
        if was_gzipped:
            chunks = _read_gzip_chunks(_Rewound(io.BytesIO(start), file))
            start = next(chunks)
        if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise build_nul_error()
        pieces = codecs.iterdecode(chain([start], chunks), "utf-8", "surrogateescape")
        first = next(pieces, "").lstrip(_BOM)
        return cls(first, chain([first], pieces), len(start) < PIECE_BYTES, was_gzipped)

    @property
    def line_end(self) -> str:
        return "\r" if "\n" not in self.start and "\r" in self.start else "\n"

    def first_lines(self) -> list[str]:
        """Return the first complete lines, without their line endings."""
        lines = self.start.split(self.line_end, HEAD_LINES_MAX)
        is_cut = len(lines) > HEAD_LINES_MAX or (len(lines) > 1 and not self.is_whole)
        complete = lines[:-1] if is_cut else lines
        return [each.removesuffix("\r") for each in complete]

    def validated_chunks(self) -> Iterator[str]:
        """Yield the chunks, and raise `TextError` at invalid UTF-8 or a NUL byte."""
        line = 1
        for piece in self.pieces:
            if "\0" in piece:
                raise build_utf16_or_nul_list_error()
            if not piece.isascii() and (bad := SURROGATE.search(piece)):
                raise build_encoding_error(line + piece.count(self.line_end, 0, bad.start()))
            line += piece.count(self.line_end)
            yield piece

    def lines(self) -> Iterator[str]:
        """Yield each line. The CR of a CRLF ending is left in place.

        A byte order mark is removed from the start of any line, because the input may be several concatenated files.
        """
        return (each.removeprefix(_BOM) for each in split_chunks(self.validated_chunks(), self.line_end))


def split_chunks(pieces: Iterator[str], end: str) -> Iterator[str]:
    """Split a stream of chunks at the terminator `end`. A last part without the terminator is also yielded."""
    rest = ""
    blank = 0
    for piece in pieces:
        parts = (rest + piece).split(end)
        if len(parts[0]) > LINE_BYTES_MAX:
            raise TextError(f"has a line of more than {LINE_BYTES_MAX >> 20} MiB", "check that it is the right file")
        blank = 0 if piece.strip("\0\r\n") else blank + len(piece)
        if blank > BLANK_BYTES_MAX:
            raise TextError(f"has more than {BLANK_BYTES_MAX >> 20} MiB of empty lines", "remove them")
        rest = parts.pop()
        yield from parts
    if rest:
        yield rest


def build_utf16_or_nul_list_error(remedy_for_list: str = "add --format nul") -> TextError:
    """Return the error for NUL bytes, which are in UTF-16 as well as in a list from `find -print0`."""
    error = build_nul_error()
    return TextError(error.problem, f"{error.remedy}; or, if each name ends with NUL, {remedy_for_list}")


def _read_chunks(file: io.Reader[bytes]) -> Iterator[bytes]:
    """Yield chunks of `PIECE_BYTES`, and then a shorter one. On a terminal, a read after that one would block."""
    while len(piece := file.read(PIECE_BYTES)) == PIECE_BYTES:
        yield piece
    yield piece


@dataclass(frozen=True, slots=True)
class _Rewound:
    """A file with its first bytes put back, because a pipe cannot seek."""

    start: io.BytesIO
    rest: IO[bytes]

    def read(self, size: int, /) -> bytes:
        first = self.start.read(size)
        return first + self.rest.read(size - len(first))


def _read_gzip_chunks(file: _Rewound) -> Iterator[bytes]:
    try:
        with gzip.GzipFile(fileobj=file, mode="rb") as plain:  # type: ignore[call-overload]  # it never seeks
            yield from _read_chunks(plain)
    except EOFError:
        raise TextError("is a gzip file that is cut off", "fetch it again") from None
    except gzip.BadGzipFile, zlib.error:
        raise TextError("is a damaged gzip file", "fetch it again") from None
