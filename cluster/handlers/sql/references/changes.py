"""The part of the migration that adapts entries, tombstones and marks to a changed declaration.

Invariant: no entry comes to name another file because `prefix` has changed. Where that is in doubt it is forgotten, and
its file stays. No row that holds its files becomes a draft. Where that is in doubt its values are marked.
"""

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers.sql.references import marks
from garbagetruck.cluster.handlers.sql.references.guards import PLACES, Guard, list_guards
from garbagetruck.cluster.handlers.sql.references.quoting import quote_body, quote_name, quote_table, quote_text
from garbagetruck.cluster.handlers.sql.references.tables import DROPPED, HELD, SCHEMA, TOMBSTONES


def format_check_of_copies(declaration: Declaration) -> str:
    """Return the statement that must run before guards are dropped, whose CHECK is all that betrays a table's copy."""
    kept = ", ".join(quote_text(each.name) for each in list_guards(declaration))
    declared = ", ".join(f"{quote_text(quote_table(each))}::regclass" for each in declaration.columns)
    return f"""\
DECLARE
    copied record;
BEGIN
    SELECT conrelid::regclass AS relation, conname INTO copied
    FROM {PLACES} JOIN pg_constraint ON conname = ANY (guards) JOIN pg_class class ON class.oid = conrelid
    WHERE name = {quote_text(declaration.name)} AND coninhcount = 0 AND relpersistence <> 't'
        AND conname NOT IN ({kept})
        AND conrelid NOT IN ({declared})
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = conrelid AND tgname = conname);
    IF FOUND THEN
        RAISE '% has the CHECK of a column that was declared, so its rows may name files', copied.relation
            USING HINT = 'Add it to `columns`, or attach it as a partition. If its rows need not hold files, run: '
                || format('ALTER TABLE %s DROP CONSTRAINT %I', copied.relation, copied.conname);
    END IF;
END;"""


def format_changes(declaration: Declaration) -> str:
    """Return the statement that must run before the place's record and its functions are replaced."""
    name = quote_text(declaration.name)
    prefix = quote_text(declaration.prefix)
    pending = quote_text(marks.describe_pending(declaration))
    base = quote_text(declaration.place.removesuffix(declaration.prefix))
    declared_tables = dict.fromkeys(map(quote_table, declaration.columns))
    has_old_prefix = f"place = {name} AND starts_with(value, earlier.prefix)"
    new_value = f"{prefix} || substr(value, length(earlier.prefix) + 1)"
    refusals = "\n".join(map(_format_refusal, list_guards(declaration)))
    policy_checks = "\n".join(map(_format_check_of_policies, declared_tables))
    markings = "\n".join(_format_marking(each) for each in list_guards(declaration) if each.pending_function)
    return f"""\
-- Follow a change of the declaration.
DECLARE
    earlier record;
BEGIN
    SELECT * INTO earlier FROM {PLACES} WHERE name = {name} AND handler = {quote_text(declaration.handler)};
    IF earlier.prefix <> {prefix} OR earlier.pending <> {pending} THEN
        LOCK TABLE {", ".join(declared_tables)};
{policy_checks}
{refusals}
    END IF;
    IF earlier.pending <> {pending} THEN
        -- The rows that dropped these values may have held their files.
        INSERT INTO {HELD} (place, value) SELECT DISTINCT place, value FROM {DROPPED} WHERE place = {name};
    END IF;
    IF earlier.prefix <> {prefix} AND earlier.location = {quote_text(declaration.place)} THEN
        -- The same files have other values now.
        UPDATE {DROPPED} SET value = {new_value}
        WHERE {has_old_prefix};
        UPDATE {HELD} SET value = {new_value}
        WHERE {has_old_prefix};
        -- Sorting makes all old values go before a new one could collide with them.
        WITH lifted AS (DELETE FROM {TOMBSTONES} WHERE {has_old_prefix} RETURNING *)
        INSERT INTO {TOMBSTONES} (place, value, deleted_at)
        SELECT place, {new_value}, deleted_at FROM lifted ORDER BY deleted_at
        ON CONFLICT DO NOTHING;
    ELSIF earlier.prefix <> {prefix} THEN
        -- The place has changed, too. Only the entries stay whose values name the same files as before.
        DELETE FROM {DROPPED} WHERE place = {name}
            AND NOT (starts_with(value, {prefix}) AND earlier.location = {base} || earlier.prefix);
        -- A mark too many is safe, so each file gets one for either spelling.
        INSERT INTO {HELD} (place, value) SELECT DISTINCT place, {new_value}
        FROM {HELD} WHERE {has_old_prefix};
    END IF;
    IF earlier.pending <> {pending} THEN
        -- Rows that have held their files until now go on holding them.
{markings}
    END IF;
END;"""


def _format_check_of_policies(table: str) -> str:
    return f"""\
        IF row_security_active({quote_text(table)}::regclass) THEN
            RAISE 'row security may hide rows of %, which this change must read', {quote_text(table)}::regclass
                USING HINT = 'Run this SQL as a role with BYPASSRLS, or in one transaction with ALTER TABLE, between '
                    || 'NO FORCE ROW LEVEL SECURITY and FORCE ROW LEVEL SECURITY.';
        END IF;"""


def _format_refusal(guard: Guard) -> str:
    """Return the statement that refuses rows with a longer prefix. The new CHECK may allow them, for other files."""
    table = quote_table(guard.column)
    setting = f"{SCHEMA}.{guard.name}"
    return f"""\
        IF length(earlier.prefix) > {len(guard.declaration.prefix)}
            AND current_setting('{setting}', true) IS DISTINCT FROM 'rewritten'
            AND EXISTS (
                SELECT FROM {table} gt_row WHERE starts_with(gt_row.{quote_name(guard.column.name)}, earlier.prefix))
        THEN
            RAISE '% still has values with the earlier prefix %', {quote_text(guard.column.label)}, earlier.prefix
                USING HINT = 'To rewrite them, follow "Rows with absolute paths" in `garbagetruck docs moving-a-root`. '
                    || 'Only if these values name the right files with the new `place` and `prefix`, run this first '
                    || 'in the same transaction: SET LOCAL {setting} = rewritten';
        END IF;"""


def _format_marking(guard: Guard) -> str:
    """Return the statements that mark the values of rows which the new condition makes pending."""
    declaration = guard.declaration
    table = quote_table(guard.column)
    value = f"gt_row.{quote_name(guard.column.name)}"
    earlier_function = f"{SCHEMA}.{guard.pending_function}"
    mark = f"""INSERT INTO {HELD} (place, value) SELECT DISTINCT {quote_text(declaration.name)}, {value}
            FROM {table} gt_row WHERE {value} <> '' AND {SCHEMA}.new_pending(gt_row.*) IS NOT FALSE"""
    return f"""\
        PERFORM {SCHEMA}.prepare_pending({quote_text(table)}, 'new_pending',
{quote_body(declaration.pending[guard.column.qualified_table], "pending")});
        IF to_regprocedure('{earlier_function}(anyelement)') IS NULL THEN
            {mark};
        ELSE
            {mark}
                AND {earlier_function}(gt_row.*) IS NOT TRUE;
        END IF;
        DROP FUNCTION {SCHEMA}.new_pending;"""
