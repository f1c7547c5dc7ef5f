-- These tables have their own count of versions, in history_migrations: versions 0.1 and 0.2 refuse a schema whose
-- count in schema_migrations is higher than theirs. They have no foreign keys, which would lock the archive's tables.

CREATE TABLE history_migrations (
    version     bigint      PRIMARY KEY,
    name        text        NOT NULL,
    migrated_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- One row for each cluster. A writer locks it.
CREATE TABLE history_extents (
    cluster_id   text        PRIMARY KEY,
    begins_at    timestamptz NOT NULL,
    reaches_at   timestamptz NOT NULL,
    incarnation  bigint      NOT NULL,
    index        bigint      NOT NULL, -- the last log entry that is covered
    rows_written bigint      NOT NULL
) WITH (fillfactor = 50);

CREATE TABLE history_gaps (
    cluster_id text        NOT NULL,
    number     bigint      NOT NULL,
    from_at    timestamptz NOT NULL,
    to_at      timestamptz NOT NULL,
    reason     text        NOT NULL,
    PRIMARY KEY (cluster_id, number)
);

CREATE TABLE history (
    ended_at     timestamptz      NOT NULL,
    number       bigint           NOT NULL, -- counts a cluster's rows in the order in which they were written
    generation   bigint           NOT NULL,
    step         integer          NOT NULL,
    cluster_id   text             NOT NULL,
    namespace    text             NOT NULL,
    resource     text COLLATE "C" NOT NULL, -- in this order the names with one prefix are neighbours
    handler      text             NOT NULL,
    target       text             NOT NULL,
    outcome      text             NOT NULL,
    last_holder  text             NOT NULL,
    labels       jsonb            NOT NULL,
    actor        text             NOT NULL,
    trash_until  timestamptz,
    plain_target text,                      -- without percent signs and in NFC; null if that is the target itself
    PRIMARY KEY (cluster_id, ended_at, number)
);

CREATE INDEX history_by_resource ON history (resource);
