"""Turns the input of `resource import` into JSON lines that can be read twice, in bounded time and memory.

The input is read in pieces, and copied to a temporary file. The entries of an array or of a list count as lines. An
input that is wrong as a whole is refused with one message.

Must not know: what a line means (`import_lines`), or the cluster.
"""

import codecs
import io
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from itertools import chain
from pathlib import Path
from typing import IO, NamedTuple

from typing_extensions import Buffer, override

from garbagetruck.cli.calling import STRICT_JSON
from garbagetruck.cli.render import note
from garbagetruck.reading import DEPTH_MAX, TextError, encoding_of

LINES_MAX = 1_000_000
"""A larger import has to be split."""
LINE_BYTES_MAX = 1 << 20
ENDLESS_LINE_BYTES = 64 << 20
"""A line of this length ends the reading. A shorter one is only a bad line, which --skip-bad passes over."""
INPUT_BYTES_MAX = 2 << 30
MEMORY_BYTES_MAX = 256 << 20
"""The limit where no temporary folder is writable."""
FOREIGN_LINES_MAX = 10_000
FOREIGN_BYTES_MAX = 8 << 20
"""An input that names no resource within either limit is in another format."""
PIECE_BYTES = 256 << 10

EXAMPLE = '{"resource": "uploads/42", "cleanup": "file:path=uploads/42"}'
WRITE_LINES = f"write one JSON object a line, as in {EXAMPLE}"
SPLIT = f"split the import into parts of at most {LINES_MAX:,} lines"

_DOCUMENT = re.compile(rb'\s*(\[|\{\s*"(resources|next_page_token)"|\{[^}\n]*\n\s*"|\{.*\r\{)')
"""Matches the start of JSON that is not one object a line."""
_NAMES_RESOURCE = re.compile(rb'"resource"\s*:')
_NOT_BLANK = re.compile(r"\S")
_FORMATS = (
    (rb"PK\x03\x04|\xd0\xcf\x11\xe0", "is a spreadsheet or an archive", WRITE_LINES),
    (rb"\x1f\x8b", "is compressed", "unpack it, as in `zcat FILE | garbagetruck resource import -`"),
    (rb"(?s).*\0", "is not text", WRITE_LINES),
    (rb"RESOURCE |resources:", "is a table or YAML", "use `resource list -o json`"),
    (rb"\s*\{", 'has no object with the key "resource"', WRITE_LINES),
    (rb"(?s).{0,1000}[,;\t]", "looks like CSV, not JSON", WRITE_LINES),
    (rb"", "is not a list of JSON objects", WRITE_LINES),
)
"""How other formats begin, each with its problem and remedy. The first match counts."""


class Input(NamedTuple):
    file: IO[bytes]
    is_cut: bool
    """It has more than `LINES_MAX` lines, and was not read to its end."""


@contextmanager
def opened(path: str) -> Iterator[Input]:
    """Read the file, or standard input for `-`. A pipe's writer is awaited. Raises `OSError` and `TextError`."""
    with _spool() as spool:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            try:
                is_cut = _copy(_as_lines(file), spool)
            except UnicodeError:
                raise TextError("is not UTF-8 text", "save it as UTF-8") from None
            except RecursionError:
                raise TextError(f"is nested more than {DEPTH_MAX} levels deep", WRITE_LINES) from None
        yield Input(spool, is_cut)


def _as_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Pieces of JSON lines in UTF-8. Bad UTF-8 in such lines is passed on, since it spoils only its own line."""
    start = file.read(PIECE_BYTES)
    pieces: Iterator[bytes] = iter(lambda: file.read(PIECE_BYTES), b"") if len(start) == PIECE_BYTES else iter(())
    if not (encoding := encoding_of(start)).startswith("utf-8"):
        pieces = map(str.encode, codecs.iterdecode(chain([start], pieces), encoding))
        start = next(pieces, b"")
    start = start.removeprefix(codecs.BOM_UTF8)
    pieces = chain([start], pieces)
    if not _DOCUMENT.match(start):
        return pieces
    return (f"{json.dumps(each)}\n".encode() for each in _Document(codecs.iterdecode(pieces, "utf-8")).entries())


def _copy(pieces: Iterator[bytes], spool: IO[bytes]) -> bool:
    """Returns whether it stopped at `LINES_MAX`."""
    lines = size = line_size = 0
    start, is_foreign = b"", True
    for piece in pieces:
        spool.write(piece)
        size, ends = size + len(piece), piece.count(b"\n")
        lines, line_size = lines + ends, 0 if ends else line_size + len(piece)
        if is_foreign:
            start, is_foreign = start or piece.strip(), not _NAMES_RESOURCE.search(piece)
            if is_foreign and (lines > FOREIGN_LINES_MAX or size > FOREIGN_BYTES_MAX):
                raise _other_format(start)
        if line_size > ENDLESS_LINE_BYTES:
            raise TextError(f"has a line of more than {ENDLESS_LINE_BYTES >> 20} MiB", WRITE_LINES)
        if size > INPUT_BYTES_MAX:
            raise TextError(f"is larger than {INPUT_BYTES_MAX >> 30} GiB", "split the import")
        if lines > LINES_MAX:
            return True
    if is_foreign and start:
        raise _other_format(start)
    return False


def _other_format(start: bytes) -> TextError:
    return next(TextError(problem, remedy) for form, problem, remedy in _FORMATS if re.match(form, start))


class _Document:
    """Reads JSON in any layout, one entry at a time: arrays, the output of `resource list -o json`, and objects."""

    def __init__(self, pieces: Iterator[str]) -> None:
        self._pieces = pieces
        self._text = ""
        self._at = 0
        self._lines_dropped = 0
        self._has_ended = False

    def entries(self) -> Iterator[object]:
        while first := self._peek():
            yield from self._object() if first == "{" else self._array()

    def _array(self) -> Iterator[object]:
        if self._peek() != "[":
            yield self._value()
            return
        for _ in self._parts("]"):
            yield self._value()

    def _object(self) -> Iterator[object]:
        fields: dict[str, object] = {}
        size = 0
        for _ in self._parts("}"):
            key = self._value()
            if not isinstance(key, str):
                raise self._not_json("Expecting a key in double quotes")
            if key in fields:
                raise self._not_json(f"{key[:50]!r} is given twice")
            self._take(":")
            if key == "resources":
                yield from self._array()
            fields[key] = None if key == "resources" else self._value()
            if (size := size + len(key) + len(str(fields[key]))) > LINE_BYTES_MAX:
                raise self._too_long()
        if "resources" not in fields:
            yield fields
        elif fields.get("next_page_token"):
            note("Warning: this is only a part of a list; `resource list --all` prints all of it")

    def _parts(self, closing: str) -> Iterator[None]:
        """Step into an array or object, stop before each of its parts, and step out."""
        self._at += 1
        if self._peek() == closing:
            self._at += 1
            return
        yield
        while self._take("," + closing) == ",":
            yield

    def _take(self, expected: str) -> str:
        if not (found := self._peek()) or found not in expected:
            raise self._not_json("Expecting " + " or ".join(map(repr, expected)))
        self._at += 1
        return found

    def _value(self) -> object:
        self._peek()
        try:
            value, self._at = STRICT_JSON.raw_decode(self._text, self._at)
        except json.JSONDecodeError as error:
            is_cut = error.pos - self._at > LINE_BYTES_MAX // 2 or error.msg.startswith("Unterminated")
            if is_cut and not self._has_ended:
                raise self._too_long() from None
            self._at = error.pos
            raise self._not_json(error.msg.removesuffix(" at")) from None
        except ValueError as error:
            raise self._not_json(str(error)) from None
        return value

    def _peek(self) -> str:
        """The next character that is not blank, or nothing at the end. The longest entry fits behind it."""
        self._fill()
        found = _NOT_BLANK.search(self._text, self._at)
        if found is None and not self._has_ended:
            raise self._too_long()
        self._at = found.start() if found else len(self._text)
        self._fill()
        return found[0] if found else ""

    def _fill(self) -> None:
        while len(self._text) - self._at <= LINE_BYTES_MAX and not self._has_ended:
            piece = next(self._pieces, "")
            self._lines_dropped += self._text.count("\n", 0, self._at)
            self._text, self._at, self._has_ended = self._text[self._at :] + piece, 0, not piece

    def _line(self) -> int:
        return self._lines_dropped + self._text.count("\n", 0, self._at) + 1

    def _not_json(self, why: str) -> TextError:
        return TextError(f"is not JSON in line {self._line()} ({why})", WRITE_LINES)

    def _too_long(self) -> TextError:
        return TextError(f"has an entry of more than {LINE_BYTES_MAX >> 20} MiB in line {self._line()}", WRITE_LINES)


def _spool() -> IO[bytes]:
    """A temporary file, or memory where no temporary folder is writable, as in a container with a read-only root."""
    try:
        return tempfile.TemporaryFile()
    except OSError:
        return _MemorySpool()


class _MemorySpool(io.BytesIO):
    @override
    def write(self, content: Buffer, /) -> int:
        if self.tell() > MEMORY_BYTES_MAX:
            raise OSError(f"is larger than {MEMORY_BYTES_MAX >> 20} MiB; set TMPDIR to a writable folder")
        return super().write(content)
