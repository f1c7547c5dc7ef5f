"""Reads the defaults, views, rules, routines and triggers that are not PostgreSQL's own. Every role may see them."""

from garbagetruck.survey.databases.definitions import spell_definitions
from garbagetruck.survey.databases.postgres.background import Outlet
from garbagetruck.survey.databases.postgres.server import FOR_OWN_STATEMENTS, Server
from garbagetruck.survey.databases.postgres.values import decode, write_encoded
from garbagetruck.survey.rules.columns import Text

_DEFINITIONS = """
SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef JOIN pg_class ON pg_class.oid = adrelid
    WHERE relpersistence <> 't' AND pg_attrdef.adnum IN (
        SELECT attnum FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
        WHERE attrelid = adrelid AND typcategory NOT IN ('B', 'D', 'N'))
UNION ALL SELECT typdefault FROM pg_type WHERE oid >= 16384 AND typdefault IS NOT NULL
UNION ALL SELECT pg_get_ruledef(oid) FROM pg_rewrite WHERE oid >= 16384
UNION ALL SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
UNION ALL SELECT pg_get_functiondef(oid) FROM pg_proc WHERE oid >= 16384 AND prokind <> 'a'
    AND oid NOT IN (SELECT objid FROM pg_depend WHERE classid = 'pg_proc'::regclass AND deptype = 'e')"""


async def read_definitions(server: Server, outlet: Outlet[Text]) -> None:
    """Raise an error of the driver, also if a table is locked."""
    value = write_encoded("definition", server.encoding)
    async with server.transaction(FOR_OWN_STATEMENTS) as connection:
        rows = await connection.fetch(f"SELECT {value} FROM ({_DEFINITIONS}) AS found (definition)")  # noqa: S608
    definitions = [decode(each, server.encoding) for (each,) in rows if each]
    outlet.put(spell_definitions(server.title, definitions), sum(map(len, definitions)))
