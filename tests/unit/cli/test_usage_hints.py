"""What newcomers type either works, or gets an answer that names the way out."""

import re
import shlex

import pytest
from typer.testing import CliRunner

from garbagetruck import __version__
from garbagetruck.cli.app import SYNONYMS, app
from garbagetruck.cli.arguments import flags
from tests.architecture.checkout import ROOT, committed_texts
from tests.unit.cli.commands import COMMANDS


def run(line, **variables):
    return CliRunner(env=variables).invoke(app, shlex.split(line))


@pytest.mark.parametrize(
    ("line", "code", "answer"),
    [
        ("--version", 0, __version__),
        ("help lease exec", 0, "A lease is not a lock"),
        ("lease acquire a --ttl 1m --exclusive", 2, "A lease is not a lock"),
        ("lock a", 2, "A lease is not a lock"),
        ("lease revoke 7", 2, "garbagetruck lease release"),
        ("-n a lease grant 60", 2, "garbagetruck lease acquire"),
        ("lease keep-alive 7", 2, "garbagetruck lease renew"),
        ("describe a", 2, "garbagetruck resource explain"),
        ("resource delete a", 2, "garbagetruck cleanup now"),
        ("resource get -draft", 2, "after `--`"),
        ("resource get -name", 2, "after `--`"),
        ("lease exec a --ttl 1m ls -l", 2, "after `--`"),
        ("-n a -- lease list", 2, "No such option: -n"),
        ("-n a version", 2, "No such option: -n"),
        ("namespace delete '' --yes", 2, "is empty"),
        ("cleanup now a --yes", 2, "--reason"),
        ("docs", 0, "retention"),
        ("docs docs/reference/cli.md#watching", 0, "# The command line"),
        ("docs handlers/file.md", 0, "# "),
        ("docs CHANGELOG.md", 0, "# "),
        ("docs manual", 0, "manual/uploads.md"),
        ("docs decisions/README", 0, "# "),
        ("docs deploy", 0, "deploy/"),
        ("docs client/node", 0, "client/node/package.json"),
        ("docs s3", 4, "did you mean handlers/s3?"),
    ],
)
def test_common_mistake_gets_helpful_message(line, code, answer):
    ran = run(line)
    assert (ran.exit_code, answer in ran.output) == (code, True), ran.output


def test_hints_name_commands_that_exist():
    assert {each for meant in SYNONYMS.values() for each in meant} <= COMMANDS.keys()


def test_every_referenced_docs_page_opens():
    source = "".join(each.read_text() for each in (ROOT / "cli").rglob("*.py"))
    pages = set(re.findall(r"(?:`garbagetruck docs |docs/)([a-z/-]+)(?:`|\.md)", source))
    assert {run(f"docs {page}").exit_code for page in pages} == {0}


def test_env_vars_appear_in_errors_not_help():
    assert "env var" not in run("lease list --help").output
    assert "GARBAGETRUCK_TIMEOUT" in run("status", GARBAGETRUCK_TIMEOUT="soon").stderr
    assert "GARBAGETRUCK_LEASE_LIST_LIMIT" in run("lease list", GARBAGETRUCK_LEASE_LIST_LIMIT="0").stderr
    assert "retention" in run("docs", GARBAGETRUCK_VERSION="1").stdout


@pytest.mark.parametrize(("key", "code"), [(KeyboardInterrupt, 130), (EOFError, 1)])
def test_ctrl_c_at_a_question_is_an_interrupt(monkeypatch, key, code):
    class Keyboard:
        def readline(self):
            raise key

    monkeypatch.setattr(flags, "can_prompt", lambda: True)
    monkeypatch.setattr("sys.stdin", Keyboard())
    with pytest.raises(SystemExit) as ended:
        app(["cleanup", "discard", "a"])
    assert ended.value.code == code


def test_every_page_that_is_advised_exists():
    sources = "".join(text for path, text in committed_texts() if path.parts[0] != "tests")
    names = set(re.findall(r"garbagetruck docs ([a-z][\w/-]*)\\?`", sources))
    assert "deploy/any-user" in names
    assert [name for name in names if run(f"docs {name}").exit_code] == []
