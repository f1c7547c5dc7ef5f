"""Prints tables for people, and JSON, YAML or names for scripts. Data goes to stdout, and messages go to stderr.

Table cells are never truncated. Control characters are escaped in tables and messages, and in names that go to a
terminal. If stdout is a broken pipe, the process exits without a message.
"""

import datetime as dt
import json
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn

import typer
lazy import yaml  # its import takes a tenth of a short command's run time
lazy from rich.cells import cell_len

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.printing import printable
from garbagetruck.base.tickets import with_tickets_hidden
from garbagetruck.cli.arguments.flags import Output, is_stdout_terminal
from garbagetruck.cli.exits import Exit

Fields = Mapping[str, Any]
GAP = "  "
BOLD = "\x1b[1m"
RESET_STYLE = "\x1b[0m"


class Column(NamedTuple):
    """A column of a table. Columns with `wide` set are shown only with `-o wide`."""

    title: str
    source: str | Callable[[Fields], object] = ""
    """The key of the cell's value in a row, or a function that computes the value from the row.

    By default the key is derived from the title, so the column `LAST ERROR` shows `last_error`.
    """
    wide: bool = False

    def value(self, row: Fields) -> object:
        return self.source(row) if callable(self.source) else row[self.source or self.title.lower().replace(" ", "_")]


class Progress:
    """A rate-limited printer of progress messages.

    It prints at most one per interval, and none in the first interval.
    """

    def __init__(self, interval_s: float = 1.0) -> None:
        self._interval_s = interval_s
        self._printed_s = time.monotonic()

    def print_note(self, message: str) -> None:
        if time.monotonic() - self._printed_s >= self._interval_s:
            self._printed_s = time.monotonic()
            print_note(message)


def fail(problem: object, code: Exit = Exit.REFUSED) -> NoReturn:
    """Print an error message to stderr, and exit with this code."""
    print_note(f"Error: {problem}")
    raise typer.Exit(code)


def print_note(*lines: str) -> None:
    """Print messages to stderr, and ignore write errors. Control characters are escaped, and tickets are hidden."""
    if sys.stderr is not None:  # if stderr is closed, `print` would fall back to stdout
        with suppress(OSError):
            text = with_tickets_hidden("\n".join(map(printable, lines)))
            print(text, file=sys.stderr, flush=True)  # noqa: T201  # this is the command's output


def print_data(text: str, end: str = "\n") -> None:
    """Write text to stdout and flush it. Exit if the write fails, with an error message unless the pipe is broken."""
    try:
        if sys.stdout is None:
            _exit_on_stdout_error("it is closed")
        sys.stdout.write(text + end)
        sys.stdout.flush()
    except BrokenPipeError:
        _exit_on_stdout_error("")
    except OSError as error:
        _exit_on_stdout_error(error.strerror or str(error))


def print_record(output: Output, fields: Fields, columns: Sequence[Column], name: str) -> None:
    """Print one record, as a JSON or YAML object, as a table with one row, or as its name."""
    if output.is_structured:
        _print_json_or_yaml(output, fields)
    else:
        print_rows(output, [fields], columns, name)


class ListPrinter:
    """Prints a list incrementally: as `{key: [...], "next_page_token": ...}`, as a table, or as names.

    The JSON becomes valid only with `finish`, so that a script cannot mistake an interrupted list for a complete one.
    """

    def __init__(self, output: Output, key: str, columns: Sequence[Column], name: str) -> None:
        self._output = output
        self._key = key
        self._name = name
        self._columns = [column for column in columns if output is Output.WIDE or not column.wide]
        self._widths = [len(column.title) for column in self._columns]
        self.printed = 0

    def add(self, rows: Sequence[Fields]) -> None:
        if not rows:
            return
        match self._output:
            case Output.JSON:
                before = ", " if self.printed else f'{{"{self._key}": ['
                print_data(before + json.dumps(rows, ensure_ascii=False)[1:-1], end="")
            case Output.YAML:
                _print_json_or_yaml(self._output, rows if self.printed else {self._key: rows})
            case Output.NAME:
                escape = printable if is_stdout_terminal() else str
                print_data("\n".join(escape(str(row[self._name])) for row in rows))
            case _:
                self._add_to_table(rows)
        self.printed += len(rows)

    def _add_to_table(self, rows: Sequence[Fields]) -> None:
        cells = [[_format_cell(column.value(row)) for column in self._columns] for row in rows]
        self._widths = [
            max(width, *map(_display_width, column)) for width, *column in zip(self._widths, *cells, strict=True)
        ]
        if not self.printed:
            titles = _format_table_line([column.title for column in self._columns], self._widths)
            no_color = os.environ.get("NO_COLOR") or os.environ.get("TERM", "") in {"", "dumb"}
            if is_stdout_terminal() and not no_color:
                titles = f"{BOLD}{titles}{RESET_STYLE}"
            print_data(titles)
        print_data("\n".join(_format_table_line(row, self._widths) for row in cells))

    def finish(self, more: str = "", **fields: object) -> None:
        """Print the end of the list.

        `more` is the next page's token, or "" if this was the last page. `fields` are appended to JSON and YAML output.
        """
        last = {"next_page_token": more, **fields}
        if self._output is Output.JSON and self.printed:
            print_data(f"], {json.dumps(last)[1:]}")
        elif self._output.is_structured:
            _print_json_or_yaml(self._output, last if self.printed else {self._key: [], **last})
        elif more:
            print_note(f"There is more: raise --limit, use --all, or continue with --page-token {shell_quote(more)}")
        elif not self.printed and self._output is not Output.NAME:
            print_note(f"No {self._key}.")


def print_list(
    output: Output, key: str, rows: Sequence[Fields], columns: Sequence[Column], name: str, more: str = ""
) -> None:
    """Print a list whose rows have all been fetched. `more` is the next page's token, if there is one."""
    printer = ListPrinter(output, key, columns, name)
    printer.add(rows)
    printer.finish(more)


def print_result(output: Output, fields: Fields, name: str, sentence: str) -> None:
    """Print the result of a change: a sentence for people, or its fields for scripts."""
    if output in {Output.TABLE, Output.WIDE}:
        print_note(sentence)
    else:
        print_record(output, fields, (), name)


def print_stream_record(output: Output, fields: Fields, line: str, name: str) -> None:
    """Print one record of a stream, as a line or as a YAML document."""
    if output is Output.YAML:
        print_data("---")
    if output in {Output.TABLE, Output.WIDE}:
        print_data(printable(line))
    else:
        print_record(output, fields, (), name)


def print_rows(output: Output, rows: Sequence[Fields], columns: Sequence[Column], name: str) -> None:
    """Print rows as a table, or with `-o name` print only their names."""
    ListPrinter(output, "", columns, name).add(rows)


def format_local_time(moment: str | None) -> str:
    """Format an ISO timestamp in the local time zone, as in `2026-12-23 02:00:11+01:00`. Return "" for None."""
    return dt.datetime.fromisoformat(moment).astimezone().isoformat(" ", "seconds") if moment else ""


def _display_width(cell: str) -> int:
    if cell.isascii():
        return len(cell)
    return cell_len(cell)


def _format_table_line(cells: Sequence[str], widths: Sequence[int]) -> str:
    padded = (cell + " " * (width - _display_width(cell)) for cell, width in zip(cells, widths, strict=True))
    return GAP.join(padded).rstrip()


def _format_cell(value: object) -> str:
    match value:
        case None | "":
            return "-"
        case bool():
            return "yes" if value else "no"
        case Mapping():
            return printable(",".join(f"{key}={each}" for key, each in value.items())) or "-"
        case _:
            return printable(str(value))


def _print_json_or_yaml(output: Output, value: object) -> None:
    if output is Output.JSON:
        print_data(json.dumps(value, ensure_ascii=False))
    else:
        plain = json.loads(json.dumps(value))
        print_data(yaml.safe_dump(plain, sort_keys=False, allow_unicode=True).removesuffix("\n"))


def _exit_on_stdout_error(why: str) -> NoReturn:
    """Exit because stdout cannot be written. Print `why` as an error message, unless it is empty."""
    if why:
        print_note(f"Error: nothing can be written to standard output: {why}")
    if sys.stdout is not None:
        # Redirect stdout to /dev/null, so that Python's final flush does not report another error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    raise typer.Exit(Exit.REFUSED)
