"""The SQL that `garbagetruck handler sql` prints for an administrator. This module performs no I/O."""

from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.storage.postgres.address import Address
from garbagetruck.survey.databases.mysql.address import parse_address as parse_mysql_address
from garbagetruck.survey.databases.opening import find_kind

_POSTGRES_GRANT = """\
-- Lets GarbageTruck read all tables, also those that come later. Run this as an administrator.
-- For PostgreSQL 13, a narrower grant, or row-level security, see `garbagetruck docs handlers/sql`.
GRANT pg_read_all_data TO {role};
"""
_MYSQL_GRANT = """\
-- Lets GarbageTruck read all tables, also those that come later. Run this as an administrator.
-- If the account has another host than %, write that.
GRANT SELECT ON {database}.* TO {user}@`%`;
"""
_SQLITE_GRANT = "-- SQLite needs no grant. The nodes must be able to read the file, and its -wal and -shm files.\n"

_REMOVAL = """\
-- Removes all that GarbageTruck 0.8 has installed in this database, for all its declarations. No row of the
-- application and no file is deleted, and the nodes keep their right to read.
--
-- Run this as the role that installed it, once every place of this database has had its first survey. Otherwise the
-- files of rows that were deleted before the upgrade stay for good.

DO $garbagetruck$
DECLARE
    guard CONSTANT text := '^garbagetruck_[a-z0-9_]*_[0-9a-f]{{8}}';
    command text;
BEGIN
    FOR command IN
        SELECT format('DROP FUNCTION %s CASCADE', oid::regprocedure) FROM pg_proc  -- with its triggers
        WHERE pronamespace = to_regnamespace('garbagetruck') AND (proname ~ guard OR proname = 'refer')
        UNION ALL
        SELECT format('DROP INDEX %s', oid::regclass) FROM pg_class
        WHERE relkind IN ('i', 'I') AND relname ~ (guard || '_index[0-9]*$') AND NOT relispartition
            AND relpersistence <> 't'
    LOOP
        EXECUTE command;
    END LOOP;
    LOOP  -- A table may have a CHECK of its own, which can go only after its parent's.
        SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname) INTO command
        FROM pg_constraint JOIN pg_class class ON class.oid = conrelid
        WHERE contype = 'c' AND conname ~ (guard || '$') AND coninhcount = 0 AND relpersistence <> 't';
        EXIT WHEN NOT FOUND;
        EXECUTE command;
    END LOOP;
    IF to_regclass('garbagetruck.places') IS NULL THEN
        RETURN;
    END IF;
{revocation}\
    DROP TABLE IF EXISTS garbagetruck.dropped, garbagetruck.tombstones, garbagetruck.excesses, garbagetruck.held,
        garbagetruck.places, garbagetruck.grants;
    DROP SEQUENCE IF EXISTS garbagetruck.counter;
    BEGIN
        DROP SCHEMA garbagetruck;
    EXCEPTION WHEN dependent_objects_still_exist OR insufficient_privilege THEN
        NULL;  -- The schema has another use, such as a cluster's storage.
    END;
END
$garbagetruck$;
"""
_REVOCATION = """\
    FOR command IN
        SELECT format('REVOKE DELETE ON %s FROM %I', relation, grantee)
        FROM garbagetruck.grants JOIN pg_class ON oid = relation JOIN pg_roles ON rolname = grantee
        WHERE privilege = 'DELETE'
    LOOP
        EXECUTE command;
    END LOOP;
"""


def format_grant(handler: str, dsn: str) -> str:
    """Return the grant for the role of a valid address. Raise `HandlerSettingsError` if that names none."""
    match find_kind(dsn):
        case "sqlite":
            return _SQLITE_GRANT
        case "mysql":
            mysql = parse_mysql_address(dsn, {})
            user = _require_user(handler, mysql.user)
            return _MYSQL_GRANT.format(database=_quote(mysql.database, "`"), user=_quote(user, "`"))
        case _:
            address = Address(dsn)
            role = _require_user(handler, (address.at_start | address.settings).get("role") or address.user)
            return _POSTGRES_GRANT.format(role=_quote(role, '"'))


def format_removal(*, has_statements: bool) -> str:
    """Return the SQL that removes what version 0.8 has installed, whatever the declarations were.

    That version granted DELETE for `pending`. A handler's statements may rely on it, so then it stays.
    """
    return _REMOVAL.format(revocation="" if has_statements else _REVOCATION)


def _require_user(handler: str, user: str | None) -> str:
    if not user:
        raise HandlerSettingsError(handler, "dsn", "names no user who could get a grant", "write USER@ before the host")
    return user


def _quote(name: str, mark: str) -> str:
    return mark + name.replace(mark, 2 * mark) + mark
