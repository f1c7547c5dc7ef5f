"""Errors with a problem and a remedy keep their messages, and the built-in class that callers catch."""

from pathlib import Path

import pytest

from garbagetruck.base.problems import ProblemError
from garbagetruck.base.reading import FileError, TextError
from garbagetruck.cluster.config.values import InvalidValueError
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql.parameters import SqlTextError


@pytest.mark.parametrize(
    ("kind", "subject", "built_in", "prefix"),
    [
        (TextError, (), ValueError, ""),
        (FileError, (Path("/key"),), OSError, "/key "),
        (InvalidValueError, (), ValueError, ""),
        (SqlTextError, (), ValueError, ""),
        (InvalidParametersError, ("path",), ValueError, "path: "),
        (InvalidParametersError, ("",), ValueError, "parameters: "),
        (HandlerSettingsError, ("index", "tls"), ValueError, "handlers.index.tls: "),
        (HandlerSettingsError, ("index", ""), ValueError, "handlers.index: "),
    ],
)
def test_message_joins_problem_and_remedy(kind, subject, built_in, prefix):
    error = kind(*subject, "is empty", "fill it")
    assert isinstance(error, ProblemError)
    assert isinstance(error, built_in)
    assert (error.problem, error.remedy) == ("is empty", "fill it")
    assert error.args == (str(error),) == (f"{prefix}is empty; fill it",)
