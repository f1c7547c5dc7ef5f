"""The reader of SQLite sees every value, whatever the tables are like."""

import sqlite3
from contextlib import closing

import pytest

from garbagetruck.survey.databases.interface import TEXT_BYTES
from garbagetruck.survey.errors import Failure
from tests.integration.survey.reading import collect, failing, list_mentioned, opened, read_all

ROWS = 600
NUMBERS = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})"
PADDING = "printf('%.6000c', 'x')"
"""Makes a table of `ROWS` rows take several batches."""
NAMES = sorted(b"%d.jpg" % each for each in range(1, ROWS + 1))


@pytest.fixture
def app(tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db", autocommit=True, timeout=0)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        yield connection


@pytest.fixture
def dsn(tmp_path):
    return f"sqlite:{tmp_path}/app.db"


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16le", "UTF-16be"])
def test_any_column_can_hold_text(app, dsn, encoding):
    app.executescript(f"""
        PRAGMA encoding = '{encoding}';
        CREATE TABLE t (id INTEGER PRIMARY KEY, size INT, at DATETIME, name string, anything);
        INSERT INTO t VALUES (1, 5, 1.5, '17', 'a' || char(0) || 'b.jpg'), (2, 'ü.jpg', x'612e706e67', NULL, x'ff00fe');
        CREATE TABLE exact (size INT, name ANY, twice TEXT AS (name || name)) STRICT;
        INSERT INTO exact VALUES (1, 'a');
        CREATE TABLE odd (id INTEGER PRIMARY KEY DESC);
        INSERT INTO odd VALUES ('no rowid');
        CREATE VIEW broken AS SELECT * FROM gone;
    """)
    assert read_all(dsn) == {
        "t.size": ["ü.jpg".encode()],
        "t.at": [b"a.png"],
        "t.name": [b"17"],
        "t.anything": [b"ab.jpg", b"ff00fe", b"\xff\xfe"],
        "exact.name": [b"a"],
        "exact.twice": [b"aa"],
        "odd.id": [b"no rowid"],
    }


def test_text_need_not_be_utf8(app, dsn):
    app.executescript("CREATE TABLE t (a TEXT); INSERT INTO t VALUES (CAST(x'fc2e6a7067' AS TEXT)), ('a' || char(0))")
    assert read_all(dsn) == {"t.a": [b"a", b"\xfc.jpg"]}


@pytest.mark.skipif(sqlite3.sqlite_version_info < (3, 45), reason="this SQLite has no JSONB")
def test_jsonb_is_read_as_json(app, dsn):
    text = '{"files":["' + "a" * 70 + '.jpg"]}'
    app.execute("CREATE TABLE t AS SELECT jsonb(?) AS a UNION ALL SELECT CAST('Key.jpg' AS BLOB)", [text])
    assert read_all(dsn) == {"t.a": [b"Key.jpg", text.encode()]}


def test_names_are_only_text(app, dsn):
    app.executescript("""
        CREATE TABLE "a""; DROP TABLE b; --" ("?" TEXT, "x.y :z" TEXT, "" TEXT, "select" TEXT PRIMARY KEY) WITHOUT ROWID;
        INSERT INTO "a""; DROP TABLE b; --" VALUES ('1', '2', '3', '4');
        CREATE TABLE sqliteish (a); INSERT INTO sqliteish VALUES ('5');
    """)
    assert sorted(read_all(dsn).values()) == [[b"1"], [b"2"], [b"3"], [b"4"], [b"5"]]


def test_widest_table_is_read(app, dsn):
    count = app.getlimit(sqlite3.SQLITE_LIMIT_COLUMN)
    app.execute(f"CREATE TABLE t ({', '.join(f'c{each} DEFAULT x' for each in range(count))})")
    app.execute("INSERT INTO t DEFAULT VALUES")
    assert len(read_all(dsn)) == count


@pytest.mark.parametrize(
    ("encoding", "table", "key"),
    [
        ("UTF-8", "(name, padding, a INTEGER PRIMARY KEY, b)", "i - 300, 0"),
        ("UTF-8", "(name, padding, rowid, OID)", "7, 7"),
        ("UTF-8", "(name, padding, rowid, _rowid_, oid AS (7))", "7, 7"),
        ("UTF-8", "(name, padding, a, b, PRIMARY KEY (a, b))", "NULL, NULL"),
        ("UTF-8", "(name, padding, a, b, PRIMARY KEY (a, b DESC)) WITHOUT ROWID", "i % 2, i / 3.0"),
        ("UTF-8", "(name, padding, a PRIMARY KEY, b) WITHOUT ROWID", "CAST(x'ff00' || i AS TEXT), 0"),
        (
            "UTF-8",
            "(name, padding, a COLLATE NOCASE, b, PRIMARY KEY (a COLLATE BINARY, b)) WITHOUT ROWID",
            "iif(i % 2, 'a', 'A'), i / 2",
        ),
        (
            "UTF-16le",
            "(name, padding, a PRIMARY KEY, b) WITHOUT ROWID",
            "CASE i % 3 WHEN 0 THEN i WHEN 1 THEN char(200 + i) ELSE CAST(i AS BLOB) END, 0",
        ),
    ],
)
def test_each_row_is_read_once_by_any_key(app, dsn, encoding, table, key):
    app.executescript(f"""
        PRAGMA encoding = '{encoding}';
        CREATE TABLE t {table};
        {NUMBERS} INSERT INTO t SELECT i || '.jpg', {PADDING}, {key} FROM n;
    """)
    with opened(dsn) as database:
        texts = list(database.read(database.list_columns()))
    assert collect(texts)["t.name"] == NAMES
    assert max(len(each.values) for each in texts) < 1.1 * TEXT_BYTES


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM t WHERE name IS NULL; VACUUM",
        "UPDATE t SET padding = 'y'",
        "CREATE TABLE u AS SELECT * FROM t ORDER BY rowid DESC; DROP TABLE t; ALTER TABLE u RENAME TO t",
    ],
)
def test_application_writes_between_batches_and_no_row_is_missed(app, dsn, journal, change):
    app.executescript(f"""
        PRAGMA journal_mode = {journal};
        CREATE TABLE t (name, padding);
        {NUMBERS} INSERT INTO t SELECT NULL, {PADDING} FROM n LIMIT 100;
        {NUMBERS} INSERT INTO t SELECT i || '.jpg', {PADDING} FROM n;
    """)
    with opened(dsn) as database:
        texts = database.read(database.list_columns())
        first = next(texts)
        app.executescript(change)
        assert set(collect([first, *texts])["t.name"]) == set(NAMES)


def test_endless_vacuums_end_the_reading(app, dsn):
    app.executescript(f"CREATE TABLE t (a); {NUMBERS} INSERT INTO t SELECT {PADDING} FROM n")
    with opened(dsn) as database, failing(Failure.UNREACHABLE, "kept changing"):
        for _ in database.read(database.list_columns()):
            app.execute("VACUUM")


@pytest.mark.parametrize("change", ["ALTER TABLE t RENAME a TO b", "DROP TABLE t"])
def test_column_that_is_gone_does_not_look_empty(app, dsn, change):
    app.executescript("CREATE TABLE t (a); INSERT INTO t VALUES ('a.jpg')")
    with opened(dsn) as database:
        columns = database.list_columns()
        app.execute(change)
        with failing(Failure.REFUSED, "no such"):
            list(database.read(columns))


def test_full_text_is_read_without_its_index(app, dsn):
    app.executescript("""
        CREATE VIRTUAL TABLE new USING fts5(body); INSERT INTO new VALUES ('a.jpg'), ('gone.jpg');
        DELETE FROM new WHERE rowid = 2;
        CREATE VIRTUAL TABLE old USING fts4(body); INSERT INTO old VALUES ('b.jpg');
        CREATE VIRTUAL TABLE words USING fts5vocab(new, row);
        CREATE TABLE new_uploads_data (a); INSERT INTO new_uploads_data VALUES ('c.jpg');
    """)
    assert read_all(dsn) == {
        "new_content.c0": [b"a.jpg"],
        "old_content.c0body": [b"b.jpg"],
        "new_uploads_data.a": [b"c.jpg"],
    }


def test_virtual_table_without_its_module_is_read_where_it_is_stored_or_refused(app, dsn):
    app.executescript("""
        CREATE VIRTUAL TABLE stored USING fts5(body); INSERT INTO stored VALUES ('a.jpg');
        CREATE VIRTUAL TABLE elsewhere USING fts5vocab(stored, row);
        PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = replace(sql, 'USING fts5', 'USING unknown');
    """)
    with failing(Failure.REFUSED, "elsewhere .* no such module"):
        read_all(dsn)
    with opened(dsn) as database:
        columns = [each for each in database.list_columns() if not each.is_ignored(["elsewhere"])]
        assert collect(database.read(columns))["stored_content.c0"] == [b"a.jpg"]


def test_applications_own_collation_is_not_needed(app, dsn):
    app.create_collation("own", lambda one, other: (one > other) - (one < other))
    app.executescript("CREATE TABLE t (a TEXT COLLATE own UNIQUE, b INT COLLATE own); INSERT INTO t VALUES ('a', 'b')")
    assert read_all(dsn) == {"t.a": [b"a"], "t.b": [b"b"]}


def test_key_with_the_applications_own_collation_is_not_needed(app, dsn):
    app.create_collation("own", lambda one, other: (one < other) - (one > other))
    app.executescript(f"""
        CREATE TABLE t (name TEXT COLLATE own PRIMARY KEY, padding) WITHOUT ROWID;
        {NUMBERS} INSERT INTO t SELECT i || '.jpg', {PADDING} FROM n;
    """)
    assert read_all(dsn)["t.name"] == NAMES


def test_applications_own_function_is_not_needed(app, dsn):
    app.create_function("own", 1, str.upper, deterministic=True)
    app.executescript("CREATE TABLE t (a, b AS (own(a)), c AS (own(a)) STORED); INSERT INTO t VALUES ('a')")
    assert read_all(dsn) == {"t.a": [b"a"], "t.c": [b"A"]}


def test_definitions_mention_files(app, dsn):
    app.executescript("""
        CREATE TABLE users (avatar DEFAULT 'it''s é.jpg', banner DEFAULT "quoted.jpg");
        CREATE VIEW seen AS SELECT 'view.jpg';
        CREATE TRIGGER fill AFTER INSERT ON users BEGIN UPDATE users SET avatar = 'trigger.jpg'; END;
    """)
    paths = {"it's é.jpg", "quoted.jpg", "view.jpg", "trigger.jpg"}
    assert list_mentioned(dsn, *paths, "absent.jpg") == paths


@pytest.mark.parametrize(
    "damage",
    [
        lambda _: b"",
        lambda _: b"name,size\n" * 99,
        lambda whole: whole[:-9000],
        lambda whole: whole[:8192].ljust(len(whole)),
    ],
    ids=["empty", "no database", "cut short", "overwritten"],
)
def test_damaged_file_does_not_look_empty(app, dsn, tmp_path, damage):
    app.executescript(f"CREATE TABLE t (a); {NUMBERS} INSERT INTO t SELECT {PADDING} FROM n LIMIT 9")
    (tmp_path / "app.db").write_bytes(damage((tmp_path / "app.db").read_bytes()))
    with failing(Failure.INVALID_ANSWER):
        read_all(dsn)


def test_query_returns_all_its_values_as_text(app, dsn):
    app.executescript("""
        CREATE TABLE t (a); INSERT INTO t VALUES ('["ü.jpg", 17, null]');
        CREATE VIRTUAL TABLE search USING fts5(body); INSERT INTO search VALUES ('b.jpg');
    """)
    with opened(dsn) as database:
        assert list(database.run_query("SELECT value FROM t, json_each(a);")) == ["ü.jpg".encode(), b"17"]
        assert list(database.run_query("SELECT body, '%' FROM search WHERE search MATCH 'b'")) == [b"b.jpg", b"%"]


@pytest.mark.parametrize(
    "query",
    [
        "DELETE FROM t RETURNING a",
        "CREATE TEMP TABLE u (a)",
        "ATTACH '{folder}/other.db' AS other",
        "VACUUM INTO '{folder}/other.db'",
        "PRAGMA journal_mode = WAL",
        "COMMIT",
        "SELECT 1; DELETE FROM t",
        'SELECT "misspelled" FROM t',
        "SELECT ?",
        "-- nothing",
    ],
)
def test_query_can_only_read(app, dsn, tmp_path, query):
    app.executescript("CREATE TABLE t (a); INSERT INTO t VALUES ('a.jpg')")
    with opened(dsn) as database, failing(Failure.SETTINGS):
        list(database.run_query(query.format(folder=tmp_path)))
    assert read_all(dsn) == {"t.a": [b"a.jpg"]}
    assert [each.name for each in tmp_path.iterdir()] == ["app.db"]
