"""Reads a database as a survey does, into forms that tests can compare."""

from contextlib import closing, contextmanager

import pytest

from garbagetruck.survey.databases.definitions import is_definitions
from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.first_look import take_first_look
from garbagetruck.survey.rules.columns import SEPARATOR
from tests.unit.survey.places import list_files


def opened(dsn):
    return closing(open_database(dsn))


def collect(texts):
    """The sorted values of each table's column that has any, by its label."""
    found = {}
    for column, values in texts:
        if not is_definitions(column):
            found.setdefault(column.label, []).extend(filter(None, values.split(SEPARATOR)))
    return {label: sorted(values) for label, values in found.items() if values}


def read_all(dsn):
    with opened(dsn) as database:
        database.catch_up()
        return collect(database.read(database.list_columns()))


def list_mentioned(dsn, *paths):
    """The paths that a first look finds mentioned. No column may be chosen to name them."""
    with opened(dsn) as database:
        look = take_first_look(list_files(*paths), [database])
    assert not look.columns
    return {look.files.get_path(file) for file, column in enumerate(look.mentions) if column}


@contextmanager
def failing(failure, match=None):
    with pytest.raises(SurveyError, match=match) as raised:
        yield raised
    assert raised.value.failure is failure, raised.value
