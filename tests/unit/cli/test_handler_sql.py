"""`garbagetruck handler sql` needs only the handler's declarations and its address."""

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app

HANDLERS = """
[handlers.app]
kind = "sql"
dsn = { env = "APP_DSN" }
password_file = "/nowhere/password"

[handlers.app.references.photos]
place = "s3://media/photos/"
columns = ["photos.key", "file.key", "api_token.key"]

[handlers.s3]
secret_access_key = { file = "/nowhere/secret" }

[handlers.orders]
kind = "sql"
"""


@pytest.fixture
def print_sql(tmp_path, monkeypatch):
    monkeypatch.setenv("APP_DSN", "postgresql://Cleaner:hush@localhost/app")

    def run(text, *words):
        (tmp_path / "given.toml").write_text(text)
        return CliRunner().invoke(app, ["handler", "sql", *words, "--config", str(tmp_path / "given.toml")])

    return run


def list_statements(printed):
    return [each for each in printed.stdout.splitlines() if not each.startswith("--")]


def test_file_of_handlers_and_configurations_give_the_same_sql(print_sql, tmp_path):
    printed = print_sql(HANDLERS, "app")
    assert (printed.exit_code, printed.stderr) == (0, "")
    assert list_statements(printed) == ['GRANT pg_read_all_data TO "Cleaner";']
    assert "hush" not in printed.stdout
    assert print_sql(f'[node]\nid = "n1"\n{HANDLERS}', "app").stdout == printed.stdout
    (tmp_path / "more.toml").write_text(HANDLERS)
    assert print_sql('[cleanup]\nhandlers_file = "more.toml"', "app").stdout == printed.stdout


@pytest.mark.parametrize("option", ['prefix = "photos/"', 'pending = { api_token = "is_draft" }'])
def test_option_of_the_triggers_is_refused_but_does_not_stop_their_removal(print_sql, option):
    earlier = HANDLERS.replace("columns =", f"{option}\ncolumns =")
    printed = print_sql(earlier, "app")
    assert (printed.exit_code != 0, "is no longer an option" in printed.stderr) == (True, True)
    assert print_sql(earlier, "app", "--remove").exit_code == 0


def test_role_in_the_address_gets_the_rights(print_sql, monkeypatch):
    monkeypatch.setenv("APP_DSN", "postgresql://login@localhost/app?options=-c%20role%3Dsweeper")
    assert 'TO "sweeper"' in print_sql(HANDLERS, "app").stdout


@pytest.mark.parametrize(
    ("dsn", "statements"),
    [
        ("postgresql://a%22%3B@localhost/app", ['GRANT pg_read_all_data TO "a"";";']),
        ("mariadb://a%60:hush@localhost/my%20app", ["GRANT SELECT ON `my app`.* TO `a```@`%`;"]),
        ("sqlite:/srv/app.db", []),
    ],
)
def test_each_kind_of_database_has_its_grant(print_sql, monkeypatch, dsn, statements):
    monkeypatch.setenv("APP_DSN", dsn)
    printed = print_sql(HANDLERS, "app")
    assert (printed.exit_code, list_statements(printed)) == (0, statements)


def test_removal_needs_no_declaration_and_leaves_statements_their_right(print_sql):
    assert "REVOKE DELETE" in print_sql(HANDLERS, "orders", "--remove").stdout
    printed = print_sql(HANDLERS + "statements.row.steps = []", "orders", "--remove").stdout
    assert ("DROP SCHEMA" in printed, "REVOKE" in printed) == (True, False)


def test_only_the_removal_needs_no_address(print_sql, monkeypatch):
    monkeypatch.delenv("APP_DSN")
    assert "DROP SCHEMA garbagetruck" in print_sql(HANDLERS, "app", "--remove").stdout
    assert "the variable APP_DSN is not set" in print_sql(HANDLERS, "app").stderr


@pytest.mark.parametrize(
    ("text", "name", "error"),
    [
        (HANDLERS, "ap", "its handlers are: app, s3, orders"),
        (HANDLERS, "s3", "name a handler of the kind sql"),
        (HANDLERS, "orders", "declares nothing"),
        (HANDLERS.replace('{ env = "APP_DSN" }', '"postgresql://localhost/app"'), "app", "names no user"),
        (HANDLERS.replace("dsn =", "dns ="), "app", "`dsn`"),
        ("handlers = 1", "app", "handlers"),
        ("[", "app", "given.toml"),
    ],
)
def test_problem_prints_no_sql(print_sql, text, name, error):
    printed = print_sql(text, name)
    assert (printed.exit_code, printed.stdout) == (1, "")
    assert error in printed.stderr
