"""A database that has the triggers of version 0.8 goes over to surveys, and can be rid of them."""

import asyncio
import uuid
from contextlib import closing
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.base.references import Standing
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.sql.scripts import format_removal
from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rounds.asking import find_naming_columns
from garbagetruck.testing.fixtures import SHARED, garbagetruck_cluster  # noqa: F401 - a fixture
from tests.support.references import CLEANER, OWNER, TABLES, create_database, postgres_server
from tests.unit.survey.rounds import Leader

RECORD = Path(__file__).parent / "6e869917"
PHOTOS = {"place": "s3://media/photos/", "columns": ["photos.key", "public.avatars.key"], "except": ["defaults/"]}
MORE_TABLES = """
CREATE TABLE notes ("Path" text) PARTITION BY HASH ("Path");
CREATE TABLE all_notes PARTITION OF notes FOR VALUES WITH (MODULUS 1, REMAINDER 0);
CREATE TABLE posts (body text);
REVOKE ALL ON ALL TABLES IN SCHEMA public FROM cleaner;
"""
OURS = """SELECT name FROM (
    SELECT nspname FROM pg_namespace UNION ALL SELECT relname FROM pg_class UNION ALL SELECT proname FROM pg_proc
    UNION ALL SELECT conname FROM pg_constraint UNION ALL SELECT tgname FROM pg_trigger
) AS objects (name) WHERE name LIKE 'garbagetruck%'"""
USED, DROPPED, MENTIONED, NEVER_NAMED = (f"{uuid.uuid5(uuid.NAMESPACE_URL, each).hex}.jpg" for each in "abcd")


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server
    SHARED.close()


@pytest.fixture
def database(server):
    """The role has only what version 0.8 has granted it."""
    database = asyncio.run(create_database(server, {"photos": PHOTOS}, tables=TABLES + MORE_TABLES))
    run_script(database, (RECORD / "references.sql").read_text())
    for name in (DROPPED, MENTIONED):
        database.run("INSERT INTO photos (key) VALUES ($1)", f"photos/{name}")
    database.run("DELETE FROM photos")
    database.run("INSERT INTO avatars (key) VALUES ($1)", f"photos/{USED}")
    database.run("INSERT INTO posts VALUES ($1)", f"see /photos/{MENTIONED} for more")
    return database


@pytest.fixture
def leader(database):
    leader = Leader()
    leader.store.write(USED, DROPPED, MENTIONED, NEVER_NAMED)
    leader.declarations = list(database.declarations)
    with closing(open_database(database.dsn())) as opened:
        leader.databases = [opened]
        yield leader


def run_script(database, sql, role=OWNER):
    async def run():
        async with database.connect(role) as connection:
            await connection.execute(sql)

    asyncio.run(run())


def grant(database):
    run_script(database, f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {CLEANER}")


def test_dropped_values_are_evidence_and_nothing_goes_until_the_triggers_have(database, leader):
    grant(database)
    leader.wait("10d", every_ms=2 * 86_400_000)
    assert "`garbagetruck handler sql app --remove`" in leader.report.summary.obstacle
    assert not leader.store.trash
    run_script(database, format_removal(has_statements=False))
    leader.wait("10d", every_ms=2 * 86_400_000)
    assert leader.left == {USED, MENTIONED, NEVER_NAMED}
    assert leader.recall(USED).standing is Standing.NAMED


def test_renamed_declaration_waits_for_the_removal_too(database, leader):
    grant(database)
    leader.declare(name="media")
    assert "--remove" in leader.survey().summary.obstacle
    assert leader.recall(DROPPED).standing is Standing.NEVER_NAMED


def test_value_whose_file_was_handed_over_is_no_evidence_for_a_later_file(database, leader):
    grant(database)
    database.run("UPDATE garbagetruck.dropped SET stage = 'handed over'", role=OWNER)
    leader.survey()
    assert leader.recall(DROPPED).standing is Standing.NEVER_NAMED


def test_old_grants_get_a_remedy_and_are_enough_for_an_erasure(database, leader):
    found = find_naming_columns([USED, DROPPED], leader.store, leader.databases, leader.declarations)
    assert found == {USED: "avatars.key"}
    with pytest.raises(SurveyError, match="may not read all of posts;") as raised:
        leader.survey()
    run_script(database, raised.value.remedy.partition(": ")[2])
    assert "--remove" in leader.survey().summary.obstacle


def test_erasure_runs_despite_the_triggers_and_the_old_grants(database, garbagetruck_cluster, tmp_path):  # noqa: F811
    file = tmp_path / "files/photos" / DROPPED
    file.parent.mkdir(parents=True)
    file.touch()
    database.references = {"photos": PHOTOS | {"place": str(file.parent)}}
    store = f'[handlers.file]\nroots = ["{tmp_path}/files"]\ntrash = "7d"\n'
    (tmp_path / "handlers.toml").write_text(store + database.handler_toml(tmp_path))
    garbagetruck_cluster.load_handlers(tmp_path / "handlers.toml")
    with garbagetruck.connect_sync() as truck:
        truck.erase(file, reason="request 17")
        assert "may not read" in truck.status().places[0].blocked_because
    assert not file.exists()


def test_role_that_may_not_read_the_dropped_values_gets_a_remedy(database, leader):
    run_script(database, f"REVOKE ALL ON SCHEMA garbagetruck FROM {CLEANER}")
    with pytest.raises(SurveyError, match="may not read what the triggers") as raised:
        leader.databases[0].read_dropped_values("photos")
    run_script(database, raised.value.remedy.partition(": ")[2])
    assert len(leader.databases[0].read_dropped_values("photos")) == 2


def test_config_check_passes_and_tells_the_next_step(database):
    handler = make_sql_handler_factory(run_directly)(database.handler_options(), "app")
    findings = handler.examine()
    assert not findings.problems
    assert 'GRANT SELECT ON "public"."posts"' in findings.warnings[0]
    grant(database)
    assert "--remove" in handler.examine().warnings[0]


def test_removal_leaves_only_the_right_to_read_and_may_be_repeated(database):
    run_script(
        database, "CREATE TABLE copied (LIKE photos INCLUDING CONSTRAINTS); CREATE TABLE heir () INHERITS (avatars)"
    )
    run_script(database, "ALTER TABLE photos RENAME TO pictures; UPDATE garbagetruck.places SET handler = 'other'")
    assert database.run(OURS)
    for _ in range(2):
        run_script(database, format_removal(has_statements=False))
        assert database.run(OURS) == []
    rights = "SELECT has_table_privilege('pictures', 'SELECT'), has_table_privilege('pictures', 'DELETE')"
    assert database.run(rights, role=CLEANER) == [(True, False)]
    assert database.run("SELECT key FROM avatars") == [(f"photos/{USED}",)]


def test_removal_spares_other_tables_of_the_schema(database):
    run_script(database, "CREATE TABLE garbagetruck.snapshots (id int)")
    run_script(database, format_removal(has_statements=False))
    assert database.run(OURS) == [("garbagetruck",)]
    assert database.run("SELECT FROM garbagetruck.snapshots", role=OWNER) == []


def test_removal_that_was_kept_in_a_migration_ends_the_wait_too(database, leader):
    run_script(database, (RECORD / "references_removal.sql").read_text())
    assert leader.databases[0].read_dropped_values("photos") is None
