-- GarbageTruck's references of the handler app: notes, photos (format 1).
--
-- Run this as the owner of the tables. It is one statement, so it takes effect completely or not at all. Run it
-- again after rebuilding a table, and print it again after changing a declaration.
--
-- It locks each table while it checks the rows and builds an index. For a large table, first run the following
-- statements, each in a transaction of its own. They hold no long lock, and the script then scans no table.
-- Leave out CREATE INDEX if an index begins with the column. If the table is partitioned, create an index on
-- each partition instead. After a change of the declaration, first drop the earlier CHECK. A change of
-- `pending`, or a shorter `prefix`, makes the script read the rows all the same.
--
--     CREATE INDEX CONCURRENTLY garbagetruck_notes_notes_path_ec3c7885_index ON "notes" ("Path");
--     ALTER TABLE "notes" ADD CONSTRAINT garbagetruck_notes_notes_path_ec3c7885 CHECK (CASE
--         WHEN "Path" = '' THEN true
--         WHEN starts_with("Path", '')
--             THEN substr("Path", 1) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]'
--             AND ascii(right("Path", 1)) <> ALL (
--                 '{32,160,5760,8192,8193,8194,8195,8196,8197,8198,8199,8200,8201,8202,8232,8233,8239,8287,12288,65279}'::integer[])
--         ELSE "Path" IS NULL
--     END) NOT VALID;
--     ALTER TABLE "notes" VALIDATE CONSTRAINT garbagetruck_notes_notes_path_ec3c7885;
--
--     CREATE INDEX CONCURRENTLY garbagetruck_photos_photos_key_b2ea50d4_index ON "photos" ("key");
--     ALTER TABLE "photos" ADD CONSTRAINT garbagetruck_photos_photos_key_b2ea50d4 CHECK (CASE
--         WHEN "key" = '' THEN true
--         WHEN starts_with("key", 'defaults/') THEN "key" !~ '(^|/)[.][.](/|$)'
--         WHEN starts_with("key", 'photos/')
--             THEN substr("key", 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]'
--             AND ascii(right("key", 1)) <> ALL (
--                 '{32,160,5760,8192,8193,8194,8195,8196,8197,8198,8199,8200,8201,8202,8232,8233,8239,8287,12288,65279}'::integer[])
--         ELSE "key" IS NULL
--     END) NOT VALID;
--     ALTER TABLE "photos" VALIDATE CONSTRAINT garbagetruck_photos_photos_key_b2ea50d4;
--
--     CREATE INDEX CONCURRENTLY garbagetruck_photos_avatars_key_43c37b31_index ON "public"."avatars" ("key");
--     ALTER TABLE "public"."avatars" ADD CONSTRAINT garbagetruck_photos_avatars_key_43c37b31 CHECK (CASE
--         WHEN "key" = '' THEN true
--         WHEN starts_with("key", 'defaults/') THEN "key" !~ '(^|/)[.][.](/|$)'
--         WHEN starts_with("key", 'photos/')
--             THEN substr("key", 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]'
--             AND ascii(right("key", 1)) <> ALL (
--                 '{32,160,5760,8192,8193,8194,8195,8196,8197,8198,8199,8200,8201,8202,8232,8233,8239,8287,12288,65279}'::integer[])
--         ELSE "key" IS NULL
--     END) NOT VALID;
--     ALTER TABLE "public"."avatars" VALIDATE CONSTRAINT garbagetruck_photos_avatars_key_43c37b31;

DO $garbagetruck$
BEGIN

IF current_setting('server_encoding') <> 'UTF8' THEN
    RAISE 'this database cannot store every name of a file, because its encoding is %',
        current_setting('server_encoding') USING HINT = 'Dump it, and restore it into a database with ENCODING UTF8.';
END IF;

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

IF to_regclass('garbagetruck.places') IS NOT NULL THEN
    IF EXISTS (SELECT FROM garbagetruck.places WHERE format > 1) THEN
        RAISE 'a newer GarbageTruck has migrated this database'
            USING HINT = 'Print this SQL again with that version.';
    END IF;
END IF;

-- What all places share. The application needs no right in this schema. -------------------------------------------

IF to_regnamespace('garbagetruck') IS NULL THEN
    CREATE SCHEMA garbagetruck;
END IF;

-- What each place was declared as. A guard is the name of one column's CHECK, function and triggers.
IF to_regclass('garbagetruck.places') IS NULL THEN
    CREATE TABLE garbagetruck.places (
        name text PRIMARY KEY,
        format integer NOT NULL,
        handler text NOT NULL,
        location text NOT NULL,
        prefix text NOT NULL,
        exceptions text[] NOT NULL,
        columns text[] NOT NULL,
        guards text[] NOT NULL,
        pending text NOT NULL,
        pending_functions jsonb NOT NULL DEFAULT '{}',
        created_in xid8 NOT NULL DEFAULT pg_current_xact_id(),
        blind_truncations bigint NOT NULL DEFAULT 0
    );
END IF;

-- The rights outside this schema that a migration has granted, so that its reverse revokes no others.
IF to_regclass('garbagetruck.grants') IS NULL THEN
    CREATE TABLE garbagetruck.grants (
        relation regclass,
        privilege text,
        grantee text,
        PRIMARY KEY (relation, privilege, grantee)
    );
END IF;

DO $$
BEGIN
    IF pg_catalog.to_regclass('garbagetruck.counter') IS NULL THEN
        CREATE SEQUENCE garbagetruck.counter MAXVALUE 1048575 CYCLE;
    END IF;

    -- Values that rows have dropped. Such an entry holds its file for the undo window.
    IF pg_catalog.to_regclass('garbagetruck.dropped') IS NULL THEN
        CREATE TABLE garbagetruck.dropped (
            id bigint PRIMARY KEY DEFAULT pg_catalog.nextval('garbagetruck.counter')
                + (pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000)::bigint * 1048576,
            place text NOT NULL,
            value text NOT NULL,
            dropped_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
            dropped_in xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id(),
            stage text NOT NULL DEFAULT 'holding',
            is_approved boolean NOT NULL DEFAULT false,
            retry_at timestamptz
        );
        CREATE INDEX dropped_by_value ON garbagetruck.dropped (pg_catalog.hashtextextended(value, 0), id);
        CREATE INDEX dropped_by_time ON garbagetruck.dropped (place, stage, is_approved, dropped_at, id);
        CREATE INDEX dropped_by_retry ON garbagetruck.dropped (place, retry_at) WHERE retry_at IS NOT NULL;
    END IF;

    -- Values whose files were deleted within the last day. No row can take one.
    IF pg_catalog.to_regclass('garbagetruck.tombstones') IS NULL THEN
        CREATE TABLE garbagetruck.tombstones (
            place text NOT NULL,
            value text NOT NULL,
            deleted_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp()
        );
        CREATE UNIQUE INDEX tombstones_by_value ON garbagetruck.tombstones (pg_catalog.hashtextextended(value, 0), place);
        CREATE INDEX tombstones_by_time ON garbagetruck.tombstones (deleted_at);
        ALTER TABLE garbagetruck.tombstones REPLICA IDENTITY FULL;
    END IF;

    -- Spans of time in which more than rows_max values were dropped. Their entries wait for an approval.
    IF pg_catalog.to_regclass('garbagetruck.excesses') IS NULL THEN
        CREATE TABLE garbagetruck.excesses (
            id bigint PRIMARY KEY DEFAULT pg_catalog.nextval('garbagetruck.counter')
                + (pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) * 1000)::bigint * 1048576,
            place text NOT NULL,
            starts_at timestamptz NOT NULL,
            ends_at timestamptz NOT NULL,
            rows_max bigint NOT NULL,
            is_closed boolean NOT NULL
        );
    END IF;

    -- Marks of values whose files a row has held. A pending row with such a value still holds its file.
    IF pg_catalog.to_regclass('garbagetruck.held') IS NULL THEN
        CREATE TABLE garbagetruck.held (
            place text NOT NULL,
            value text NOT NULL
        );
        CREATE INDEX held_by_value ON garbagetruck.held (pg_catalog.hashtextextended(value, 0));
        ALTER TABLE garbagetruck.held REPLICA IDENTITY FULL;
    END IF;
END
$$;

-- Called when a row begins to refer to a file. It fails like a foreign key if the file is deleted.
CREATE OR REPLACE FUNCTION garbagetruck.refer(in_place text, new_value text) RETURNS void
LANGUAGE plpgsql AS $function$
DECLARE
    locks integer := coalesce(nullif(current_setting('garbagetruck.locks', true), ''), '0');
    is_deleted boolean := false;
BEGIN
    -- Until this transaction ends, the cluster cannot decide about the file. After 16 values, one lock on the
    -- whole place stands for all others. Rolling back to a savepoint takes back both the locks and their count.
    IF locks < 16 THEN
        PERFORM set_config('garbagetruck.locks', (locks + 1)::text, true), pg_advisory_xact_lock_shared(
            pg_catalog.hashtextextended((in_place || '/' || new_value) COLLATE pg_catalog."C", 0));
    ELSE
        PERFORM pg_advisory_xact_lock_shared(pg_catalog.hashtextextended((in_place) COLLATE pg_catalog."C", 1));
    END IF;
    IF current_setting('transaction_isolation') = 'read committed' THEN
        is_deleted := EXISTS (SELECT FROM garbagetruck.tombstones tombstone WHERE tombstone.place = in_place AND pg_catalog.hashtextextended(tombstone.value, 0) = pg_catalog.hashtextextended((new_value) COLLATE pg_catalog."C", 0));
    ELSE
        -- An older snapshot hides a new tombstone from SELECT, but not from the unique index.
        BEGIN
            INSERT INTO garbagetruck.tombstones (place, value) VALUES (in_place, new_value);
            RAISE SQLSTATE 'GT000';
        EXCEPTION
            WHEN SQLSTATE 'GT000' THEN NULL;
            WHEN unique_violation THEN is_deleted := true;
        END;
    END IF;
    IF is_deleted THEN
        IF EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
            -- The publisher has committed the row, so an error would only stop the replication.
            RAISE WARNING 'a replicated row refers to the file %, which GarbageTruck has deleted', new_value;
            RETURN;
        END IF;
        RAISE foreign_key_violation USING
            MESSAGE = format('GarbageTruck has deleted the file %L, so no row can refer to it', new_value),
            HINT = 'Store the file under a new name. If you have put it back, first run: '
                || format('DELETE FROM garbagetruck.tombstones WHERE place = %L AND value = %L', in_place, new_value);
    END IF;
END
$function$;
REVOKE ALL ON FUNCTION garbagetruck.refer FROM PUBLIC;

-- Steps of this script, which it drops at its end -----------------------------------------------------------------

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

-- Gives a column its CHECK and an index, unless it has them, and verifies the existing rows.
CREATE FUNCTION garbagetruck.prepare_column(relation regclass, column_name text, guard text, condition text)
RETURNS void LANGUAGE plpgsql AS $step$
DECLARE
    label text := format('%s.%I', relation, column_name);
    attribute pg_attribute;
    other text;
    part regclass;
    has_other_check boolean := false;
    offenders bigint;
    index_name text := guard || '_index';
BEGIN
    IF NOT EXISTS (SELECT FROM pg_class WHERE oid = relation AND relkind IN ('r', 'p') AND relpersistence = 'p') THEN
        RAISE '% is not an ordinary, logged table', relation
            USING HINT = 'Declare the table behind a view, and make an unlogged one logged.';
    END IF;
    SELECT * INTO attribute FROM pg_attribute WHERE attrelid = relation AND attname = column_name;
    IF NOT FOUND THEN
        RAISE 'there is no column %', label USING HINT = 'Correct `columns`, in which upper and lower case differ.';
    END IF;
    IF attribute.atttypid NOT IN ('text'::regtype, 'varchar'::regtype)
        OR NOT (SELECT collisdeterministic FROM pg_collation WHERE oid = attribute.attcollation) THEN
        RAISE '% does not compare names byte by byte', label
            USING HINT = 'Change its type to text or varchar, with a deterministic collation.';
    END IF;

    -- A table that was made LIKE one of another place has a copy of its CHECK, but not its triggers.
    FOR other IN
        SELECT conname FROM garbagetruck.places JOIN pg_constraint ON conname = ANY (guards)
        WHERE conrelid = relation AND conkey[1] = attribute.attnum AND guard <> ALL (guards) AND coninhcount = 0
            AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = relation AND tgname = conname)
    LOOP
        EXECUTE format('ALTER TABLE %s DROP CONSTRAINT %I', relation, other);
    END LOOP;
    SELECT name INTO other FROM garbagetruck.places JOIN pg_constraint ON conname = ANY (guards)
    WHERE conrelid = relation AND conkey[1] = attribute.attnum AND guard <> ALL (guards);
    IF FOUND THEN
        RAISE '% already belongs to the references named %', label, other
            USING HINT = 'If you have renamed those, see "Renaming a declaration" in `garbagetruck docs references`. '
                || 'Otherwise take it out of that declaration, or remove that with `garbagetruck handler sql --remove`.';
    END IF;

    -- A table that has become a partition gets its triggers from its parent.
    FOR part, other IN
        SELECT tgrelid, tgname FROM pg_partition_tree(relation) JOIN pg_trigger ON tgrelid = relid
        WHERE level > 0 AND tgparentid = 0 AND tgname IN (guard, guard || '_truncate')
    LOOP
        EXECUTE format('DROP TRIGGER %I ON %s', other, part);
    END LOOP;

    -- An existing CHECK stays if it says the same as a new one, so that its rows are not read again.
    EXECUTE format('ALTER TABLE %s ADD CONSTRAINT garbagetruck_trial CHECK (%s) NOT VALID', relation, condition);
    FOR part IN
        SELECT conrelid FROM pg_constraint kept JOIN pg_constraint trial USING (conrelid)
        WHERE kept.conname = guard AND trial.conname = 'garbagetruck_trial'
            AND (conrelid = relation OR kept.coninhcount = 0)
            AND (kept.connoinherit OR replace(translate(pg_get_expr(kept.conbin, conrelid), '()', ''), '::text', '')
                <> replace(translate(pg_get_expr(trial.conbin, conrelid), '()', ''), '::text', ''))
    LOOP
        EXECUTE format('ALTER TABLE %s DROP CONSTRAINT %I', part, guard);
        has_other_check := true;
    END LOOP;
    IF NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = relation AND conname = guard) THEN
        EXECUTE format('ALTER TABLE %s ADD CONSTRAINT %I CHECK (%s) NOT VALID', relation, guard, condition);
    END IF;
    EXECUTE format('ALTER TABLE %s DROP CONSTRAINT garbagetruck_trial', relation);
    BEGIN
        EXECUTE format('ALTER TABLE %s VALIDATE CONSTRAINT %I', relation, guard);
    EXCEPTION WHEN check_violation THEN
        EXECUTE format('SELECT min(%I), count(*) FROM %s WHERE NOT (%s)', column_name, relation, condition)
        INTO other, offenders;
        RAISE check_violation USING
            MESSAGE = format('%s has the value %L, which does not name a file in the place (such rows: %s)',
                label, other, offenders),
            DETAIL = format('A value must begin with %L, and go on with a plain path. ',
                (SELECT prefix FROM garbagetruck.places WHERE guard = ANY (guards)))
                || 'It cannot have %XX, a question mark, a backslash, a control character, an empty or dot segment, '
                || 'or white space at its end.',
            HINT = CASE WHEN has_other_check
                THEN 'The present CHECK may refuse other values, and the trigger would count these as dropped. '
                    || 'To rewrite them, follow "Rows with absolute paths" in `garbagetruck docs moving-a-root`. Or'
                ELSE 'Correct these rows, or' END
                || ' change `prefix` or `except` and print this SQL again. To list them, run: '
                || format('SELECT * FROM %s WHERE NOT (%s)', relation, condition);
    END;

    IF NOT EXISTS (
        SELECT FROM pg_index WHERE indrelid = relation AND indkey[0] = attribute.attnum AND indisvalid AND indpred IS NULL
            AND indcollation[0] = attribute.attcollation AND EXISTS (
                SELECT FROM pg_opclass class JOIN pg_am method ON method.oid = opcmethod
                WHERE class.oid = indclass[0] AND amname IN ('btree', 'hash') AND opcintype = 'text'::regtype)
    ) THEN
        WHILE EXISTS (SELECT FROM pg_class WHERE relname = index_name) LOOP
            index_name := guard || '_index' || floor(random() * 1000);
        END LOOP;
        EXECUTE format('CREATE INDEX %I ON %s (%I)', index_name, relation, column_name);
    END IF;

    -- No role may use the function in a trigger of its own, whatever the default privileges are. Only the table's
    -- owner needs the right, because a new partition gets the trigger.
    FOR other IN
        SELECT grantee::regrole FROM pg_proc, aclexplode(proacl) WHERE proname = guard AND grantee NOT IN (0, proowner)
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION garbagetruck.%I() FROM %s CASCADE', guard, other);
    END LOOP;
    EXECUTE format('GRANT EXECUTE ON FUNCTION garbagetruck.%I() TO %s',
        guard, (SELECT relowner::regrole FROM pg_class WHERE oid = relation));
END
$step$;

-- Creates the function that says whether a row is pending. Returns its body, its condition, and what that needs.
CREATE FUNCTION garbagetruck.prepare_pending(relation regclass, function_name text, condition text)
RETURNS jsonb LANGUAGE plpgsql AS $step$
DECLARE
    trial pg_constraint;
    resolved text;
    fields text;
    column_names text[];
    schema_names text[];
    body text;
BEGIN
    -- A CHECK resolves the condition's names, and a partial index accepts only an immutable condition.
    BEGIN
        EXECUTE format('ALTER TABLE %s ADD CONSTRAINT garbagetruck_trial CHECK (%s) NOT VALID', relation, condition);
        SELECT * INTO trial FROM pg_constraint WHERE conrelid = relation AND conname = 'garbagetruck_trial';
        PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
        resolved := pg_get_expr(trial.conbin, relation);
        SELECT string_agg(format('gt_row.%1$I AS %1$I', attname), ', '), array_agg(attname) INTO fields, column_names
        FROM pg_attribute WHERE attrelid = relation AND attnum = ANY (trial.conkey);
        SELECT array_agg(DISTINCT needed.schema) INTO schema_names
        FROM pg_depend, pg_identify_object(refclassid, refobjid, 0) needed
        WHERE classid = 'pg_constraint'::regclass AND objid = trial.oid AND needed.schema IS NOT NULL;
        EXECUTE format('CREATE TABLE garbagetruck.trial AS SELECT %s FROM %s gt_row WITH NO DATA', fields, relation);
        EXECUTE format('CREATE INDEX ON garbagetruck.trial ((1)) WHERE %s', resolved);
        RAISE SQLSTATE 'GT000';
    EXCEPTION
        WHEN SQLSTATE 'GT000' THEN NULL;  -- This has taken back the trial and the search path.
        WHEN syntax_error_or_access_rule_violation OR feature_not_supported OR data_exception THEN
            RAISE 'the `pending` condition of % cannot be used: %', relation, SQLERRM USING HINT =
                'The condition may read only columns of its own row, and call only immutable functions: no other '
                || 'table, no now(), and no cast of an enum to text. Keep the state in a column of the row, such as '
                || 'state = ''pending'', and let the lease decide how long a draft lasts. Then print this SQL again.';
    END;

    body := format($body$
        #variable_conflict use_column
        BEGIN
            BEGIN
                RETURN (SELECT (%s) IS TRUE FROM (SELECT %s) gt_fields);
            EXCEPTION WHEN OTHERS THEN
                NULL;  -- This session may still have a plan for a column's earlier type.
            END;
            DECLARE
                is_pending boolean;
            BEGIN
                EXECUTE %L INTO is_pending USING gt_row;
                RETURN is_pending;
            EXCEPTION WHEN OTHERS THEN
                RETURN NULL;
            END;
        END$body$, resolved, fields, format('SELECT (%s) IS TRUE FROM (SELECT ($1).*) gt_fields', resolved));
    EXECUTE format('CREATE OR REPLACE FUNCTION garbagetruck.%I(gt_row anyelement) RETURNS boolean LANGUAGE plpgsql STABLE '
        || 'SET search_path = pg_catalog, pg_temp AS %L', function_name, body);
    -- It runs with its caller's rights, on a row that the caller has read already.
    EXECUTE format('GRANT EXECUTE ON FUNCTION garbagetruck.%I TO PUBLIC', function_name);
    RETURN jsonb_build_object('body', body, 'condition', resolved,
        'columns', coalesce(column_names, '{}'), 'schemas', coalesce(schema_names, '{}'));
END
$step$;

-- Grants a right on a table, and the use of its schema, unless the role has them.
CREATE FUNCTION garbagetruck.grant_right(in_privilege text, in_relation regclass, in_grantee text) RETURNS void
LANGUAGE plpgsql AS $step$
DECLARE
    its_schema regnamespace := (SELECT relnamespace FROM pg_class WHERE oid = in_relation);
BEGIN
    IF NOT has_schema_privilege(in_grantee, its_schema, 'USAGE') THEN
        EXECUTE format('GRANT USAGE ON SCHEMA %s TO %I', its_schema, in_grantee);
        INSERT INTO garbagetruck.grants VALUES (in_relation, 'USAGE', in_grantee) ON CONFLICT DO NOTHING;
    END IF;
    INSERT INTO garbagetruck.grants SELECT in_relation, privilege, grantee
    FROM garbagetruck.grants JOIN pg_class ON oid = relation
    WHERE privilege = 'USAGE' AND relnamespace = its_schema ON CONFLICT DO NOTHING;
    IF NOT has_table_privilege(in_grantee, in_relation, in_privilege) THEN
        EXECUTE format('GRANT %s ON %s TO %I', in_privilege, in_relation, in_grantee);
        INSERT INTO garbagetruck.grants VALUES (in_relation, in_privilege, in_grantee) ON CONFLICT DO NOTHING;
    END IF;
END
$step$;

-- The places ------------------------------------------------------------------------------------------------------

DECLARE
    copied record;
BEGIN
    SELECT conrelid::regclass AS relation, conname INTO copied
    FROM garbagetruck.places JOIN pg_constraint ON conname = ANY (guards) JOIN pg_class class ON class.oid = conrelid
    WHERE name = 'notes' AND coninhcount = 0 AND relpersistence <> 't'
        AND conname NOT IN ('garbagetruck_notes_notes_path_ec3c7885')
        AND conrelid NOT IN ('"notes"'::regclass)
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = conrelid AND tgname = conname);
    IF FOUND THEN
        RAISE '% has the CHECK of a column that was declared, so its rows may name files', copied.relation
            USING HINT = 'Add it to `columns`, or attach it as a partition. If its rows need not hold files, run: '
                || format('ALTER TABLE %s DROP CONSTRAINT %I', copied.relation, copied.conname);
    END IF;
END;
-- Follow a change of the declaration.
DECLARE
    earlier record;
BEGIN
    SELECT * INTO earlier FROM garbagetruck.places WHERE name = 'notes' AND handler = 'app';
    IF earlier.prefix <> '' OR earlier.pending <> '{}' THEN
        LOCK TABLE "notes";
        IF row_security_active('"notes"'::regclass) THEN
            RAISE 'row security may hide rows of %, which this change must read', '"notes"'::regclass
                USING HINT = 'Run this SQL as a role with BYPASSRLS, or in one transaction with ALTER TABLE, between '
                    || 'NO FORCE ROW LEVEL SECURITY and FORCE ROW LEVEL SECURITY.';
        END IF;
        IF length(earlier.prefix) > 0
            AND current_setting('garbagetruck.garbagetruck_notes_notes_path_ec3c7885', true) IS DISTINCT FROM 'rewritten'
            AND EXISTS (
                SELECT FROM "notes" gt_row WHERE starts_with(gt_row."Path", earlier.prefix))
        THEN
            RAISE '% still has values with the earlier prefix %', 'notes.Path', earlier.prefix
                USING HINT = 'To rewrite them, follow "Rows with absolute paths" in `garbagetruck docs moving-a-root`. '
                    || 'Only if these values name the right files with the new `place` and `prefix`, run this first '
                    || 'in the same transaction: SET LOCAL garbagetruck.garbagetruck_notes_notes_path_ec3c7885 = rewritten';
        END IF;
    END IF;
    IF earlier.pending <> '{}' THEN
        -- The rows that dropped these values may have held their files.
        INSERT INTO garbagetruck.held (place, value) SELECT DISTINCT place, value FROM garbagetruck.dropped WHERE place = 'notes';
    END IF;
    IF earlier.prefix <> '' AND earlier.location = '/srv/notes/' THEN
        -- The same files have other values now.
        UPDATE garbagetruck.dropped SET value = '' || substr(value, length(earlier.prefix) + 1)
        WHERE place = 'notes' AND starts_with(value, earlier.prefix);
        UPDATE garbagetruck.held SET value = '' || substr(value, length(earlier.prefix) + 1)
        WHERE place = 'notes' AND starts_with(value, earlier.prefix);
        -- Sorting makes all old values go before a new one could collide with them.
        WITH lifted AS (DELETE FROM garbagetruck.tombstones WHERE place = 'notes' AND starts_with(value, earlier.prefix) RETURNING *)
        INSERT INTO garbagetruck.tombstones (place, value, deleted_at)
        SELECT place, '' || substr(value, length(earlier.prefix) + 1), deleted_at FROM lifted ORDER BY deleted_at
        ON CONFLICT DO NOTHING;
    ELSIF earlier.prefix <> '' THEN
        -- The place has changed, too. Only the entries stay whose values name the same files as before.
        DELETE FROM garbagetruck.dropped WHERE place = 'notes'
            AND NOT (starts_with(value, '') AND earlier.location = '/srv/notes/' || earlier.prefix);
        -- A mark too many is safe, so each file gets one for either spelling.
        INSERT INTO garbagetruck.held (place, value) SELECT DISTINCT place, '' || substr(value, length(earlier.prefix) + 1)
        FROM garbagetruck.held WHERE place = 'notes' AND starts_with(value, earlier.prefix);
    END IF;
    IF earlier.pending <> '{}' THEN
        -- Rows that have held their files until now go on holding them.

    END IF;
END;
PERFORM garbagetruck.drop_guards('app', 'notes',
    ARRAY['garbagetruck_notes_notes_path_ec3c7885']::text[]);
INSERT INTO garbagetruck.places (name, format, handler, location, prefix, exceptions, pending, columns, guards)
VALUES ('notes', 1, 'app', '/srv/notes/', '', ARRAY[]::text[],
    '{}',
    ARRAY['notes.Path']::text[],
    ARRAY['garbagetruck_notes_notes_path_ec3c7885']::text[])
ON CONFLICT (name) DO UPDATE SET format = excluded.format, location = excluded.location, prefix = excluded.prefix,
    pending = excluded.pending, pending_functions = excluded.pending_functions,
    exceptions = excluded.exceptions, columns = excluded.columns, guards = excluded.guards;

DECLARE
    copied record;
BEGIN
    SELECT conrelid::regclass AS relation, conname INTO copied
    FROM garbagetruck.places JOIN pg_constraint ON conname = ANY (guards) JOIN pg_class class ON class.oid = conrelid
    WHERE name = 'photos' AND coninhcount = 0 AND relpersistence <> 't'
        AND conname NOT IN ('garbagetruck_photos_photos_key_b2ea50d4', 'garbagetruck_photos_avatars_key_43c37b31')
        AND conrelid NOT IN ('"photos"'::regclass, '"public"."avatars"'::regclass)
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = conrelid AND tgname = conname);
    IF FOUND THEN
        RAISE '% has the CHECK of a column that was declared, so its rows may name files', copied.relation
            USING HINT = 'Add it to `columns`, or attach it as a partition. If its rows need not hold files, run: '
                || format('ALTER TABLE %s DROP CONSTRAINT %I', copied.relation, copied.conname);
    END IF;
END;
-- Follow a change of the declaration.
DECLARE
    earlier record;
BEGIN
    SELECT * INTO earlier FROM garbagetruck.places WHERE name = 'photos' AND handler = 'app';
    IF earlier.prefix <> 'photos/' OR earlier.pending <> '{"photos": "state = ''pending''"}' THEN
        LOCK TABLE "photos", "public"."avatars";
        IF row_security_active('"photos"'::regclass) THEN
            RAISE 'row security may hide rows of %, which this change must read', '"photos"'::regclass
                USING HINT = 'Run this SQL as a role with BYPASSRLS, or in one transaction with ALTER TABLE, between '
                    || 'NO FORCE ROW LEVEL SECURITY and FORCE ROW LEVEL SECURITY.';
        END IF;
        IF row_security_active('"public"."avatars"'::regclass) THEN
            RAISE 'row security may hide rows of %, which this change must read', '"public"."avatars"'::regclass
                USING HINT = 'Run this SQL as a role with BYPASSRLS, or in one transaction with ALTER TABLE, between '
                    || 'NO FORCE ROW LEVEL SECURITY and FORCE ROW LEVEL SECURITY.';
        END IF;
        IF length(earlier.prefix) > 7
            AND current_setting('garbagetruck.garbagetruck_photos_photos_key_b2ea50d4', true) IS DISTINCT FROM 'rewritten'
            AND EXISTS (
                SELECT FROM "photos" gt_row WHERE starts_with(gt_row."key", earlier.prefix))
        THEN
            RAISE '% still has values with the earlier prefix %', 'photos.key', earlier.prefix
                USING HINT = 'To rewrite them, follow "Rows with absolute paths" in `garbagetruck docs moving-a-root`. '
                    || 'Only if these values name the right files with the new `place` and `prefix`, run this first '
                    || 'in the same transaction: SET LOCAL garbagetruck.garbagetruck_photos_photos_key_b2ea50d4 = rewritten';
        END IF;
        IF length(earlier.prefix) > 7
            AND current_setting('garbagetruck.garbagetruck_photos_avatars_key_43c37b31', true) IS DISTINCT FROM 'rewritten'
            AND EXISTS (
                SELECT FROM "public"."avatars" gt_row WHERE starts_with(gt_row."key", earlier.prefix))
        THEN
            RAISE '% still has values with the earlier prefix %', 'public.avatars.key', earlier.prefix
                USING HINT = 'To rewrite them, follow "Rows with absolute paths" in `garbagetruck docs moving-a-root`. '
                    || 'Only if these values name the right files with the new `place` and `prefix`, run this first '
                    || 'in the same transaction: SET LOCAL garbagetruck.garbagetruck_photos_avatars_key_43c37b31 = rewritten';
        END IF;
    END IF;
    IF earlier.pending <> '{"photos": "state = ''pending''"}' THEN
        -- The rows that dropped these values may have held their files.
        INSERT INTO garbagetruck.held (place, value) SELECT DISTINCT place, value FROM garbagetruck.dropped WHERE place = 'photos';
    END IF;
    IF earlier.prefix <> 'photos/' AND earlier.location = 's3://media/photos/' THEN
        -- The same files have other values now.
        UPDATE garbagetruck.dropped SET value = 'photos/' || substr(value, length(earlier.prefix) + 1)
        WHERE place = 'photos' AND starts_with(value, earlier.prefix);
        UPDATE garbagetruck.held SET value = 'photos/' || substr(value, length(earlier.prefix) + 1)
        WHERE place = 'photos' AND starts_with(value, earlier.prefix);
        -- Sorting makes all old values go before a new one could collide with them.
        WITH lifted AS (DELETE FROM garbagetruck.tombstones WHERE place = 'photos' AND starts_with(value, earlier.prefix) RETURNING *)
        INSERT INTO garbagetruck.tombstones (place, value, deleted_at)
        SELECT place, 'photos/' || substr(value, length(earlier.prefix) + 1), deleted_at FROM lifted ORDER BY deleted_at
        ON CONFLICT DO NOTHING;
    ELSIF earlier.prefix <> 'photos/' THEN
        -- The place has changed, too. Only the entries stay whose values name the same files as before.
        DELETE FROM garbagetruck.dropped WHERE place = 'photos'
            AND NOT (starts_with(value, 'photos/') AND earlier.location = 's3://media/' || earlier.prefix);
        -- A mark too many is safe, so each file gets one for either spelling.
        INSERT INTO garbagetruck.held (place, value) SELECT DISTINCT place, 'photos/' || substr(value, length(earlier.prefix) + 1)
        FROM garbagetruck.held WHERE place = 'photos' AND starts_with(value, earlier.prefix);
    END IF;
    IF earlier.pending <> '{"photos": "state = ''pending''"}' THEN
        -- Rows that have held their files until now go on holding them.
        PERFORM garbagetruck.prepare_pending('"photos"', 'new_pending',
$pending$
state = 'pending'
$pending$);
        IF to_regprocedure('garbagetruck.garbagetruck_photos_photos_key_b2ea50d4_pending(anyelement)') IS NULL THEN
            INSERT INTO garbagetruck.held (place, value) SELECT DISTINCT 'photos', gt_row."key"
            FROM "photos" gt_row WHERE gt_row."key" <> '' AND garbagetruck.new_pending(gt_row.*) IS NOT FALSE;
        ELSE
            INSERT INTO garbagetruck.held (place, value) SELECT DISTINCT 'photos', gt_row."key"
            FROM "photos" gt_row WHERE gt_row."key" <> '' AND garbagetruck.new_pending(gt_row.*) IS NOT FALSE
                AND garbagetruck.garbagetruck_photos_photos_key_b2ea50d4_pending(gt_row.*) IS NOT TRUE;
        END IF;
        DROP FUNCTION garbagetruck.new_pending;
    END IF;
END;
PERFORM garbagetruck.drop_guards('app', 'photos',
    ARRAY['garbagetruck_photos_photos_key_b2ea50d4', 'garbagetruck_photos_avatars_key_43c37b31']::text[]);
INSERT INTO garbagetruck.places (name, format, handler, location, prefix, exceptions, pending, columns, guards)
VALUES ('photos', 1, 'app', 's3://media/photos/', 'photos/', ARRAY['defaults/']::text[],
    '{"photos": "state = ''pending''"}',
    ARRAY['photos.key', 'public.avatars.key']::text[],
    ARRAY['garbagetruck_photos_photos_key_b2ea50d4', 'garbagetruck_photos_avatars_key_43c37b31']::text[])
ON CONFLICT (name) DO UPDATE SET format = excluded.format, location = excluded.location, prefix = excluded.prefix,
    pending = excluded.pending, pending_functions = excluded.pending_functions,
    exceptions = excluded.exceptions, columns = excluded.columns, guards = excluded.guards;

-- The column notes.Path -------------------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION garbagetruck.garbagetruck_notes_notes_path_ec3c7885() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET row_security = off SET enable_seqscan = off
AS $function$
DECLARE
    column_name text;
    old_value text;
    new_value text;
    is_read boolean := false;
    is_blind boolean;
BEGIN
    -- A subscriber that receives the publisher's entries writes none of its own.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'garbagetruck.dropped'::regclass)
            AND EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
            RETURN NULL;
        END IF;
    END IF;

    -- The CHECK follows the column through a rename, so it tells which one is meant.
    SELECT (pg_identify_object_as_address('pg_class'::regclass, conrelid, conkey[1])).object_names[3]
    INTO column_name FROM pg_constraint
    WHERE conrelid = TG_RELID AND contypid = 0 AND conname = 'garbagetruck_notes_notes_path_ec3c7885';
    column_name := coalesce(column_name, 'Path');

    IF TG_OP = 'TRUNCATE' THEN
        SET LOCAL enable_seqscan = on;
        is_blind := current_setting('transaction_isolation') <> 'read committed';
        BEGIN
            FOR old_value IN EXECUTE format('SELECT %I::text FROM %s', column_name, TG_RELID::regclass) LOOP
                IF old_value <> ''
                    AND substr(old_value, 1) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]' THEN
                    INSERT INTO garbagetruck.dropped (place, value) VALUES ('notes', old_value);
                END IF;
            END LOOP;
        EXCEPTION
            WHEN undefined_column THEN RETURN NULL;
            WHEN insufficient_privilege THEN is_blind := true;
        END;
        IF is_blind THEN
            -- A snapshot, row security or a missing right may have hidden rows, so the table counts as rebuilt.
            UPDATE garbagetruck.places SET blind_truncations = blind_truncations + 1 WHERE name = 'notes';
        END IF;
        RETURN NULL;
    END IF;

    IF column_name = 'Path' THEN
        BEGIN
            old_value := OLD."Path";
            new_value := NEW."Path";
            is_read := true;
        EXCEPTION WHEN datatype_mismatch OR undefined_column THEN
            NULL;  -- This session still has a plan for the column's earlier type, or the column is dropped.
        END;
    END IF;
    IF NOT is_read THEN
        BEGIN
            EXECUTE format('SELECT ($1).%1$I::text, ($2).%1$I::text', column_name)
            INTO old_value, new_value USING OLD, NEW;
        EXCEPTION WHEN undefined_column THEN
            RETURN NULL;
        END;
    END IF;

    IF old_value IS DISTINCT FROM new_value THEN
        IF new_value <> '' THEN
            PERFORM garbagetruck.refer('notes', new_value);
        END IF;
        IF old_value <> ''
            AND substr(old_value, 1) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]' THEN
            INSERT INTO garbagetruck.dropped (place, value) VALUES ('notes', old_value);
        END IF;
    END IF;
    RETURN NULL;
END
$function$;
REVOKE ALL ON FUNCTION garbagetruck.garbagetruck_notes_notes_path_ec3c7885() FROM PUBLIC;

PERFORM garbagetruck.prepare_column('"notes"', 'Path', 'garbagetruck_notes_notes_path_ec3c7885',
$check$
CASE
    WHEN "Path" = '' THEN true
    WHEN starts_with("Path", '')
        THEN substr("Path", 1) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]'
        AND ascii(right("Path", 1)) <> ALL (
            '{32,160,5760,8192,8193,8194,8195,8196,8197,8198,8199,8200,8201,8202,8232,8233,8239,8287,12288,65279}'::integer[])
    ELSE "Path" IS NULL
END
$check$);

DROP TRIGGER IF EXISTS garbagetruck_notes_notes_path_ec3c7885 ON "notes";
CREATE TRIGGER garbagetruck_notes_notes_path_ec3c7885 AFTER INSERT OR UPDATE OR DELETE ON "notes"
    FOR EACH ROW EXECUTE FUNCTION garbagetruck.garbagetruck_notes_notes_path_ec3c7885();
DROP TRIGGER IF EXISTS garbagetruck_notes_notes_path_ec3c7885_truncate ON "notes";
CREATE TRIGGER garbagetruck_notes_notes_path_ec3c7885_truncate BEFORE TRUNCATE ON "notes"
    EXECUTE FUNCTION garbagetruck.garbagetruck_notes_notes_path_ec3c7885();
ALTER TABLE "notes" ENABLE ALWAYS TRIGGER garbagetruck_notes_notes_path_ec3c7885,
    ENABLE ALWAYS TRIGGER garbagetruck_notes_notes_path_ec3c7885_truncate;

-- The column photos.key -------------------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION garbagetruck.garbagetruck_photos_photos_key_b2ea50d4() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET row_security = off SET enable_seqscan = off
AS $function$
DECLARE
    column_name text;
    old_value text;
    new_value text;
    is_read boolean := false;
    is_blind boolean;
BEGIN
    -- A subscriber that receives the publisher's entries writes none of its own.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'garbagetruck.dropped'::regclass)
            AND EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
            RETURN NULL;
        END IF;
    END IF;

    -- The CHECK follows the column through a rename, so it tells which one is meant.
    SELECT (pg_identify_object_as_address('pg_class'::regclass, conrelid, conkey[1])).object_names[3]
    INTO column_name FROM pg_constraint
    WHERE conrelid = TG_RELID AND contypid = 0 AND conname = 'garbagetruck_photos_photos_key_b2ea50d4';
    column_name := coalesce(column_name, 'key');

    IF TG_OP = 'TRUNCATE' THEN
        SET LOCAL enable_seqscan = on;
        is_blind := current_setting('transaction_isolation') <> 'read committed';
        BEGIN
            FOR old_value IN EXECUTE format('SELECT %I::text FROM %s', column_name, TG_RELID::regclass) LOOP
                IF starts_with(old_value, 'photos/') AND NOT starts_with(old_value, 'defaults/')
                    AND substr(old_value, 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]' THEN
                    INSERT INTO garbagetruck.dropped (place, value) VALUES ('photos', old_value);
                    -- Under SERIALIZABLE, looking for a mark could make writers of different rows fail.
                    INSERT INTO garbagetruck.held (place, value) SELECT 'photos', old_value
                    WHERE CASE current_setting('transaction_isolation') WHEN 'serializable' THEN true
                        ELSE NOT EXISTS (SELECT FROM garbagetruck.held gt_mark WHERE pg_catalog.hashtextextended(gt_mark.value, 0) = pg_catalog.hashtextextended((old_value) COLLATE pg_catalog."C", 0) AND gt_mark.value = old_value AND gt_mark.place = 'photos' OFFSET 0) END;
                END IF;
            END LOOP;
        EXCEPTION
            WHEN undefined_column THEN RETURN NULL;
            WHEN insufficient_privilege THEN is_blind := true;
        END;
        IF is_blind THEN
            -- A snapshot, row security or a missing right may have hidden rows, so the table counts as rebuilt.
            UPDATE garbagetruck.places SET blind_truncations = blind_truncations + 1 WHERE name = 'photos';
        END IF;
        RETURN NULL;
    END IF;

    IF column_name = 'key' THEN
        BEGIN
            old_value := OLD."key";
            new_value := NEW."key";
            is_read := true;
        EXCEPTION WHEN datatype_mismatch OR undefined_column THEN
            NULL;  -- This session still has a plan for the column's earlier type, or the column is dropped.
        END;
    END IF;
    IF NOT is_read THEN
        BEGIN
            EXECUTE format('SELECT ($1).%1$I::text, ($2).%1$I::text', column_name)
            INTO old_value, new_value USING OLD, NEW;
        EXCEPTION WHEN undefined_column THEN
            RETURN NULL;
        END;
    END IF;

    IF old_value IS DISTINCT FROM new_value THEN
        IF starts_with(new_value, 'photos/') AND NOT starts_with(new_value, 'defaults/') THEN
            PERFORM garbagetruck.refer('photos', new_value);
        END IF;
        IF starts_with(old_value, 'photos/') AND NOT starts_with(old_value, 'defaults/')
            AND substr(old_value, 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]' THEN
            INSERT INTO garbagetruck.dropped (place, value) VALUES ('photos', old_value);
        END IF;
    END IF;

    IF starts_with(old_value, 'photos/') AND NOT starts_with(old_value, 'defaults/') THEN
        IF (old_value IS DISTINCT FROM new_value OR garbagetruck.garbagetruck_photos_photos_key_b2ea50d4_pending(NEW) IS NOT FALSE)
            AND garbagetruck.garbagetruck_photos_photos_key_b2ea50d4_pending(OLD) IS NOT TRUE THEN
            -- Under SERIALIZABLE, looking for a mark could make writers of different rows fail.
            INSERT INTO garbagetruck.held (place, value) SELECT 'photos', old_value
            WHERE CASE current_setting('transaction_isolation') WHEN 'serializable' THEN true
                ELSE NOT EXISTS (SELECT FROM garbagetruck.held gt_mark WHERE pg_catalog.hashtextextended(gt_mark.value, 0) = pg_catalog.hashtextextended((old_value) COLLATE pg_catalog."C", 0) AND gt_mark.value = old_value AND gt_mark.place = 'photos' OFFSET 0) END;
        END IF;
    END IF;

    -- An abandoned edit must not delete a row that was saved.
    IF TG_OP = 'UPDATE' AND old_value IS DISTINCT FROM new_value AND starts_with(new_value, 'photos/') AND NOT starts_with(new_value, 'defaults/') THEN
        IF garbagetruck.garbagetruck_photos_photos_key_b2ea50d4_pending(NEW) IS NOT FALSE THEN
            IF garbagetruck.garbagetruck_photos_photos_key_b2ea50d4_pending(OLD) IS NOT TRUE
                OR EXISTS (SELECT FROM garbagetruck.held gt_mark WHERE pg_catalog.hashtextextended(gt_mark.value, 0) = pg_catalog.hashtextextended((old_value) COLLATE pg_catalog."C", 0) AND gt_mark.value = old_value AND gt_mark.place = 'photos' OFFSET 0) THEN
                -- Under SERIALIZABLE, looking for a mark could make writers of different rows fail.
                INSERT INTO garbagetruck.held (place, value) SELECT 'photos', new_value
                WHERE CASE current_setting('transaction_isolation') WHEN 'serializable' THEN true
                    ELSE NOT EXISTS (SELECT FROM garbagetruck.held gt_mark WHERE pg_catalog.hashtextextended(gt_mark.value, 0) = pg_catalog.hashtextextended((new_value) COLLATE pg_catalog."C", 0) AND gt_mark.value = new_value AND gt_mark.place = 'photos' OFFSET 0) END;
            END IF;
        END IF;
    END IF;
    RETURN NULL;
END
$function$;
REVOKE ALL ON FUNCTION garbagetruck.garbagetruck_photos_photos_key_b2ea50d4() FROM PUBLIC;

PERFORM garbagetruck.prepare_column('"photos"', 'key', 'garbagetruck_photos_photos_key_b2ea50d4',
$check$
CASE
    WHEN "key" = '' THEN true
    WHEN starts_with("key", 'defaults/') THEN "key" !~ '(^|/)[.][.](/|$)'
    WHEN starts_with("key", 'photos/')
        THEN substr("key", 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]'
        AND ascii(right("key", 1)) <> ALL (
            '{32,160,5760,8192,8193,8194,8195,8196,8197,8198,8199,8200,8201,8202,8232,8233,8239,8287,12288,65279}'::integer[])
    ELSE "key" IS NULL
END
$check$);

UPDATE garbagetruck.places SET pending_functions = pending_functions || jsonb_build_object('garbagetruck_photos_photos_key_b2ea50d4_pending',
    garbagetruck.prepare_pending('"photos"', 'garbagetruck_photos_photos_key_b2ea50d4_pending',
$pending$
state = 'pending'
$pending$))
WHERE name = 'photos';

DECLARE
    relation regclass := '"photos"';
    recorded jsonb := (SELECT pending_functions -> 'garbagetruck_photos_photos_key_b2ea50d4_pending'
        FROM garbagetruck.places WHERE name = 'photos');
    virtual_column name;
    source text;
BEGIN
    PERFORM set_config('search_path', 'pg_catalog, pg_temp', true), set_config('enable_seqscan', 'off', true);
    SELECT attname INTO virtual_column FROM pg_attribute WHERE attrelid = relation AND attgenerated = 'v'
        AND attname IN (SELECT jsonb_array_elements_text(recorded -> 'columns'));
    IF FOUND THEN
        RAISE '% is a virtual generated column, which a trigger cannot read, unlike a STORED one', virtual_column;
    END IF;
    EXECUTE format('SELECT (%s) FROM %s gt_fields LIMIT 0', recorded ->> 'condition', relation);
    -- The names in a function's body are looked up only when it runs.
    FOREACH source IN ARRAY ARRAY[
        format('SELECT (NULL::%s).*', relation),
        format('SELECT * FROM %s WHERE %s IS NOT NULL LIMIT 1', relation, '"key"')
    ] LOOP
        BEGIN
            EXECUTE format('SELECT (%s) FROM (%s) gt_fields', recorded ->> 'condition', source);
        EXCEPTION
            WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR lock_not_available THEN RAISE;
            WHEN OTHERS THEN NULL;  -- Only the file of this row waits.
        END;
    END LOOP;
    RAISE SQLSTATE 'GT000';
EXCEPTION
    WHEN SQLSTATE 'GT000' THEN NULL;  -- This has taken back the settings.
    WHEN syntax_error_or_access_rule_violation OR invalid_schema_name OR data_exception OR raise_exception THEN
        RAISE invalid_object_definition USING MESSAGE = format('the `pending` condition of %s cannot be used: %s; %s',
            'photos', SQLERRM,
            'correct it, name schemas in its functions, or grant the right; then run the migration that `garbagetruck handler sql app --config FILE` prints');
END;

DROP TRIGGER IF EXISTS garbagetruck_photos_photos_key_b2ea50d4 ON "photos";
CREATE TRIGGER garbagetruck_photos_photos_key_b2ea50d4 AFTER INSERT OR UPDATE OR DELETE ON "photos"
    FOR EACH ROW EXECUTE FUNCTION garbagetruck.garbagetruck_photos_photos_key_b2ea50d4();
DROP TRIGGER IF EXISTS garbagetruck_photos_photos_key_b2ea50d4_truncate ON "photos";
CREATE TRIGGER garbagetruck_photos_photos_key_b2ea50d4_truncate BEFORE TRUNCATE ON "photos"
    EXECUTE FUNCTION garbagetruck.garbagetruck_photos_photos_key_b2ea50d4();
ALTER TABLE "photos" ENABLE ALWAYS TRIGGER garbagetruck_photos_photos_key_b2ea50d4,
    ENABLE ALWAYS TRIGGER garbagetruck_photos_photos_key_b2ea50d4_truncate;

-- The column public.avatars.key -----------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION garbagetruck.garbagetruck_photos_avatars_key_43c37b31() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET row_security = off SET enable_seqscan = off
AS $function$
DECLARE
    column_name text;
    old_value text;
    new_value text;
    is_read boolean := false;
    is_blind boolean;
BEGIN
    -- A subscriber that receives the publisher's entries writes none of its own.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'garbagetruck.dropped'::regclass)
            AND EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
            RETURN NULL;
        END IF;
    END IF;

    -- The CHECK follows the column through a rename, so it tells which one is meant.
    SELECT (pg_identify_object_as_address('pg_class'::regclass, conrelid, conkey[1])).object_names[3]
    INTO column_name FROM pg_constraint
    WHERE conrelid = TG_RELID AND contypid = 0 AND conname = 'garbagetruck_photos_avatars_key_43c37b31';
    column_name := coalesce(column_name, 'key');

    IF TG_OP = 'TRUNCATE' THEN
        SET LOCAL enable_seqscan = on;
        is_blind := current_setting('transaction_isolation') <> 'read committed';
        BEGIN
            FOR old_value IN EXECUTE format('SELECT %I::text FROM %s', column_name, TG_RELID::regclass) LOOP
                IF starts_with(old_value, 'photos/') AND NOT starts_with(old_value, 'defaults/')
                    AND substr(old_value, 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]' THEN
                    INSERT INTO garbagetruck.dropped (place, value) VALUES ('photos', old_value);
                    -- Under SERIALIZABLE, looking for a mark could make writers of different rows fail.
                    INSERT INTO garbagetruck.held (place, value) SELECT 'photos', old_value
                    WHERE CASE current_setting('transaction_isolation') WHEN 'serializable' THEN true
                        ELSE NOT EXISTS (SELECT FROM garbagetruck.held gt_mark WHERE pg_catalog.hashtextextended(gt_mark.value, 0) = pg_catalog.hashtextextended((old_value) COLLATE pg_catalog."C", 0) AND gt_mark.value = old_value AND gt_mark.place = 'photos' OFFSET 0) END;
                END IF;
            END LOOP;
        EXCEPTION
            WHEN undefined_column THEN RETURN NULL;
            WHEN insufficient_privilege THEN is_blind := true;
        END;
        IF is_blind THEN
            -- A snapshot, row security or a missing right may have hidden rows, so the table counts as rebuilt.
            UPDATE garbagetruck.places SET blind_truncations = blind_truncations + 1 WHERE name = 'photos';
        END IF;
        RETURN NULL;
    END IF;

    IF column_name = 'key' THEN
        BEGIN
            old_value := OLD."key";
            new_value := NEW."key";
            is_read := true;
        EXCEPTION WHEN datatype_mismatch OR undefined_column THEN
            NULL;  -- This session still has a plan for the column's earlier type, or the column is dropped.
        END;
    END IF;
    IF NOT is_read THEN
        BEGIN
            EXECUTE format('SELECT ($1).%1$I::text, ($2).%1$I::text', column_name)
            INTO old_value, new_value USING OLD, NEW;
        EXCEPTION WHEN undefined_column THEN
            RETURN NULL;
        END;
    END IF;

    IF old_value IS DISTINCT FROM new_value THEN
        IF starts_with(new_value, 'photos/') AND NOT starts_with(new_value, 'defaults/') THEN
            PERFORM garbagetruck.refer('photos', new_value);
        END IF;
        IF starts_with(old_value, 'photos/') AND NOT starts_with(old_value, 'defaults/')
            AND substr(old_value, 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]' THEN
            INSERT INTO garbagetruck.dropped (place, value) VALUES ('photos', old_value);
        END IF;
    END IF;

    IF starts_with(old_value, 'photos/') AND NOT starts_with(old_value, 'defaults/') THEN
        IF old_value IS DISTINCT FROM new_value THEN
            -- Under SERIALIZABLE, looking for a mark could make writers of different rows fail.
            INSERT INTO garbagetruck.held (place, value) SELECT 'photos', old_value
            WHERE CASE current_setting('transaction_isolation') WHEN 'serializable' THEN true
                ELSE NOT EXISTS (SELECT FROM garbagetruck.held gt_mark WHERE pg_catalog.hashtextextended(gt_mark.value, 0) = pg_catalog.hashtextextended((old_value) COLLATE pg_catalog."C", 0) AND gt_mark.value = old_value AND gt_mark.place = 'photos' OFFSET 0) END;
        END IF;
    END IF;
    RETURN NULL;
END
$function$;
REVOKE ALL ON FUNCTION garbagetruck.garbagetruck_photos_avatars_key_43c37b31() FROM PUBLIC;

PERFORM garbagetruck.prepare_column('"public"."avatars"', 'key', 'garbagetruck_photos_avatars_key_43c37b31',
$check$
CASE
    WHEN "key" = '' THEN true
    WHEN starts_with("key", 'defaults/') THEN "key" !~ '(^|/)[.][.](/|$)'
    WHEN starts_with("key", 'photos/')
        THEN substr("key", 8) !~ '(^|/)[.]{0,2}(/|$)|%[0-9A-Fa-f]{2}|[?[.backslash.][:cntrl:]]'
        AND ascii(right("key", 1)) <> ALL (
            '{32,160,5760,8192,8193,8194,8195,8196,8197,8198,8199,8200,8201,8202,8232,8233,8239,8287,12288,65279}'::integer[])
    ELSE "key" IS NULL
END
$check$);

DROP TRIGGER IF EXISTS garbagetruck_photos_avatars_key_43c37b31 ON "public"."avatars";
CREATE TRIGGER garbagetruck_photos_avatars_key_43c37b31 AFTER INSERT OR UPDATE OR DELETE ON "public"."avatars"
    FOR EACH ROW EXECUTE FUNCTION garbagetruck.garbagetruck_photos_avatars_key_43c37b31();
DROP TRIGGER IF EXISTS garbagetruck_photos_avatars_key_43c37b31_truncate ON "public"."avatars";
CREATE TRIGGER garbagetruck_photos_avatars_key_43c37b31_truncate BEFORE TRUNCATE ON "public"."avatars"
    EXECUTE FUNCTION garbagetruck.garbagetruck_photos_avatars_key_43c37b31();
ALTER TABLE "public"."avatars" ENABLE ALWAYS TRIGGER garbagetruck_photos_avatars_key_43c37b31,
    ENABLE ALWAYS TRIGGER garbagetruck_photos_avatars_key_43c37b31_truncate;

-- The rights of the nodes. A server for development or tests need not have their role. ----------------------------

IF EXISTS (SELECT FROM pg_roles WHERE rolname = 'cleaner'::name) THEN
    GRANT USAGE ON SCHEMA garbagetruck TO "cleaner";
    GRANT USAGE ON SEQUENCE garbagetruck.counter TO "cleaner";
    GRANT SELECT, UPDATE, DELETE ON garbagetruck.dropped TO "cleaner";
    GRANT SELECT, INSERT, UPDATE, DELETE ON garbagetruck.tombstones TO "cleaner";
    GRANT SELECT, INSERT, UPDATE, DELETE ON garbagetruck.excesses TO "cleaner";
    GRANT SELECT, DELETE ON garbagetruck.held TO "cleaner";
    GRANT SELECT ON garbagetruck.places TO "cleaner";
    PERFORM garbagetruck.grant_right('SELECT', '"notes"', 'cleaner');
    PERFORM garbagetruck.grant_right('SELECT', '"photos"', 'cleaner');
    PERFORM garbagetruck.grant_right('DELETE', '"photos"', 'cleaner');
    PERFORM garbagetruck.grant_right('SELECT', '"public"."avatars"', 'cleaner');
    DECLARE
    recorded jsonb := (SELECT pending_functions -> 'garbagetruck_photos_photos_key_b2ea50d4_pending'
        FROM garbagetruck.places WHERE name = 'photos');
    closed text;
BEGIN
    SELECT name INTO closed FROM jsonb_array_elements_text(recorded -> 'schemas') name
    WHERE NOT has_schema_privilege('cleaner', name::regnamespace, 'USAGE');
    IF FOUND THEN
        RAISE 'the `pending` condition of % needs the schema %, which the role % may not use',
            'photos', closed, 'cleaner'
            USING HINT = format('First run: GRANT USAGE ON SCHEMA %s TO %I', closed, 'cleaner');
    END IF;
END;
ELSE
    RAISE WARNING 'there is no role %, so GarbageTruck was granted no rights', 'cleaner'
        USING HINT = 'If nodes use this database, create the role, and run this SQL again.';
END IF;

-- Tidying up ------------------------------------------------------------------------------------------------------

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

DROP FUNCTION garbagetruck.drop_guards, garbagetruck.prepare_column, garbagetruck.prepare_pending, garbagetruck.grant_right;

END
$garbagetruck$;
