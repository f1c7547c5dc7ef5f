"""The statements with which the cluster for applications' tests keeps one test's rows from reaching the next."""

from collections.abc import Sequence
from typing import Any

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers.references import Entry
from garbagetruck.cluster.handlers.sql.references.fragments import NOW, has_row, is_entry_of, to_ms
from garbagetruck.cluster.handlers.sql.references.tables import DROPPED, HELD, TOMBSTONES


async def list_entries(connection: Any, declaration: Declaration) -> list[Entry]:
    sql = f"SELECT id, value, {to_ms(NOW)} - {to_ms('dropped_at')} FROM {DROPPED} WHERE place = $1"
    return [Entry(*row) for row in await connection.fetch(sql, declaration.name)]


async def forget_entries(connection: Any, declaration: Declaration, entries: Sequence[Entry]) -> None:
    # The values are compared, too, because the tables may have been created again since the entries were listed.
    sql = f"DELETE FROM {DROPPED} WHERE place = $1 AND id = ANY ($2::bigint[]) AND value = ANY ($3::text[])"
    await connection.execute(sql, declaration.name, [each.id for each in entries], [each.value for each in entries])


async def forget_marks(connection: Any, declaration: Declaration, earlier: Sequence[Entry]) -> None:
    value = "gt_mark.value"
    is_own_entry = is_entry_of(declaration, "gt_entry", value, "gt_entry.id <> ALL ($2::bigint[])")
    uses = [has_row(column, value, "true") for column in declaration.columns]
    uses.append(f"EXISTS (SELECT FROM {DROPPED} gt_entry WHERE {is_own_entry} OFFSET 0)")
    sql = f"DELETE FROM {HELD} gt_mark WHERE gt_mark.place = $1 AND NOT ({' OR '.join(uses)})"
    await connection.execute(sql, declaration.name, [each.id for each in earlier])


async def lift_tombstones(connection: Any, declaration: Declaration) -> None:
    await connection.execute(f"DELETE FROM {TOMBSTONES} WHERE place = $1", declaration.name)
