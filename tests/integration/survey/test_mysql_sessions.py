"""Logging in to MySQL and MariaDB, proving the rights, and waiting for a replica."""

import gc
from contextlib import closing
from urllib.parse import quote

import pytest

from garbagetruck.cluster.access.issuing import ensure_loopback_certificates
from garbagetruck.survey.databases.mysql import replicas
from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.errors import Failure
from tests.integration.survey.reading import failing, opened, read_all
from tests.support.mysql import PASSWORD, running_server
from tests.support.waiting import until

FILL = "CREATE TABLE t (a TEXT, b TEXT) SELECT 'a.jpg' AS a"
FILLED = {"t.a": [b"a.jpg"]}


def grant_in(raised):
    return raised.value.remedy[raised.value.remedy.index("GRANT ") :]


@pytest.mark.parametrize("scheme", ["mariadb", "mysql2", "mysql+pymysql"])
def test_title_works_with_the_password_from_the_environment(mysql, monkeypatch, scheme):
    mysql.run(FILL, f"ALTER USER {mysql.user} IDENTIFIED BY 'p/ü'")
    with opened(scheme + mysql.dsn.removeprefix("mysql").replace(PASSWORD, "p%2Fü")) as database:
        assert database.title == mysql.dsn.replace(f":{PASSWORD}", "")
    monkeypatch.setenv("MYSQL_PWD", "p/ü")
    assert read_all(database.title) == FILLED


def test_unix_socket_is_a_parameter_or_the_host(mysql):
    mysql.run(FILL)
    account, socket = f"mysql://{mysql.user}:{PASSWORD}", str(mysql.server.socket)
    assert read_all(f"{account}@/{mysql.name}?unix_socket={socket}") == FILLED
    assert read_all(f"{account}@{quote(socket, safe='')}/{mysql.name}") == FILLED


def test_failed_login_shows_no_password(mysql, closed_port):
    for dsn, failure in {
        mysql.dsn.replace(PASSWORD, f"{PASSWORD}2"): Failure.PERMISSION,
        mysql.dsn.replace(f":{mysql.server.port}", f":{closed_port}"): Failure.UNREACHABLE,
        f"{mysql.dsn}?ssl-ca={mysql.server.folder}/absent.pem": Failure.SETTINGS,
    }.items():
        with failing(failure) as raised:
            open_database(dsn)
        assert PASSWORD not in str(raised.value)


def test_tls_is_verified_as_the_address_says(mysql, server_certificates, tmp_path):
    mysql.run(FILL, f"ALTER USER {mysql.user} REQUIRE X509")
    ensure_loopback_certificates(tmp_path)
    dsn = (
        f"{mysql.dsn}?ssl-cert={server_certificates}/client-reader.pem&ssl-key={server_certificates}/client-reader.key"
    )
    assert read_all(f"{dsn}&ssl-mode=REQUIRED") == FILLED
    assert read_all(f"{dsn}&ssl-ca={server_certificates}/api-ca.pem") == FILLED
    for unverified in (f"ssl-mode=VERIFY_CA&ssl-ca={tmp_path}/api-ca.pem", "ssl-mode=VERIFY_IDENTITY"):
        with failing(Failure.UNREACHABLE, "CERTIFICATE_VERIFY_FAILED"):
            open_database(f"{dsn}&{unverified}")
    with failing(Failure.PERMISSION):
        open_database(f"{dsn}&ssl-mode=DISABLED")


@pytest.mark.parametrize("right", ["USAGE ON *.*", "SELECT ON t", "SELECT (a) ON t", "INSERT, SHOW VIEW ON {name}.*"])
def test_user_who_may_not_read_everything_is_refused_with_the_grant(mysql, right):
    user = mysql.server.create_user()
    mysql.run(FILL, f"GRANT {right.format(name=mysql.name)} TO {user}")
    with failing(Failure.PERMISSION) as raised:
        read_all(mysql.server.dsn(user, mysql.name))
    mysql.run(grant_in(raised))
    assert read_all(mysql.server.dsn(user, mysql.name)) == FILLED


@pytest.mark.parametrize("scope", ["*.*", "`app%`.*", "{name}.*"])
def test_right_may_come_through_roles(mysql, scope):
    user = mysql.server.create_user()
    mysql.run(
        FILL,
        f"CREATE ROLE inner_{user}, outer_{user}",
        f"GRANT SELECT ON {scope.format(name=mysql.name)} TO inner_{user}",
        f"GRANT inner_{user} TO outer_{user}",
        f"GRANT outer_{user} TO {user}",
        f"SET DEFAULT ROLE outer_{user} {'FOR' if mysql.server.kind == 'mariadb' else 'TO'} {user}",
    )
    assert read_all(mysql.server.dsn(user, mysql.name)) == FILLED


@pytest.mark.long
@pytest.mark.parametrize("mysql_server", ["mysql"], indirect=True)
def test_partial_revoke_counts(mysql):
    user = mysql.server.create_user()
    mysql.run(FILL, "SET GLOBAL partial_revokes = ON")
    try:
        mysql.run(f"GRANT SELECT ON *.* TO {user}", f"REVOKE SELECT ON {mysql.name}.* FROM {user}")
        mysql.run(f"GRANT SELECT (a) ON t TO {user}")
        with failing(Failure.PERMISSION):
            read_all(mysql.server.dsn(user, mysql.name))
    finally:
        mysql.run(f"DROP USER {user}", "SET GLOBAL partial_revokes = OFF")


def test_right_that_is_narrowed_later_hides_no_column(mysql):
    mysql.run(FILL)
    with opened(mysql.dsn) as database:
        mysql.run(f"REVOKE SELECT ON {mysql.name}.* FROM {mysql.user}", f"GRANT SELECT (a) ON t TO {mysql.user}")
        with failing(Failure.PERMISSION):
            database.list_columns()


@pytest.fixture
def long_stream(mysql):
    """A reading that has begun, of a table that does not fit into the socket's buffers."""
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400)"
    mysql.run("CREATE TABLE t (a TEXT) ENGINE MyISAM", f"INSERT INTO t {numbers} SELECT REPEAT('a', 10000) FROM n")
    with opened(f"{mysql.dsn}?socket={mysql.server.socket}&ssl-mode=DISABLED") as database:
        texts = database.read(database.list_columns())
        next(texts)
        yield database, texts


def test_lost_connection_is_not_the_end_of_a_table(mysql, long_stream):
    database, texts = long_stream
    mysql.run(*(f"KILL {row[0]}" for row in mysql.run("SHOW PROCESSLIST") if row[1] == mysql.user))
    with failing(Failure.UNREACHABLE):
        list(texts)
    with failing(Failure.UNREACHABLE):
        database.list_columns()
    gc.collect()  # the driver's finalizers raise nothing


def test_reading_may_be_abandoned(long_stream):
    database, texts = long_stream
    texts.close()
    assert list(database.run_query("SELECT COUNT(*) FROM t")) == [b"400"]


def test_database_may_be_closed_during_a_reading(long_stream):
    database, texts = long_stream
    database.close()
    texts.close()
    with failing(Failure.UNREACHABLE):
        database.list_columns()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["mariadb", "mysql"])
def test_replica_counts_only_when_it_has_caught_up(kind, monkeypatch):
    with (
        running_server(kind, ["--server-id=1", "--log-bin=log"]) as source,
        running_server(kind, ["--server-id=2", "--read-only"]) as replica,
    ):
        change = f"TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {source.port}, MASTER_USER = 'copier'"
        change = (
            f"CHANGE MASTER {change}"
            if kind == "mariadb"
            else f"CHANGE REPLICATION SOURCE {change}".replace("MASTER", "SOURCE")
        )
        source.run("CREATE USER copier", "GRANT REPLICATION SLAVE ON *.* TO copier", "CREATE DATABASE app")
        user = source.create_user()
        source.run(f"GRANT SELECT ON app.* TO {user}", "CREATE TABLE app.t (a TEXT)")
        replica.run(change, "START REPLICA")
        until(lambda: replica.run("SELECT 1 FROM information_schema.tables WHERE table_schema = 'app'"))
        dsn = replica.dsn(user, "app")
        with failing(Failure.PERMISSION, "may be a replica") as raised:
            read_all(dsn)
        replica.run(grant_in(raised))

        with closing(replica.connect("app")) as blocker, monkeypatch.context() as patch:
            blocker.query("LOCK TABLES t READ")
            source.run("INSERT INTO app.t VALUES ('a.jpg')")
            until(lambda: any("lock" in (row[6] or "") for row in replica.run("SHOW PROCESSLIST")))
            patch.setattr(replicas, "WAIT_MAX_S", 0)
            with failing(Failure.UNREACHABLE, "not caught up"):
                read_all(dsn)
        assert read_all(dsn) == FILLED

        replica.run("STOP REPLICA IO_THREAD")
        with failing(Failure.UNREACHABLE, "does not follow"):
            read_all(dsn)
        if kind == "mariadb":
            with failing(Failure.SETTINGS, "SSL is required"):
                open_database(f"{dsn}?ssl-mode=REQUIRED")


def test_identity_changes_with_a_restored_dump_and_not_with_rows_or_new_tables(mysql):
    def identify():
        with opened(mysql.dsn) as database:
            first = database.identify()
            assert list(database.run_query("SELECT a FROM t"))
            assert database.identify() == first
            assert database.read_dropped_values("media") is None
            return first

    mysql.run(FILL)
    before = identify()
    mysql.run("INSERT INTO t (a) VALUES ('b.jpg')", "CREATE TABLE later (a TEXT)", "FLUSH TABLES")
    assert identify() == before
    until(lambda: mysql.run("DROP TABLE IF EXISTS t, later", FILL) is not None and identify() != before)
