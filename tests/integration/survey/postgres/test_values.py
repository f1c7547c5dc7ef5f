"""Whatever can hold text is listed, and all of it is read."""

import asyncpg
import psycopg
import pytest

from garbagetruck.survey.databases.interface import TEXT_BYTES
from garbagetruck.survey.databases.postgres import large_objects, tables
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rules.search import find_mentions
from garbagetruck.survey.rules.spelling import list_spellings
from tests.integration.survey.postgres.rig import Rig, collect, read_all
from tests.integration.survey.reading import list_mentioned

UUID = "0f8fad5b-d9cb-469f-a165-70867728950e"
TYPES = """CREATE EXTENSION hstore; CREATE EXTENSION citext; CREATE EXTENSION ltree;
    CREATE DOMAIN key AS varchar(80); CREATE DOMAIN short_key AS key; CREATE DOMAIN keys AS text[];
    CREATE DOMAIN blob AS bytea; CREATE DOMAIN amount AS numeric; CREATE TYPE icon AS ENUM ('a.jpg');
    CREATE TYPE photo AS (width integer, key text, raw bytea); CREATE TYPE span AS RANGE (subtype = text)"""
SAMPLES = {
    "text": ("'é.jpg'", ["é.jpg"]),
    "char(9)": ("'a.jpg'", ["a.jpg"]),
    "name": ("'a.jpg'", ["a.jpg"]),
    "citext": ("'A.jpg'", ["A.jpg"]),
    "short_key": ("'a.jpg'", ["a.jpg"]),
    "icon": ("'a.jpg'", ["a.jpg"]),
    "ltree": ("'a.jpg'", ["a.jpg"]),
    "uuid": (f"'{UUID}'", [UUID]),
    "xml": ("'<a>a.jpg</a>'", ["<a>a.jpg</a>"]),
    "json": (r"""'["a.jpg\u0000"]'""", [r'["a.jpg\u0000"]']),
    "jsonb": ("""'{"k": "a.jpg"}'""", ['{"k": "a.jpg"}']),
    "tsvector": ("'a.jpg'", ["'a.jpg'"]),
    "span": ("'[a.jpg,b.jpg]'", ["[a.jpg,b.jpg]"]),
    "hstore": ("'k=>a.jpg'", ['{"k": "a.jpg"}']),
    "photo": ("(1, 'a.jpg', 'b.jpg')", ['{"width":1,"key":"a.jpg","raw":"b.jpg"}']),
    "text[]": ("'{{a.jpg},{NULL}}'", ["{{a.jpg},{NULL}}"]),
    "keys": ("'{a.jpg}'", ["{a.jpg}"]),
    "keys[]": ("""'{"{a.jpg}"}'""", ['[["a.jpg"]]']),
    "uuid[]": (f"'{{{UUID}}}'", [f"{{{UUID}}}"]),
    "jsonb[]": ("""ARRAY['{"k": "a.jpg"}'::jsonb]""", ['[{"k": "a.jpg"}]']),
    "photo[]": ("ARRAY[(1, 'a.jpg', NULL)::photo]", ['[{"width":1,"key":"a.jpg","raw":null}]']),
    "bytea": (r"'a\000.\000j\000'", ["61002e006a00", "a.j"]),
    "blob": ("'a.jpg'", ["a.jpg"]),
    "bytea[]": ("'{{a.jpg,NULL},{\"\",b.jpg}}'", ["a.jpg", "b.jpg"]),
    "blob[]": ("'{a.jpg}'", ["a.jpg"]),
}
WITHOUT_TEXT = ("bigint", "amount", "boolean", "timestamptz", "interval", "inet", "point", "int4range", "float8[]")


@pytest.mark.parametrize("has_column_grants", [False, True])
def test_every_type_that_can_hold_text_is_read(rig, has_column_grants):
    samples = dict(SAMPLES)
    if not rig.ask("SELECT setting LIKE '%libxml%' FROM pg_config WHERE name = 'CONFIGURE'"):
        del samples["xml"]
    names = ", ".join(f'"{each}"' for each in samples)
    rig.run(TYPES)
    rig.run(f"CREATE TABLE t ({', '.join(f'"{each}" {each}' for each in (*samples, *WITHOUT_TEXT))})")
    rig.run(f"INSERT INTO t ({names}) VALUES ({', '.join(sql for sql, _ in samples.values())})")
    rig.run("INSERT INTO t DEFAULT VALUES")
    if has_column_grants:
        rig.run(f"REVOKE ALL ON t FROM {rig.name}; GRANT SELECT ({names}) ON t TO {rig.name}")
    database = rig.open()
    assert [column.name for column in database.list_columns()] == [*samples, "definitions"]
    assert read_all(database) == {f"t.{name}": [each.encode() for each in want] for name, (_, want) in samples.items()}


def test_every_relation_with_rows_of_its_own_is_read(rig):
    rig.run(f"""CREATE TABLE photos AS SELECT 'a' AS key; CREATE UNLOGGED TABLE jobs AS SELECT 'b' AS key;
        CREATE MATERIALIZED VIEW feed AS SELECT 'c' AS key;
        CREATE MATERIALIZED VIEW later AS SELECT 'd' AS key WITH NO DATA;
        CREATE VIEW seen AS SELECT 'e' AS key; CREATE TEMPORARY TABLE passing AS SELECT 'f' AS key;
        CREATE SCHEMA shop; CREATE TABLE shop.photos AS SELECT 'g' AS key;
        GRANT USAGE ON SCHEMA shop TO {rig.name}; GRANT SELECT ON shop.photos TO {rig.name}""")
    assert rig.read() == {"photos.key": [b"a"], "jobs.key": [b"b"], "feed.key": [b"c"], "shop.photos.key": [b"g"]}


def test_partitions_and_heirs_are_read_through_a_grant_on_their_root(rig, small_steps):
    rig.run(f"""CREATE SCHEMA hidden;
        CREATE TABLE photos (id integer, key text) PARTITION BY RANGE (id);
        CREATE TABLE hidden.few PARTITION OF photos FOR VALUES FROM (0) TO (10);
        CREATE TABLE hidden.rest PARTITION OF photos DEFAULT PARTITION BY HASH (id);
        CREATE TABLE hidden.even PARTITION OF hidden.rest FOR VALUES WITH (MODULUS 2, REMAINDER 0);
        CREATE TABLE hidden.odd (key text, id integer);
        ALTER TABLE hidden.rest ATTACH PARTITION hidden.odd FOR VALUES WITH (MODULUS 2, REMAINDER 1);
        INSERT INTO photos SELECT n, repeat(n || '.', CASE n % 7 WHEN 0 THEN 1500 ELSE 1 END)
            FROM generate_series(1, 2000) n;
        CREATE TABLE unused (key text) PARTITION BY LIST (key);
        CREATE TABLE media (key text); CREATE TABLE videos (poster text) INHERITS (media);
        INSERT INTO media VALUES ('a'); INSERT INTO videos VALUES ('b', 'c');
        CREATE TEMPORARY TABLE passing () INHERITS (media);
        REVOKE ALL ON videos FROM {rig.name}; GRANT SELECT (poster) ON videos TO {rig.name}""")
    keys = sorted(b"%d." % n * (1 if n % 7 else 1500) for n in range(1, 2001))
    assert rig.read() == {"photos.key": keys, "media.key": [b"a", b"b"], "videos.poster": [b"c"]}


def test_foreign_tables_are_read_also_as_partitions_and_with_their_heirs(rig, servers_folder):
    file = servers_folder / f"{rig.name}.csv"
    file.write_text("old.jpg\n")
    file.chmod(0o644)
    rig.run(f"""CREATE EXTENSION file_fdw; CREATE SERVER files FOREIGN DATA WRAPPER file_fdw;
        CREATE TABLE photos (key text) PARTITION BY LIST (key); CREATE TABLE new PARTITION OF photos DEFAULT;
        CREATE FOREIGN TABLE old PARTITION OF photos FOR VALUES IN ('old.jpg') SERVER files OPTIONS (filename '{file}');
        INSERT INTO photos VALUES ('new.jpg');
        CREATE FOREIGN TABLE far (key text) SERVER files OPTIONS (filename '{file}');
        CREATE TABLE near () INHERITS (far); INSERT INTO near VALUES ('heir.jpg')""")
    assert rig.read() == {"photos.key": [b"new.jpg", b"old.jpg"], "far.key": [b"heir.jpg", b"old.jpg"]}


def test_a_foreign_table_that_cannot_be_read_does_not_look_empty(rig):
    rig.run(f"""CREATE EXTENSION postgres_fdw; CREATE FOREIGN DATA WRAPPER far HANDLER postgres_fdw_handler;
        CREATE SERVER far FOREIGN DATA WRAPPER far OPTIONS (host '127.0.0.1', port '{rig.server.port}');
        CREATE FOREIGN TABLE elsewhere (key text) SERVER far""")
    with pytest.raises(SurveyError, match=r"elsewhere .* USER MAPPING"):
        rig.read()


def test_a_partition_that_is_half_detached_is_read_by_itself(rig, binaries, small_steps):
    if binaries.version == 13:
        pytest.skip("PostgreSQL 13 detaches a partition in one step")
    rig.run("""CREATE TABLE photos (key text) PARTITION BY RANGE (key);
        CREATE TABLE old PARTITION OF photos FOR VALUES FROM ('0') TO ('9');
        INSERT INTO photos SELECT lpad(n::text, 100, '0') FROM generate_series(1, 2000) n""")
    database = rig.open()
    texts = database.read(database.list_columns())
    next(texts)
    rig.open_session().run("BEGIN; SELECT FROM photos")
    migration = rig.open_session()
    migration.run("SET lock_timeout = '200ms'")
    with pytest.raises(asyncpg.LockNotAvailableError):
        migration.run("ALTER TABLE photos DETACH PARTITION old CONCURRENTLY")
    with pytest.raises(SurveyError, match="lost a partition"):
        list(texts)
    assert {label: len(values) for label, values in rig.read().items()} == {"old.key": 2000}


def test_definitions_mention_files(rig):
    rig.run("""CREATE DOMAIN picture AS text DEFAULT 'domain.jpg';
        CREATE TABLE users (avatar text DEFAULT 'it''s é.jpg'); CREATE VIEW seen AS SELECT 'view.jpg' AS key;
        CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.avatar = 'routine.jpg'; END $$;
        CREATE TRIGGER fill BEFORE INSERT ON users FOR EACH ROW EXECUTE FUNCTION fill('trigger.jpg')""")
    paths = {"domain.jpg", "it's é.jpg", "view.jpg", "routine.jpg", "trigger.jpg"}
    assert list_mentioned(rig.get_dsn(), *paths, "absent.jpg") == paths


def test_locked_temporary_table_holds_up_no_reading(rig):
    rig.run("CREATE TABLE photos (key text DEFAULT 'default.jpg')")
    with psycopg.connect(rig.get_dsn()) as other:
        other.execute("CREATE TEMP TABLE work (name text DEFAULT 'x')")
        other.commit()
        other.execute("TRUNCATE work")
        assert list_mentioned(rig.get_dsn(), "default.jpg") == {"default.jpg"}


@pytest.mark.parametrize("has_column_grants", [False, True])
def test_names_are_only_text(rig, has_column_grants):
    database = rig.open()
    names = ['a"; DROP TABLE b; --', "it's $1 %s {0} \\", "Ü.\n", "select", "size", "source", "element", "v0", "page"]
    columns = ", ".join(map(database.quote, names))
    for name in map(database.quote, names):
        rig.run(f"""CREATE SCHEMA {name}; GRANT USAGE ON SCHEMA {name} TO {rig.name};
            CREATE TABLE {name}.{name} ({columns}) AS VALUES ({", ".join(["repeat('x', 300)"] * len(names))});
            GRANT SELECT {f"({columns})" if has_column_grants else ""} ON {name}.{name} TO {rig.name}""")
    found = {text.column[1:]: text.values for text in database.read(database.list_columns())}
    assert found == {(table, table, column): b"x" * 300 for table in names for column in names}


def test_a_table_may_have_as_many_columns_as_the_server_allows(rig):
    rig.run(f"CREATE TABLE t ({', '.join(f'c{n} text' for n in range(1600))}); INSERT INTO t (c1599) VALUES ('a')")
    assert rig.read() == {"t.c1599": [b"a"]}


def test_the_search_path_decides_the_labels_and_replaces_no_function(rig):
    rig.run(f"""CREATE TABLE photos AS SELECT 'a' AS key; CREATE SCHEMA shop;
        CREATE TABLE shop.photos AS SELECT 'b' AS key;
        CREATE FUNCTION shop.textsend(text) RETURNS bytea LANGUAGE sql AS 'SELECT NULL::bytea';
        GRANT USAGE ON SCHEMA shop TO {rig.name}; GRANT SELECT ON shop.photos TO {rig.name};
        ALTER ROLE {rig.name} SET search_path = shop, pg_catalog""")
    assert rig.read() == {"public.photos.key": [b"a"], "photos.key": [b"b"]}
    assert list(rig.open().run_query("TABLE photos")) == [b"b"]


def test_tables_come_in_the_order_of_their_first_columns(rig):
    rig.run("CREATE TABLE a AS SELECT 'x' AS one, 'x' AS two, 'x' AS three; CREATE TABLE b AS SELECT 'x' AS one")
    database = rig.open()
    one, _, three, other, _ = database.list_columns()
    assert [text.column for text in database.read([other, one, three])] == [other, one, three]
    assert list(database.read([])) == []


@pytest.mark.parametrize(
    ("encoding", "stored", "want"),
    [
        ("SQL_ASCII", b"\xe9\xc3\xa9", b"\xe9\xc3\xa9"),
        ("LATIN1", b"\xe9", "é".encode()),
        ("WIN1252", b"\x80\x9d", "€".encode() + b"\x9d"),
        ("EUC_JP", "写".encode("euc_jp"), "写".encode()),
    ],
)
def test_text_comes_as_utf8_and_no_byte_is_refused(primary, encoding, stored, want):
    with Rig(primary, encoding) as rig:
        rig.run(rf"CREATE TABLE t AS SELECT convert_from('\x{stored.hex()}', '{encoding}') AS key")
        assert rig.read() == {"t.key": [want]}
        assert list(rig.open().run_query("TABLE t")) == [want]


@pytest.mark.parametrize("has_column_grants", [False, True])
def test_large_values_come_whole_and_a_few_at_a_time(rig, monkeypatch, small_steps, has_column_grants):
    monkeypatch.setattr(tables, "GROUP_BYTES", 100_000)
    rig.run("CREATE TABLE t AS SELECT repeat(chr(96 + n), n * 40000) AS body FROM generate_series(1, 26) n")
    if has_column_grants:
        rig.run(f"REVOKE ALL ON t FROM {rig.name}; GRANT SELECT (body) ON t TO {rig.name}")
    database = rig.open()
    values = [text.values for text in database.read(database.list_columns())]
    assert values == [bytes([96 + n]) * n * 40_000 for n in range(1, 27)]


def test_a_value_that_is_stored_compressed_does_not_count_as_small(rig, binaries, monkeypatch):
    if binaries.version == 13:
        pytest.skip("PostgreSQL 13 does not tell whether a value is compressed")
    monkeypatch.setattr(tables, "GROUP_BYTES", 5_000)
    rig.run("CREATE TABLE t AS SELECT to_jsonb(repeat('x', 50000)) AS body FROM generate_series(1, 10)")
    database = rig.open()
    assert [len(text.values) for text in database.read(database.list_columns())] == [50_002] * 10


def test_a_long_column_is_cut_between_its_values(rig):
    rig.run("CREATE TABLE t AS SELECT lpad(n::text, 1000, '0') AS key FROM generate_series(1, 5000) n")
    database = rig.open()
    texts = list(database.read(database.list_columns()))
    assert max(len(text.values) for text in texts) <= TEXT_BYTES + 1000
    assert collect(texts) == {"t.key": [b"%01000d" % n for n in range(1, 5001)]}


@pytest.mark.parametrize("right", ["pg_largeobject", "LARGE OBJECT 1, 2, 3, 4, 4294967295"])
def test_large_objects_are_searched(rig, monkeypatch, right):
    monkeypatch.setattr(large_objects, "OBJECTS_MAX", 2)
    database = rig.open()
    assert [column.label for column in database.list_columns()] == ["(schema).definitions"]
    rig.run(f"""SELECT lo_from_bytea(1, 'first.jpg'), lo_create(2), lo_from_bytea(4294967295, 'last.jpg'),
            lo_from_bytea(3, (repeat('-', {large_objects.SLICE_BYTES - 4}) || 'across.jpg')::bytea), lo_create(4);
        SELECT lo_put(4, 5000000, 'sparse.jpg'); GRANT SELECT ON {right} TO {rig.name}""")
    names = [b"first.jpg", b"across.jpg", b"sparse.jpg", b"last.jpg", b"absent.jpg"]
    columns = database.list_columns()
    found = find_mentions(enumerate(map(list_spellings, names)), lambda: database.read(columns))
    assert {file: column.label for file, column in found} == dict.fromkeys(range(4), "pg_largeobject.data")
