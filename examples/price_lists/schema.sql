-- The queue, which also records how each job has ended.
CREATE TABLE uploads (
    name   text PRIMARY KEY,
    ticket text NOT NULL UNIQUE,  -- whoever has it can use the file, so never show it
    path   text NOT NULL,         -- only for finding the file in the trash
    state  text NOT NULL DEFAULT 'waiting' CHECK (state IN ('waiting', 'done', 'rejected', 'lost')),
    due    timestamptz NOT NULL DEFAULT now(),
    url    text                   -- of the result's copy in the bucket
);
CREATE INDEX ON uploads (due) WHERE state = 'waiting';

CREATE TABLE imports (
    id       uuid PRIMARY KEY,
    finished boolean NOT NULL DEFAULT false
);

CREATE TABLE prices (
    import_id uuid NOT NULL REFERENCES imports ON DELETE CASCADE,
    article   text NOT NULL,
    cents     bigint NOT NULL
);
CREATE INDEX ON prices (import_id);

-- Readers use this, and so see no row of an import that still runs, or has died.
CREATE VIEW finished_prices AS SELECT article, cents FROM prices JOIN imports ON id = import_id WHERE finished;
