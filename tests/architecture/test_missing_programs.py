"""A missing program leaves its tests out aloud, and fails them in CI."""

from types import SimpleNamespace

import pytest

from tests.conftest import pytest_terminal_summary
from tests.programs import program


def test_summary_names_missing_program(monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    with pytest.raises(pytest.skip.Exception) as skipped:
        program("no-such-program")
    reports = [SimpleNamespace(longrepr=("a.py", 1, f"Skipped: {why}")) for why in (skipped.value, "only for root")]
    lines = []
    reporter = SimpleNamespace(stats={"skipped": reports * 2}, section=lines.append, line=lines.append)
    list(pytest_terminal_summary(reporter))
    assert lines[1:-1] == ["no-such-program: 2 of the tests"]


def test_a_missing_program_is_an_error_in_ci(monkeypatch):
    monkeypatch.setenv("CI", "true")
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="no-such-program is missing") as raised:
        program("no-such-program")
    assert raised.type is pytest.fail.Exception
