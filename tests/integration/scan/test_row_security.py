"""References from a real PostgreSQL, where a policy hides three of the ten rows of `uploads`. `copies` shows all."""

import asyncio
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import psycopg
import pytest

from garbagetruck.storage.embedded.server import HOST, EmbeddedPostgres
from tests import programs
from tests.architecture.checkout import ROOT
from tests.integration.cleanup.pooler import pooler_of

NAMES = [f"{each}.jpg" for each in range(10)]
SCHEMA = """
    CREATE ROLE reader LOGIN PASSWORD 'of-a-reader';
    CREATE ROLE auditor LOGIN PASSWORD 'of-a-reader' BYPASSRLS;
    CREATE TABLE uploads AS SELECT id, id || '.jpg' AS key FROM generate_series(0, 9) AS id;
    CREATE TABLE copies AS TABLE uploads;
    CREATE TABLE users AS SELECT '0.jpg' AS avatar;
    GRANT SELECT ON uploads, copies, users TO reader, auditor;
    ALTER TABLE uploads ENABLE ROW LEVEL SECURITY;
    CREATE POLICY tenant ON uploads USING (id < 7);
"""
QUERY = "SELECT key FROM uploads"
SOME = "SELECT key FROM copies WHERE id < 7"
PLAIN = f"psql -XAtc '{QUERY}'"
PYTHON = f"{sys.executable} -c \"import psycopg\nfor row in psycopg.connect().execute('{QUERY}'): print(*row)\""
STATEMENTS = [PLAIN, f"psql -XAt -c '{QUERY}' --command='{SOME}'", f'sh -c "{PLAIN} | sort"']
SCRIPTS = ["psql -XAtf uploads.sql", "sh -c 'psql -XAt < uploads.sql'", f"psql -Xc '\\copy ({QUERY}) to stdout'"]


@pytest.fixture(scope="module")
def folder():
    with tempfile.TemporaryDirectory(prefix="garbagetruck-postgres-") as name:
        Path(name).chmod(0o711)
        yield Path(name)


@pytest.fixture(scope="module")
def server(folder):
    with EmbeddedPostgres(folder / "server", programs.postgres(), durable=False) as running:
        with psycopg.connect(running.dsn, password=running.password_file.read_text()) as connection:
            connection.execute(SCHEMA)
        yield running


@pytest.fixture(autouse=True)
def _application(site, server, monkeypatch):
    monkeypatch.setenv("PATH", str(programs.program("psql").parent), prepend=os.pathsep)
    for name in [each for each in os.environ if each.startswith("PG")]:
        monkeypatch.delenv(name)
    address = {"HOST": HOST, "PORT": server.port, "DATABASE": "postgres", "USER": "reader", "PASSWORD": "of-a-reader"}
    for name, value in address.items():
        monkeypatch.setenv(f"PG{name}", str(value))
    monkeypatch.setenv("PSQLRC", "psqlrc")
    site.plant(*NAMES, "lost.jpg")
    site.write("services", "[app]\noptions=-c work_mem=8MB\n")
    for table in ("uploads", "copies", "absent"):
        site.write(f"{table}.sql", f"{SOME};\n{QUERY.replace('uploads', table)};\n")


@pytest.fixture
def use_pgbouncer(server, folder, monkeypatch):
    stack = AsyncExitStack()

    def start(mode, dropped=""):
        port = loop.run_until_complete(stack.enter_async_context(pooler_of(server, "reader", folder, mode, dropped)))
        monkeypatch.setenv("PGPORT", str(port))

    loop = asyncio.new_event_loop()
    yield start
    loop.run_until_complete(stack.aclose())
    loop.close()


def stops(site, command, cause="row-level security"):
    said = site.scan(f"--import-file garbage -- {command}", exits=1).stderr
    assert cause in said
    assert not Path("garbage").exists()
    return said


def finds(site, command, hidden=()):
    ran = site.scan(f"--import-file garbage -- {command}")
    found = [json.loads(line)["resource"] for line in Path("garbage").read_text().splitlines()]
    assert sorted(found) == [*hidden, "lost.jpg"]
    assert json.loads(ran.stdout)["missing"]["count"] == 0
    return ran.stderr


def is_guarded(site, command):
    assert "BYPASSRLS" in stops(site, command)
    finds(site, command.replace("uploads", "copies"))


@pytest.mark.parametrize("page", ["docs/guides/scan.md", "cli/commands/scan.py"])
def test_i1_printed_command_stops_and_its_advice_works(site, monkeypatch, page):
    command = re.search(r"-- (psql .*')", (ROOT / page).read_text())[1]
    assert "BYPASSRLS" in stops(site, command)
    monkeypatch.setenv("PGUSER", "auditor")
    finds(site, command)


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        *STATEMENTS,
        *SCRIPTS,
        PYTHON,
        f"{PLAIN} 'postgresql:///postgres?options=-cwork_mem%3D8MB'",
        f"env PGSERVICEFILE=services PGSERVICE=app {PLAIN}",
        f"env PGOPTIONS=-cwork_mem=8MB {PLAIN}",
        "sh -c 'psql -XAtf uploads.sql 2> /dev/null | sort'",
        "sh -c '/FULL/psql -XAtf uploads.sql'",
        "/FULL/psql -XAtf uploads.sql -d options=-cwork_mem=8MB",
        "bash -c 'psql -XAtf <(cat uploads.sql)'",
        "psql -XAtf uploads.sql -v ON_ERROR_STOP=0",
        "psql -XAtq -c 'BEGIN ISOLATION LEVEL REPEATABLE READ' -f uploads.sql -c COMMIT options=-cwork_mem=8MB",
    ],
)
def test_hidden_rows_stop_the_scan(site, command):
    is_guarded(site, command.replace("/FULL/psql", str(programs.program("psql"))))


@pytest.mark.long
@pytest.mark.parametrize("command", [PLAIN, PYTHON])
def test_own_options_still_apply(site, monkeypatch, command):
    monkeypatch.setenv("PGOPTIONS", "-c app.rows=10")
    is_guarded(site, command.replace(QUERY, f"{QUERY} WHERE id < current_setting($$app.rows$$)::int"))


@pytest.mark.long
@pytest.mark.parametrize("command", ["psql -XAtf absent.sql", "sh -c 'psql -XAt < absent.sql | sort'"])
def test_any_failed_query_stops_the_scan(site, capfd, command):
    stops(site, command, "may be incomplete")
    assert '"absent" does not exist' in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("address", ["postgres", "options=-cwork_mem=8MB"])
def test_errors_can_be_tolerated_on_purpose(site, address):
    finds(site, f"psql -XAt -v ON_ERROR_STOP=0 -f absent.sql -f copies.sql {address}")


@pytest.mark.long
def test_aborted_transaction_stops_the_scan(site):
    command = r"psql -XAt -c '\set ON_ERROR_STOP off' -f absent.sql -f copies.sql options=-cwork_mem=8MB"
    stops(site, command, "may be incomplete")


@pytest.mark.long
def test_policies_can_apply_on_purpose(site, monkeypatch, use_pgbouncer):
    finds(site, f"{PLAIN} options=-crow_security=on", NAMES[7:])
    with monkeypatch.context() as patch:
        patch.setenv("PGOPTIONS", "-c row_security=on")
        finds(site, PLAIN, NAMES[7:])
        finds(site, PYTHON, NAMES[7:])
    command = f"psql -qXAtc 'SET row_security = on; {QUERY}'"
    finds(site, command, NAMES[7:])
    use_pgbouncer("transaction")
    finds(site, command, NAMES[7:])


@pytest.mark.long
@pytest.mark.parametrize("dropped", ["", "options"])
@pytest.mark.parametrize("mode", ["session", "transaction", "statement"])
def test_psql_is_guarded_through_pgbouncer(site, use_pgbouncer, mode, dropped):
    use_pgbouncer(mode, dropped)
    for command in STATEMENTS if mode == "statement" else STATEMENTS + SCRIPTS:
        is_guarded(site, command)
        Path("garbage").unlink()
        # The application gets the same server connection next.
        assert subprocess.check_output(shlex.split(PLAIN), text=True).split() == NAMES[:7]


@pytest.mark.long
def test_unguarded_commands_work_through_pgbouncer_and_warn(site, use_pgbouncer, capfd):
    use_pgbouncer("transaction")
    assert "row-level security" in finds(site, PYTHON.replace("uploads", "copies"))
    use_pgbouncer("statement")
    finds(site, "psql -XAtf copies.sql")
    assert "row-level security" in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize(("feed", "exits"), [("< copies.sql", 0), ("cat copies.sql |", 1)])
def test_second_run_never_gets_partial_input(use_pgbouncer, feed, exits):
    use_pgbouncer("transaction")
    scan = f"{sys.executable} -c 'from garbagetruck.cli.main import main; main()' scan --folder root -o json"
    command = f"sh -c '{programs.program('psql')} -XAtc \"$(cat)\"'"
    line = f"{feed} {scan} --cleanup 'file:path={{path}}' -- {command}"
    ran = subprocess.run([programs.program("sh"), "-c", line], capture_output=True, text=True, check=False)
    assert ran.returncode == exits, ran.stderr
    if exits:
        assert "env -u PGOPTIONS" in ran.stderr
    else:
        assert json.loads(ran.stdout)["referenced"]["count"] == 10


@pytest.mark.long
def test_background_process_does_not_delay_the_scan(site):
    """A tunnel, for example, keeps the command's stderr open."""
    os.mkfifo("tunnel")
    try:
        finds(site, "sh -c 'cat tunnel > /dev/null & psql -XAtf copies.sql'")
    finally:
        Path("tunnel").write_text("")
