"""Reads a database as a survey does, into forms that tests can compare."""

from contextlib import closing, contextmanager

import pytest

from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rules.columns import SEPARATOR


def opened(dsn):
    return closing(open_database(dsn))


def collect(texts):
    """The sorted values of each column that has any, by its label."""
    found = {}
    for column, values in texts:
        found.setdefault(column.label, []).extend(filter(None, values.split(SEPARATOR)))
    return {label: sorted(values) for label, values in found.items() if values}


def read_all(dsn):
    with opened(dsn) as database:
        database.catch_up()
        return collect(database.read(database.list_columns()))


@contextmanager
def failing(failure, match=None):
    with pytest.raises(SurveyError, match=match) as raised:
        yield raised
    assert raised.value.failure is failure, raised.value
