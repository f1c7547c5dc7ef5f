"""Turns a file into pieces of text, and those into lines. It unpacks gzip, and takes the encodings of `reading`."""

import codecs
import io
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import IO, Self

from garbagetruck.base.reading import TextError, encoding_of

PIECE_BYTES = 256 << 10
LINE_BYTES_MAX = 1 << 20
BLANK_BYTES_MAX = 64 << 20
"""So many empty lines in a row end the reading."""
HEAD_LINES_MAX = 200
"""The format is told from so many lines."""

SURROGATE = re.compile(r"[\ud800-\udfff]")
_BOM = "\ufeff"


@dataclass(frozen=True, slots=True)
class Text:
    """A file that can be read once. Reading raises `OSError` and `TextError`."""

    start: str
    """The first piece. It is the whole text, or has at least `PIECE_BYTES`."""
    pieces: Iterator[str]
    """All pieces, also the first. Bytes that are not UTF-8 are surrogates."""
    is_whole: bool
    was_packed: bool

    @classmethod
    def of(cls, file: IO[bytes], *, is_utf8: bool = False) -> Self:
        start, rest = _with_start(_pieces_of(file))
        if was_packed := start.startswith(b"\x1f\x8b"):
            start, rest = _with_start(_unpacked(chain([start], rest)))
        pieces = _decoded(chain([start], rest), "utf-8" if is_utf8 else _encoding(start))
        first = next(pieces, "").lstrip(_BOM)
        return cls(first, chain([first], pieces), len(start) < PIECE_BYTES, was_packed)

    @property
    def line_end(self) -> str:
        return "\r" if "\n" not in self.start and "\r" in self.start else "\n"

    def head(self) -> list[str]:
        """The first lines, without their ends."""
        lines = self.start.split(self.line_end, HEAD_LINES_MAX)
        is_cut = len(lines) > HEAD_LINES_MAX or (len(lines) > 1 and not self.is_whole)
        return [each.removesuffix("\r") for each in (lines[:-1] if is_cut else lines)]

    def valid_pieces(self) -> Iterator[str]:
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
        """Each line, with the CR of a CRLF. Files that were joined may each have a byte order mark."""
        return (each.removeprefix(_BOM) for each in split(self.valid_pieces(), self.line_end))


def split(pieces: Iterator[str], end: str) -> Iterator[str]:
    """The parts that end with `end`, without it, and a last part that lacks it."""
    rest = ""
    blank = 0
    for piece in pieces:
        parts = (rest + piece).split(end)
        if len(parts[0]) > LINE_BYTES_MAX:
            raise TextError(f"has a line of more than {LINE_BYTES_MAX >> 20} MiB", "check that it is the right file")
        if (blank := 0 if piece.strip("\0\r\n") else blank + len(piece)) > BLANK_BYTES_MAX:
            raise TextError(f"has more than {BLANK_BYTES_MAX >> 20} MiB of empty lines", "remove them")
        rest = parts.pop()
        yield from parts
    if rest:
        yield rest


def _pieces_of(file: IO[bytes]) -> Iterator[bytes]:
    """A short read of a buffered file is its end. Another read would wait at a terminal."""
    while piece := file.read(PIECE_BYTES):
        yield piece
        if len(piece) < PIECE_BYTES and isinstance(file, io.BufferedIOBase):
            return


def _with_start(pieces: Iterator[bytes]) -> tuple[bytes, Iterator[bytes]]:
    start = b""
    while len(start) < PIECE_BYTES and (piece := next(pieces, b"")):
        start += piece
    return start, pieces


def _unpacked(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Files that were joined are read one after the other. No piece is empty."""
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


def _encoding(start: bytes) -> str:
    """Short names that end with NUL look like UTF-16 without a byte order mark, but have no line end in it."""
    encoding = encoding_of(start)
    if encoding.endswith(("-le", "-be")) and not re.search(
        r'[\r\n]|^\s*[\[{]\s*["{\]]', start.decode(encoding, "ignore")
    ):
        return "utf-8"
    return encoding


def _decoded(pieces: Iterator[bytes], encoding: str) -> Iterator[str]:
    try:
        yield from codecs.iterdecode(pieces, encoding, "surrogateescape" if encoding.startswith("utf-8") else "strict")
    except UnicodeError:
        raise TextError("is not UTF-8 text", "save it as UTF-8") from None
