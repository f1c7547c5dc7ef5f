"""Reading SQLite changes no file, and sees what is committed, beside an application in a process of its own."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from garbagetruck.survey.databases.sqlite import transactions
from garbagetruck.survey.errors import Failure
from tests.integration.survey.reading import failing, opened, read_all
from tests.support.sizes import sized
from tests.support.users import ANN, BOB, as_user, needs_root, state_of

APPLICATION = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], autocommit=True)
connection.execute("PRAGMA synchronous = OFF")
for line in sys.stdin:
    connection.executescript(line)
    print(flush=True)
connection.close()
"""
READER = """
import sys
from garbagetruck.survey.databases.opening import open_database
database = open_database(sys.argv[1])
print(*(text.values.decode() for text in database.read(database.list_columns()[:1])))
"""
FILL = "CREATE TABLE t (a); INSERT INTO t VALUES ('a.jpg')"
STATES = ["rollback journal", "closed", "open", "crashed", "copied without -shm"]


@contextmanager
def application(path, *scripts, wrap=list):
    command = wrap([sys.executable, "-c", APPLICATION, path])
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        for script in scripts:
            print(script, file=process.stdin, flush=True)
            assert process.stdout.readline()
        yield process


@contextmanager
def database_in(state, path, wrap=list):
    """In the last three states, the only row lies in the -wal file."""
    journal = "DELETE" if state == "rollback journal" else "WAL"
    with application(path, f"PRAGMA journal_mode = {journal}", FILL, wrap=wrap) as process:
        if state in ("rollback journal", "closed"):
            process.communicate()
        elif state != "open":
            process.kill()
            process.wait()
        if state == "copied without -shm":
            path.with_name("app.db-shm").unlink()
        yield


@pytest.mark.parametrize("state", STATES)
def test_committed_row_is_seen_through_a_link_and_nothing_changes(tmp_path, state):
    (tmp_path / "data").mkdir()
    (tmp_path / "link").symlink_to("data/app.db")
    with database_in(state, tmp_path / "data/app.db"):
        before = state_of(tmp_path)
        assert read_all(f"sqlite:{tmp_path}/link") == {"t.a": [b"a.jpg"]}
        assert state_of(tmp_path) == before


@needs_root
@pytest.mark.parametrize("state", STATES)
@sized("folder_mode", 0o755, 0o777)
def test_another_user_needs_only_to_read(tmp_path, state, folder_mode):
    os.chown(tmp_path, ANN, ANN)
    tmp_path.chmod(folder_mode)
    shown = [(tmp_path, tmp_path)]
    with database_in(state, tmp_path / "app.db", wrap=lambda command: as_user(ANN, command, shown)):
        before = state_of(tmp_path)
        command = as_user(BOB, [sys.executable, "-c", READER, f"sqlite:{tmp_path}/app.db"], shown)
        assert subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout == "a.jpg\n"
        assert state_of(tmp_path) == before


@needs_root
def test_forbidden_log_is_named_and_not_ignored(tmp_path):
    tmp_path.chmod(0o755)
    with database_in("open", tmp_path / "app.db"):
        (tmp_path / "app.db").chmod(0o644)
        (tmp_path / "app.db-wal").chmod(0o600)
        command = as_user(BOB, [sys.executable, "-c", READER, f"sqlite:{tmp_path}/app.db"], [(tmp_path, tmp_path)])
        failed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert f"may not read {tmp_path}/app.db-wal" in failed.stderr


@pytest.mark.parametrize("state", ["closed", "copied without -shm"])
def test_transaction_runs_again_if_an_application_came_and_went(tmp_path, state):
    path = tmp_path / "app.db"
    seen = []

    def count(connection):
        seen.append(connection.execute("SELECT count(*) FROM t").fetchone()[0])
        if len(seen) == 1:
            with application(path, "INSERT INTO t VALUES ('b.jpg'); PRAGMA wal_checkpoint"):
                pass
        return seen[-1]

    with database_in(state, path):
        assert transactions.run_transaction(path, count) == 2
    assert seen == [1, 2]


def test_locked_database_does_not_look_empty(tmp_path, monkeypatch):
    monkeypatch.setattr(transactions, "LOCK_WAIT_S", 0)
    with application(tmp_path / "app.db", FILL, "BEGIN EXCLUSIVE"), failing(Failure.UNREACHABLE, "locked"):
        read_all(f"sqlite:{tmp_path}/app.db")


def test_endless_query_does_not_block_writers_for_ever(tmp_path, monkeypatch):
    with database_in("rollback journal", tmp_path / "app.db"), opened(f"sqlite:{tmp_path}/app.db") as database:
        monkeypatch.setattr(transactions, "BLOCKING_MAX_S", 0.2)
        endless = "WITH RECURSIVE n(i) AS (SELECT 1 FROM t UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
        with failing(Failure.REFUSED, "blocks the application"):
            list(database.run_query(endless))


def test_half_written_transaction_is_neither_read_nor_rolled_back(tmp_path):
    spill = "PRAGMA cache_size = 1; BEGIN; DELETE FROM t; INSERT INTO t VALUES (zeroblob(999999))"
    with application(tmp_path / "app.db", FILL, spill) as process:
        process.kill()
    before = state_of(tmp_path)
    with failing(Failure.UNREACHABLE, "crash"):
        read_all(f"sqlite:{tmp_path}/app.db")
    assert state_of(tmp_path) == before


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
@sized("readings", 10, 100)
def test_every_row_is_seen_while_an_application_connects_for_each_write(tmp_path, journal, readings):
    path = tmp_path / "app.db"
    rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400) SELECT i || '', '' FROM n"
    with application(path, f"PRAGMA journal_mode = {journal}; CREATE TABLE t (a, b); INSERT INTO t {rows}"):
        pass
    writer = """
import contextlib, itertools, select, sqlite3, sys
for turn in itertools.count():
    with contextlib.closing(sqlite3.connect(sys.argv[1], autocommit=True, timeout=60)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute("UPDATE t SET b = printf('%.*c', ?, 'x') WHERE a % 7 = ?", [turn % 5 * 3000, turn % 7])
    if select.select([sys.stdin], [], [], 0.002)[0]:
        break
"""
    with subprocess.Popen([sys.executable, "-c", writer, path], stdin=subprocess.PIPE) as process:
        for _ in range(readings):
            assert read_all(f"sqlite:{path}")["t.a"] == sorted(b"%d" % each for each in range(1, 401))
    assert process.returncode == 0
