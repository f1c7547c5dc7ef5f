"""An `sql` handler that has only declarations, with each kind of database: its file, its password and its check."""

import asyncio
import pickle
import sqlite3
import uuid
from contextlib import closing
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.sql.scripts import format_grant
from garbagetruck.survey.errors import SurveyError
from tests.integration.survey.postgres import rig
from tests.support import mysql as mysql_support
from tests.support.configuration import MINIMAL
from tests.support.references import postgres_server

MEDIA = {"place": "/srv/media", "columns": ["photos.path"]}
TABLE = "CREATE TABLE photos (path varchar(200))"


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.fixture
def on_postgres(postgres):
    with rig.Rig(postgres) as made:
        made.run(TABLE)
        yield SimpleNamespace(
            run=made.run,
            dsn=made.get_dsn().replace(f":{rig.PASSWORD}", ""),
            password=rig.PASSWORD,
            schema="public",
            rotate=f"ALTER ROLE {made.name} PASSWORD 'new'",
            revoke=f"ALTER DEFAULT PRIVILEGES IN SCHEMA public REVOKE ALL ON TABLES FROM {made.name}",
        )


@pytest.fixture
def on_mysql(mysql):
    mysql.run(TABLE)
    return SimpleNamespace(
        run=mysql.run,
        dsn=mysql.dsn.replace(f":{mysql_support.PASSWORD}", ""),
        password=mysql_support.PASSWORD,
        schema=mysql.name,
        rotate=f"ALTER USER {mysql.user} IDENTIFIED BY 'new'",
        revoke=f"REVOKE SELECT ON {mysql.name}.* FROM {mysql.user}",
    )


@pytest.fixture
def on_sqlite(tmp_path):
    def run(sql):
        with closing(sqlite3.connect(tmp_path / "app.db", autocommit=True)) as connection:
            connection.execute(sql)

    run(TABLE)
    return SimpleNamespace(run=run, dsn=f"sqlite:{tmp_path}/app.db", password="", schema="main")


@pytest.fixture
def servers(on_postgres, on_mysql):
    return [on_postgres, on_mysql]


@pytest.fixture
def databases(servers, on_sqlite):
    return [*servers, on_sqlite]


@pytest.fixture
def make_handler(tmp_path):
    def make(database, **declared):
        options = {"dsn": database.dsn, "references": {"media": MEDIA | declared}}
        if database.password:
            (tmp_path / "password").write_text(f"{database.password}\n")
            options["password_file"] = str(tmp_path / "password")
        return make_sql_handler_factory(run_directly)(options, "app")

    return make


def test_config_check_takes_the_file_of_scan_as_it_is(databases, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PGPASSWORD", rig.PASSWORD)
    monkeypatch.setenv("MYSQL_PWD", mysql_support.PASSWORD)
    (tmp_path / "media").mkdir()
    (tmp_path / "node.toml").write_text(f'{MINIMAL}[cleanup]\nhandlers_file = "handlers.toml"')
    scan = ["scan", "--folder", "media", "--declare", "handlers.toml"]
    for database in databases:
        name = f"{uuid.uuid4().hex}.jpg"
        (tmp_path / "media" / name).touch()
        database.run(f"INSERT INTO photos VALUES ('{name}')")
        scan += ["--database", database.dsn if database.password else "sqlite:app.db"]
    scanned = CliRunner().invoke(app, scan)
    assert scanned.exit_code == 0, scanned.output
    monkeypatch.chdir(tmp_path / "media")
    checked = CliRunner().invoke(app, ["config", "check", "--config", str(tmp_path / "node.toml")])
    assert (checked.exit_code, "references" in checked.output) == (0, False), checked.output


def test_config_check_tells_what_would_void_a_survey(databases, make_handler):
    for database in databases:
        good = make_handler(database, columns=[f"{database.schema}.photos.path"], query="SELECT path FROM photos")
        assert (good.examine().problems, good.examine().warnings) == ([], [])
        (problem,) = make_handler(database, columns=["photos.key", "other.photos.path"]).examine().problems
        assert "references.media: " in problem
        assert "no column photos.key or other.photos.path" in problem
        assert "`query`" in make_handler(database, query="SELECT nothing FROM photos").examine().problems[0]
        assert "'lgo' in `ignore` covers no" in make_handler(database, ignore=["lgo"]).examine().warnings[0]


def test_printed_grant_covers_later_tables(servers, make_handler):
    for database in servers:
        database.run(database.revoke)
        database.run("CREATE TABLE posts (body text)")
        handler = make_handler(database)
        findings = handler.examine()
        assert "GRANT SELECT" in [*findings.problems, *findings.warnings][0]
        database.run(format_grant("app", database.dsn))
        database.run("CREATE TABLE later (body text)")
        assert (handler.examine().problems, handler.examine().warnings) == ([], [])


def test_survey_takes_the_password_that_the_file_has_then(servers, make_handler, tmp_path):
    for database in servers:
        sent = pickle.dumps(make_handler(database).describe_database())
        database.run(database.rotate)
        with pytest.raises(SurveyError) as raised:
            pickle.loads(sent)()
        assert database.password not in str(raised.value)
        (tmp_path / "password").write_text("new")
        with closing(pickle.loads(sent)()) as opened:
            assert opened.identify()
        (tmp_path / "password").unlink()
        with pytest.raises(SurveyError, match=r"handlers\.app\.password_file"):
            pickle.loads(sent)()


def test_node_does_not_connect_between_surveys(make_handler, closed_port):
    handler = make_handler(SimpleNamespace(dsn=f"postgresql://u@127.0.0.1:{closed_port}/app", password=""))

    async def run_as_a_node_does():
        await handler.start()
        await handler.probe()
        return await handler.identify_stores()

    assert asyncio.run(run_as_a_node_does()) == {}
    assert "cannot read" in handler.examine().problems[0]
