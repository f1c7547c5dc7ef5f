"""A standby counts only when it has proved that it has replayed what its primary had committed."""

import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest

from garbagetruck.storage.embedded.server import HOST, USER, EmbeddedPostgres, account_for_server
from garbagetruck.survey.databases.postgres import replica
from garbagetruck.survey.errors import Failure, SurveyError
from tests.integration.survey.postgres.rig import Rig, Session, collect, read_all
from tests.support.waiting import until


@pytest.fixture(scope="module")
def standby(primary, binaries, servers_folder):
    folder = servers_folder / f"standby-{binaries.version}"
    folder.mkdir()
    account = account_for_server()
    account.give(folder)
    shutil.copy(primary.password_file, folder)
    command = [binaries.folder / "pg_basebackup", "-h", HOST, "-p", str(primary.port), "-U", USER]
    command += ["-D", folder / "data", "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "--no-manifest"]
    environment = {"PGPASSWORD": primary.password_file.read_text()}
    subprocess.run(account.command(*command), env=environment, cwd="/", check=True)
    with EmbeddedPostgres(folder, binaries, durable=False, options={"max_wal_senders": "4"}) as started:
        yield started


class Pair(Rig):
    """A database with the table `t`, which the standby has replayed."""

    def __init__(self, primary, standby):
        super().__init__(primary)
        self.run("CREATE TABLE t (key text)")
        self._standby = standby
        self.at_standby = self.enter_context(closing(Session(standby)))
        self.wait_for_replay()

    def wait_for_replay(self):
        written = self.ask("SELECT pg_current_wal_lsn()::text")
        until(lambda: self.at_standby.ask(f"SELECT pg_last_wal_replay_lsn() >= '{written}'"))

    def open_standby(self):
        return self.open(self.get_dsn(self._standby.port))

    @contextmanager
    def standby_setting(self, name, value):
        self.at_standby.run(f"ALTER SYSTEM SET {name} = '{value}'")
        self.at_standby.run("SELECT pg_reload_conf()")
        until(lambda: self.at_standby.ask(f"SHOW {name}") == value)
        try:
            yield
        finally:
            self.at_standby.run(f"ALTER SYSTEM RESET {name}")
            self.at_standby.run("SELECT pg_reload_conf()")

    def catch_up_while_writing(self, database):
        with ThreadPoolExecutor(1) as executor:
            done = executor.submit(database.catch_up)
            until(lambda: self.run("COMMENT ON TABLE t IS 'busy'") or done.done())
            done.result()


@pytest.fixture
def pair(primary, standby):
    with Pair(primary, standby) as made:
        yield made


def test_a_later_commit_proves_that_a_standby_has_caught_up(pair):
    database = pair.open_standby()
    pair.run("INSERT INTO t VALUES ('a')")
    pair.catch_up_while_writing(database)
    assert read_all(database) == {"t.key": [b"a"]}


@pytest.mark.long
def test_the_standby_of_an_idle_primary_counts_after_a_silence(pair):
    with pair.standby_setting("wal_receiver_timeout", "2s"):
        database = pair.open_standby()
        pair.run("INSERT INTO t VALUES ('a')")
        database.catch_up()
        assert read_all(database) == {"t.key": [b"a"]}


def test_a_paused_standby_does_not_count(pair):
    pair.at_standby.run("SELECT pg_wal_replay_pause()")
    pair.callback(pair.at_standby.run, "SELECT pg_wal_replay_resume()")
    with pytest.raises(SurveyError, match="pg_wal_replay_resume"):
        pair.open_standby().catch_up()


def test_a_standby_that_lags_does_not_count(pair, monkeypatch):
    monkeypatch.setattr(replica, "WAIT_S_MAX", 0.5)
    with pair.standby_setting("recovery_min_apply_delay", "1h"), pytest.raises(SurveyError, match="not caught up"):
        pair.catch_up_while_writing(pair.open_standby())


def test_a_standby_that_is_cut_off_does_not_count_although_it_has_replayed_all_that_it_has(pair, monkeypatch):
    monkeypatch.setattr(replica, "WAIT_S_MAX", 0.5)
    sender = until(lambda: pair.ask("SELECT pid FROM pg_stat_replication"))
    os.kill(sender, signal.SIGSTOP)
    pair.callback(os.kill, sender, signal.SIGCONT)
    with pytest.raises(SurveyError, match="not caught up"):
        pair.catch_up_while_writing(pair.open_standby())


def test_a_row_that_moves_is_seen_at_a_standby(pair, small_steps):
    pair.run("INSERT INTO t SELECT lpad(n::text, 100, '0') FROM generate_series(1, 3000) n")
    pair.run("DELETE FROM t WHERE key::integer <= 1000")
    pair.run("VACUUM t")
    pair.open_session().run("BEGIN; SELECT pg_current_xact_id()")
    writer = pair.open_session()
    writer.run("BEGIN; UPDATE t SET key = key WHERE key::integer > 2500")
    pair.run("CREATE TABLE later ()")
    pair.wait_for_replay()
    database = pair.open_standby()
    texts = database.read(database.list_columns())
    first = next(texts)
    writer.run("COMMIT")
    pair.wait_for_replay()
    assert len(set(collect([first, *texts])["t.key"])) == 2000


def test_an_unlogged_table_does_not_look_empty_at_a_standby(pair):
    pair.run("CREATE UNLOGGED TABLE jobs AS SELECT 'a' AS key")
    pair.wait_for_replay()
    with pytest.raises(SurveyError, match="unlogged rows of jobs"):
        read_all(pair.open_standby())


def test_a_server_that_has_restarted_counts_only_after_catching_up_again(pair, standby):
    database = pair.open_standby()
    standby.stop()
    standby.start()
    with pytest.raises(SurveyError) as raised:
        database.list_columns()
    assert raised.value.failure is Failure.UNREACHABLE
    pair.catch_up_while_writing(database)
    assert [column.label for column in database.list_columns()] == ["t.key", "(schema).definitions"]


def test_a_logical_replica_counts_only_while_its_subscription_runs(rig, primary):
    def has_caught_up():
        with suppress(SurveyError):
            database.catch_up()
            return True

    rig.run("CREATE TABLE t AS SELECT 'a' AS key; CREATE PUBLICATION everything FOR ALL TABLES")
    rig.run(f"SELECT pg_create_logical_replication_slot('{rig.name}', 'pgoutput')")
    source = f"host={HOST} port={primary.port} user={USER} password={primary.password_file.read_text()}"
    with Rig(primary) as copy:
        copy.run("CREATE TABLE t (key text)")
        copy.run(f"""CREATE SUBSCRIPTION feed CONNECTION '{source} dbname={rig.name}' PUBLICATION everything
            WITH (create_slot = false, slot_name = '{rig.name}')""")
        copy.callback(copy.run, "DROP SUBSCRIPTION feed")
        database = copy.open()
        until(has_caught_up)
        assert read_all(database) == {"t.key": [b"a"]}
        copy.run("ALTER SUBSCRIPTION feed DISABLE")
        with pytest.raises(SurveyError, match='subscription "feed"'):
            database.catch_up()
        rig.open().catch_up()
        copy.run(f"ALTER SUBSCRIPTION feed CONNECTION '{source} dbname=absent'; ALTER SUBSCRIPTION feed ENABLE")
        copy.callback(copy.run, f"ALTER SUBSCRIPTION feed CONNECTION '{source} dbname={rig.name}'")
        until(lambda: not has_caught_up())
