"""The *trial* of a `pending` condition, which the migration and the nodes both run (I19).

The function of a condition hides its errors, so that no write fails (see `marks.py`). A trial runs what that function
runs, with the same search path, and raises an error if the fault is not that of a single row.
"""

from garbagetruck.cluster.handlers.sql.references.guards import PLACES, Guard
from garbagetruck.cluster.handlers.sql.references.quoting import quote_name, quote_table, quote_text


def format_trial(guard: Guard) -> str:
    """Return the PL/pgSQL block that tries the condition of this guard's table. It reads at most one row."""
    remedy = (
        "correct it, name schemas in its functions, or grant the right; then run the migration that"
        f" `garbagetruck handler sql {guard.declaration.handler} --config FILE` prints"
    )
    return f"""\
DECLARE
    relation regclass := {quote_text(quote_table(guard.column))};
    recorded jsonb := {_select_record(guard)};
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
        format('SELECT * FROM %s WHERE %s IS NOT NULL LIMIT 1', relation, {quote_text(quote_name(guard.column.name))})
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
            {quote_text(guard.column.qualified_table)}, SQLERRM,
            {quote_text(remedy)});
END;"""


def format_check_of_schemas(guard: Guard, cleaner: str) -> str:
    """Return the block that refuses a condition which names something in a schema that the nodes may not use."""
    role = quote_text(cleaner)
    return f"""\
DECLARE
    recorded jsonb := {_select_record(guard)};
    closed text;
BEGIN
    SELECT name INTO closed FROM jsonb_array_elements_text(recorded -> 'schemas') name
    WHERE NOT has_schema_privilege({role}, name::regnamespace, 'USAGE');
    IF FOUND THEN
        RAISE 'the `pending` condition of % needs the schema %, which the role % may not use',
            {quote_text(guard.column.qualified_table)}, closed, {role}
            USING HINT = format('First run: GRANT USAGE ON SCHEMA %s TO %I', closed, {role});
    END IF;
END;"""


def _select_record(guard: Guard) -> str:
    name = quote_text(guard.declaration.name)
    return f"(SELECT pending_functions -> '{guard.pending_function}'\n        FROM {PLACES} WHERE name = {name})"
