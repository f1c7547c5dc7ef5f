"""The *marks* of files that a row has held, and the function that says whether a row is pending (I19).

A pending row holds nothing only as long as none of its files has a mark. In a place that has a `pending` condition, a
trigger marks a value whenever a row stops holding it: the row becomes pending, takes another value, or is deleted. An
entry cannot serve for this, since it is purged while its file may still exist. A mark lasts until its file is deleted.
The value that a row takes as it becomes pending is marked too, so that an abandoned edit does not delete the row.

FORMAT: users store this SQL in their migrations.

Invariants:

- The triggers and the nodes judge a row by the same function. It returns NULL if the condition fails, for example after
  a rename, and such a row never counts as pending. No write fails because of the condition.
- That function depends on no column, and names everything with its schema.
- A mark is not unique, so two writers never wait for each other.
"""

import json

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers.sql.parameters import normalize_sql
from garbagetruck.cluster.handlers.sql.references.tables import HELD, SCHEMA, hash_value

FUNCTION_SUFFIX = "_pending"
"""What follows a guard's name in the name of its function."""
FUNCTION_SETTINGS = ["search_path=pg_catalog, pg_temp"]

PREPARE_PENDING = f"""\
-- Creates the function that says whether a row is pending. Returns its body, its condition, and what that needs.
CREATE FUNCTION {SCHEMA}.prepare_pending(relation regclass, function_name text, condition text)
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
        EXECUTE format('CREATE TABLE {SCHEMA}.trial AS SELECT %s FROM %s gt_row WITH NO DATA', fields, relation);
        EXECUTE format('CREATE INDEX ON {SCHEMA}.trial ((1)) WHERE %s', resolved);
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
    EXECUTE format('CREATE OR REPLACE FUNCTION {SCHEMA}.%I(gt_row anyelement) RETURNS boolean LANGUAGE plpgsql STABLE '
        || 'SET search_path = pg_catalog, pg_temp AS %L', function_name, body);
    -- It runs with its caller's rights, on a row that the caller has read already.
    EXECUTE format('GRANT EXECUTE ON FUNCTION {SCHEMA}.%I TO PUBLIC', function_name);
    RETURN jsonb_build_object('body', body, 'condition', resolved,
        'columns', coalesce(column_names, '{{}}'), 'schemas', coalesce(schema_names, '{{}}'));
END
$step$;"""


def describe_pending(declaration: Declaration) -> str:
    """Return the conditions as the database records them, in a form that white space and comments do not change."""
    conditions = {table: normalize_sql(condition) for table, condition in declaration.pending.items()}
    return json.dumps(conditions, sort_keys=True, ensure_ascii=False)


def is_mark_of(place: str, value: str) -> str:
    """Return the condition that the mark with the alias `gt_mark` is of this value."""
    return (
        f"pg_catalog.hashtextextended(gt_mark.value, 0) = {hash_value(value)}"
        f" AND gt_mark.value = {value} AND gt_mark.place = {place}"
    )


def has_mark(place: str, value: str) -> str:
    # OFFSET keeps the planner from reading all marks into a hash.
    return f"EXISTS (SELECT FROM {HELD} gt_mark WHERE {is_mark_of(place, value)} OFFSET 0)"
