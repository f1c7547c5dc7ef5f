-- Removes GarbageTruck's references of the handler app: notes, photos (format 1).
--
-- No row and no file is deleted. The files of dropped rows that are still in their undo window stay for good.
-- While the nodes still have a declaration, they clean nothing in its place.

DO $garbagetruck$
BEGIN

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
CREATE FUNCTION garbagetruck.drop_guards(in_handler text, in_place text, kept text[]) RETURNS void
LANGUAGE plpgsql AS $step$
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
    FOR guard IN SELECT jsonb_object_keys(recorded.pending_bodies) LOOP
        EXECUTE format('DROP FUNCTION IF EXISTS garbagetruck.%I(anyelement)', guard);
    END LOOP;
    FOR guard IN SELECT unnest(recorded.guards) EXCEPT SELECT unnest(kept) LOOP
        EXECUTE format('DROP FUNCTION IF EXISTS garbagetruck.%I() CASCADE', guard);
        LOOP
            SELECT conrelid INTO relation FROM pg_constraint WHERE conname = guard AND coninhcount = 0;
            EXIT WHEN NOT FOUND;
            EXECUTE format('ALTER TABLE %s DROP CONSTRAINT %I', relation, guard);
        END LOOP;
    END LOOP;
END
$step$;

PERFORM garbagetruck.drop_guards('app', 'notes', '{}');
DELETE FROM garbagetruck.dropped WHERE place = 'notes';
DELETE FROM garbagetruck.tombstones WHERE place = 'notes';
DELETE FROM garbagetruck.excesses WHERE place = 'notes';
DELETE FROM garbagetruck.held WHERE place = 'notes';
DELETE FROM garbagetruck.places WHERE name = 'notes';

PERFORM garbagetruck.drop_guards('app', 'photos', '{}');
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

IF NOT EXISTS (SELECT FROM garbagetruck.places) THEN
    DROP FUNCTION IF EXISTS garbagetruck.refer;
    DROP TABLE IF EXISTS garbagetruck.dropped, garbagetruck.tombstones, garbagetruck.excesses, garbagetruck.held;
    DROP TABLE garbagetruck.places, garbagetruck.grants;
    BEGIN
        DROP SCHEMA garbagetruck;
    EXCEPTION WHEN dependent_objects_still_exist OR insufficient_privilege THEN
        NULL;  -- The schema has another use, such as a cluster's storage.
    END;
END IF;

END
$garbagetruck$;
