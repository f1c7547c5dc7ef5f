"""The operator's SQL text: where its parameters are, and what is not one plain statement."""

import pytest

from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.sql.parameters import (
    SQL_BYTES_MAX,
    ParameterKind,
    SqlText,
    SqlTextError,
    normalize_value,
    read_sql,
)


def test_named_placeholders_get_stable_numbers() -> None:
    read = read_sql("DELETE FROM t WHERE id = :id AND (owner = :owner OR old = :id)")
    assert read == SqlText("DELETE FROM t WHERE id = $1 AND (owner = $2 OR old = $1)", ("id", "owner"), "DELETE")


@pytest.mark.parametrize(
    "written",
    [
        "SELECT ':id'",
        "SELECT 'it''s :id'",
        r"SELECT E'it\'s :id'",
        r"SELECT e'it''s \' :id'",
        r"SELECT 'C:\:id'",
        'SELECT ":id" FROM t',
        'SELECT "a"":id" FROM t',
        "SELECT $$ :id ; $$",
        "SELECT $body$ $$ :id $other$ $body$",
        "SELECT 1 -- :id; and so on",
        "SELECT /* :id /* nested ; */ :id */ 1",
        "SELECT '1'::id",
        "SELECT f(a := 1)",
        "SELECT a$1 FROM t",
        'SELECT a[1:n], a[m:n], a[f(m):n], a[b[1]:n], a["M":n] FROM t',
        "-- a note\nSELECT 1",
    ],
)
def test_quotes_comments_casts_hold_no_placeholder(written: str) -> None:
    read = read_sql(written)
    assert read == SqlText(written, (), "SELECT")


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("SELECT :a::text", "SELECT $1::text"),
        ("SELECT b[:a], b[1: :a]", "SELECT b[$1], b[1: $1]"),
        ("SELECT 'x':a", "SELECT 'x'$1"),
        ("SELECT $$x$$ || :a", "SELECT $$x$$ || $1"),
        ("SELECT /* x */:a", "SELECT /* x */$1"),
        ("SELECT :a--:b", "SELECT $1--:b"),
        (r"SELECT '\' || :a", r"SELECT '\' || $1"),
    ],
)
def test_placeholder_after_quote_is_found(written: str, expected: str) -> None:
    read = read_sql(written)
    assert (read.text, read.names) == (expected, ("a",))


@pytest.mark.parametrize(
    ("written", "problem"),
    [
        ("DELETE FROM a; DELETE FROM b", "more than one statement"),
        ("DELETE FROM a; COMMIT", "more than one statement"),
        ("DELETE FROM a; -- then\n DELETE FROM b", "more than one statement"),
        ("DELETE FROM a WHERE id = $1", r"contains \$1"),
        ("SELECT 'open", "is never closed"),
        ('SELECT "open', "is never closed"),
        ("SELECT $x$ open $y$", "is never closed"),
        ("SELECT /* open /* */", "is never closed"),
        ("SELECT 1 \0", "NUL"),
        ("", "contains no statement"),
        (" ; ", "contains no statement"),
        ("-- nothing", "contains no statement"),
        ("SELECT '" + "x" * SQL_BYTES_MAX + "'", "too long"),
    ],
)
def test_only_one_complete_statement_is_accepted(written: str, problem: str) -> None:
    with pytest.raises(SqlTextError, match=problem) as caught:
        read_sql(written)
    assert caught.value.remedy


def test_trailing_or_quoted_semicolon_is_accepted() -> None:
    assert read_sql("DELETE FROM a WHERE b = ';' ; -- end").verb == "DELETE"


@pytest.mark.parametrize(("written", "verb"), [("(SELECT 1)", "SELECT"), ("/* x */ with a as (select 1)", "WITH")])
def test_the_first_word_is_reported(written: str, verb: str) -> None:
    assert read_sql(written).verb == verb


def test_timestamp_is_normalized_to_utc():
    for given in ("2030-12-31T23:00:00Z", "2031-01-01T01:00:00.000+02:00"):
        assert normalize_value(ParameterKind("timestamp"), "at", given) == "2030-12-31T23:00:00+00:00"


@pytest.mark.parametrize(
    "given",
    ["2030-12-31T23:00:00", "2030-13-01T00:00:00Z", "0001-01-01T00:00:00+02:00", "2030-12-31T23:00:00.1234567Z"],
)
def test_inexact_timestamp_is_refused(given):
    with pytest.raises(InvalidParametersError) as caught:
        normalize_value(ParameterKind("timestamp"), "at", given)
    assert caught.value.parameter == "at"
