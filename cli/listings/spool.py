"""Turns the input of `resource import` into JSON lines that can be read twice, in bounded time and memory.

The input is read in pieces, and copied to a temporary file. The entries of an array or of a list count as lines. An
input that is wrong as a whole is refused with one message.

Must not know: what a line means (`importing`), or the cluster.
"""

import io
import json
import re
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import IO, NamedTuple

from typing_extensions import Buffer, override

from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings.documents import Document
from garbagetruck.cli.listings.text import Text
from garbagetruck.cli.output.render import note

LINES_MAX = 1_000_000
"""A larger import has to be split."""
ENDLESS_LINE_BYTES = 64 << 20
"""A line of this length ends the reading. A shorter one is only a bad line, which --skip-bad passes over."""
INPUT_BYTES_MAX = 2 << 30
MEMORY_BYTES_MAX = 256 << 20
"""The limit where no temporary folder is writable."""
FOREIGN_LINES_MAX = 10_000
FOREIGN_BYTES_MAX = 8 << 20
"""An input that names no resource within either limit is in another format."""

EXAMPLE = '{"resource": "uploads/42", "cleanup": "file:path=uploads/42"}'
WRITE_LINES = f"write one JSON object a line, as in {EXAMPLE}"
ADD_CLEANUP = f"add a template, as in --cleanup 'file:path={{path}}', or {WRITE_LINES}"
SPLIT = f"split the import into parts of at most {LINES_MAX:,} lines"

_DOCUMENT = re.compile(r'\s*(\[|\{\s*"(resources|next_page_token)"|\{[^}\n]*\n\s*"|\{.*\r\{)')
"""Matches the start of JSON that is not one object a line."""
_NAMES_RESOURCE = re.compile(rb'"resource"\s*:')
_FORMATS = (
    (rb"PK\x03\x04|\xd0\xcf\x11\xe0", "is a spreadsheet or an archive", f"save it as CSV, and {ADD_CLEANUP}"),
    (rb"(?s).*\0", "is not text", ADD_CLEANUP),
    (rb"RESOURCE |resources:", "is a table or YAML", "use `resource list -o json`"),
    (rb"\s*\{", 'has no object with the key "resource"', ADD_CLEANUP),
    (rb"(?s).{0,1000}[,;\t]", "looks like CSV, not JSON", ADD_CLEANUP),
    (rb"", "is not a list of JSON objects", ADD_CLEANUP),
)
"""How other formats begin, each with its problem and remedy. The first match counts."""


class Input(NamedTuple):
    file: IO[bytes]
    is_cut: bool
    """It has more than `LINES_MAX` lines, and was not read to its end."""


@contextmanager
def opened(path: str, as_lines: Callable[[IO[bytes]], Iterator[bytes]] | None = None) -> Iterator[Input]:
    """Read the file, or standard input for `-`. A pipe's writer is awaited. Raises `OSError` and `TextError`.

    `as_lines` makes pieces of JSON lines from a file in another format.
    """
    with _spool() as spool:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            is_cut = _copy((as_lines or _as_lines)(file), spool, is_foreign=as_lines is None)
        yield Input(spool, is_cut)


def _as_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Pieces of JSON lines in UTF-8. Bad UTF-8 in such lines is passed on, since it spoils only its own line."""
    text = Text.of(file)
    if not _DOCUMENT.match(text.start):
        yield from (each.encode(errors="surrogateescape") for each in text.pieces)
        return
    document = Document(text, WRITE_LINES)
    yield from (f"{json.dumps(each)}\n".encode() for each in document.entries())
    if document.partial:
        note(f"Warning: this is only a part of a list; {document.partial}")


def _copy(pieces: Iterator[bytes], spool: IO[bytes], *, is_foreign: bool) -> bool:
    """Returns whether it stopped at `LINES_MAX`. `is_foreign`: the pieces may be in another format."""
    lines = size = line_size = 0
    start = b""
    for piece in pieces:
        spool.write(piece)
        size = size + len(piece)
        ends = piece.count(b"\n")
        lines = lines + ends
        line_size = 0 if ends else line_size + len(piece)
        if is_foreign:
            start = start or piece.strip()
            is_foreign = not _NAMES_RESOURCE.search(piece)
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
