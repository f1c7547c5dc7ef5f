"""A `ctid` names a row only within one partition, so a step that relies on it alone does not run there (I1)."""

import re

import pytest

from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.sql.warnings import find_statement_warnings
from tests.integration.cleanup import staging_recipe
from tests.integration.cleanup.databases import attempt, problems_of
from tests.integration.cleanup.staged_jobs import dsn_of, leased_job, statement

COLUMNS = "(job bigint, line int, data text)"
PLAIN = f"CREATE TABLE staged {COLUMNS}"
PARTITIONED = f"""CREATE TABLE staged {COLUMNS} PARTITION BY LIST (job);
    CREATE TABLE ours PARTITION OF staged FOR VALUES IN (42);
    CREATE TABLE theirs PARTITION OF staged FOR VALUES IN (7)"""
CHILD = "CREATE TABLE theirs () INHERITS (staged)"
VIEWS = """CREATE VIEW addressed AS SELECT ctid AS address, * FROM staged;
    CREATE VIEW outer_view AS SELECT * FROM addressed"""
OURS = "INSERT INTO staged SELECT 42, generate_series(1, 5)"
THEIRS = "INSERT INTO theirs SELECT 7, generate_series(1, 5)"
OTHERS = """CREATE TABLE jobs (id bigint) PARTITION BY HASH (id);
    CREATE TABLE even PARTITION OF jobs FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE odd PARTITION OF jobs FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    INSERT INTO jobs VALUES (42), (7)"""

FIVE = "FROM staged WHERE job = :id LIMIT 5"
BY_ARRAY = f"DELETE FROM staged WHERE ctid = ANY (ARRAY(SELECT ctid {FIVE}))"
BY_VIEW = "DELETE FROM outer_view WHERE address IN (SELECT address FROM outer_view WHERE job = :id LIMIT 5)"
BATCH = f"WITH b AS MATERIALIZED (SELECT tableoid AS o, ctid AS c {FIVE})"
WRONG = [
    BY_ARRAY,
    BY_ARRAY.replace("ctid", "CTID").replace("staged", "STAGED"),
    BY_ARRAY.replace("ctid", '"ctid"').replace("staged", '{schema}."staged"'),
    f"DELETE FROM staged WHERE ctid IN (SELECT ctid {FIVE} FOR UPDATE)",
    f'DELETE FROM staged AS "a b" USING (SELECT ctid AS c {FIVE}) AS x WHERE "a b".ctid = x.c',
    f"DELETE FROM staged WHERE line < 0 OR ctid IN (SELECT ctid {FIVE})",
    f"UPDATE staged SET data = 'gone' WHERE ctid IN (SELECT ctid {FIVE})",
    f"WITH batch AS (SELECT ctid {FIVE}) DELETE FROM staged WHERE ctid IN (TABLE batch)",
    f"WITH gone AS ({BY_ARRAY} RETURNING tableoid) SELECT count(*) FROM gone",
    f"WITH batch AS MATERIALIZED (SELECT tableoid, ctid {FIVE}) DELETE FROM staged WHERE ctid IN (SELECT ctid FROM batch)",
    f"{BY_ARRAY} AND data IS DISTINCT FROM 'staged.tableoid' -- tableoid",
    BY_ARRAY.replace("ctid FROM staged", "ctid FROM ONLY staged"),
    f"DELETE FROM theirs WHERE ctid = ANY (ARRAY(SELECT ctid {FIVE}))",
    f"DELETE FROM theirs WHERE ctid = ANY (ARRAY(SELECT ctid {FIVE} FOR UPDATE))",
    BY_VIEW,
    f"{BY_ARRAY} AND tableoid IN (SELECT tableoid FROM staged)",
    f"{BY_ARRAY} AND tableoid <> 'uploads'::regclass",
    f"{BY_ARRAY} AND (tableoid = 'theirs'::regclass OR line > 0)",
    f"{BY_ARRAY} AND tableoid = 'theirs'::regclass",
    f"{BATCH} DELETE FROM staged WHERE ctid = ANY (ARRAY(SELECT c FROM b)) AND tableoid = ANY (ARRAY(SELECT o FROM b))",
    f"{BATCH} DELETE FROM staged WHERE ctid IN (SELECT c FROM b) AND tableoid IN (SELECT o FROM b)",
    f"{BATCH} DELETE FROM staged USING b WHERE ctid = c AND (tableoid = o OR line > 0)",
    f"{BATCH} DELETE FROM staged USING b WHERE ctid = c AND tableoid <> o",
    f"{BATCH} DELETE FROM staged WHERE line < 0 OR ctid IN (SELECT c FROM b)",
    f"{BATCH} DELETE FROM theirs WHERE ctid IN (SELECT c FROM b)",
    f"DELETE FROM staged WHERE line < 0 OR ctid IN (SELECT ctid {FIVE.replace('staged', 'ONLY theirs')})",
    f"DELETE FROM staged WHERE (tableoid, ctid) IN ({BY_ARRAY.replace('DELETE', 'SELECT tableoid, ctid')})",
    """DELETE FROM staged WHERE (tableoid, ctid) IN
        (SELECT a.tableoid, b.ctid FROM staged a, staged b WHERE b.job = :id LIMIT 50)""",
]
PAIRED = f"DELETE FROM staged WHERE (tableoid, ctid) IN (SELECT tableoid, ctid {FIVE})"
YEARS = f"CREATE TABLE y_2024 {COLUMNS}; CREATE TABLE y_2025 {COLUMNS}"
BY_YEAR = """WITH b AS (SELECT 1 AS k, ctid AS c FROM y_2024 WHERE job = :id UNION ALL SELECT 2, ctid FROM y_2025),
    older AS (DELETE FROM y_2024 WHERE ctid IN (SELECT c FROM b WHERE k = 1)),
    newer AS (DELETE FROM y_2025 WHERE ctid IN (SELECT c FROM b WHERE k = 2))
    DELETE FROM staged WHERE job = :id"""
PINNED = "tableoid = 'ours'::regclass"
RIGHT = [
    (PLAIN, BY_ARRAY),
    (PLAIN, f"{BY_ARRAY} AND EXISTS (SELECT FROM jobs WHERE id = job)"),
    (PLAIN, f"{BY_ARRAY} AND EXISTS (SELECT FROM jobs WHERE id = :id FOR UPDATE)"),
    (PLAIN, f"WITH gone AS ({BY_ARRAY} RETURNING job) INSERT INTO jobs SELECT job FROM gone"),
    (PLAIN, f"WITH gone AS ({BY_ARRAY}) DELETE FROM jobs WHERE id = :id"),
    (PLAIN, f"DELETE FROM staged WHERE ctid IN ((SELECT ctid {FIVE}) UNION ALL (SELECT ctid {FIVE}))"),
    (PLAIN, BY_VIEW),
    (PLAIN, "DELETE FROM staged WHERE ctid IN (SELECT s.ctid FROM staged s JOIN jobs ON id = job LIMIT 5 FOR UPDATE)"),
    (f"{PLAIN}; {YEARS}", BY_YEAR),
    (f"{PLAIN}; {CHILD}; {THEIRS}", BY_ARRAY.replace("staged", "ONLY staged")),
    (f"{PARTITIONED}; {THEIRS}", BY_ARRAY.replace("staged", "ours")),
    (f"{PARTITIONED}; {THEIRS}", PAIRED),
    (f"{PARTITIONED}; {THEIRS}", PAIRED.replace(" LIMIT 5", "")),
    (f"{PARTITIONED}; {THEIRS}", PAIRED.replace("WHERE (", "WHERE line < 0 OR (")),
    (f"{PARTITIONED}; {THEIRS}", f"{BATCH} DELETE FROM staged USING b WHERE c = ctid AND tableoid = o"),
    (f"{PARTITIONED}; {THEIRS}", BY_ARRAY.replace("WHERE", f"WHERE {PINNED} AND")),
    (f"{PARTITIONED}; {THEIRS}", PAIRED.replace("LIMIT 5", "LIMIT 5 FOR UPDATE")),
    (f"{PARTITIONED}; {THEIRS}", "DELETE FROM staged USING jobs WHERE job = id AND id = :id -- no ctid"),
]


async def create(database, *scripts):
    async with database.application() as application:
        await application.execute(";".join(scripts))
    await database.write(42, 1)


def with_step(database, sql, **options):
    step = {"sql": sql.replace("{schema}", database.schema), "rows_max": 100, **options}
    return statement(step, {"sql": "DELETE FROM uploads WHERE id = :id"})


async def rows_by_job(database):
    return dict(await database.execute("SELECT job, count(*) FROM staged WHERE data IS NULL GROUP BY job"))


@pytest.mark.parametrize("tables", [PARTITIONED, f"{PLAIN}; {CHILD}"], ids=["partitions", "children"])
@pytest.mark.parametrize("options", [{}, {"batches_max": 9}], ids=["once", "batched"])
async def test_i1_step_with_ctid_alone_does_not_run(database, tables, options):
    await create(database, tables, VIEWS, OURS, THEIRS)
    for sql in WRONG:
        async with database.handler(with_step(database, sql, **options), dsn=dsn_of(database)) as handler:
            result = await attempt(handler)
        assert await rows_by_job(database) == {42: 5, 7: 5}, sql
        assert (result.verdict, result.untouched) == (Verdict.FAILED, True), sql
        assert "ctid without tableoid" in result.error, sql


async def test_check_names_each_step_with_ctid_alone(database):
    await create(database, PARTITIONED, VIEWS)
    problems = await problems_of(database, *(with_step(database, sql) for sql in WRONG), dsn=dsn_of(database))
    assert [each.partition(":")[0] for each in problems] == [f"statements.s{at}.steps[0]" for at in range(len(WRONG))]
    assert all("ctid without tableoid" in each for each in problems)


@pytest.mark.parametrize(("tables", "sql"), RIGHT)
async def test_step_that_names_its_rows_exactly_runs(database, tables, sql):
    await create(database, tables, VIEWS, OURS, OTHERS)
    others = {job: rows for job, rows in (await rows_by_job(database)).items() if job != 42}
    async with database.handler(with_step(database, sql), dsn=dsn_of(database)) as handler:
        await handler.probe()
        result = await attempt(handler)
    assert (result.verdict, result.error) == (Verdict.DONE, "")
    assert await rows_by_job(database) == others


@pytest.mark.parametrize("disabled", ["hashjoin mergejoin", "hashjoin nestloop", "mergejoin nestloop", "seqscan"])
async def test_paired_step_runs_with_every_kind_of_join(database, disabled):
    await create(database, PARTITIONED, OURS, THEIRS)
    settings = ", ".join(f"set_config('enable_{each}', 'off', true)" for each in disabled.split())
    written = with_step(database, PAIRED)
    written["steps"].insert(0, {"sql": f"SELECT {settings}"})
    async with database.handler(written, dsn=dsn_of(database)) as handler:
        assert (await attempt(handler)).error == ""
    assert await rows_by_job(database) == {7: 5}


async def test_batched_merge_deletes_from_partitions(database):
    await create(database, PARTITIONED, OURS, THEIRS)
    sql = f"""MERGE INTO staged USING (SELECT tableoid AS o, ctid AS c {FIVE}) AS batch
        ON (staged.tableoid, staged.ctid) = (o, c) WHEN MATCHED THEN DELETE"""
    async with database.handler(with_step(database, sql, batches_max=9), dsn=dsn_of(database)) as handler:
        verdicts = [(await attempt(handler)).verdict for _ in range(2)]
    assert verdicts == [Verdict.GOES_ON, Verdict.DONE]
    assert await rows_by_job(database) == {7: 5}


async def test_i1_child_that_comes_after_the_start_is_noticed(database):
    await create(database, PLAIN, OURS)
    async with database.handler(with_step(database, BY_ARRAY, batches_max=9), dsn=dsn_of(database)) as handler:
        await handler.probe()
        await database.execute(CHILD)
        await database.execute(THEIRS)
        assert "ctid without tableoid" in (await attempt(handler)).error
    assert await rows_by_job(database) == {42: 5, 7: 5}


async def test_i1_child_that_comes_just_before_the_step_is_noticed(database, monkeypatch):
    from garbagetruck.cluster.handlers.sql.connections import Prepared

    await create(database, PLAIN, OURS, f"CREATE TABLE theirs {COLUMNS}", THEIRS)
    execute = Prepared.execute_step

    async def overtaken(prepared, values):
        monkeypatch.undo()
        await database.execute("ALTER TABLE theirs INHERIT staged")
        return await execute(prepared, values)

    monkeypatch.setattr(Prepared, "execute_step", overtaken)
    async with database.handler(with_step(database, BY_ARRAY), dsn=dsn_of(database)) as handler:
        assert "ctid without tableoid" in (await attempt(handler)).error
    assert await rows_by_job(database) == {42: 5, 7: 5}


async def test_condition_of_the_page_deletes_only_its_job(database):
    (condition,) = re.findall(r"`(\(tableoid, ctid\) IN .*?)`", staging_recipe.PAGE.read_text())
    await create(database, PARTITIONED, OURS, THEIRS)
    sql = f"DELETE FROM staged WHERE {condition}".replace("staged_rows", "staged").replace(":job", ":id")
    async with leased_job(database, with_step(database, sql, rows_max=10_000, batches_max=9)) as job:
        job.release()
        assert (await job.done()).startswith("deleted")
    assert await rows_by_job(database) == {7: 5}


@pytest.mark.parametrize(
    ("sql", "warns"),
    [
        (BY_ARRAY, True),
        (BY_ARRAY.replace("ctid", '"ctid"'), True),
        (BY_ARRAY.upper().replace(":ID", ":id"), True),
        (BY_ARRAY.replace("staged", "ONLY staged"), False),
        (PAIRED, False),
        ("DELETE FROM staged WHERE job = :id AND data = 'ctid'", False),
    ],
)
def test_check_warns_without_asking_the_database(sql, warns):
    options = {"dsn": "", "statements": {"job": statement({"sql": sql})}}
    assert any("ctid without tableoid" in each for each in find_statement_warnings("orders", options)) == warns
