"""Takes a survey with known columns: which files do rows name, and which have lost their rows.

The place must be listed before the database is read. An application commits a row after it has written the file, so a
file whose row is about to come is then at worst a file that was never named.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from garbagetruck.base.references import Declaration
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.columns import Column, Text, parse_label
from garbagetruck.survey.rules.evidence import Evidence, Sighting
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.matching import Matcher
from garbagetruck.survey.rules.naming import collect_names, find_folders, list_folders_of
from garbagetruck.survey.rules.query import match_query
lazy from garbagetruck.survey.reading import read_all_text
lazy from garbagetruck.survey.rules.needles import Needles
lazy from garbagetruck.survey.rules.search import find_mentions


class Suspect(NamedTuple):
    """A file that no value needs, and that may go unless the database mentions it."""

    file: int
    evidence: Evidence | None


def take_survey(files: Files, database: Database, declaration: Declaration) -> Sighting:
    """Read the declared columns and the query, and match them with the files. Raise `SurveyError`."""
    database.catch_up()
    names = collect_names(files, database.read(find_columns(database, declaration.columns)), declaration.exceptions)
    by_query = match_query(files, database.run_query(declaration.query)) if declaration.query else ()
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


def search_database(
    files: Files, suspects: Sequence[Suspect], database: Database, declaration: Declaration
) -> dict[int, Column]:
    """Return the suspects that any column mentions, each with such a column. Raise `SurveyError`.

    A file that was never named is also mentioned by the path of a folder above it, which may be all that its row has.
    """
    is_needed = bytearray([True]) * len(files)
    for each in suspects:
        is_needed[each.file] = False
    needles = Needles(files, lambda file: bool(is_needed[file]))
    never_named = [file for file, evidence in suspects if evidence is None]
    matcher = Matcher(Files(map(files.__getitem__, never_named)))
    by_folder: dict[bytes, Column] = {}

    def read() -> Iterator[Text]:
        for text in read_all_text([database], declaration.ignore):
            for folder in find_folders(matcher, text.values) if matcher.has_folders_of_rows else ():
                by_folder.setdefault(folder, text.column)
            yield text

    mentions = dict(find_mentions(((file, needles.of_file(file, evidence)) for file, evidence in suspects), read))
    for file in never_named if by_folder else ():
        if column := next(filter(None, map(by_folder.get, list_folders_of(files, file))), None):
            mentions.setdefault(file, column)
    return mentions
