"""Copies the input of `resource import` to a temporary file of JSON lines, so that it can be read twice.

Time and memory are bounded, because the input is read in chunks and its size is limited. Each entry of a JSON array or
list becomes one line. An input in the wrong format is rejected with one error, and not with an error for each line.

This module does not interpret the fields of a line (see `importing`), and does not call the cluster.
"""

import io
import json
import re
import sys
import tempfile
from collections.abc import Buffer, Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import IO, NamedTuple, override

from garbagetruck.base.reading import TextError, convert_recursion_error
from garbagetruck.cli.listings.documents import Document
from garbagetruck.cli.listings.text import Text, build_utf16_or_nul_list_error
from garbagetruck.cli.output.render import print_note

LINES_MAX = 1_000_000
"""The most lines in one import. A larger import has to be split."""
ENDLESS_LINE_BYTES = 64 << 20
"""The line length beyond which the whole input is rejected.

A line that is too long to import, but shorter than this, can be skipped with --skip-bad.
"""
INPUT_BYTES_MAX = 2 << 30
MEMORY_BYTES_MAX = 256 << 20
"""The largest input that is buffered in memory when no temporary folder is writable."""
FOREIGN_LINES_MAX = 10_000
FOREIGN_BYTES_MAX = 8 << 20
"""How many bytes to search for a "resource" key before rejecting the input as not being in the import format.

The search also ends after `FOREIGN_LINES_MAX` lines.
"""

EXAMPLE = '{"resource": "uploads/42", "cleanup": "file:path=uploads/42"}'
WRITE_LINES = f"write one JSON object a line, as in {EXAMPLE}"
ADD_CLEANUP = f"add a template, as in --cleanup 'file:path={{path}}', or {WRITE_LINES}"
SPLIT = f"split the import into parts of at most {LINES_MAX:,} lines"

_DOCUMENT = re.compile(r'\s*(\[|\{\s*"(resources|next_page_token)"|\{[^}\n]*\n\s*"|\{.*\r\{)')
"""Matches the start of a JSON document, such as an array, as opposed to JSON lines with one object on each line."""
_NAMES_RESOURCE = re.compile(rb'"resource"\s*:')
_HAS_NUL = build_utf16_or_nul_list_error(ADD_CLEANUP)
_FORMATS = (
    (rb"PK\x03\x04|\xd0\xcf\x11\xe0", "is a spreadsheet or an archive", f"save it as CSV, and {ADD_CLEANUP}"),
    (rb"(?s).*\0", _HAS_NUL.problem, _HAS_NUL.remedy),
    (rb"RESOURCE |resources:", "is a table or YAML", "use `resource list -o json`"),
    (rb"\s*\{", 'has no object with the key "resource"', ADD_CLEANUP),
    (rb"(?s).{0,1000}[,;\t]", "looks like CSV, not JSON", ADD_CLEANUP),
    (rb"", "is not a list of JSON objects", ADD_CLEANUP),
)
"""Patterns that match the start of other formats, each with the problem and remedy to report. The first match wins."""


class Input(NamedTuple):
    file: IO[bytes]
    is_cut: bool
    """True if the input has more than `LINES_MAX` lines, and so was not read to its end."""


@contextmanager
def spool_input(path: str, convert: Callable[[IO[bytes]], Iterator[bytes]] | None = None) -> Iterator[Input]:
    """Copy the file, or standard input for `-`, into a temporary file of JSON lines, and yield the copy.

    This blocks until the writer of a pipe has finished. `convert` converts a file in another format into chunks of
    JSON lines. Raises `OSError` and `TextError`.
    """
    with _create_spool() as spool:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            is_cut = _copy_within_limits((convert or _to_json_lines)(file), spool, is_format_unknown=convert is None)
        yield Input(spool, is_cut)


def _to_json_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the file as chunks of JSON lines in UTF-8, converting a JSON array or list into lines.

    Invalid UTF-8 in JSON lines is passed through, because it only makes its own line invalid.
    """
    text = Text.from_file(file)
    if not _DOCUMENT.match(text.start):
        yield from (each.encode(errors="surrogateescape") for each in text.pieces)
        return
    document = Document(text, WRITE_LINES)
    for entry in document.entries():
        with convert_recursion_error():  # writing JSON takes more stack than reading it
            line = json.dumps(entry)
        yield f"{line}\n".encode()
    if document.partial:
        print_note(f"Warning: this is only a part of a list; {document.partial}")


def _copy_within_limits(pieces: Iterator[bytes], spool: IO[bytes], *, is_format_unknown: bool) -> bool:
    """Write the chunks to `spool`, enforcing the size limits. Return True if the copy stopped at `LINES_MAX`.

    If `is_format_unknown` is true, the input is also rejected unless a "resource" key appears early in it.
    """
    lines = 0
    size = 0
    line_size = 0
    start = b""
    for piece in pieces:
        spool.write(piece)
        size += len(piece)
        ends = piece.count(b"\n")
        lines += ends
        line_size = 0 if ends else line_size + len(piece)
        if is_format_unknown:
            start = start or piece.strip()
            is_format_unknown = not _NAMES_RESOURCE.search(piece)
            if is_format_unknown and (lines > FOREIGN_LINES_MAX or size > FOREIGN_BYTES_MAX):
                raise _wrong_format_error(start)
        if line_size > ENDLESS_LINE_BYTES:
            raise TextError(f"has a line of more than {ENDLESS_LINE_BYTES >> 20} MiB", WRITE_LINES)
        if size > INPUT_BYTES_MAX:
            raise TextError(f"is larger than {INPUT_BYTES_MAX >> 30} GiB", "split the import")
        if lines > LINES_MAX:
            return True
    if is_format_unknown and start:
        raise _wrong_format_error(start)
    return False


def _wrong_format_error(start: bytes) -> TextError:
    return next(TextError(problem, remedy) for form, problem, remedy in _FORMATS if re.match(form, start))


def _create_spool() -> IO[bytes]:
    """Create a temporary file, or a memory buffer if no temporary folder is writable, as in a read-only container."""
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
