"""Addresses, poolers, the role's settings, the user's query, and interruptions."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import asyncpg
import pytest

from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.databases.postgres.address import parse_address
from garbagetruck.survey.databases.postgres.server import Server
from garbagetruck.survey.errors import Failure, SurveyError
from tests.integration.cleanup.pooler import pooler_of
from tests.integration.ports import reserved_port
from tests.integration.survey.postgres.rig import PASSWORD, Rig, collect, read_all
from tests.support.waiting import until

ONE_ROW = "CREATE TABLE t AS SELECT 'a' AS key"
MANY_ROWS = "CREATE TABLE t AS SELECT lpad(n::text, 100, '0') AS key FROM generate_series(1, 2000) n"


def test_the_title_has_no_password_and_works_with_one_from_elsewhere(rig, monkeypatch, tmp_path):
    rig.run(ONE_ROW)
    title = rig.open(rig.get_dsn().replace("postgresql:", "postgresql+psycopg:")).title
    assert title == rig.get_dsn().replace(f":{PASSWORD}", "")
    passwords = tmp_path / "pgpass"
    passwords.write_text(f"*:*:*:{rig.name}:{PASSWORD}\n")
    passwords.chmod(0o600)
    for name, value in (("PGPASSWORD", PASSWORD), ("PGPASSFILE", str(passwords))):
        with monkeypatch.context() as patched:
            patched.setenv(name, value)
            assert read_all(rig.open(title)) == {"t.key": [b"a"]}


def test_an_address_that_does_not_work_gets_a_remedy_and_shows_no_password(rig, monkeypatch):
    monkeypatch.setenv("PGPASSFILE", "/dev/null/none")
    dsn = rig.get_dsn()
    threads = threading.active_count()
    for address, failure in {
        dsn.replace(PASSWORD, f"{PASSWORD}2"): Failure.PERMISSION,
        dsn.replace(f":{PASSWORD}", ""): Failure.PERMISSION,
        dsn.replace(PASSWORD, f"1/{PASSWORD}"): Failure.SETTINGS,
        f"{dsn}_other": Failure.NOT_FOUND,
        f"{dsn}?sslmode=sometimes": Failure.SETTINGS,
        f"{dsn}?unknown=5": Failure.SETTINGS,
        f"{dsn}?sslmode=require": Failure.UNREACHABLE,
        rig.get_dsn(reserved_port()): Failure.UNREACHABLE,
    }.items():
        with pytest.raises(SurveyError) as raised:
            open_database(address)
        assert (raised.value.failure, address) == (failure, address)
        assert PASSWORD not in str(raised.value)
        assert raised.value.remedy
    assert threading.active_count() == threads


def test_the_title_has_only_the_parameters_that_matter_and_are_harmless(rig):
    title = rig.open().title
    assert rig.open(f"{rig.get_dsn()}?serverVersion=16&charset=utf8&pool=5&encoding=unicode").title == title
    with_options = rig.open(f"{rig.get_dsn()}?sslmode=disable&options=-c%20app.key%3Dhunter2+-csearch_path=a,b")
    assert with_options.title == f"{title}?sslmode=disable&options=-csearch_path%3Da%2Cb"


def test_another_machine_needs_an_sslmode(monkeypatch):
    monkeypatch.delenv("PGSSLMODE", raising=False)
    monkeypatch.setattr("garbagetruck.survey.databases.postgres.PostgresDatabase", None)  # so that nothing connects
    with pytest.raises(SurveyError, match="append sslmode="):
        open_database("postgresql://app@db.invalid/app")


def test_the_settings_of_the_role_do_not_get_in_the_way(rig, small_steps):
    rig.run(MANY_ROWS)
    settings = {
        "statement_timeout": "300ms",
        "default_transaction_isolation": "serializable",
        "default_transaction_read_only": "on",
        "standard_conforming_strings": "off",
        "client_encoding": "LATIN1",
    }
    if rig.ask("SELECT count(*) FROM pg_settings WHERE name = 'transaction_timeout'"):
        settings["transaction_timeout"] = "300ms"
    rig.run(";".join(f"ALTER ROLE {rig.name} SET {name} = '{value}'" for name, value in settings.items()))
    database = rig.open(rig.get_dsn().replace("@", f"@127.0.0.1:{reserved_port()},"))
    assert len(read_all(database)["t.key"]) == 2000
    assert list(database.run_query("SELECT 'é' FROM pg_sleep(0.4)")) == ["é".encode()]


async def test_a_pooler_in_transaction_mode_changes_nothing(primary, servers_folder, small_steps):
    def read_twice(rig, port):
        rig.run(f"{MANY_ROWS}; CREATE TABLE b AS SELECT 'a'::bytea AS raw; SELECT lo_from_bytea(1, 'a')")
        rig.run(f"GRANT SELECT ON LARGE OBJECT 1 TO {rig.name}")
        for database in (rig.open(rig.get_dsn(port)), rig.open(rig.get_dsn(port))):
            database.catch_up()
            texts = database.read(database.list_columns())
            seen = [next(texts), next(texts)]
            rig.run("UPDATE t SET key = key")
            values = collect([*seen, *texts])
            assert {label: len(set(each)) for label, each in values.items()} == {
                "b.raw": 1,
                "t.key": 2000,
                "pg_largeobject.data": 1,
            }
            assert len(list(database.run_query("SELECT generate_series(1, 12000)"))) == 12_000

    rig = await asyncio.to_thread(Rig, primary)
    try:
        users = {rig.name: PASSWORD}
        async with pooler_of(primary, "", servers_folder, "transaction", database=rig.name, users=users) as port:
            await asyncio.to_thread(read_twice, rig, port)
    finally:
        await asyncio.to_thread(rig.close)


def test_a_query_yields_all_its_columns_without_the_nulls(rig):
    database = rig.open()
    assert list(database.run_query("SELECT 'a' AS x, 17 AS x, NULL, '', 'b%'::bytea -- why")) == [
        b"a",
        b"17",
        b"",
        b"b%",
    ]
    assert list(database.run_query("WITH q AS (SELECT ';') TABLE q ;\n")) == [b";"]


def test_a_query_cannot_write_even_if_the_role_may(rig):
    rig.run(f"""{ONE_ROW}; CREATE SEQUENCE s; SELECT lo_create(1); ALTER ROLE {rig.name} SUPERUSER;
        CREATE FUNCTION wipe() RETURNS text LANGUAGE sql AS 'DELETE FROM t RETURNING key'""")
    database = rig.open()
    for query in (
        "DELETE FROM t RETURNING key",
        "WITH gone AS (DELETE FROM t RETURNING key) TABLE gone",
        "COMMIT; DELETE FROM t",
        "SELECT 1) AS a (v0); COMMIT; DELETE FROM t; SELECT * FROM (SELECT 1",
        "DO $$ BEGIN COMMIT; DELETE FROM t; END $$",
        "EXPLAIN ANALYZE CREATE TABLE made AS SELECT 1",
        "SELECT set_config('transaction_read_only', 'off', true), wipe()",
        "SELECT wipe()",
        "SELECT nextval('s')",
        "SELECT $1::text",
        "SELECT key FROM missing",
        "SELECT '\0'",
        "",
    ):
        with pytest.raises(SurveyError, match="correct `query`"):
            list(database.run_query(query))
    with suppress(SurveyError):  # old servers allow it until the rollback
        list(database.run_query("SELECT lo_unlink(1)"))
    assert rig.ask("SELECT count(*) FROM t") == 1
    assert rig.ask("SELECT count(*) FROM pg_largeobject_metadata") == 1


def test_ctrl_c_ends_the_statement_at_the_server(rig):
    database = rig.open()

    def interrupt():
        until(lambda: rig.count_readers("wait_event = 'PgSleep'"))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with ThreadPoolExecutor(1) as executor:
            executor.submit(interrupt)
            with pytest.raises(KeyboardInterrupt):
                list(database.run_query("SELECT pg_sleep(200)"))
    finally:
        signal.signal(signal.SIGINT, before)
    database.close()
    until(lambda: not rig.count_readers())


def test_a_reading_may_be_abandoned(rig, small_steps):
    rig.run(MANY_ROWS)
    database = rig.open()
    dropped, kept = database.read(database.list_columns()), database.run_query("SELECT generate_series(1, 1e6)")
    next(dropped)
    next(kept)
    dropped.close()
    assert len(read_all(database)["t.key"]) == 2000
    database.close()
    until(lambda: not rig.count_readers())
    kept.close()


def test_a_connection_that_is_lost_voids_the_reading(rig):
    with pytest.raises(SurveyError) as raised:
        list(rig.open().run_query("SELECT pg_terminate_backend(pg_backend_pid())"))
    assert raised.value.failure is Failure.UNREACHABLE


def test_a_connection_that_confuses_the_driver_counts_as_lost(rig):
    server = Server(parse_address(rig.get_dsn()))
    with pytest.raises(SurveyError, match="try again") as raised, server.explain_errors():
        raise asyncpg.InternalClientError("cannot switch to state 15; another operation (2) is in progress")
    assert raised.value.failure is Failure.UNREACHABLE
