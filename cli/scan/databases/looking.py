"""The steps of `scan --database` that read the place and the databases. They block, and raise `SurveyError`.

The databases are opened first, so that a wrong address or a missing right shows before the long listing. They are read
only after the listing, so that a file which is uploaded meanwhile cannot be listed without its row.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing
from itertools import batched
from pathlib import Path

from garbagetruck.base.commands import PROGRAM, flag_words, format_inline
from garbagetruck.base.files import create_file
from garbagetruck.base.plurals import counted
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import fail, print_note
from garbagetruck.cli.scan.databases.findings import Findings, Source
from garbagetruck.cli.scan.progress import show_count, show_reading
from garbagetruck.cli.scan.request import Request, check_import_file
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.databases.opening import list_own_files, open_database
from garbagetruck.survey.first_look import take_first_look
from garbagetruck.survey.places.bucket import BucketPlace
from garbagetruck.survey.places.folder import FolderPlace
from garbagetruck.survey.reading import check_rights
from garbagetruck.survey.rules.columns import Text
from garbagetruck.survey.rules.files import File, Files
lazy from garbagetruck.cli.scan.declaring import list_unset_variables, render_handlers
lazy from garbagetruck.survey.suggestions.suggesting import suggest

FILES_PER_ADVANCE = 1_000
LINK = Source("(a symbolic link)")
OWN_FILE = Source("(the database's own file)")


def open_databases(request: Request, stack: ExitStack) -> dict[str, Database]:
    """Return each database once, by the address that was typed for it, after checking that all of it may be read."""
    databases: dict[str, Database] = {}
    for dsn in request.databases:
        with show_count("connecting"):
            database = stack.enter_context(closing(open_database(dsn)))
            check_rights(database)
        if all(each.title != database.title for each in databases.values()):
            databases[dsn] = database
    if request.import_file:
        check_import_file(request, list(list_own_files(databases.values())))
    return databases


class DatabaseScan:
    """Compares one place with open databases. Call the methods in the order in which they are defined."""

    def __init__(self, request: Request, place: FolderPlace | BucketPlace, databases: Mapping[str, Database]) -> None:
        self._request = request
        self._place = place
        self._addresses = list(databases)
        self._databases = list(databases.values())
        self.name_start = place.prefix if isinstance(place, BucketPlace) else ""
        """What a name has before its path in the place, because the name of an object is its whole key."""
        self.unreadable = ""
        """Describes a symbolic link that could not be followed, if there is one."""

    def list_files(self) -> Files:
        def count_files() -> Iterator[File]:
            for some in batched(self._place.list_files(), FILES_PER_ADVANCE):
                advance(len(some))
                yield from some

        with show_count("listing the files") as advance:
            return Files(count_files())

    def read_databases(self, files: Files, young_after_s: float) -> Findings:
        def show_text(step: str, text: Text) -> None:
            show(f"looking for {step} in {text.column.table_label}", len(text.values))

        with show_reading("reading the database") as show:
            look = take_first_look(files, self._databases, show_text)
            show("sorting the files", 0)
            return Findings(look, self.name_start, young_after_s).classify(self._find_spared_paths())

    def _find_spared_paths(self) -> dict[str, Source]:
        """Return the paths that are in use although no row may tell, each with the reason."""
        place = self._place
        spared = dict.fromkeys(place.list_linked(), LINK)
        if isinstance(place, FolderPlace):
            self.unreadable = place.unreadable
            own = (Path(each) for each in list_own_files(self._databases))
            spared |= {str(each.relative_to(place.real)): OWN_FILE for each in own if each.is_relative_to(place.real)}
        return spared

    def write_declaration(self, findings: Findings) -> None:
        """Write the file of --declare. Exit if there is nothing to declare, or if the file cannot be created."""
        request = self._request
        look = findings.look
        file = request.declare
        if not look.columns:
            fail(f"{file} was not written, because no column names any file; check the warning", Exit.PRECONDITION)
        with show_count("working out suggestions"):
            suggestions = suggest(look, self._databases, findings.young_after_s, findings.list_needed_elsewhere())
        place = request.folder
        endpoint_url = ""
        if isinstance(self._place, BucketPlace):
            place = self._place.url
            endpoint_url = self._place.lister.endpoint
        text = render_handlers(look, self._databases, suggestions, place, endpoint_url, self._addresses)
        try:
            create_file(Path(file), text)
        except OSError as error:
            fail(f"{file} was not written: {error.strerror}; specify another path for --declare")
        print_note(f"Wrote {counted(len(look.columns), 'column')} to {file}. Read its comments before you use it.")
        steps = [f"export {each} with the database's address and password" for each in list_unset_variables(text)]
        steps.append(f"run {format_inline(PROGRAM, 'up', *flag_words('--handlers', file))}")
        print_note(f"Next: to have these files cleaned, {', and '.join(steps)}.")
