"""Opens the files of a scan. Everything here raises `ScanError`.

A pipe is copied to a temporary file first, so that its writer, often a database, does not wait for the scan, and so
that it can be read twice.
"""

import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import chain, cycle, islice
from typing import IO, NamedTuple, TypeVar

from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings import Format, Row
from garbagetruck.cli.listings.formats import open_rows
from garbagetruck.cli.listings.spool import INPUT_BYTES_MAX
from garbagetruck.cli.listings.text import PIECE_BYTES, Text
from garbagetruck.cli.scan.inventory import ReferenceList
from garbagetruck.cli.scan.stores import ScanError

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Reading:
    """How one input is read."""

    title: str
    """Its name in messages."""
    format: Format | None
    column: str | None
    flags: str = "--"
    """How its flags for format and column begin."""
    hint: str = ""
    """Is added to a remedy that names the flag for the column."""

    @contextmanager
    def naming_errors(self) -> Iterator[None]:
        """The errors of a reader or a template name a line, but not the input."""
        try:
            yield
        except TextError as error:
            remedy = error.remedy.replace("--format", f"{self.flags}format").replace("--column", f"{self.flags}column")
            hint = self.hint if "--column" in remedy else ""
            raise ScanError(f"{self.title} {error.problem}; {remedy}{hint}") from error

    def open(self, file: IO[bytes]) -> "Opened":
        """Reads the first row at once, so that a wrong format is refused before a long scan."""
        with self._reading():
            start = file.tell()
            found, rows = open_rows(file, self.format, self.column)
            first = list(islice(rows, 1))
        summary = ReferenceList(self.title, found.value, first[0].column if first else "")
        may_be_manifest = found is Format.JSON and any("bucket" in each.fields for each in first)
        text = self._text(file, start, with_names=may_be_manifest)
        return Opened(summary, chain(first, self._guarded(rows)), self._guarded(text))

    def _text(self, file: IO[bytes], start: int, *, with_names: bool) -> Iterator[str]:
        """The names of a manifest stand in other files."""
        file.seek(start)
        yield from Text.of(file, is_utf8=self.format == Format.NUL).pieces
        if with_names:
            file.seek(start)
            yield from (f"\n{row.name}" for row in open_rows(file, self.format, self.column)[1])

    def _guarded(self, parts: Iterator[T]) -> Iterator[T]:
        with self._reading():
            yield from parts

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            with self.naming_errors():
                yield
        except OSError as error:
            raise ScanError(f"{self.title} cannot be read: {error.strerror or error}") from error


class Opened(NamedTuple):
    summary: ReferenceList
    rows: Iterator[Row]
    text: Iterator[str]
    """The same input once more, unparsed. Read it after the rows."""


class Input:
    """A file, a pipe, or `-`, which stays open as long as `stack`."""

    def __init__(self, path: str, stack: ExitStack) -> None:
        try:
            self._given = sys.stdin.buffer if path == "-" else stack.enter_context(open(path, "rb"))  # noqa: PTH123, SIM115
        except OSError as error:
            raise ScanError(f"{path!r}: {error.strerror}; name a file that you may read") from error
        self._path, self._status = path, self._examine()
        self.modified_s = self._status.st_mtime if self._status else None
        """None for a pipe."""
        self.file: IO[bytes] = self._given if self._status else stack.enter_context(spooled(self._given))

    def _examine(self) -> os.stat_result | None:
        try:
            status = os.fstat(self._given.fileno())
        except OSError:
            return None
        return status if stat.S_ISREG(status.st_mode) else None

    def check_unchanged(self) -> None:
        """An export that is still running looks like a short list."""
        before = self._status
        now = self._examine()
        if before and now and (before.st_size, before.st_mtime_ns) != (now.st_size, now.st_mtime_ns):
            raise ScanError(f"{self._path} changed during the scan; scan again when it is complete")


@dataclass(frozen=True, slots=True)
class References:
    """A file that is open, or a command that has not run yet."""

    reading: Reading
    file: Input | None = None
    opened: Opened | None = None
    argv: Sequence[str] = ()


def title_of(path: str) -> str:
    return "standard input" if path == "-" else path


def open_references(
    paths: list[str], argv: Sequence[str], form: Format | None, columns: list[str], stack: ExitStack
) -> Iterator[References]:
    """`columns`: none, one for all lists, or one for each."""
    titles = [*map(title_of, paths), *(["the command's output"] if argv else [])]
    hint = ". With several lists, give --column once for each, in their order; '' chooses none" if titles[1:] else ""
    chosen = cycle(columns or [""])
    readings = [Reading(title, form, next(chosen) or None, hint=hint) for title in titles]
    for path, reading in zip(paths, readings, strict=False):
        file = Input(path, stack)
        yield References(reading, file, reading.open(file.file))
    if argv:
        if shutil.which(argv[0]) is None:
            raise ScanError(f"{argv[0]!r} is not a program; after --, name a command that prints the references")
        yield References(readings[-1], argv=argv)


def spooled(pipe: IO[bytes]) -> IO[bytes]:
    try:
        with ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile())
            while piece := pipe.read(PIECE_BYTES):
                if file.tell() + len(piece) > INPUT_BYTES_MAX:
                    problem = f"a pipe or command gives more than {INPUT_BYTES_MAX >> 30} GiB"
                    raise ScanError(f"{problem}; if it ends at all, save its output in a file, and name that")
                file.write(piece)
            file.seek(0)
            stack.pop_all()
    except OSError as error:
        raise ScanError(f"a pipe cannot be saved: {error.strerror}; set TMPDIR to a folder with room") from error
    return file
