-- Removes GarbageTruck's references of the handler app: notes, photos (format 1).
--
-- No row and no file is deleted. The files of dropped rows that are still in their undo window stay for good.
-- While the nodes still have a declaration, they clean nothing in its place.

DO $garbagetruck$
BEGIN

DECLARE
    its_owner regrole := (
        SELECT coalesce(relowner, nspowner) FROM pg_namespace namespace
            LEFT JOIN pg_class ON relnamespace = namespace.oid AND format('%s.%s', nspname, relname) = 'garbagetruck.places'
        WHERE nspname = 'garbagetruck' AND (relowner IS NOT NULL OR NOT has_schema_privilege(namespace.oid, 'USAGE')));
BEGIN
    IF NOT pg_has_role(its_owner, 'USAGE') THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('what is in the schema garbagetruck belongs to the role %s', its_owner),
            HINT = 'Run this SQL as a lasting member of both that role and the owner of the tables. For that, an '
                || format('administrator can run: GRANT %s TO %I', its_owner, current_user);
    END IF;
END;

IF to_regclass('garbagetruck.places') IS NULL THEN
    RETURN;
END IF;

IF to_regclass('garbagetruck.places') IS NOT NULL THEN
    IF EXISTS (SELECT FROM garbagetruck.places WHERE format > 1) THEN
        RAISE 'a newer GarbageTruck has migrated this database'
            USING HINT = 'Print this SQL again with that version.';
    END IF;
END IF;

-- Removes the guards of a place, except those to keep, and the functions of its `pending` conditions.
-- A copy of the schema without its rows has guards that are not recorded.
CREATE FUNCTION garbagetruck.drop_guards(in_handler text, in_place text, kept text[], unrecorded text[] = '{}')
RETURNS void LANGUAGE plpgsql AS $step$
DECLARE
    recorded garbagetruck.places;
    guard text;
    relation regclass;
BEGIN
    SELECT * INTO recorded FROM garbagetruck.places WHERE name = in_place;
    IF recorded.handler <> in_handler THEN
        RAISE 'the handler % already has references named % in this database', recorded.handler, in_place
            USING HINT = 'Give the declaration another name. If you have renamed the handler, first run: '
                || format('UPDATE garbagetruck.places SET handler = %L WHERE name = %L', in_handler, in_place);
    END IF;
    FOR guard IN SELECT jsonb_object_keys(recorded.pending_functions) LOOP
        EXECUTE format('DROP FUNCTION IF EXISTS garbagetruck.%I(anyelement)', guard);
    END LOOP;
    FOR guard IN SELECT unnest(recorded.guards || unrecorded) EXCEPT SELECT unnest(kept) LOOP
        EXECUTE format('DROP FUNCTION IF EXISTS garbagetruck.%I() CASCADE', guard);
        EXECUTE format('DROP FUNCTION IF EXISTS garbagetruck.%I(anyelement)', guard || '_pending');
        LOOP
            SELECT conrelid INTO relation FROM pg_constraint JOIN pg_class class ON class.oid = conrelid
            WHERE conname = guard AND coninhcount = 0 AND relpersistence <> 't';
            EXIT WHEN NOT FOUND;
            EXECUTE format('ALTER TABLE %s DROP CONSTRAINT %I', relation, guard);
        END LOOP;
    END LOOP;
END
$step$;

PERFORM garbagetruck.drop_guards('app', 'notes', '{}',
    ARRAY['garbagetruck_notes_notes_path_ec3c7885']::text[]);
DELETE FROM garbagetruck.dropped WHERE place = 'notes';
DELETE FROM garbagetruck.tombstones WHERE place = 'notes';
DELETE FROM garbagetruck.excesses WHERE place = 'notes';
DELETE FROM garbagetruck.held WHERE place = 'notes';
DELETE FROM garbagetruck.places WHERE name = 'notes';

PERFORM garbagetruck.drop_guards('app', 'photos', '{}',
    ARRAY['garbagetruck_photos_photos_key_b2ea50d4', 'garbagetruck_photos_avatars_key_43c37b31']::text[]);
DELETE FROM garbagetruck.dropped WHERE place = 'photos';
DELETE FROM garbagetruck.tombstones WHERE place = 'photos';
DELETE FROM garbagetruck.excesses WHERE place = 'photos';
DELETE FROM garbagetruck.held WHERE place = 'photos';
DELETE FROM garbagetruck.places WHERE name = 'photos';

DROP FUNCTION garbagetruck.drop_guards;

-- Drop the indexes, and revoke the rights, that a migration made for columns which have no guard any more.
DECLARE
    stale record;
BEGIN
    FOR stale IN
        SELECT indexrelid::regclass AS name FROM pg_index JOIN pg_class ON oid = indexrelid
        WHERE relname ~ '^garbagetruck_[a-z0-9_]*_[0-9a-f]{8}_index[0-9]*$' AND NOT relispartition AND NOT EXISTS (
            SELECT FROM pg_constraint
            WHERE conrelid = indrelid AND conkey[1] = indkey[0] AND conname ~ '^garbagetruck_[a-z0-9_]*_[0-9a-f]{8}$')
    LOOP
        EXECUTE format('DROP INDEX %s', stale.name);
    END LOOP;
    FOR stale IN
        WITH ended AS (
            DELETE FROM garbagetruck.grants WHERE NOT EXISTS (
                SELECT FROM pg_constraint JOIN garbagetruck.places ON conname = ANY (guards) WHERE conrelid = relation)
            RETURNING *)
        SELECT ended.*, relnamespace::regnamespace AS its_schema
        FROM ended JOIN pg_class ON oid = relation JOIN pg_roles ON rolname = grantee
    LOOP
        IF stale.privilege IN ('SELECT', 'DELETE') THEN
            EXECUTE format('REVOKE %s ON %s FROM %I', stale.privilege, stale.relation, stale.grantee);
        ELSIF NOT EXISTS (
            SELECT FROM garbagetruck.grants JOIN pg_class ON oid = relation
            WHERE privilege = 'USAGE' AND grantee = stale.grantee AND relnamespace = stale.its_schema
        ) THEN
            EXECUTE format('REVOKE USAGE ON SCHEMA %s FROM %I', stale.its_schema, stale.grantee);
        END IF;
    END LOOP;
END;

IF NOT EXISTS (SELECT FROM garbagetruck.places) AND NOT EXISTS (
    SELECT FROM pg_proc WHERE pronamespace = 'garbagetruck'::regnamespace AND proname ~ '^garbagetruck_[a-z0-9_]*_[0-9a-f]{8}$'
) THEN
    DROP FUNCTION IF EXISTS garbagetruck.refer;
    DROP TABLE IF EXISTS garbagetruck.dropped, garbagetruck.tombstones, garbagetruck.excesses, garbagetruck.held;
    DROP TABLE garbagetruck.places, garbagetruck.grants;
    DROP SEQUENCE IF EXISTS garbagetruck.counter;
    BEGIN
        DROP SCHEMA garbagetruck;
    EXCEPTION WHEN dependent_objects_still_exist OR insufficient_privilege THEN
        NULL;  -- The schema has another use, such as a cluster's storage.
    END;
END IF;

END
$garbagetruck$;
