"""Reads a table in ranges of its primary key, each in a statement of its own and all in one snapshot.

Each range begins where the last one ended, and the first and the last are open. So every row lies in one of them,
however the bounds were chosen. The server joins a range's text, which saves the driver's work for each row. Since
GROUP_CONCAT cuts its result short without an error, a result counts only if it has exactly the length of its values.
"""

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing

from garbagetruck.survey.databases.batches import add_up, join_text, take_batch
from garbagetruck.survey.databases.interface import TEXT_BYTES
from garbagetruck.survey.databases.mysql.catalog import Field, Table
from garbagetruck.survey.databases.mysql.connection import Connection, quote
from garbagetruck.survey.databases.mysql.snapshots import keeping_snapshot, release_locks
from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text, spell_binary

SMALL_TABLE_ROWS_MAX = 5_000
"""One statement reads a column of such a table whole, so it needs no snapshot."""
ROWS_FIRST = 1000
ROWS_MAX = 50_000
GROWTH_MAX = 4
"""How many times more rows a range may have than the one before it."""
JOINED_BYTES_MAX = 2 * TEXT_BYTES
"""The most that the server joins of one column. A range with more is read again with fewer rows."""


class TableReader:
    """Reads some columns of one table."""

    def __init__(self, connection: Connection, table: Table, columns: Sequence[Column]) -> None:
        self._connection = connection
        self._table = table
        self._columns = columns
        self._binary = [each for each in columns if table.fields[each.name].is_binary]
        self._text = [each for each in columns if each not in self._binary]
        self._source = quote(table.name) + (" FOR SYSTEM_TIME ALL" if table.has_history else "")
        self.has_used_key = False
        """True once the table has taken more than one range."""

    def read(self) -> Generator[Text]:
        """Yield all values. A table without a key takes one statement, however large it is."""
        if not self._table.key:
            yield from self._stream(self._columns, "TRUE")
            return
        if not self._find_bound("TRUE", SMALL_TABLE_ROWS_MAX):
            texts, size = self._join("TRUE")
            if size <= JOINED_BYTES_MAX:
                yield from self._complete(texts, "TRUE")
                return
        with keeping_snapshot(self._connection):
            yield from self._read_ranges(self._table.key)

    def _read_ranges(self, key: Sequence[Field]) -> Iterator[Text]:
        after = "TRUE"
        rows = ROWS_FIRST
        while True:
            bound = self._find_bound(after, rows)
            condition = f"{after} AND {_compare(key, bound, '<', '<=')}" if bound else after
            texts, size = self._join(condition)
            release_locks(self._connection)
            fitting = max(1, min(rows * TEXT_BYTES // max(size, 1), rows * GROWTH_MAX, ROWS_MAX))
            if size > JOINED_BYTES_MAX and rows > 1:
                rows = fitting
                continue
            yield from self._complete(texts, condition)
            release_locks(self._connection)
            if not bound:
                return
            self.has_used_key = True
            after = _compare(key, bound, ">", ">")
            rows = fitting

    def _complete(self, texts: Sequence[Text], condition: str) -> Iterator[Text]:
        """Yield the columns that the server has joined, and then the others."""
        yield from texts
        joined = {each.column for each in texts}
        yield from self._stream([each for each in self._columns if each not in joined], condition)

    def _find_bound(self, after: str, rows: int) -> list[str]:
        """Return the literals of the key that lies so many rows further on, or none if the table ends before it."""
        key = self._table.key
        values = ", ".join(f"HEX({quote(each.name)})" if _is_string(each) else quote(each.name) for each in key)
        order = ", ".join(quote(each.name) for each in key)
        found = self._connection.fetch(f"{self._select(values, after)} ORDER BY {order} LIMIT {rows - 1}, 1")
        return [_write_literal(*each) for each in zip(key, found[0], strict=True)] if found else []

    def _join(self, condition: str) -> tuple[list[Text], int]:
        """Return the columns of text that the server has joined whole, and the size of all the range's values."""
        parts = [f"SUM({_add_lengths(self._binary)})"]
        for column in self._text:
            name = quote(column.name)
            value = f"CONVERT({name} USING utf8mb4)"
            parts += [f"COUNT({name})", f"SUM(LENGTH({value}))", f"GROUP_CONCAT({value} SEPARATOR x'00')"]
        (row,) = self._connection.fetch(self._select(", ".join(parts), condition))
        texts = []
        size = int(row[0] or 0)
        for column, count, length, values in zip(self._text, row[1::3], row[2::3], row[3::3], strict=True):
            separators = max(int(count) - 1, 0)
            expected = int(length or 0) + separators
            size += expected
            is_whole = values is not None and len(values) == expected and values.count(SEPARATOR) == separators
            if is_whole or not int(count):
                texts.append(Text(column, values or b""))
        return texts, size

    def _stream(self, columns: Sequence[Column], condition: str) -> Iterator[Text]:
        """Yield the values row by row. They pass through no function, so `max_allowed_packet` does not limit them."""
        if not columns:
            return
        values = ", ".join([_add_lengths(columns), *(quote(each.name) for each in columns)])
        with closing(self._connection.stream(self._select(values, condition))) as rows:
            while batch := take_batch(rows)[0]:
                _, *fields = zip(*batch, strict=True)
                for column, field in zip(columns, fields, strict=True):
                    found = list(filter(None, field))
                    is_binary = column in self._binary
                    yield Text(column, SEPARATOR.join(map(spell_binary, found)) if is_binary else join_text(found))

    def _select(self, values: str, condition: str) -> str:
        return f"SELECT {values} FROM {self._source} WHERE {condition}"  # noqa: S608  # all names are quoted


def _add_lengths(columns: Sequence[Column]) -> str:
    return add_up([f"IFNULL(LENGTH({quote(each.name)}), 0)" for each in columns])


def _is_string(field: Field) -> bool:
    return field.is_binary or bool(field.character_set)


def _write_literal(field: Field, value: bytes) -> str:
    """Return a key's value as SQL. A string keeps its bytes, and is compared by the column's collation."""
    if field.is_number:
        return value.decode()
    if _is_string(field):
        return f"_{field.character_set or 'binary'} x'{value.decode()}'"
    return f"'{value.decode()}'"  # a time or a UUID


def _compare(key: Sequence[Field], bound: Sequence[str], operator: str, last_operator: str) -> str:
    """Compare the key with a bound, column by column. The server would use no index for `(a, b) > (1, 2)`."""
    name = quote(key[0].name)
    if len(key) == 1:
        return f"{name} {last_operator} {bound[0]}"
    rest = _compare(key[1:], bound[1:], operator, last_operator)
    return f"({name} {operator} {bound[0]} OR {name} = {bound[0]} AND {rest})"
