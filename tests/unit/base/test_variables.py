"""The values of variables, as env files pass them."""

import pytest

from garbagetruck.base.variables import VariableError, read_variable
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import load_settings


@pytest.mark.parametrize("text", ["", "a b", "it's", '["a"]', ' {"a":\n1}\n'])
def test_value_is_taken_as_it_is(text):
    assert read_variable("A", {"A": text}) == text


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('"hunter2"', 'quotes in its value ("…")'),
        ("'[\"hunter2\"]'\r", "quotes in its value ('…')"),
        ('"hunter2" # a comment', "quotes"),
        ("hunter2\r", r"line end in its value (…\r)"),
        ("[::1]:7101\r", "line end"),
        (" hunter2", "spaces"),
        ("{hunter2} ", "spaces"),
        ("[hunter2]\r", "line end"),
        ("\u201chunter2\u201d", "quotes"),
    ],
)
def test_refusal_names_the_cause_but_not_the_value(text, cause):
    with pytest.raises(VariableError, match="the variable A has") as caught:
        read_variable("A", {"A": text})
    assert cause in str(caught.value)
    assert "hunter2" not in str(caught.value)


def test_node_names_every_spoiled_variable():
    with pytest.raises(SettingsError) as caught:
        load_settings(None, {"GARBAGETRUCK_NODE_ID": '"n1"', "GARBAGETRUCK_CLUSTER_ID": "c\r"})
    assert {each.key for each in caught.value.problems} == {"node.id", "cluster.id"}
