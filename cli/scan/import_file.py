"""Writes a scan's unexplained things to a file for `resource import`, unless the scan's result is in doubt."""

import os
from collections.abc import Iterable
from itertools import islice
from pathlib import Path

from garbagetruck.base.files import open_replacement_file
from garbagetruck.base.plurals import counted
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.listings.spool import LINES_MAX
from garbagetruck.cli.output.advice import format_inline_command
from garbagetruck.cli.output.render import fail, print_note
from garbagetruck.cli.scan.comparison import Comparison
from garbagetruck.cli.scan.guards import Doubt
from garbagetruck.cli.scan.request import Request


def exit_if_in_doubt(request: Request, doubts: Iterable[Doubt]) -> None:
    """Exit if the result is unreliable for a reason that --allow does not cover."""
    file = request.import_file
    if missing_flags := " ".join(f"--allow {each}" for each in doubts if each not in request.allowed):
        stale = " (the existing file is from an earlier run)" if os.path.lexists(file) else ""
        problem = f"{file} was not written{stale}, because it could list things that are in use"
        fail(f"{problem}; remove the cause of each warning, or add {missing_flags}", Exit.PRECONDITION)


def write_import_file(invocation: Invocation, comparison: Comparison, file: str) -> None:
    try:
        with open_replacement_file(Path(file), shared_folder=True) as written:
            written.writelines(islice(comparison.generate_import_lines(), LINES_MAX))
    except OSError as error:
        fail(f"{file} was not written: {error.strerror}; specify another path for --import-file")
    count = sum(1 for _ in comparison.inventory.unexplained_things())
    importing = format_inline_command(invocation, "resource import", file)
    print_note(
        f"Wrote {counted(min(count, LINES_MAX), 'thing')} to {file}."
        f" If you run {importing}, they will be deleted in a day."
    )
    if count > LINES_MAX:
        print_note(
            f"That is the limit for one import. Import these, and scan again for the other {count - LINES_MAX:,}."
        )
