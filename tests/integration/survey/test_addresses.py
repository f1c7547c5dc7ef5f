"""An address opens the database that was meant, or gets an error that shows no password."""

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from garbagetruck.survey.databases.mysql.address import parse_address
from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.errors import Failure
from tests.integration.survey.reading import failing, opened, read_all


def create(path):
    """Create a database that knows its own path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path, autocommit=True)) as connection:
        connection.execute("CREATE TABLE t AS SELECT ? AS path", [bytes(path).hex()])
    return {"t.path": [bytes(path).hex().encode()]}


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    "dsn",
    [
        "sqlite:db/app.db",
        "sqlite:./db/app.db?timeout=5000",
        "sqlite:///db/app.db",
        "sqlite+aiosqlite:///./db/app.db",
        "sqlite:{here}/db/app.db",
        "sqlite:///{here}/db/app.db",
        "sqlite3:db/app.db",
        "sqlite3://{here}/db/app.db",
        "SQLite:db/../db/app.db?mode=rwc",
    ],
)
def test_sqlite_address_is_read_as_its_framework_reads_it(here, dsn):
    create(here / "db/app.db")
    with opened(dsn.format(here=here)) as database:
        assert database.title == f"sqlite:///{here}/db/app.db"


@pytest.mark.parametrize(("name", "written"), [("a b#ü.db",) * 2, ("a?%41\n\udcff", "a%3F%2541%0A%FF")])
def test_title_opens_the_same_file(here, name, written):
    expected = create(here / name)
    with opened(f"sqlite:{written}") as database:
        assert database.title.isprintable()
        assert read_all(database.title) == expected


def test_absent_file_is_named_with_the_right_spelling(here):
    create(here / "app.db")
    with failing(Failure.NOT_FOUND) as raised:
        open_database(f"sqlite://{here}/app.db")
    assert f"{here}{here}/app.db" in raised.value.problem
    assert raised.value.remedy.endswith(f"sqlite:///{here}/app.db")
    assert list(here.iterdir()) == [here / "app.db"]


def test_three_slashes_are_refused_if_they_fit_two_files(here):
    create(here / "app.db")
    create(Path(f"{here}{here}/app.db"))
    with failing(Failure.SETTINGS, "both exist"):
        open_database(f"sqlite://{here}/app.db")


def test_dots_after_a_link_lead_where_the_system_leads(here):
    create(here / "app.db")
    expected = create(here / "releases/app.db")
    (here / "releases/7").mkdir()
    (here / "current").symlink_to("releases/7")
    assert read_all("sqlite:current/../app.db") == expected


@pytest.mark.parametrize(
    ("dsn", "advice"),
    [
        ("db.sqlite3", "write sqlite:db.sqlite3"),
        ("/srv/app.db", "write sqlite:////srv/app.db"),
        ("file:./dev.db", "write sqlite:./dev.db"),
        ("sqlite://app.db", "write sqlite:app.db for"),
        ("sqlite:///:memory:", "names no file"),
        ("sqlite://", "names no file"),
        ("sqlite:.", "not a regular file"),
        ("", "is empty"),
        ('"mysql://u:hunter2@localhost/app"', "a quote"),
        ("oracle://u:hunter2@localhost/app", "postgresql://"),
        ("host=localhost password=hunter2", "postgresql://"),
        ("u:hunter2@tcp(localhost)/app", "mysql://"),
        ("sqlite://u:hunter2@localhost/app", "two slashes"),
        ("sqlite:app.db;Password=hunter2", "names no file"),
        ("sqlite://app.db;Password=hunter2", "names no file"),
        ("mysql:host=localhost;password=hunter2", "not valid"),
        ("mysql://u:hunter2/x@localhost/app", "%2F"),
        ("mysql://u:12/hunter2@localhost/app", "%2F"),
        ("mysql://u:a@localhost/hunter2@localhost/app", "%2F"),
        ("mysql://u:12?hunter2@localhost/app", "%3F"),
        ("mysql://u:[hunter2]@localhost/app", "%5B"),
        ("mysql://localhost/app?password=a&hunter2", "%26"),
        ("mysql://u:hunter2@localhost", "names no database"),
        ("mysql://u:hunter2@localhost/app?pool=5&ssl_verify_cert=1", "parameter number 2"),
        ("mysql://u:hunter2@localhost/app?ssl-mode=on", "VERIFY_IDENTITY"),
        ("mysql://u:hunter2@localhost/app?ssl-mode=VERIFY_CA", "ssl-ca=FILE"),
        ("mysql://u:hunter2@localhost/app?ssl-mode=PREFERRED&ssl-ca=ca.pem", "VERIFY_IDENTITY"),
    ],
)
@pytest.mark.usefixtures("here")
def test_wrong_address_gets_advice_without_its_password(dsn, advice):
    with failing(Failure.SETTINGS, advice) as raised:
        parse_address(dsn, {}) if dsn.startswith("mysql:") else open_database(dsn)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("scheme", ["postgresql", "mysql"])
@pytest.mark.parametrize(
    "rest",
    [
        "/app?Password=hunter2&unknown=1",
        "/app?pwd=hunter2",
        "/app?hunter2",
        "/app?user=u&amp;password=hunter2",
        "/app?user=u;password=hunter2",
        "/app?user=u?password=hunter2",
        "/app?password=a&hunter2=b",
        "/app?options=-cwork_mem=1;password=hunter2",
        "/hunter2?socket=a@localhost/app",
        "/app;user=u;password=hunter2",
        "/app password=hunter2",
        "/app&password=hunter2",
        "/app#pwd=hunter2",
        ";password=hunter2/app",
    ],
)
def test_password_in_an_odd_place_is_refused_and_not_shown(scheme, rest, closed_port):
    with failing(Failure.SETTINGS) as raised:
        open_database(f"{scheme}://u@127.0.0.1:{closed_port}{rest}")
    assert "hunter2" not in str(raised.value)


def test_mysql_on_another_machine_needs_a_choice_about_tls():
    with failing(Failure.SETTINGS, "has no ssl-mode"):
        parse_address("mysql://u@db.example/app", {})
    for rest, mode in {
        "db.example/app?ssl-mode=disabled": "DISABLED",
        "db.example/app?sslmode=required": "REQUIRED",
        "db.example/app?ssl_ca=ca.pem": "VERIFY_IDENTITY",
        "[::1]:3307/app?charset=utf8mb4&pool=5": "PREFERRED",
        "%2Frun%2FMy.sock/app": "PREFERRED",
    }.items():
        assert parse_address(f"mysql://u@{rest}", {}).tls_mode == mode


@pytest.mark.parametrize(
    "dsn", ["u:p%40ss+%C3%BC@localhost/app", "u:p@ss+ü@localhost/app", "u@localhost/app?password=p@ss+ü"]
)
def test_mysql_password_stays_out_of_the_title(dsn):
    address = parse_address(f"mysql://{dsn}", {"MYSQL_PWD": "other"})
    assert (address.password, address.title) == ("p@ss+ü".encode(), "mysql://u@localhost/app")
    assert "ss+" not in repr(address)


def test_missing_driver_names_its_extra(closed_port):
    script = f"""
import sys
from garbagetruck.survey.databases.opening import open_database
assert not {{"pymysql", "asyncpg", "sqlite3"}} & set(sys.modules)
sys.modules["pymysql"] = None
open_database("mysql://127.0.0.1:{closed_port}/app")
"""
    failed = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert "needs the library pymysql" in failed.stderr.splitlines()[-1]
    assert "[mysql]" in failed.stderr.splitlines()[-1]
