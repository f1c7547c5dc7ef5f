"""What the keywords of a statement show, whatever its case, comments and strings."""

import pytest

from garbagetruck.cluster.handlers.sql import syntax
from garbagetruck.cluster.handlers.sql.parameters import read_sql


@pytest.mark.parametrize(
    ("written", "changes_rows", "only_locks"),
    [
        ("select id from jobs where id in (:id) for no key update", False, True),
        ("SELECT 'DELETE FROM x' /* INTO */ FROM jobs", False, False),
        ("SELECT purge(id) FROM jobs FOR UPDATE", False, False),
        ('SELECT app."Purge"(id) FROM jobs FOR UPDATE', False, False),
        ("WITH one AS (SELECT 1 FROM jobs FOR UPDATE) SELECT * FROM one", False, False),
        ("WITH one AS (SELECT 1) DELETE -- all\n FROM jobs", True, False),
        ('WITH one AS (UPDATE "Jobs" SET gone = true) SELECT 1', True, False),
        ("INSERT INTO audit VALUES (1)", True, False),
        ("SELECT * INTO saved FROM jobs FOR UPDATE", True, False),
    ],
)
def test_changes_and_locks(written, changes_rows, only_locks):
    assert syntax.changes_rows(read_sql(written)) == changes_rows
    assert syntax.only_locks(read_sql(written)) == only_locks


@pytest.mark.parametrize(
    ("ending", "limits"),
    [
        ("limit 10_000", [10_000]),
        ("LIMIT (SELECT 300)", [300]),
        ("FETCH NEXT 5 ROWS ONLY", [5]),
        ("LIMIT :size", [syntax.UNKNOWN_LIMIT]),
        ("LIMIT ALL", []),
        ("WHERE rate_limit = 'LIMIT 5' -- LIMIT 7", []),
    ],
)
def test_limits(ending, limits):
    assert syntax.find_limits(read_sql(f"SELECT id FROM jobs {ending}")) == limits


@pytest.mark.parametrize(
    ("selected", "is_count"),
    [("count(*)", True), ("COUNT(id)::int AS n", True), ("count(*), max(token)", False), ("count", False)],
)
def test_counts(selected, is_count):
    assert syntax.selects_only_counts(read_sql(f"SELECT {selected} FROM jobs")) == is_count
