"""Takes a survey with known columns: which files do rows name, and which have lost their rows.

The place must be listed before the database is read. An application commits a row after it has written the file, so a
file whose row is about to come is then at worst a file that was never named.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from garbagetruck.base.references import Declaration
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.columns import Column, parse_label
from garbagetruck.survey.rules.evidence import Evidence, Sighting, may_go_unnamed
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.naming import collect_names
from garbagetruck.survey.rules.query import match_query
lazy from garbagetruck.survey.reading import read_all_text
lazy from garbagetruck.survey.rules.needles import Needles
lazy from garbagetruck.survey.rules.search import find_mentions


@dataclass(frozen=True, slots=True, kw_only=True)
class Declared:
    """What a declaration tells a survey of one database."""

    columns: Sequence[str] = ()
    """The labels of the columns that name files."""
    query: str = ""
    ignore: Sequence[str] = ()
    unnamed: Sequence[str] = ()
    elsewhere: Sequence[str] = ()
    """How the values begin that are expected to name no file here, such as that of a default image."""

    def keeps_evidence_of(self, earlier: Declared) -> bool:
        """Return False if a file may look dropped only because the declaration has changed."""
        return self.query == earlier.query and set(self.columns) >= set(earlier.columns)


class Suspect(NamedTuple):
    """A file that no value needs, and that may go unless the database mentions it."""

    file: int
    evidence: Evidence | None


def take_survey(files: Files, database: Database, declared: Declared) -> Sighting:
    """Read the declared columns and the query, and match them with the files. Raise `SurveyError`."""
    database.catch_up()
    names = collect_names(files, database.read(find_columns(database, declared.columns)), declared.elsewhere)
    by_query = match_query(files, database.run_query(declared.query)) if declared.query else ()
    return Sighting(files, names, by_query)


def shorten_labels(declaration: Declaration, database: Database) -> Declaration:
    """Return a declaration with its columns as the database labels them: with a schema only where that is needed."""
    labels = []
    for column in map(parse_label, declaration.columns):
        is_implied = column.schema and column.schema == database.find_schema(column.table)
        labels.append(column._replace(schema="").label if is_implied else column.label)
    return replace(declaration, columns=tuple(dict.fromkeys(labels)))


def find_columns(database: Database, labels: Sequence[str]) -> list[Column]:
    """Return the columns with these labels. Raise `SurveyError` if one is missing."""
    known = {column.label: column for column in database.list_columns()}
    if unknown := [each for each in labels if each not in known]:
        problem = f"{database.title} has no column {' or '.join(unknown)} that can hold text"
        raise SurveyError(Failure.NOT_FOUND, problem, "correct `columns`; `garbagetruck scan` finds the right ones")
    return [known[each] for each in labels]


def find_suspects(
    sighting: Sighting, declared: Declared, recall: Callable[[str], Evidence | None]
) -> Iterator[Suspect]:
    """Yield the files that may go, as far as the database can tell. A symbolic link may still lead to one of them.

    `recall` returns what earlier surveys have seen of a path.
    """
    files = sighting.files
    for file in sighting.list_files_without_name():
        path = files.get_path(file)
        earlier = recall(path)
        if earlier and not earlier.is_of(files[file]):
            earlier = None
        if (earlier or may_go_unnamed(path, declared.unnamed)) and not sighting.is_needed(file, earlier):
            yield Suspect(file, earlier)


def search_database(
    files: Files, suspects: Sequence[Suspect], database: Database, declared: Declared
) -> dict[int, Column]:
    """Return the suspects that any column mentions, each with such a column. Raise `SurveyError`."""
    is_needed = bytearray([True]) * len(files)
    for each in suspects:
        is_needed[each.file] = False
    needles = Needles(files, lambda file: bool(is_needed[file]))
    wanted = ((file, needles.of_file(file, evidence)) for file, evidence in suspects)
    return dict(find_mentions(wanted, lambda: read_all_text([database], declared.ignore)))
