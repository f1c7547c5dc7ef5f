-- name: schema_lock
SELECT pg_advisory_xact_lock($1)

-- name: table_exists
-- Not by to_regclass: in a transaction that has asked before, it does not see what others have made since.
SELECT EXISTS (SELECT FROM pg_catalog.pg_tables WHERE schemaname = $1 AND tablename = $2)

-- name: schema_version
SELECT coalesce(max(version), 0) FROM schema_migrations

-- name: schema_migrated
INSERT INTO schema_migrations (version, name) VALUES ($1, $2)

-- name: server_is_read_only
SELECT setting = 'on' FROM pg_catalog.pg_settings WHERE name = 'transaction_read_only'

-- name: schema_may_create
SELECT coalesce(
    (SELECT has_schema_privilege(oid, 'CREATE') FROM pg_catalog.pg_namespace WHERE nspname = $1),
    has_database_privilege(current_database(), 'CREATE')
)

-- name: schema_privileges_lacking
SELECT CASE WHEN NOT has_schema_privilege(space.oid, 'USAGE') THEN 'USAGE' ELSE (
    SELECT string_agg(DISTINCT privilege, ', ')
    FROM pg_catalog.pg_class, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege
    WHERE relnamespace = space.oid
      AND relname = ANY ($2::text[])
      AND NOT has_table_privilege(pg_class.oid, privilege)
) END
FROM pg_catalog.pg_namespace AS space WHERE nspname = $1
