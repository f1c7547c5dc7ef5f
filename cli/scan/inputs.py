"""Opens the input files of a scan. All errors are raised as `ScanError`.

A pipe is first copied to a temporary file. This way it can be read twice, and its writer, which is often a database,
does not have to wait for the scan.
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
from typing import IO, NamedTuple

from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings.formats import Format, open_rows
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.spool import INPUT_BYTES_MAX
from garbagetruck.cli.listings.text import PIECE_BYTES, Text
from garbagetruck.cli.scan.inventory import ReferenceList
from garbagetruck.cli.scan.stores import ScanError


@dataclass(frozen=True, slots=True)
class Reading:
    """The options for parsing one input file of a scan."""

    title: str
    """The input's name in messages."""
    format: Format | None
    column: str | None
    flags: str = "--"
    """The prefix of this input's format and column flags: `--` or `--listing-`."""
    hint: str = ""
    """Extra advice that is appended to any error which suggests --column."""

    @contextmanager
    def convert_to_scan_errors(self) -> Iterator[None]:
        """Convert a `TextError` into a `ScanError` that names this input.

        In the error's advice, `--format` and `--column` are replaced by the corresponding flags for this input.
        """
        try:
            yield
        except TextError as error:
            remedy = error.remedy.replace("--format", f"{self.flags}format").replace("--column", f"{self.flags}column")
            hint = self.hint if "--column" in remedy else ""
            raise ScanError(f"{self.title} {error.problem}; {remedy}{hint}") from error

    def start_parsing(self, file: IO[bytes]) -> Opened:
        """Start parsing the file.

        The first row is read immediately, so that a wrong format fails before a long scan.
        """
        with self._converting_read_errors():
            start = file.tell()
            found, rows = open_rows(file, self.format, self.column)
            first = list(islice(rows, 1))
        summary = ReferenceList(self.title, found.value, first[0].column if first else "")
        may_be_manifest = found is Format.JSON and any("bucket" in each.fields for each in first)
        text = self._read_raw_text(file, start, with_names=may_be_manifest)
        return Opened(
            summary, chain(first, self._iterate_converting_errors(rows)), self._iterate_converting_errors(text)
        )

    def _read_raw_text(self, file: IO[bytes], start: int, *, with_names: bool) -> Iterator[str]:
        """Yield the input's raw text. With `with_names`, also yield the name of each row.

        An S3 Inventory manifest needs `with_names`, because the object names are in other files, and not in its own
        text.
        """
        file.seek(start)
        yield from Text.from_file(file).pieces
        if with_names:
            file.seek(start)
            yield from (f"\n{row.name}" for row in open_rows(file, self.format, self.column)[1])

    def _iterate_converting_errors[T](self, parts: Iterator[T]) -> Iterator[T]:
        with self._converting_read_errors():
            yield from parts

    @contextmanager
    def _converting_read_errors(self) -> Iterator[None]:
        try:
            with self.convert_to_scan_errors():
                yield
        except OSError as error:
            raise ScanError(f"{self.title} cannot be read: {error.strerror or error}") from error


class Opened(NamedTuple):
    """An input that is ready to be read, first as parsed rows and then as raw text."""

    summary: ReferenceList
    rows: Iterator[Row]
    text: Iterator[str]
    """The raw text of the input. Read it only after `rows` is exhausted, because both use the same file."""


class Input:
    """An open input: a file, a pipe, or standard input for `-`. It is closed when `stack` exits."""

    def __init__(self, path: str, stack: ExitStack) -> None:
        try:
            self._given = sys.stdin.buffer if path == "-" else stack.enter_context(open(path, "rb"))  # noqa: PTH123, SIM115
        except OSError as error:
            raise ScanError(f"{path!r}: {error.strerror}; name a file that you may read") from error
        self._path = path
        self._status = self._stat_regular_file()
        self.modified_s = self._status.st_mtime if self._status else None
        """The file's modification time, or None for a pipe."""
        self.folder = os.path.dirname(path) if self._status else ""  # noqa: PTH120
        """The folder that contains the file. It is "" for the current folder, and for a pipe."""
        self.file: IO[bytes] = self._given if self._status else stack.enter_context(copy_to_temporary_file(self._given))

    def _stat_regular_file(self) -> os.stat_result | None:
        try:
            status = os.fstat(self._given.fileno())
        except OSError:
            return None
        return status if stat.S_ISREG(status.st_mode) else None

    def check_unchanged(self) -> None:
        """Raise `ScanError` if the file has changed since it was opened, because it may be an unfinished export."""
        before = self._status
        now = self._stat_regular_file()
        if before and now and (before.st_size, before.st_mtime_ns) != (now.st_size, now.st_mtime_ns):
            raise ScanError(f"{self._path} changed during the scan; scan again when it is complete")


@dataclass(frozen=True, slots=True)
class References:
    """One source of references: either an open file, or a command that has not run yet."""

    reading: Reading
    file: Input | None = None
    opened: Opened | None = None
    argv: Sequence[str] = ()


def display_name(path: str) -> str:
    return "standard input" if path == "-" else path


def open_references(
    paths: list[str], argv: Sequence[str], form: Format | None, columns: list[str], stack: ExitStack
) -> Iterator[References]:
    """Open each file of references, and finally yield the command `argv`, if there is one.

    `columns` holds the --column values: none, one for all lists, or one for each list.
    """
    titles = [display_name(path) for path in paths]
    if argv:
        titles.append("the command's output")
    hint = ". With several lists, give --column once for each, in their order; '' chooses none" if titles[1:] else ""
    chosen = cycle(columns or [""])
    readings = [Reading(title, form, next(chosen) or None, hint=hint) for title in titles]
    for path, reading in zip(paths, readings, strict=False):
        file = Input(path, stack)
        yield References(reading, file, reading.start_parsing(file.file))
    if argv:
        if shutil.which(argv[0]) is None:
            raise ScanError(f"{argv[0]!r} is not a program; after --, name a command that prints the references")
        yield References(readings[-1], argv=argv)


def copy_to_temporary_file(pipe: IO[bytes]) -> IO[bytes]:
    """Copy a pipe to a temporary file, and return that file, positioned at its start."""
    try:
        with ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile())
            while piece := pipe.read(PIECE_BYTES):
                if file.tell() + len(piece) > INPUT_BYTES_MAX:
                    problem = f"a pipe or command prints more than {INPUT_BYTES_MAX >> 30} GiB"
                    raise ScanError(
                        f"{problem}; check that it does not print endlessly, then save its output in a file, and pass"
                        " that file instead"
                    )
                file.write(piece)
            file.seek(0)
            stack.pop_all()
    except OSError as error:
        raise ScanError(f"a pipe cannot be saved: {error.strerror}; set TMPDIR to a folder with room") from error
    return file
