"""The application goes on writing and migrating while its tables are read."""

import pytest

from garbagetruck.survey.databases.postgres import tables
from garbagetruck.survey.errors import Failure, SurveyError
from tests.integration.survey.postgres.rig import collect
from tests.support.waiting import until

ROWS = 3000
KEYS = {b"%0100d" % n for n in range(1, ROWS + 1)}
PLAIN = "CREATE TABLE t (id integer, key text)"
PARTITIONED = f"""{PLAIN} PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF t FOR VALUES FROM (MINVALUE) TO (1); CREATE TABLE high PARTITION OF t DEFAULT"""

pytestmark = pytest.mark.usefixtures("small_steps")


def fill(rig, create=PLAIN):
    """The first 20 pages have room, so an UPDATE moves a row of a later page into them."""
    rig.run(f"""{create}; INSERT INTO t SELECT 0, repeat('-', 100) FROM generate_series(1, 1200);
        INSERT INTO t SELECT n, lpad(n::text, 100, '0') FROM generate_series(1, {ROWS}) n;
        DELETE FROM t WHERE id = 0""")
    rig.run("VACUUM t")


def read_around(rig, change):
    """Return the keys that a reading sees if `change` is called after its first piece."""
    database = rig.open()
    texts = database.read(database.list_columns())
    first = next(texts)
    change()
    return set(collect([first, *texts])["t.key"])


@pytest.mark.parametrize(
    ("create", "update"),
    [
        (PLAIN, "UPDATE t SET id = -id WHERE id > 2500"),
        (PLAIN, "BEGIN; SAVEPOINT s; UPDATE t SET id = id WHERE id > 2500; RELEASE s; COMMIT"),
        (PARTITIONED, "UPDATE t SET id = -id WHERE id > 2500"),
    ],
    ids=["plain", "in a subtransaction", "to another partition"],
)
def test_a_row_that_moves_to_a_page_that_has_been_read_is_seen(rig, create, update):
    fill(rig, create)

    def move_and_freeze():
        rig.run(update)
        rig.run("VACUUM FREEZE t")
        assert rig.ask("SELECT count(*) FROM t WHERE abs(id) > 2500 AND ctid < '(20,0)'") > 400

    assert read_around(rig, move_and_freeze) == KEYS


def test_ranges_of_pages_alone_would_miss_such_a_row(rig, monkeypatch):
    async def leave_out(*_):
        pass

    monkeypatch.setattr(tables.TableReader, "_read_changes", leave_out)
    fill(rig)
    assert read_around(rig, lambda: rig.run("UPDATE t SET id = -id WHERE id > 2500")) < KEYS


def test_a_row_is_seen_that_a_transaction_had_moved_before_the_reading_and_commits_during_it(rig):
    fill(rig)
    writer = rig.open_session()
    writer.run("BEGIN; UPDATE t SET id = -id WHERE id > 2500")
    rig.run("CREATE TABLE later ()")
    assert read_around(rig, lambda: writer.run("COMMIT")) == KEYS


def test_a_transaction_that_stays_open_makes_no_row_come_twice(rig):
    rig.open_session().run("BEGIN; SELECT pg_current_xact_id()")
    fill(rig)
    assert rig.read() == {"t.key": sorted(KEYS)}


@pytest.mark.parametrize("padding", [0, 3000], ids=["small rows", "large rows"])
def test_rows_that_keep_moving_are_all_seen(rig, monkeypatch, padding):
    monkeypatch.setattr(tables, "GROUP_BYTES", 50_000)
    rig.run(f"""CREATE TABLE t AS SELECT n AS id, lpad(n::text, 100, '0') AS key, repeat('-', {padding}) AS padding
        FROM generate_series(1, 500) n""")
    database = rig.open()
    seen = set()
    for turn, text in enumerate(database.read(database.list_columns())):
        seen.update(text.values.split(b"\0"))
        rig.run(f"UPDATE t SET id = -id WHERE abs(id) % 3 = {turn % 3}")
        rig.run("VACUUM t")
    assert seen >= {b"%0100d" % n for n in range(1, 501)}


def test_a_caller_that_pauses_holds_no_lock_and_no_snapshot(rig):
    fill(rig)

    def migrate():
        until(lambda: not rig.count_readers("xact_start IS NOT NULL"))
        rig.run("SET lock_timeout = '10s'; ALTER TABLE t ADD COLUMN note text")

    assert read_around(rig, migrate) == KEYS


def test_the_last_pass_lets_a_migration_go_first(rig, binaries, monkeypatch):
    if binaries.version == 13:
        pytest.skip("PostgreSQL 13 cannot scan a range of pages, so its last pass keeps the lock")
    monkeypatch.setattr(tables, "RANGE_PAGES", 30)
    fill(rig)
    database = rig.open()
    texts = database.read(database.list_columns())
    seen = [next(texts)]
    rig.run("UPDATE t SET id = -id")
    migration = rig.open_session()
    while seen[-1].values.count(b"\0") + 1 != tables.CHANGES_MAX:  # a piece of the last pass
        seen.append(next(texts))
    with migration.running("ALTER TABLE t ADD COLUMN note text"):
        until(lambda: rig.ask("SELECT count(*) FROM pg_locks WHERE NOT granted"))
        while not rig.ask("SELECT count(*) FROM pg_attribute WHERE attname = 'note'"):
            seen.append(next(texts))
    rest = list(texts)
    assert rest, "the migration has waited for the whole pass"
    assert set(collect(seen + rest)["t.key"]) == KEYS


@pytest.mark.parametrize(
    ("create", "migration"),
    [
        (PLAIN, "VACUUM FULL t"),
        (PARTITIONED, "VACUUM FULL high"),
        (PLAIN, "ALTER TABLE t ALTER key TYPE bytea USING key::bytea"),
        (PLAIN, "CREATE TEMPORARY TABLE copy AS TABLE t; TRUNCATE t; INSERT INTO t TABLE copy"),
        (
            PARTITIONED,
            """CREATE TABLE last AS SELECT * FROM t WHERE id > 2500; DELETE FROM t WHERE id > 2500;
            ALTER TABLE t ATTACH PARTITION last FOR VALUES FROM (2501) TO (MAXVALUE)""",
        ),
    ],
    ids=["vacuum", "vacuum of a partition", "new type", "reload", "new partition"],
)
def test_a_table_that_is_rewritten_is_read_again(rig, create, migration):
    fill(rig, create)
    assert read_around(rig, lambda: rig.run(migration)) == KEYS


@pytest.mark.parametrize(
    ("create", "migration", "failure"),
    [
        (PLAIN, "DROP TABLE t", Failure.NOT_FOUND),
        (PLAIN, "ALTER TABLE t RENAME TO old", Failure.NOT_FOUND),
        (PLAIN, "ALTER TABLE t RENAME key TO name", Failure.NOT_FOUND),
        (PLAIN, f"ALTER TABLE t RENAME TO old; {PLAIN}", Failure.REFUSED),
        (PARTITIONED, "ALTER TABLE t DETACH PARTITION high", Failure.REFUSED),
        (PARTITIONED, "DROP TABLE low", Failure.REFUSED),
        (PLAIN, "ALTER TABLE t ENABLE ROW LEVEL SECURITY", Failure.PERMISSION),
        (PLAIN, "REVOKE ALL ON t FROM {role}", Failure.PERMISSION),
    ],
)
def test_a_table_that_can_no_longer_be_read_whole_voids_the_reading(rig, create, migration, failure):
    fill(rig, create)
    with pytest.raises(SurveyError) as raised:
        read_around(rig, lambda: rig.run(migration.format(role=rig.name)))
    assert raised.value.failure is failure


def test_small_tables_that_are_read_together_are_each_read_whole(rig):
    rig.run(f"""CREATE TABLE a AS SELECT 'a' AS key, 'raw'::bytea AS raw;
        CREATE TABLE b AS SELECT repeat('b', 9000) AS key;
        CREATE TABLE t AS SELECT lpad(n::text, 100, '0') AS key FROM generate_series(1, {ROWS}) n;
        CREATE TABLE z AS SELECT 'z' AS key""")
    assert rig.ask("SELECT relpages FROM pg_class WHERE relname = 't'") == 0
    assert list(rig.read().items()) == [
        ("a.key", [b"a"]),
        ("a.raw", [b"raw"]),
        ("b.key", [b"b" * 9000]),
        ("t.key", sorted(KEYS)),
        ("z.key", [b"z"]),
    ]


def test_a_table_that_is_rewritten_again_and_again_voids_the_reading(rig):
    fill(rig)
    database = rig.open()

    def read_and_rewrite():
        for _ in database.read(database.list_columns()):
            rig.run("VACUUM FULL t")

    with pytest.raises(SurveyError, match="rewritten 3 times"):
        read_and_rewrite()


def test_a_locked_table_is_read_when_the_migration_has_ended(rig):
    fill(rig)
    migration = rig.open_session()
    migration.run("BEGIN; CREATE TEMPORARY TABLE copy AS TABLE t; TRUNCATE t")
    database = rig.open()
    columns = database.list_columns()
    wait_for_reader = """DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP
            PERFORM pg_sleep(0.01); END LOOP;
        WHILE EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$"""
    with migration.running(f"{wait_for_reader}; INSERT INTO t TABLE copy; COMMIT"):
        assert set(collect(database.read(columns))["t.key"]) == KEYS


def test_a_table_that_stays_locked_voids_the_reading(rig, little_patience):
    rig.run(f"CREATE TABLE other (key text); {PLAIN}")
    rig.open_session().run("BEGIN; LOCK t")
    with pytest.raises(SurveyError, match=r"cannot read t in .*lock timeout.*migration") as raised:
        rig.read()
    assert raised.value.failure is Failure.REFUSED
