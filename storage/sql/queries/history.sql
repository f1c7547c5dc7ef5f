-- name: history_version
-- A migration that older nodes can ignore is recorded under its negative number, so that they do not refuse the tables.
SELECT coalesce(max(abs(version)), 0) AS reached, coalesce(max(version), 0) AS required FROM history_migrations

-- name: history_may_alter
SELECT pg_catalog.pg_has_role(tableowner, 'USAGE') FROM pg_catalog.pg_tables
WHERE schemaname = $1 AND tablename = 'history'

-- name: history_migrated
INSERT INTO history_migrations (version, name) VALUES ($1, $2)

-- name: server_encoding
SELECT pg_catalog.current_setting('server_encoding')

-- name: history_lock
SELECT rows_written FROM history_extents WHERE cluster_id = $1 FOR UPDATE

-- name: history_extent
SELECT begins_at, reaches_at, incarnation, index, from_at, to_at, reason
FROM history_extents LEFT JOIN history_gaps USING (cluster_id)
WHERE cluster_id = $1
ORDER BY number

-- name: history_extent_insert
INSERT INTO history_extents (cluster_id, begins_at, reaches_at, incarnation, index, rows_written)
VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT DO NOTHING

-- name: history_extent_update
UPDATE history_extents SET begins_at = $2, reaches_at = $3, incarnation = $4, index = $5, rows_written = $6
WHERE cluster_id = $1

-- name: history_gaps_delete
DELETE FROM history_gaps WHERE cluster_id = $1

-- name: history_by_indexes
-- A new table has no statistics. Without them the planner may read and sort all rows, to return the first few.
SELECT
    pg_catalog.set_config('enable_seqscan', 'off', true), pg_catalog.set_config('enable_bitmapscan', 'off', true),
    pg_catalog.set_config('enable_sort', 'off', true), pg_catalog.set_config('jit', 'off', true)

-- name: history_expire
DELETE FROM history WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM history WHERE cluster_id = $1 AND ended_at < $2 ORDER BY ended_at LIMIT $3
))

-- name: history_count_named
SELECT count(*) FROM (SELECT FROM history WHERE resource BETWEEN $1 AND $2 LIMIT $3) AS named

-- name: history_slice_end
-- The key of the last row that one page looks at; none if fewer rows are left.
SELECT ended_at, number FROM history
WHERE cluster_id = $1 AND (ended_at, number) < ($2, $3) AND ended_at >= $4
ORDER BY ended_at DESC, number DESC
OFFSET $5::bigint - 1 LIMIT 1

-- name: history_search
-- $6 chooses the branch: all rows of a few names, or the next slice in the order of time. OFFSET keeps the planner from
-- reading the names by the other index. `history.matches_search` tests the target; $13 and $14 are the grant.
SELECT candidates.* FROM (
    (
        SELECT * FROM (SELECT * FROM history WHERE $6 AND resource BETWEEN $7 AND $8 OFFSET 0) AS named
        WHERE cluster_id = $1 AND (ended_at, number) < ($2, $3) AND ended_at >= $4
        ORDER BY ended_at DESC, number DESC
    )
    UNION ALL
    (
        SELECT * FROM history
        WHERE NOT $6 AND cluster_id = $1 AND (ended_at, number) < ($2, $3) AND ended_at >= $4
        ORDER BY ended_at DESC, number DESC
        LIMIT $5
    )
) AS candidates, LATERAL (SELECT coalesce(plain_target, target) COLLATE "C" AS plain) AS spelled
WHERE (cardinality($13::text[]) = 0 OR namespace = ANY ($13))
  AND (cardinality($14::text[]) = 0 OR EXISTS (
      SELECT FROM unnest($14) AS granted
      WHERE resource = granted OR (right(granted, 1) = '/' AND starts_with(resource, granted))
  ))
  AND resource BETWEEN $7 AND $8
  AND $9 IN ('', namespace)
  AND (cardinality($10::text[]) = 0 OR outcome = ANY ($10))
  AND (cardinality($15::text[]) = 0 OR cause = ANY ($15))
  AND cause <> ALL ($16::text[])
  AND (
      strpos(plain, $11) > 0
      OR plain = ANY ($17::text[])
      OR starts_with($11, plain || '/')
      OR starts_with($11, substr(plain, strpos(plain || ':', ':') + 1) || '/')
  )
ORDER BY ended_at DESC, number DESC
LIMIT $12
