-- Version 0.3 works with these columns in place. Their defaults are constants, so no row is rewritten. Everybody queues
-- behind a statement that waits for the table's lock, so it gives up early; the nodes try again.
SET LOCAL lock_timeout = '2s';

ALTER TABLE history
    ADD COLUMN cause         text NOT NULL DEFAULT '', -- empty if it is not known
    ADD COLUMN reason        text NOT NULL DEFAULT '',
    ADD COLUMN removed_bytes bigint;                   -- null if it is not known
