"""The reader of MySQL and MariaDB sees every value, whatever the tables and the server's settings are like."""

from contextlib import closing, contextmanager

import pytest

from garbagetruck.survey.databases.mysql import tables
from garbagetruck.survey.errors import Failure, SurveyError
from tests.integration.survey.reading import collect, failing, list_mentioned, opened, read_all

NUMBERS = "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 60) SELECT i FROM n) AS n"
NAMES = sorted(b"%d.jpg" % each for each in range(1, 61))
UUID = "6ccd780c-baba-1026-9564-5b8c656024db"


@pytest.fixture
def short_ranges(monkeypatch):
    monkeypatch.setattr(tables, "ROWS_FIRST", 3)
    monkeypatch.setattr(tables, "SMALL_TABLE_ROWS_MAX", 1)
    monkeypatch.setattr(tables, "ROWS_MAX", 7)


@contextmanager
def server_default(server, name, value):
    ((before,),) = server.run(f"SELECT @@global.{name}")
    server.run(f"SET GLOBAL {name} = {value!r}")
    try:
        yield
    finally:
        server.run(f"SET GLOBAL {name} = {before!r}")


@pytest.mark.parametrize("key", ["PRIMARY KEY", ""])
def test_every_type_of_text_arrives_as_utf8(mysql, key):
    mysql.run(
        f"""CREATE TABLE t (
            id INT {key}, size DOUBLE, at DATETIME, western TEXT CHARSET latin1, wide CHAR(9) CHARSET utf16,
            kind ENUM('ü.jpg'), kinds SET('a', 'b'), document JSON, hash BINARY(3), content LONGBLOB,
            hidden TEXT INVISIBLE, computed TEXT AS (CONCAT(id, '.jpg')), with_nul TEXT, unused TEXT)""",
        """INSERT INTO t (id, western, wide, kind, kinds, document, hash, content, hidden, with_nul)
           VALUES (1, '€ü.jpg', '😀.jpg', 'ü.jpg', 'a,b', '["ü.jpg"]', x'ff0001', 'a.jpg', 'b.jpg', 'c\\0.jpg')""",
        "CREATE VIEW seen AS SELECT * FROM t",
        "CREATE TABLE gone (a TEXT)",
        "CREATE VIEW broken AS SELECT * FROM gone",
        "DROP TABLE gone",
        f"GRANT SHOW VIEW ON * TO {mysql.user}",
    )
    assert read_all(mysql.dsn) == {
        "t.western": ["€ü.jpg".encode()],
        "t.wide": ["😀.jpg".encode()],
        "t.kind": ["ü.jpg".encode()],
        "t.kinds": [b"a,b"],
        "t.document": ['["ü.jpg"]'.encode()],
        "t.hash": [b"ff0001", b"\xff\x01"],
        "t.content": [b"a.jpg"],
        "t.hidden": [b"b.jpg"],
        "t.computed": [b"1.jpg"],
        "t.with_nul": [b"c.jpg"],
    }


def test_expression_of_a_generated_column_is_a_definition(mysql):
    mysql.run("CREATE TABLE t (a TEXT, shown TEXT AS (IFNULL(a, 'nobody.png')))")
    with opened(mysql.dsn) as database:
        assert any(b"nobody.png" in each.values for each in database.read(database.list_columns()))


@pytest.mark.parametrize("mysql_server", ["mariadb"], indirect=True)
@pytest.mark.usefixtures("short_ranges")
def test_mariadbs_uuids_and_history_count(mysql):
    mysql.run(
        "CREATE SEQUENCE numbers",
        "CREATE TABLE t (id UUID PRIMARY KEY, name TEXT COMPRESSED) WITH SYSTEM VERSIONING",
        f"INSERT INTO t SELECT UUID(), CONCAT(i, '.jpg') FROM {NUMBERS}",
        "UPDATE t SET name = NULL",
        f"INSERT INTO t VALUES ('{UUID}', NULL)",
        "DELETE FROM t",
    )
    found = read_all(mysql.dsn)
    assert found["t.name"] == NAMES
    assert UUID.encode() in found["t.id"]


@pytest.mark.usefixtures("short_ranges")
def test_names_are_only_text(mysql):
    name = "a`; %s %(b)s \\' ü"
    quoted = "`" + name.replace("`", "``") + "`"
    mysql.run(
        f"CREATE TABLE {quoted} ({quoted} VARCHAR(9) PRIMARY KEY)",
        f"INSERT INTO {quoted} SELECT CONCAT(i, '.jpg') FROM {NUMBERS}",
        "CREATE TABLE Twin (id INT PRIMARY KEY, a TEXT) SELECT 1 AS id, 'a' AS a",
        "CREATE TABLE twin (`select` TEXT) SELECT 'b' AS `select`",
    )
    assert read_all(mysql.dsn) == {f'"{name}"."{name}"': NAMES, "Twin.a": [b"a"], "twin.select": [b"b"]}


@pytest.mark.parametrize(
    ("table", "key"),
    [
        ("a BIGINT UNSIGNED PRIMARY KEY, b INT) ENGINE MyISAM", "18446744073709551615 - i, 0"),
        ("a INT, b DECIMAL(30, 20), PRIMARY KEY (a DESC, b))", "-(i % 3), 1 + i * 0.00000000000000000001"),
        (
            "a VARCHAR(9) CHARSET latin1 COLLATE latin1_german2_ci PRIMARY KEY, b INT)",
            "CONCAT(ELT(i % 3 + 1, 'ä', 'Z''', 'b\\\\'), i), 0",
        ),
        (
            "a CHAR(9) CHARSET utf16 COLLATE utf16_bin, b BINARY(16), PRIMARY KEY (a, b))",
            "i % 2, UNHEX(LEFT(SHA2(i, 256), 32))",
        ),
        ("a VARBINARY(9) PRIMARY KEY, b INT)", "CONCAT(CHAR(i DIV 2 * 8), REPEAT(x'00', i % 2)), 0"),
        ("a TIMESTAMP(3), b INT, PRIMARY KEY (a, b))", "IF(i < 20, 0, FROM_UNIXTIME(1e9 + i / 8)), i"),
        ("a INT, b FLOAT, PRIMARY KEY (a, b))", "i % 4, i / 7"),
        ("a ENUM('z', 'a'), b INT, PRIMARY KEY (a, b))", "i % 2 + 1, i"),
        ("a TEXT, b INT, PRIMARY KEY (a(5)))", "i, 0"),
        ("a INT PRIMARY KEY, b INT) PARTITION BY HASH (a) PARTITIONS 3", "i, 0"),
        ("a INT UNIQUE, b INT)", "NULL, NULL"),
    ],
)
@pytest.mark.usefixtures("short_ranges")
def test_each_row_is_read_once_by_any_key(mysql, table, key):
    mysql.run(
        "SET sql_mode = ''",
        f"CREATE TABLE t (name TEXT, {table}",
        f"INSERT INTO t SELECT CONCAT(i, '.jpg'), {key} FROM {NUMBERS}",
    )
    assert read_all(mysql.dsn)["t.name"] == NAMES


@pytest.mark.parametrize(
    ("name", "value"),
    [("sql_select_limit", 1), ("max_join_size", 1), ("sql_mode", "ANSI,NO_BACKSLASH_ESCAPES"), ("autocommit", 0)],
)
@pytest.mark.usefixtures("short_ranges")
def test_servers_defaults_hide_nothing(mysql, name, value):
    mysql.run(
        f"CREATE TABLE t (i INT PRIMARY KEY) SELECT i, CONCAT(i, '.jpg') AS a, CONCAT(i, '.jpg') AS b FROM {NUMBERS}"
    )
    with server_default(mysql.server, name, value), opened(mysql.dsn) as database:
        assert collect(database.read(database.list_columns())) == {"t.a": NAMES, "t.b": NAMES}
        assert sorted(database.run_query("SELECT a FROM t")) == NAMES
        mysql.run("SET lock_wait_timeout = 10", "DROP TABLE t")


@pytest.mark.parametrize("packet_bytes", [16_384, 1 << 26])
def test_large_values_are_whole_and_come_in_small_pieces(mysql, packet_bytes):
    mysql.run(
        "CREATE TABLE t (i INT PRIMARY KEY, a LONGTEXT CHARSET latin1, b LONGBLOB)",
        f"INSERT INTO t SELECT i, CONCAT(REPEAT('ü', IF(i = 30, 1100000, 30000)), i), REPEAT('b', 30000) FROM {NUMBERS}",
    )
    with server_default(mysql.server, "max_allowed_packet", packet_bytes), opened(mysql.dsn) as database:
        texts = list(database.read(database.list_columns()))
    expected = sorted(f"{'ü' * (1_100_000 if each == 30 else 30_000)}{each}".encode() for each in range(1, 61))
    is_whole = collect(texts) == {"t.a": expected, "t.b": [b"b" * 30_000] * 60}
    assert is_whole
    assert max(len(each.values) for each in texts) < 2_300_000


@pytest.mark.usefixtures("short_ranges")
def test_migration_runs_between_ranges_and_no_row_is_missed(mysql):
    mysql.run(f"CREATE TABLE t (i INT PRIMARY KEY, a TEXT) SELECT i, CONCAT(i, '.jpg') AS a FROM {NUMBERS}")
    with opened(mysql.dsn) as database:
        texts = database.read(database.list_columns())
        first = next(texts)
        mysql.run("SET lock_wait_timeout = 10", "ALTER TABLE t ADD INDEX (a(5))", "UPDATE t SET a = 'b'")
        assert collect([first, *texts]) == {"t.a": NAMES}


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE t MODIFY i VARCHAR(9)",
        "ALTER TABLE t DROP a",
        "DROP TABLE t",
        "INSERT INTO u SELECT * FROM t; RENAME TABLE t TO old, u TO t",
    ],
)
@pytest.mark.usefixtures("short_ranges")
def test_migration_that_may_hide_rows_voids_the_reading(mysql, change):
    mysql.run(f"CREATE TABLE t (i INT PRIMARY KEY, a TEXT) SELECT i, 'a' AS a FROM {NUMBERS}", "CREATE TABLE u LIKE t")
    with opened(mysql.dsn) as database:
        texts = database.read(database.list_columns()[:1])
        next(texts)
        mysql.run(*change.split(";"))
        with failing(Failure.UNREACHABLE, "migration"):
            list(texts)


def test_dropped_table_without_text_does_not_void_the_reading_of_a_small_one(mysql):
    mysql.run("CREATE TABLE t (i INT PRIMARY KEY, a TEXT) SELECT 1 AS i, 'a' AS a", "CREATE TABLE scratch (i INT)")
    with opened(mysql.dsn) as database:
        texts = database.read(database.list_columns()[:1])
        assert next(texts).values == b"a"
        mysql.run("DROP TABLE scratch")
        assert list(texts) == []


@pytest.mark.parametrize("engine", ["InnoDB", pytest.param("MyISAM", marks=pytest.mark.long)])
def test_locked_table_does_not_look_empty(mysql, engine):
    mysql.run(f"CREATE TABLE t (a TEXT) ENGINE {engine}")
    with closing(mysql.server.connect(mysql.name)) as migration:
        migration.query("LOCK TABLES t WRITE")
        with failing(Failure.UNREACHABLE, "Lock wait"):
            read_all(mysql.dsn)


@pytest.mark.parametrize("mysql_server", ["mariadb"], indirect=True)
def test_table_that_the_catalog_cannot_open_does_not_look_empty(mysql):
    mysql.run("CREATE TABLE t (a TEXT) ENGINE MyISAM", "FLUSH TABLES")
    (mysql.server.folder / "data" / mysql.name / "t.frm").write_bytes(b"damaged")
    with failing(Failure.NOT_FOUND, "cannot open t"):
        read_all(mysql.dsn)


def test_query_returns_all_its_values_as_text(mysql):
    mysql.run("CREATE TABLE t (a TEXT CHARSET latin1) SELECT 'ü%s' AS a")
    query = "WITH u AS (SELECT a FROM t) SELECT a, a, 17, NULL FROM u -- all\n;"
    with opened(mysql.dsn) as database:
        assert list(database.run_query(query)) == ["ü%s".encode()] * 2 + [b"17"]


def test_query_has_the_servers_sql_mode_also_after_a_reading(mysql):
    with server_default(mysql.server, "sql_mode", "PIPES_AS_CONCAT"), opened(mysql.dsn) as database:
        list(database.read([]))
        assert list(database.run_query("SELECT 'a' || '*'")) == [b"a*"]


@pytest.mark.parametrize("other_warnings", [0, 1100])
def test_query_whose_value_is_too_large_does_not_look_empty(mysql, other_warnings):
    mysql.run("CREATE TABLE t (a TEXT)", "INSERT INTO t VALUES " + "('x'), " * other_warnings + "('20000')")
    small_packets = server_default(mysql.server, "max_allowed_packet", 16_384)
    with small_packets, opened(mysql.dsn) as database, failing(Failure.SETTINGS, "not be complete"):
        list(database.run_query("SELECT REPEAT('a', a + 0) FROM t"))


@pytest.mark.parametrize(
    "query",
    [
        "DELETE FROM t",
        "DROP TABLE t",
        "SELECT wipe()",
        "SELECT 1; DELETE FROM t",
        "SET SESSION TRANSACTION READ WRITE",
        "SELECT a FROM t INTO OUTFILE 'copy'",
        "SELECT misspelled FROM t",
        "",
    ],
)
def test_query_can_only_read_even_with_all_rights(mysql, query):
    mysql.run(
        "CREATE TABLE t (a TEXT) SELECT 'a.jpg' AS a",
        "CREATE FUNCTION wipe() RETURNS INT DETERMINISTIC BEGIN DELETE FROM t; RETURN 1; END",
        f"GRANT ALL ON *.* TO {mysql.user}",
    )
    with opened(mysql.dsn) as database:
        with failing(Failure.SETTINGS):
            list(database.run_query(query))
        assert collect(database.read(database.list_columns())) == {"t.a": [b"a.jpg"]}


def test_definitions_mention_files(mysql):
    mysql.run(
        "CREATE TABLE users (avatar VARCHAR(40) DEFAULT 'it''s é.jpg', raw VARBINARY(40) DEFAULT 'binary.jpg')",
        "CREATE VIEW seen AS SELECT 'view.jpg' AS name",
        "CREATE TRIGGER fill BEFORE INSERT ON users FOR EACH ROW SET NEW.avatar = 'trigger.jpg'",
        f"GRANT TRIGGER, SHOW VIEW ON * TO {mysql.user}",
    )
    paths = {"it's é.jpg", "binary.jpg", "view.jpg", "trigger.jpg"}
    assert list_mentioned(mysql.dsn, *paths, "absent.jpg") == paths


def test_view_whose_definition_is_hidden_is_read_or_refused(mysql):
    mysql.run("CREATE TABLE t SELECT 1 AS id", "CREATE VIEW seen AS SELECT 'a.jpg' AS name FROM t")
    assert read_all(mysql.dsn) == {"seen.name": [b"a.jpg"]}
    mysql.run("DROP TABLE t")
    with pytest.raises(SurveyError, match="SHOW VIEW"):
        read_all(mysql.dsn)


def test_view_of_another_database_is_read(mysql):
    mysql.run(
        f"CREATE DATABASE {mysql.name}_shared",
        f"CREATE TABLE {mysql.name}_shared.t SELECT 'a.jpg' AS name",
        "CREATE TABLE own SELECT 1 AS id",
        f"CREATE VIEW t AS SELECT far.name FROM own, {mysql.name}_shared.t AS far",
        f"GRANT SHOW VIEW ON * TO {mysql.user}",
    )
    assert read_all(mysql.dsn) == {"t.name": [b"a.jpg"]}


@pytest.mark.usefixtures("short_ranges")
def test_row_whose_key_changes_is_not_missed(mysql):
    mysql.run(f"CREATE TABLE t (i INT PRIMARY KEY) SELECT i, CONCAT(i, '.jpg') AS name FROM {NUMBERS}")
    with opened(mysql.dsn) as database:
        texts = database.read(database.list_columns())
        first = next(texts)
        mysql.run("UPDATE t SET i = -i", "SET lock_wait_timeout = 1", "ALTER TABLE t COMMENT 'not held up'")
        assert collect([first, *texts])["t.name"] == NAMES
