"""Prints tables for people, and JSON, YAML or names for scripts. Data goes to stdout, all else to stderr.

Table cells are never truncated. Control characters in the cluster's data never reach a terminal. A broken pipe ends the
process silently.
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

from garbagetruck.base.printing import printable
from garbagetruck.base.tickets import with_tickets_hidden
from garbagetruck.cli.arguments.flags import Output, prints_to_terminal
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.advice import quoted

Fields = Mapping[str, Any]
GAP = "  "
BOLD = "\x1b[1m"
PLAIN = "\x1b[0m"


class Column(NamedTuple):
    """A column of a table. Only `-o wide` shows the `wide` ones."""

    title: str
    source: str | Callable[[Fields], object] = ""
    """The row's key, or a function of the row. By default `LAST ERROR` shows `last_error`."""
    wide: bool = False

    def value(self, row: Fields) -> object:
        return self.source(row) if callable(self.source) else row[self.source or self.title.lower().replace(" ", "_")]


class Progress:
    """Prints at most one message in each interval, so quick work prints none."""

    def __init__(self, interval_s: float = 1.0) -> None:
        self._interval_s = interval_s
        self._printed_s = time.monotonic()

    def note(self, message: str) -> None:
        if time.monotonic() - self._printed_s >= self._interval_s:
            self._printed_s = time.monotonic()
            note(message)


def fail(problem: object, code: Exit = Exit.REFUSED) -> NoReturn:
    note(f"Error: {problem}")
    raise typer.Exit(code)


def note(*lines: str) -> None:
    """Print to stderr, and ignore a failure to do so. A newline within a line is escaped, and a ticket is hidden."""
    if sys.stderr is not None:  # it was closed, and `print` would take standard output
        with suppress(OSError):
            text = with_tickets_hidden("\n".join(map(printable, lines)))
            print(text, file=sys.stderr, flush=True)  # noqa: T201  # a command line prints


def say(text: str, end: str = "\n") -> None:
    """Print data, at once. Ends the process when that is not possible: quietly when its reader has gone."""
    try:
        if sys.stdout is None:
            _give_up("it is closed")
        sys.stdout.write(text + end)
        sys.stdout.flush()
    except BrokenPipeError:
        _give_up("")
    except OSError as error:
        _give_up(error.strerror or str(error))


def print_one(output: Output, fields: Fields, columns: Sequence[Column], name: str) -> None:
    """One record: the JSON object itself, or a table of one row."""
    if output.is_structured:
        _say_data(output, fields)
    else:
        print_rows(output, [fields], columns, name)


class ListPrinter:
    """Prints a list part by part: as `{key: [...], "next_page_token": ...}`, as a table, or as names.

    JSON is not valid before `finish`, so that no script takes a part for the whole.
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
                say(before + json.dumps(rows, ensure_ascii=False)[1:-1], end="")
            case Output.YAML:
                _say_data(self._output, rows if self.printed else {self._key: rows})
            case Output.NAME:
                escape = printable if prints_to_terminal() else str
                say("\n".join(escape(str(row[self._name])) for row in rows))
            case _:
                self._add_to_table(rows)
        self.printed += len(rows)

    def _add_to_table(self, rows: Sequence[Fields]) -> None:
        cells = [[_cell(column.value(row)) for column in self._columns] for row in rows]
        self._widths = [max(width, *map(_width, column)) for width, *column in zip(self._widths, *cells, strict=True)]
        if not self.printed:
            titles = _line([column.title for column in self._columns], self._widths)
            plain = os.environ.get("NO_COLOR") or os.environ.get("TERM", "") in {"", "dumb"}
            say(f"{BOLD}{titles}{PLAIN}" if prints_to_terminal() and not plain else titles)
        say("\n".join(_line(row, self._widths) for row in cells))

    def finish(self, more: str = "", **fields: object) -> None:
        """`more` is the token of the next page, or empty. `fields` follow it in JSON and YAML."""
        last = {"next_page_token": more, **fields}
        if self._output is Output.JSON and self.printed:
            say(f"], {json.dumps(last)[1:]}")
        elif self._output.is_structured:
            _say_data(self._output, last if self.printed else {self._key: [], **last})
        elif more:
            note(f"There is more: raise --limit, use --all, or go on with --page-token {quoted(more)}")
        elif not self.printed and self._output is not Output.NAME:
            note(f"No {self._key}.")


def print_list(
    output: Output, key: str, rows: Sequence[Fields], columns: Sequence[Column], name: str, more: str = ""
) -> None:
    """Print a list that is in memory."""
    printer = ListPrinter(output, key, columns, name)
    printer.add(rows)
    printer.finish(more)


def print_done(output: Output, fields: Fields, name: str, sentence: str) -> None:
    """Print the result of a change: a sentence for people, or its fields for scripts."""
    if output in {Output.TABLE, Output.WIDE}:
        note(sentence)
    else:
        print_one(output, fields, (), name)


def print_line(output: Output, fields: Fields, line: str, name: str) -> None:
    """Print one record of a stream, as a line or as a YAML document."""
    if output is Output.YAML:
        say("---")
    if output in {Output.TABLE, Output.WIDE}:
        say(printable(line))
    else:
        print_one(output, fields, (), name)


def print_rows(output: Output, rows: Sequence[Fields], columns: Sequence[Column], name: str) -> None:
    """Print a table, or only the names."""
    ListPrinter(output, "", columns, name).add(rows)


def local_time(moment: str | None) -> str:
    """Convert a time from the JSON output to the local zone: `2026-12-23 02:00:11+01:00`. Empty for None."""
    return dt.datetime.fromisoformat(moment).astimezone().isoformat(" ", "seconds") if moment else ""


def _width(cell: str) -> int:
    if cell.isascii():
        return len(cell)
    from rich.cells import cell_len

    return cell_len(cell)


def _line(cells: Sequence[str], widths: Sequence[int]) -> str:
    padded = (cell + " " * (width - _width(cell)) for cell, width in zip(cells, widths, strict=True))
    return GAP.join(padded).rstrip()


def _cell(value: object) -> str:
    match value:
        case None | "":
            return "-"
        case bool():
            return "yes" if value else "no"
        case Mapping():
            return printable(",".join(f"{key}={each}" for key, each in value.items())) or "-"
        case _:
            return printable(str(value))


def _say_data(output: Output, value: object) -> None:
    if output is Output.JSON:
        say(json.dumps(value, ensure_ascii=False))
    else:
        plain = json.loads(json.dumps(value))
        import yaml  # costs a tenth of a short command

        say(yaml.safe_dump(plain, sort_keys=False, allow_unicode=True).removesuffix("\n"))


def _give_up(why: str) -> NoReturn:
    if why:
        note(f"Error: nothing can be written to standard output: {why}")
    if sys.stdout is not None:
        # What is still buffered goes nowhere, so that the interpreter does not complain at its end.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    raise typer.Exit(Exit.REFUSED)
