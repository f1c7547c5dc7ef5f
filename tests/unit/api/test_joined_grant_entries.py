"""Several entries within one pair of quotes are named, and never widen a grant."""

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.access.grants import GrantsError, find_misread_entries, parse_grants
from tests.unit.api.callers import grant

ADVICE = "give each its own quotes"
CONFIG = """
cluster.id = "c"
cluster.members = [{ id = "n1", api = "localhost:1", http = "localhost:2", raft = "localhost:3", peer = "localhost:4" }]
node = { id = "n1", data_dir = "n1" }
access = { mode = "enforce", grants = "grants.toml" }
"""


def parsed(**lists):
    return parse_grants(grant("app", "client", **lists).encode())


@pytest.mark.parametrize(
    ("key", "entry"),
    [
        ("holders", "app, app-*"),
        ("holders", "app app-*"),
        ("handlers", "file;s3"),
        ("resources", "a/,b/"),
        ("resources", "a/ b/"),
        ("cleanups", "/srv/a/, /srv/b/"),
        ("cleanups", "/srv/a /srv/b"),
        ("proofs", "spiffe://a/b,spiffe://a/c"),
    ],
)
def test_valid_entry_gets_a_warning(key, entry):
    (warning,) = find_misread_entries(parsed(**{key: [entry]}))
    assert warning.startswith(f"app.{key}: ")
    assert ADVICE in warning


@pytest.mark.parametrize(
    ("key", "entry"),
    [("holders", "app-*, app"), ("namespaces", "a, b"), ("cleanups", "s3://a/, s3://b/"), ("proofs", "dns:a, dns:b")],
)
def test_refusal_names_the_cause(key, entry):
    with pytest.raises(GrantsError, match=ADVICE):
        parsed(**{key: [entry]})


def test_star_within_a_resource_gets_a_warning():
    (warning,) = find_misread_entries(parsed(resources=["uploads/*.jpg"]))
    assert "no wildcard" in warning


def test_ordinary_entries_get_none():
    grants = parsed(holders=["app", "app-*"], resources=["my files/"], cleanups=["/srv/my files/", "s3://a/b/", "*"])
    assert list(find_misread_entries(grants)) == []


def test_grant_does_not_widen():
    found = parsed(holders=["app, app-*"]).by_name["app"]
    assert [found.owns("default", each) for each in ("app", "app-1", "app, app-1")] == [False, False, True]


@pytest.mark.parametrize("line", ["access check --offline grants.toml", "config check --config n1.toml"])
def test_checks_warn(tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "n1.toml").write_text(CONFIG)
    (tmp_path / "grants.toml").write_text(grant("app", "client", holders=["app, app-*"]))
    ran = CliRunner().invoke(app, line)
    assert (ran.exit_code, ran.stderr.count(ADVICE)) == (0, 1), ran.stderr
