"""Shows a scan's progress on stderr, if that is a terminal. Each step has one line, which disappears when it ends."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

lazy from rich.console import Console
lazy from rich.progress import BarColumn, FileSizeColumn, Progress, ProgressColumn, TextColumn, TimeElapsedColumn

from garbagetruck.base.printing import printable

Advance = Callable[[int], None]
"""A progress callback, which receives the number of rows that were just processed."""


@contextmanager
def show_count(title: str) -> Iterator[Advance]:
    """Show a count and the elapsed time, because the total is unknown."""
    if not _has_terminal():
        yield lambda _: None
        return
    with _create_progress(TextColumn("{task.completed:,.0f}")) as progress:
        task = progress.add_task(title, total=None)
        yield lambda count: progress.advance(task, count)


@contextmanager
def show_reading(title: str) -> Iterator[Callable[[str, int], None]]:
    """Show what is being read, and how much in all. The callback takes a new title, and the bytes just read."""
    if not _has_terminal():
        yield lambda _title, _size: None
        return
    with _create_progress(FileSizeColumn()) as progress:
        task = progress.add_task(title, total=None)
        yield lambda now, size: progress.update(task, description=printable(now), advance=size)


def _has_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


def _create_progress(amount: ProgressColumn) -> Progress:
    title = TextColumn("{task.description}", markup=False)  # it may have a table's name
    return Progress(BarColumn(20), amount, TimeElapsedColumn(), title, console=Console(stderr=True), transient=True)
