"""What the role cannot read whole voids the reading, and the error has the statements that mend it."""

import pytest

from garbagetruck.survey.databases.postgres import rights
from garbagetruck.survey.errors import Failure, SurveyError
from tests.integration.survey.postgres.rig import collect


def refusal_of(rig):
    database = rig.open()
    with pytest.raises(SurveyError) as raised:
        next(database.read(database.list_columns()))
    assert raised.value.failure is Failure.PERMISSION
    return raised.value


def follow(rig, error):
    rig.run(error.remedy.partition(": ")[2])


def test_one_error_names_every_missing_right_and_its_remedy_mends_them_all(rig):
    rig.run(f"""CREATE TABLE allowed AS SELECT 'a' AS key; CREATE TABLE users AS SELECT 'b' AS avatar, 'c' AS hash;
        REVOKE ALL ON users FROM {rig.name}; GRANT SELECT (avatar) ON users TO {rig.name};
        CREATE SCHEMA "a;b"; CREATE TABLE "a;b"."x""y" AS SELECT 'd' AS key; CREATE TABLE "a;b".numbers (n integer);
        CREATE TABLE tenants AS SELECT 'e' AS key; ALTER TABLE tenants ENABLE ROW LEVEL SECURITY;
        SELECT lo_from_bytea(0, 'f')""")
    error = refusal_of(rig)
    assert all(each in error.problem for each in ("users", 'a;b."x""y"', "tenants", "large objects"))
    assert not any(each in str(error) for each in ("allowed", "numbers", "avatar"))
    follow(rig, error)
    assert sorted(value for values in rig.read().values() for value in values) == [b"a", b"b", b"c", b"d", b"e", b"f"]


def test_many_forbidden_tables_get_one_grant(rig):
    rig.run("CREATE SCHEMA s; CREATE MATERIALIZED VIEW s.feed AS SELECT 'a' AS key")
    rig.run(";".join(f"CREATE TABLE s.t{n} AS SELECT 'a' AS key" for n in range(29)))
    error = refusal_of(rig)
    assert "and 20 more" in error.problem
    assert len(error.remedy) < 200
    follow(rig, error)
    assert len(rig.read()) == 30


def test_only_the_columns_that_are_read_need_a_right(rig):
    rig.run(f"""CREATE TABLE users AS SELECT 'a' AS avatar, 'b' AS hash; CREATE TABLE secrets (key text);
        REVOKE ALL ON users, secrets FROM {rig.name}; GRANT SELECT (avatar) ON users TO {rig.name}""")
    database = rig.open()
    columns = [each for each in database.list_columns() if not each.is_ignored(["secrets", "*.hash"])]
    assert collect(database.read(columns)) == {"users.avatar": [b"a"]}


def test_a_large_table_with_column_grants_needs_its_system_columns(rig, monkeypatch):
    monkeypatch.setattr(rights, "ONE_TRANSACTION_PAGES_MAX", 0)
    rig.run(f"""CREATE TABLE users AS SELECT 'a' AS avatar, 1 AS salary; ANALYZE users;
        REVOKE ALL ON users FROM {rig.name}; GRANT SELECT (avatar) ON users TO {rig.name}""")
    follow(rig, refusal_of(rig))
    assert rig.read() == {"users.avatar": [b"a"]}
    assert not rig.ask(f"SELECT has_column_privilege('{rig.name}', 'users', 'salary', 'SELECT')")


def test_row_security_that_is_forced_on_the_owner_voids_the_reading_and_the_query(rig):
    rig.run(f"""CREATE TABLE t AS SELECT 'a' AS key; ALTER TABLE t OWNER TO {rig.name};
        ALTER TABLE t ENABLE ROW LEVEL SECURITY""")
    assert rig.read() == {"t.key": [b"a"]}
    rig.run("ALTER TABLE t FORCE ROW LEVEL SECURITY")
    assert "row-level security" in refusal_of(rig).problem
    with pytest.raises(SurveyError, match="BYPASSRLS"):
        list(rig.open(f"{rig.get_dsn()}?options=-crow_security=on").run_query("TABLE t"))
