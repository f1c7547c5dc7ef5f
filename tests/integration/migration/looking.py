"""What the nodes would see in a database."""

from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql.references import tables
from garbagetruck.cluster.handlers.sql.references.guards import list_guards
from garbagetruck.cluster.handlers.sql.references.verification import verify_tables


async def identity(database, name="photos"):
    declaration = next(each for each in database.declarations if each.name == name)
    async with database.cleaner.transaction(readonly=True):
        await database.cleaner.execute("SET LOCAL row_security = off")
        return await verify_tables(database.cleaner, declaration)


async def doubt(database, name="photos"):
    try:
        await identity(database, name)
    except RowsUnknownError as error:
        return str(error)
    return ""


def guard_name(database):
    return list_guards(database.declarations[0])[0].name


async def entries(database, place="photos"):
    rows = await database.owner.fetch(f"SELECT value FROM {tables.DROPPED} WHERE place = $1", place)
    return sorted(row["value"] for row in rows)


async def bury(database, value, place="photos"):
    await database.cleaner.execute(f"INSERT INTO {tables.TOMBSTONES} (place, value) VALUES ($1, $2)", place, value)


async def is_locked(database, value=None, place="photos"):
    """Whether a writer holds the lock of a value, or without one that of the place."""
    if value is None:
        key, arguments = tables.place_lock_key("$1::text"), [place]
    else:
        key, arguments = tables.value_lock_key("$1::text", "$2::text"), [place, value]
    return not await database.cleaner.fetchval(f"SELECT pg_try_advisory_xact_lock({key})", *arguments)


async def count_locks(connection):
    return await connection.fetchval(
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    )
