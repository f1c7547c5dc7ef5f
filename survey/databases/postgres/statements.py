"""Writes the statements that read one table. They expect the settings `FOR_OWN_STATEMENTS`."""

# ruff: noqa: S608  # names are quoted, and everything else is a number or a constant

from garbagetruck.storage.postgres.pool import quote_literal
from garbagetruck.survey.databases.postgres.catalog import Table, quote, write_is_leaving
from garbagetruck.survey.databases.postgres.server import Server
from garbagetruck.survey.databases.postgres.values import write_aggregate, write_size, write_value

SMALL_ROW_BYTES_MAX = 2_000
"""A row up to this size lies in its page, so a range of pages bounds the size of all such rows in it."""
_PAGE_HEADER_BYTES = 24
_ROW_BYTES_MIN = 28


class Statements:
    """The statements for the fields of one table."""

    def __init__(self, server: Server, table: Table) -> None:
        self._server = server
        self._table = table
        self.has_page_ranges = server.version >= 14  # noqa: PLR2004  # which added scans of ranges of `ctid`
        self._source = f"{'ONLY ' if len(table.members) == 1 else ''}{table.sql}"
        self._names = [quote(field.column.name) for field in table.fields]
        pairs = zip(table.fields, self._names, strict=True)
        sizes = (write_size(field.form, name, server.version) for field, name in pairs)
        self._size = f"(0::bigint + {' + '.join(sizes)})"

    def write_state(self) -> str:
        """Return a statement for a `State`, which locks the table."""
        return f"SELECT {self._write_state()}, count(*) FROM {self._source} WHERE false"

    def write_pages(self, first: int, end: int) -> str:
        """Return a statement for one record, with a `State`, the large rows in these pages, and the others' values.

        A large row is given as a text with its member, position and size.
        """
        is_small = f"size <= {SMALL_ROW_BYTES_MAX}"
        aliases = [f"v{number}" for number in range(len(self._names))]
        values = (f"{each} FILTER (WHERE {is_small})" for each in self._write_aggregates(aliases))
        return f"""SELECT ROW({self._write_state()},
            array_agg(concat_ws(' ', member, place, size)) FILTER (WHERE NOT {is_small}), {", ".join(values)})
            FROM (
                SELECT tableoid, ctid, {self._size}, {", ".join(self._names)}
                FROM {self._source} WHERE {self._write_range(first, end)} OFFSET 0
            ) AS found (member, place, size, {", ".join(aliases)})"""

    def write_glance(self, pages: int) -> str:
        """Return a statement for the table's oid, and the record of `write_pages` for its first pages."""
        return f"SELECT {self._table.oid}::oid, * FROM ({self.write_pages(0, pages)}) AS part"

    def write_rows(self) -> str:
        """Return a statement for the values of some rows, whose member and positions are its parameters."""
        return f"""SELECT {", ".join(self._write_aggregates(self._names))} FROM {self._source}
            WHERE tableoid = $1 AND ctid = ANY ($2::text[]::tid[])"""

    def write_changes(self, first: int, end: int, since: int) -> str:
        """Return a statement for the rows in these pages that transaction `since` or a later one has written."""
        in_range = self._write_range(first, end) if self.has_page_ranges else "true"
        # A frozen row keeps its `xmin`, which may be of any earlier turn of the 32 bits.
        return f"""SELECT concat_ws(' ', tableoid, ctid, {self._size}) FROM {self._source}
            WHERE {in_range} AND age(xmin) <= (SELECT age('{since % 2**32}'::xid)) AND age(xmin) >= 0"""

    def write_plain(self, size_condition: str) -> str:
        """Return a statement for single rows of some size, which needs no system column."""
        pairs = zip(self._table.fields, self._names, strict=True)
        values = (write_value(field.form, f"source.{name}", self._server.encoding) for field, name in pairs)
        return f"SELECT {', '.join(values)} FROM {self._source} AS source WHERE {self._size} {size_condition}"

    def _write_aggregates(self, names: list[str]) -> list[str]:
        pairs = zip(self._table.fields, names, strict=True)
        return [write_aggregate(field.form, name, self._server.encoding) for field, name in pairs]

    def _write_state(self) -> str:
        members = self._table.members
        files = ", ".join(f"coalesce(pg_relation_filenode({each}::oid), 0)" for each in members)
        named = f"{quote_literal(self._table.sql)}::regclass::oid"
        is_same = f"{named} = {self._table.oid}::oid AND ARRAY[{files}] = {_list(self._table.files)}"
        if len(members) > 1:
            heirs = [each for each in members if each != self._table.oid]
            is_same += f""" AND {_list(heirs)} = ARRAY(
                SELECT DISTINCT inhrelid FROM pg_inherits JOIN pg_class ON oid = inhrelid
                WHERE inhparent = ANY ({_list(members)}) AND relpersistence <> 't'
                    AND NOT {write_is_leaving(self._server)} ORDER BY 1)"""
        sizes = ", ".join(f"pg_relation_size({each}::oid)" for each in members)
        return f"{is_same}, concat_ws(' ', VARIADIC ARRAY[{sizes}]), pg_current_snapshot()::text"

    def _write_range(self, first: int, end: int) -> str:
        if self.has_page_ranges:
            return f"ctid >= '({first},0)' AND ctid < '({end},0)'"
        page_bytes = self._server.page_bytes
        pages = f"SELECT max(pg_relation_size(member)) / {page_bytes} FROM unnest({_list(self._table.members)}) member"
        slots_max = (page_bytes - _PAGE_HEADER_BYTES) // _ROW_BYTES_MIN
        # PostgreSQL 13 can only look up single positions, so this lists all that the pages can have.
        return f"""ctid = ANY (ARRAY(
            SELECT (page || unnest(slots))::tid
            FROM (SELECT '(' || generate_series({first}, least({end}, ({pages})) - 1) || ',') AS pages (page),
                (SELECT array_agg(slot || ')') FROM generate_series(1, {slots_max}) AS slot) AS slots (slots)))"""


def _list(oids: list[int]) -> str:
    return f"'{{{','.join(map(str, oids))}}}'::oid[]"
