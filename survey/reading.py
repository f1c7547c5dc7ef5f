"""Reads all text of some databases, also that of columns which a migration adds meanwhile."""

from collections.abc import Iterator, Sequence
from itertools import groupby

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.columns import Column, Text
from garbagetruck.survey.rules.tables import is_log

LISTINGS_MAX = 10
"""How often the columns are listed in one reading, until there is no new one."""


def read_all_text(databases: Sequence[Database], ignore: Sequence[str] = ()) -> Iterator[Text]:
    """Yield the values of every column that `ignore` does not cover, those of logs last. Raise `SurveyError`."""
    by_title = {database.title: database for database in databases}
    known: set[Column] = set()
    for _ in range(LISTINGS_MAX):
        listed = (column for database in databases for column in database.list_columns())
        new = sorted((each for each in listed if each not in known and not each.is_ignored(ignore)), key=is_log)
        if not new:
            return
        known.update(new)
        for title, columns in groupby(new, lambda column: column.database):
            yield from by_title[title].read(list(columns))
    problem = "new tables or columns keep appearing while the database is read"
    raise SurveyError(Failure.REFUSED, problem, "try again when the migration has ended")


def check_rights(database: Database, ignore: Sequence[str] = ()) -> None:
    """Raise `SurveyError` unless every column may be read that `ignore` does not cover."""
    next(database.read([each for each in database.list_columns() if not each.is_ignored(ignore)]), None)
