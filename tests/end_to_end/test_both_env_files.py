"""Both clients refuse a variable that an env file has left with quotes or a line end."""

import pytest

from tests.end_to_end.apps import refuses


@pytest.mark.parametrize(("value", "cause"), [('"default"', "has quotes"), ("default\r", "has a line end")])
def test_error_names_the_variable_and_the_cause(app, monkeypatch, value, cause):
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", value)
    refuses(f"GARBAGETRUCK_NAMESPACE.*{cause}", app.temp_file)
