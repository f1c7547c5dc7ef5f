"""The tables and advisory locks that the application's triggers share with the nodes.

Users store this SQL in their migrations, so it is a format: a change needs a new version of the migration.

A trigger inserts only an entry's `place` and `value`. The entry then goes through three stages:

- `holding`: it holds its file. It stays so for the undo window, and for as long as it lies in a span of `excesses`
  without being approved.
- `taken`: the leader is handing the file over to the cluster, and tries again at `retry_at` if it cannot.
- `handed over`: it only counts towards `rows_max`, until it is purged.

Nothing that a trigger inserts is unique but the id, so two writers never wait for each other. Values are indexed by
their hash, because a path can be longer than an index allows. The functions below take and return SQL expressions.
"""

SCHEMA = "garbagetruck"
DROPPED = f"{SCHEMA}.dropped"
TOMBSTONES = f"{SCHEMA}.tombstones"
EXCESSES = f"{SCHEMA}.excesses"
HELD = f"{SCHEMA}.held"
TABLES = (DROPPED, TOMBSTONES, EXCESSES, HELD)
COUNTER = f"{SCHEMA}.counter"
_IDS_PER_MS = 2**20
_NEW_ID = f"""pg_catalog.nextval('{COUNTER}')
                + (pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000)::bigint * {_IDS_PER_MS}"""
"""An id is the time and a count. Logical replication copies no sequence, so a count alone would repeat a copied id."""

CLEANER_RIGHTS = {
    DROPPED: ("SELECT", "UPDATE", "DELETE"),
    TOMBSTONES: ("SELECT", "INSERT", "UPDATE", "DELETE"),
    EXCESSES: ("SELECT", "INSERT", "UPDATE", "DELETE"),
    HELD: ("SELECT", "DELETE"),
}
"""What the nodes' account needs on each table. It also needs USAGE on `COUNTER`."""

CREATE_TABLES = f"""\
DO $$
BEGIN
    IF pg_catalog.to_regclass('{COUNTER}') IS NULL THEN
        CREATE SEQUENCE {COUNTER} MAXVALUE {_IDS_PER_MS - 1} CYCLE;
    END IF;

    -- Values that rows have dropped. Such an entry holds its file for the undo window.
    IF pg_catalog.to_regclass('{DROPPED}') IS NULL THEN
        CREATE TABLE {DROPPED} (
            id bigint PRIMARY KEY DEFAULT {_NEW_ID},
            place text NOT NULL,
            value text NOT NULL,
            dropped_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
            dropped_in xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id(),
            stage text NOT NULL DEFAULT 'holding',
            is_approved boolean NOT NULL DEFAULT false,
            retry_at timestamptz
        );
        CREATE INDEX dropped_by_value ON {DROPPED} (pg_catalog.hashtextextended(value, 0), id);
        CREATE INDEX dropped_by_time ON {DROPPED} (place, stage, is_approved, dropped_at, id);
        CREATE INDEX dropped_by_retry ON {DROPPED} (place, retry_at) WHERE retry_at IS NOT NULL;
    END IF;

    -- Values whose files were deleted within the last day. No row can take one.
    IF pg_catalog.to_regclass('{TOMBSTONES}') IS NULL THEN
        CREATE TABLE {TOMBSTONES} (
            place text NOT NULL,
            value text NOT NULL,
            deleted_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp()
        );
        CREATE UNIQUE INDEX tombstones_by_value ON {TOMBSTONES} (pg_catalog.hashtextextended(value, 0), place);
        CREATE INDEX tombstones_by_time ON {TOMBSTONES} (deleted_at);
        ALTER TABLE {TOMBSTONES} REPLICA IDENTITY FULL;
    END IF;

    -- Spans of time in which more than rows_max values were dropped. Their entries wait for an approval.
    IF pg_catalog.to_regclass('{EXCESSES}') IS NULL THEN
        CREATE TABLE {EXCESSES} (
            id bigint PRIMARY KEY DEFAULT {_NEW_ID},
            place text NOT NULL,
            starts_at timestamptz NOT NULL,
            ends_at timestamptz NOT NULL,
            rows_max bigint NOT NULL,
            is_closed boolean NOT NULL
        );
    END IF;

    -- Marks of values whose files a row has held. A pending row with such a value still holds its file.
    IF pg_catalog.to_regclass('{HELD}') IS NULL THEN
        CREATE TABLE {HELD} (
            place text NOT NULL,
            value text NOT NULL
        );
        CREATE INDEX held_by_value ON {HELD} (pg_catalog.hashtextextended(value, 0));
        ALTER TABLE {HELD} REPLICA IDENTITY FULL;
    END IF;
END
$$;"""
"""Creates the tables that are missing, in a schema that exists. It locks no table that is there already."""

UNIQUE_TOMBSTONES = f"{SCHEMA}.tombstones_by_value"
"""The index that refuses a second tombstone of a value, even to a transaction whose snapshot hides the first."""
TOMBSTONE_KEY = "pg_catalog.hashtextextended(value, 0), place"
"""The columns of that index, as ON CONFLICT names them."""

LIFT_TOMBSTONE = f"DELETE FROM {TOMBSTONES} WHERE place = %L AND value = %L"
"""The statement that lets rows take a value again, as a template for SQL's `format` with the place and the value."""


def hash_value(value: str) -> str:
    """Return the hash by which a value is indexed. It does not depend on the collation of the application's column."""
    return f'pg_catalog.hashtextextended(({value}) COLLATE pg_catalog."C", 0)'


def has_tombstone(place: str, value: str) -> str:
    """Return the condition that a value has a tombstone. It uses the index, which a comparison of `value` would not."""
    return (
        f"EXISTS (SELECT FROM {TOMBSTONES} tombstone WHERE tombstone.place = {place}"
        f" AND pg_catalog.hashtextextended(tombstone.value, 0) = {hash_value(value)})"
    )


def value_lock_key(place: str, value: str) -> str:
    """Return the key of the advisory lock on one value. A writer shares this lock, and the leader tries it."""
    return hash_value(f"{place} || '/' || {value}")


def place_lock_key(place: str) -> str:
    """Return the key of the advisory lock that stands for all the values of a place."""
    return f'pg_catalog.hashtextextended(({place}) COLLATE pg_catalog."C", 1)'


def forget_place(place: str) -> list[str]:
    """Return the statements that remove all that these tables have of one place."""
    return [f"DELETE FROM {table} WHERE place = {place}" for table in TABLES]
