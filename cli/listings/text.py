"""Reads a file as chunks of text and splits them into lines. It unpacks gzip and detects the encoding."""

import codecs
import io
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import IO, Self

from garbagetruck.base.reading import TextError, detect_text_encoding

PIECE_BYTES = 256 << 10
LINE_BYTES_MAX = 1 << 20
BLANK_BYTES_MAX = 64 << 20
"""The most bytes of consecutive empty lines. An input with more is rejected."""
HEAD_LINES_MAX = 200
"""The number of lines at the start of a file that are used to detect its format."""

SURROGATE = re.compile(r"[\ud800-\udfff]")
_BOM = "\ufeff"


@dataclass(frozen=True, slots=True)
class Text:
    """The decoded content of a file, which can be iterated only once. Reading raises `OSError` and `TextError`."""

    start: str
    """The first chunk. It is either the whole text, or was decoded from at least `PIECE_BYTES` bytes."""
    pieces: Iterator[str]
    """All chunks, including the first. Bytes that are not valid UTF-8 appear as surrogates."""
    is_whole: bool
    """True if `start` is the whole text."""
    was_gzipped: bool

    @classmethod
    def from_file(cls, file: IO[bytes], *, is_utf8: bool = False) -> Self:
        start, rest = _split_off_first_bytes(_read_chunks(file))
        was_gzipped = start.startswith(b"\x1f\x8b")
        if was_gzipped:
            start, rest = _split_off_first_bytes(_gunzip(chain([start], rest)))
        encoding = "utf-8" if is_utf8 else _detect_encoding(start)
        pieces = _decode_chunks(chain([start], rest), encoding)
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
            if not piece.isascii() and (bad := SURROGATE.search(piece)):
                line += piece.count(self.line_end, 0, bad.start())
                raise TextError(f"is not UTF-8 text (line {line})", "save it as UTF-8")
            if "\0" in piece:
                raise TextError("has NUL bytes", "check that it is the right file, or add --format nul")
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


def _read_chunks(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the file's content in chunks.

    A short read from a buffered file is treated as the end of the file, because on a terminal another read would block.
    """
    while piece := file.read(PIECE_BYTES):
        yield piece
        if len(piece) < PIECE_BYTES and isinstance(file, io.BufferedIOBase):
            return


def _split_off_first_bytes(pieces: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    """Read at least `PIECE_BYTES` if there are that many, and return those bytes and the remaining chunks."""
    start = b""
    while len(start) < PIECE_BYTES and (piece := next(pieces, b"")):
        start += piece
    return start, pieces


def _gunzip(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Decompress gzip data, which may be several concatenated gzip files. No yielded chunk is empty."""
    member = zlib.decompressobj(wbits=31)
    try:
        for piece in pieces:
            packed = piece
            while packed:
                if member.eof:
                    member = zlib.decompressobj(wbits=31)
                if plain := member.decompress(packed, PIECE_BYTES):
                    yield plain
                packed = member.unused_data if member.eof else member.unconsumed_tail
    except zlib.error:
        raise TextError("is a damaged gzip file", "fetch it again") from None
    if not member.eof:
        raise TextError("is a gzip file that is cut off", "fetch it again")


def _detect_encoding(start: bytes) -> str:
    """Detect a file's encoding from its first bytes.

    A list of short NUL-terminated names can look like UTF-16 without a byte order mark. So that guess is accepted only
    if the decoded text has a line break or begins like JSON.
    """
    encoding = detect_text_encoding(start)
    if encoding.endswith(("-le", "-be")) and not re.search(
        r'[\r\n]|^\s*[\[{]\s*["{\]]', start.decode(encoding, "ignore")
    ):
        return "utf-8"
    return encoding


def _decode_chunks(pieces: Iterator[bytes], encoding: str) -> Iterator[str]:
    errors = "surrogateescape" if encoding.startswith("utf-8") else "strict"
    try:
        yield from codecs.iterdecode(pieces, encoding, errors)
    except UnicodeError:
        raise TextError("is not UTF-8 text", "save it as UTF-8") from None
