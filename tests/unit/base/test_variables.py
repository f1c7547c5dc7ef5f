"""The values of variables, as env files pass them."""

import pytest

from garbagetruck.base.variables import describe_literal_extras, read_variable


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("a b", "a b"),
        (" a\r", "a"),
        ('"a"\r\n', "a"),
        ("'[\"a\"]'", '["a"]'),
        ('" a "', " a "),
        ('""', ""),
        ("\r", ""),
        ('"', '"'),
        ("\"a'", "\"a'"),
    ],
)
def test_value_loses_what_surrounds_it(text, meant):
    assert read_variable("A", {"A": text}) == meant


def test_existing_path_stays_exact(tmp_path):
    (tmp_path / "data").mkdir()
    assert read_variable("A", {"A": f"{tmp_path}/data\r"}) == f"{tmp_path}/data"
    (tmp_path / "data\r").mkdir()
    assert read_variable("A", {"A": f"{tmp_path}/data\r"}) == f"{tmp_path}/data\r"


@pytest.mark.parametrize(
    ("text", "cause"), [("hunter2\r", "line end"), (" hunter2", "spaces"), ("'hunter2'", "quotes")]
)
def test_warning_names_the_cause_but_not_the_value(text, cause):
    warning = describe_literal_extras("A", text)
    assert cause in warning
    assert "hunter2" not in warning
