"""Reads the large objects, in which Hibernate and others keep long text while the row has only a number.

Nothing tells which row an object belongs to, so all of them count as the one column `pg_largeobject.data`. They are
read in the order of their numbers, and an object that replaces another meanwhile gets a higher one.
"""

from functools import partial
from typing import Any

from garbagetruck.survey.databases.postgres.background import Outlet
from garbagetruck.survey.databases.postgres.server import FOR_OWN_STATEMENTS, Server, retry_conflicts
from garbagetruck.survey.databases.postgres.values import split_into_texts
from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text, spell_binary

OBJECTS_MAX = 256
HEAD_BYTES = 64 << 10
"""One transaction reads so much of each of `OBJECTS_MAX` objects. A longer object is then read in slices."""
SLICE_BYTES = 4 << 20
OVERLAP_BYTES = 32 << 10
"""How much a slice repeats of the one before, so that no name is cut in two."""

_MAY_READ_TABLE = "has_table_privilege('pg_largeobject', 'SELECT')"
_MAY_READ = f"""SELECT {_MAY_READ_TABLE} OR current_setting('lo_compat_privileges')::boolean OR NOT EXISTS (
    SELECT FROM pg_largeobject_metadata WHERE NOT EXISTS (
        SELECT FROM aclexplode(coalesce(lomacl, acldefault('L', lomowner)))
        WHERE privilege_type = 'SELECT' AND (grantee = 0 OR pg_has_role(grantee, 'USAGE'))))"""  # noqa: S608

# Both return $4 bytes from offset $3 of the first $2 objects from number $1 on, and whether more may follow.
_FROM_FUNCTION = """SELECT oid, slice, length(slice) = $4::integer
    FROM (SELECT oid FROM pg_largeobject_metadata WHERE oid >= $1::bigint::oid ORDER BY oid LIMIT $2) AS objects,
        lo_get(oid, $3::bigint, $4::integer) AS slice
    ORDER BY oid"""
_FROM_TABLE = """SELECT oid,
        (SELECT coalesce(string_agg(data, '' ORDER BY pageno), '') FROM pg_largeobject
            WHERE loid = oid AND pageno >= $3::bigint / page_bytes AND pageno < ($3 + $4::integer) / page_bytes),
        EXISTS (SELECT FROM pg_largeobject WHERE loid = oid AND pageno >= ($3 + $4) / page_bytes)
    FROM pg_largeobject_metadata, (SELECT current_setting('block_size')::integer / 4) AS sizes (page_bytes)
    WHERE oid >= $1::bigint::oid ORDER BY oid LIMIT $2"""
_OID_MAX = 2**32 - 1


class LargeObjects:
    """The large objects of a database. The role needs a right to each of them, or to the catalog that holds them."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.column = Column(server.title, "", "pg_largeobject", "data")

    async def exist(self) -> bool:
        return await self._ask("SELECT EXISTS (SELECT FROM pg_largeobject_metadata)")

    async def may_be_read(self) -> bool:
        return await self._ask(_MAY_READ)

    async def read(self, outlet: Outlet[Text]) -> None:
        sql = _FROM_TABLE if await self._ask(f"SELECT {_MAY_READ_TABLE}") else _FROM_FUNCTION
        first = 0
        while first <= _OID_MAX and (heads := await self._fetch(sql, first, OBJECTS_MAX, 0, HEAD_BYTES)):
            await self._put(outlet, [head for _, head, has_more in heads if not has_more])
            for oid, _, has_more in heads:
                if has_more:
                    await self._read_in_slices(sql, oid, outlet)
            first = heads[-1]["oid"] + 1

    async def _read_in_slices(self, sql: str, oid: int, outlet: Outlet[Text]) -> None:
        offset = 0
        while rows := await self._fetch(sql, oid, 1, offset, SLICE_BYTES):
            found, content, has_more = rows[0]
            if found != oid:
                return  # it has been deleted
            await self._put(outlet, [content])
            if not has_more:
                return
            offset += SLICE_BYTES - OVERLAP_BYTES

    async def _put(self, outlet: Outlet[Text], contents: list[bytes]) -> None:
        joined = SEPARATOR.join(map(spell_binary, contents))
        outlet.put(split_into_texts(self.column, joined), len(joined))
        outlet.offer()
        await outlet.wait_for_room()

    async def _ask(self, sql: str) -> bool:
        rows = await self._fetch(sql)
        return bool(rows[0][0])

    async def _fetch(self, sql: str, *parameters: int) -> Any:
        return await retry_conflicts(partial(self._fetch_once, sql, parameters))

    async def _fetch_once(self, sql: str, parameters: tuple[int, ...]) -> Any:
        async with self._server.transaction(FOR_OWN_STATEMENTS) as connection:
            return await connection.fetch(sql, *parameters)
