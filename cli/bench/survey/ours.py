"""Our two measured programs. Each prints the paths that it has found, one on each line.

python -m garbagetruck.cli.bench.survey.ours survey DSN FOLDER    # the files that no row names
python -m garbagetruck.cli.bench.survey.ours search DSN LIST      # the listed paths that the database mentions
"""

import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from garbagetruck.base.references import Declaration
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.places.folder import FolderPlace
from garbagetruck.survey.rules.claims import claim_by_tail
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.evidence import Evidence
from garbagetruck.survey.rules.files import File, Files
from garbagetruck.survey.surveying import Suspect, search_database, take_survey

DECLARED = Declaration(handler="app", name="media", place="/", columns=("uploads.file",))


def survey(database: Database, folder: str) -> Iterable[str]:
    files = Files(FolderPlace(folder).list_files())
    sighting = take_survey(files, database, DECLARED)
    return (files.get_path(file) for file in sighting.list_files_without_name() if not sighting.is_needed(file, None))


def search(database: Database, listed: str) -> Iterable[str]:
    """Search for files that an earlier survey has seen named by their whole paths."""
    files = Files(File(path, 0, 0, 0, 0) for path in Path(listed).read_text(encoding="utf-8").splitlines())
    column = Column(database.title, "", "uploads", "file")
    suspects = [
        Suspect(number, Evidence(column, claim_by_tail(file.path.count("/") + 1))) for number, file in enumerate(files)
    ]
    return map(files.get_path, search_database(files, suspects, database, DECLARED))


def main(program: str, dsn: str, path: str) -> None:
    with closing(open_database(dsn)) as database:
        found = {"survey": survey, "search": search}[program](database, path)
        sys.stdout.buffer.writelines(f"{each}\n".encode() for each in found)


if __name__ == "__main__":
    main(*sys.argv[1:])
