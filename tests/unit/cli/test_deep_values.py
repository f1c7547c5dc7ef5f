"""Every reader says so if a value is nested too deeply."""

import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from garbagetruck.base.reading import TextError
from garbagetruck.cli.app import app
from garbagetruck.cli.setup.kubernetes import values

TOO_DEEP = "is nested more than 32 levels deep"
CONFIG = 'cluster.id = "c"\nnode = { id = "n1", data_dir = "n1" }'


@pytest.mark.parametrize("depth", [100, 2_000])
@pytest.mark.parametrize(
    ("line", "content"),
    [
        ("config check --config input", "a = DEEP"),
        ("config check --config input --cluster-members DEEP", CONFIG),
        ("access check --offline input", "a = DEEP"),
        ("lease acquire r --ttl 1m --cleanup DEEP", ""),
        ("resource import input", '{"resource": "a", "labels": DEEP}'),
        ("resource import input", '{"resource": "a", "cleanup": "DEEP"}'),
        ("resource import input", '[{"resource": "a", "labels": DEEP}]'),
    ],
)
def test_command_names_the_depth(tmp_path, monkeypatch, line, content, depth):
    monkeypatch.chdir(tmp_path)
    deep = "[" * depth + "]" * depth
    Path("input").write_text(content.replace("DEEP", deep))
    ran = CliRunner().invoke(app, shlex.split(line.replace("DEEP", deep)), catch_exceptions=False)
    assert TOO_DEEP in ran.stderr


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        pytest.param("a:\n" + "- " * 2_000 + "b", TOO_DEEP, id="deep"),
        pytest.param("a: 2026-13-01", "no valid date", id="date"),
    ],
)
def test_helm_values_name_the_cause(text, problem):
    with pytest.raises(TextError, match=problem):
        values.parse(text)


def test_deep_record_of_init_is_damaged(tmp_path):
    (tmp_path / "written.json").write_text("[" * 2_000)
    assert "is damaged" in CliRunner().invoke(app, ["init", str(tmp_path)], catch_exceptions=False).stderr
