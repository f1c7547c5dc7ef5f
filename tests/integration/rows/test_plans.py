"""The work of a call follows the number of its values, not the size of the tables or the age of their statistics."""

from contextlib import asynccontextmanager

import pytest

from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.handlers.sql.references import database, sampling
from garbagetruck.cluster.handlers.sql.references.transactions import Transactions
from tests.integration.rows.place import name_values, open_place
from tests.support.references import TABLES

ROWS = 20_000
VALUES = 32
READS_PER_VALUE_MAX = 20
PARTITIONED = """
CREATE TABLE photos (id bigserial, key varchar(200) COLLATE "C", state text DEFAULT 'saved') PARTITION BY HASH (id);
CREATE TABLE photos_0 PARTITION OF photos FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE photos_1 PARTITION OF photos FOR VALUES WITH (MODULUS 2, REMAINDER 1);
CREATE TABLE avatars (key text);
CREATE INDEX ON avatars USING hash (key);
"""
FILL = f"""
INSERT INTO photos (key) SELECT 'photos/p' || n FROM generate_series(1, {ROWS}) n;
INSERT INTO avatars (key) SELECT 'photos/a' || n FROM generate_series(1, {ROWS}) n;
"""
BURY = f"""
INSERT INTO garbagetruck.tombstones (place, value) SELECT 'photos', 'photos/t' || n FROM generate_series(1, {ROWS}) n;
"""
FILL_OURS = f"""
INSERT INTO garbagetruck.dropped (place, value) SELECT 'photos', 'photos/d' || n FROM generate_series(1, {ROWS}) n;
{BURY}
"""
ONE_VALUE = "INSERT INTO garbagetruck.dropped (place, value) SELECT 'other', 'same' FROM generate_series(1, 500);"
STATISTICS = {
    "from before a mass deletion": f"ANALYZE; {FILL_OURS}",
    "of one value": f"{ONE_VALUE} ANALYZE; {FILL_OURS}",
    "fresh": f"{FILL_OURS} ANALYZE",
}
READS = "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE oid >= 16384"


def count_reads(monkeypatch):
    """Return a list that gets the number of rows and index entries that each transaction reads."""
    reads = []
    begin = Transactions.begin

    @asynccontextmanager
    async def begin_and_count(*arguments):
        async with begin(*arguments) as transaction:
            before = await transaction.connection.fetchval(READS)
            yield transaction
            reads.append(await transaction.connection.fetchval(READS) - before)

    monkeypatch.setattr(Transactions, "begin", begin_and_count)
    return reads


@pytest.mark.parametrize(
    ("tables", "statistics"),
    [(TABLES, "from before a mass deletion"), (TABLES, "of one value"), (PARTITIONED, "fresh")],
    ids=["after a mass deletion", "skewed", "partitioned"],
)
async def test_no_call_reads_a_whole_table(server, monkeypatch, tables, statistics):
    monkeypatch.setattr(database, "REST_PER_COUNT", 1_000_000)
    async with open_place(server, tables + FILL, undo_window="0s", rows_max=2 * ROWS) as place:
        await place.database.owner.execute(STATISTICS[statistics])
        await place.insert(*name_values(VALUES), state="pending")
        await place.rows.review()
        reads = count_reads(monkeypatch)

        assert await place.answers(*name_values(VALUES)) == ["free"] * VALUES
        assert await place.erase(*name_values(VALUES, "d")) == ["free"] * VALUES
        await place.rows.look_up(name_values(VALUES, "p"))
        drops = await place.take(VALUES)
        await place.rows.defer(drops, 0)
        await place.rows.remove(drops)

        assert len(drops) == VALUES
        assert 0 < max(reads) <= VALUES * READS_PER_VALUE_MAX, reads


async def test_a_sample_of_a_large_table_comes_from_all_over_it(server, monkeypatch):
    monkeypatch.setattr(sampling, "PAGES_READ", 60)
    async with open_place(server, PARTITIONED + FILL + "TRUNCATE avatars") as place:
        numbers = [int(value.removeprefix("photos/p")) for value in await place.rows.sample(100)]
        assert len(set(numbers)) == 100
        assert min(numbers) < ROWS / 2 < max(numbers)

        monkeypatch.setattr(sampling, "PAGES_READ", 0.001)
        assert len(await place.rows.sample(100)) == 100


async def test_neither_a_full_batch_nor_a_review_reads_all_tombstones(server, monkeypatch):
    """The table is new, and so has no statistics."""
    async with open_place(server, TABLES) as place:
        await place.database.owner.execute(
            f"ALTER TABLE garbagetruck.tombstones SET (autovacuum_enabled = off); {BURY}"
        )
        reads = count_reads(monkeypatch)

        assert await place.answers(*name_values(GROUP_MAX)) == ["free"] * GROUP_MAX
        assert max(reads) <= GROUP_MAX * READS_PER_VALUE_MAX, reads
        await place.rows.review()
        assert max(reads) <= GROUP_MAX * READS_PER_VALUE_MAX, reads
