"""Reads JSON listings one entry at a time: JSON lines, arrays, and the lists that `resource list` and `aws` print."""

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from garbagetruck.base.commands import shell_quote
from garbagetruck.base.reading import DEPTH_MAX, TextError
from garbagetruck.cli.arguments.cleanups import STRICT_JSON
from garbagetruck.cli.listings import s3
from garbagetruck.cli.listings.columns import Columns, format_titles, is_name_column
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.text import LINE_BYTES_MAX, Text

JSON_START = re.compile(r'\s*(null\s*$|\{\s*["}]|\[\s*(["{\[]|(\d+|null)\s*,|\d*\s*\]\s*$|$))')
SHORT_LINE_MAX = 4_096
"""The line length up to which an object on a single line is parsed in one step, and not key by key."""

_LISTS = frozenset({"resources", "Contents"})
"""The keys under which `resource list` and `aws s3api list-objects-v2` print their entries."""
_EMPTY_BUCKET = frozenset({"RequestCharged", "Prefix", "Name", "KeyCount", "MaxKeys", "IsTruncated", "EncodingType"})
_PARTIAL = {
    "next_page_token": "`resource list --all` prints all of it",
    "NextToken": "list the bucket without --max-items",
    "IsTruncated": "list the bucket without --no-paginate and --max-keys",
    "CommonPrefixes": "list the bucket without --delimiter",
}
"""The JSON keys which show that a listing is incomplete, each mapped to advice on how to get the whole listing."""
_NOT_BLANK = re.compile(r"\S")


def read_json(text: Text, column: str | None, path: Path | None) -> Iterator[Row]:
    """Yield the rows of a JSON listing. `path` is the listing's file, or None if it comes from a pipe."""
    column = column and column.removeprefix("fields.")
    document = Document(text, "correct that line", column)
    keys: tuple[str, ...] | None = None
    columns = None
    entries = enumerate(_unwrap_django_models(document.entries(), column), 1)
    for number, entry in entries:
        if isinstance(entry, dict) and number == 1 and "fileSchema" in entry:
            yield from s3.read_manifest(entry, path)
            if next(entries, None):
                raise TextError("has more JSON after its S3 Inventory manifest", "name one manifest")
        elif isinstance(entry, dict):
            if columns is None or keys != tuple(entry):
                keys = tuple(entry)
                columns = _find_columns(entry, column, number)
                column = columns.titles[columns.name]  # later entries must have their name under the same key
            row = columns.make_row(number, [_scalar_text(each) for each in entry.values()])
            if not row.name:
                _reject_non_string_name(entry[keys[columns.name]], number)
            elif not (row.name.endswith("/") and keys[columns.name] == "Key"):  # S3's folder markers are skipped
                yield row
        elif name := _scalar_text(entry):
            yield Row(number, name)
        else:
            _reject_non_string_name(entry, number)
    if document.partial:
        raise TextError("is only a part of a list", document.partial)


def _unwrap_django_models(entries: Iterator[object], column: str | None) -> Iterator[object]:
    """Unwrap the `fields` of each entry from Django's `dumpdata`, and pass other entries through.

    Entries of a model that has no name column are skipped.
    """
    models: set[str] = set()
    titles: dict[str, None] = {}
    for entry in entries:
        if not (isinstance(entry, dict) and "model" in entry and isinstance(entry.get("fields"), dict)):
            yield entry
            continue
        fields = {"pk": entry.get("pk"), **entry["fields"]}
        titles |= dict.fromkeys(fields)
        if any(is_name_column(each, column) for each in fields):
            models.add(str(entry["model"]))
            if len(models) > 1 and not column:
                raise TextError(
                    "is a Django dump in which several models have a field that could hold the names:"
                    f" {format_titles(sorted(models))}",
                    "choose a field with --column",
                )
            yield fields
    if titles and not models:
        Columns.from_header(list(titles), column)  # no model has a name column, so this raises an error


def _find_columns(entry: dict[str, object], column: str | None, number: int) -> Columns:
    """Find the name, size and time among an entry's keys. `number` is the entry's position, counted from 1."""
    try:
        return Columns.from_header(list(entry), column)
    except TextError as error:
        if number > 1:
            raise TextError(f"has other keys in entry {number}", f"give each entry one key {column!r}") from None
        if lists := [key for key, each in entry.items() if isinstance(each, list)]:
            jq = "jq " + shell_quote(f".. | .[{json.dumps(lists[0])}]? | arrays")
            raise TextError(error.problem, f"{error.remedy}, or extract a list, as with `{jq}`") from None
        raise


def _scalar_text(value: object) -> str:
    """Return a JSON string or number as text, and an empty string for any other value."""
    if isinstance(value, str):
        return value
    return str(value) if isinstance(value, int | float) and not isinstance(value, bool) else ""


def _reject_non_string_name(value: object, number: int) -> None:
    """Raise `TextError` if an entry's name is neither text nor empty, for example if it is a list."""
    if value not in ("", None):  # this is not a set, because `value` may be an unhashable list
        raise TextError(f"has a name that is not a string in entry {number}", "give each name an entry of its own")


class Document:
    """A streaming JSON parser that yields the entries of a listing.

    `remedy` is the advice to put into its errors, and `column` is the key that holds an entry's name.
    """

    def __init__(self, text: Text, remedy: str, column: str | None = None) -> None:
        self.partial = ""
        """Advice on how to get the whole list, if the document is only a part of one. Read it after the last entry."""
        self._pieces = text.validated_chunks()
        self._remedy = remedy
        self._column = column
        self._buffer = ""
        self._position = 0
        self._lines_dropped = 0
        self._has_ended = False

    def entries(self) -> Iterator[object]:
        while first := self._peek():
            yield from self._parse_object() if first == "{" else self._parse_array()

    def _parse_array(self) -> Iterator[object]:
        """Yield the elements of the array at the current position, or the value itself if it is not an array."""
        if self._peek() != "[":
            yield self._parse_value()
            return
        for _ in self._iterate_members("]"):
            yield self._parse_value()

    def _parse_object(self) -> Iterator[object]:
        """Yield the next object or, if it wraps a list such as S3's `Contents`, the entries of that list."""
        fields = self._parse_one_line_object()
        has_list = False
        if fields is None:
            fields = {}
            size = 0
            for _ in self._iterate_members("}"):
                key = self._parse_key(fields)
                # The list's value begins with "[", or with "n" if it is null.
                is_list = key in _LISTS and self._peek() in "[n" and not self._has_name_key(fields)
                if is_list:
                    has_list = True
                    yield from self._parse_array()
                fields[key] = None if is_list else self._parse_value()
                size += len(key) + len(str(fields[key]))
                if size > LINE_BYTES_MAX:
                    raise self._too_long_error()
        if has_list and self._has_name_key(fields):
            problem = f"has an object with both a list and a name in line {self._line_number()}"
            raise TextError(problem, "if it is one entry, put all entries into an array, as with `jq -s .`")
        is_empty_bucket = ("RequestCharged" in fields or "KeyCount" in fields) and fields.keys() <= _EMPTY_BUCKET
        if not has_list and "CommonPrefixes" not in fields and not is_empty_bucket:
            yield fields
        else:
            self.partial = next((remedy for key, remedy in _PARTIAL.items() if fields.get(key)), self.partial)

    def _parse_one_line_object(self) -> dict[str, object] | None:
        """Parse an object in one step if it is on one short line and wraps no list of entries.

        Otherwise return None.
        """
        start = self._position
        end = self._buffer.find("\n", start, start + SHORT_LINE_MAX)
        if end > 0 and self._buffer.endswith(("}", "}\r"), start, end):
            fields = self._parse_value()
            if isinstance(fields, dict) and (_LISTS.isdisjoint(fields) or self._has_name_key(fields)):
                return fields
            self._position = start
        return None

    def _has_name_key(self, keys: Iterable[str]) -> bool:
        """Return True if one of an object's keys holds a name, which makes the object an entry and not a wrapper.

        The key `Name` is ignored, because S3's list response uses it for the bucket.
        """
        return any(is_name_column(each, self._column) for each in keys if each != "Name")

    def _parse_key(self, earlier: dict[str, object]) -> str:
        key = self._parse_value()
        if not isinstance(key, str):
            raise self._syntax_error("Expecting a key in double quotes")
        if key in earlier:
            raise self._syntax_error(f"{key[:50]!r} is given twice")
        self._expect_character(":")
        return key

    def _iterate_members(self, closing: str) -> Iterator[None]:
        """Consume the brackets and commas of an array or object, and yield each time the caller must parse a member."""
        self._position += 1
        if self._peek() == closing:
            self._position += 1
            return
        yield
        while self._expect_character("," + closing) == ",":
            yield

    def _expect_character(self, expected: str) -> str:
        """Consume and return the next non-blank character, which must be one of those in `expected`."""
        found = self._peek()
        if not found or found not in expected:
            raise self._syntax_error("Expecting " + " or ".join(map(repr, expected)))
        self._position += 1
        return found

    def _parse_value(self) -> object:
        self._peek()
        try:
            value, self._position = STRICT_JSON.raw_decode(self._buffer, self._position)
        except json.JSONDecodeError as error:
            is_cut = error.pos - self._position > LINE_BYTES_MAX // 2 or error.msg.startswith("Unterminated")
            if is_cut and not self._has_ended:
                raise self._too_long_error() from None
            self._position = error.pos
            raise self._syntax_error(error.msg.removesuffix(" at")) from None
        except ValueError as error:
            raise self._syntax_error(str(error)) from None
        except RecursionError:
            raise TextError(f"is nested more than {DEPTH_MAX} levels deep", self._remedy) from None
        return value

    def _peek(self) -> str:
        """Skip whitespace and return the next character without consuming it, or "" at the end of the text.

        The buffer is refilled, so that the longest allowed entry fits after that character.
        """
        self._fill_buffer()
        found = _NOT_BLANK.search(self._buffer, self._position)
        if found is None and not self._has_ended:
            raise self._too_long_error()
        self._position = found.start() if found else len(self._buffer)
        self._fill_buffer()
        return found[0] if found else ""

    def _fill_buffer(self) -> None:
        while len(self._buffer) - self._position <= LINE_BYTES_MAX and not self._has_ended:
            piece = next(filter(None, self._pieces), "")
            self._lines_dropped += self._buffer.count("\n", 0, self._position)
            self._buffer = self._buffer[self._position :] + piece
            self._position = 0
            self._has_ended = not piece

    def _line_number(self) -> int:
        return self._lines_dropped + self._buffer.count("\n", 0, self._position) + 1

    def _syntax_error(self, why: str) -> TextError:
        return TextError(f"is not JSON in line {self._line_number()} ({why})", self._remedy)

    def _too_long_error(self) -> TextError:
        return TextError(
            f"has an entry of more than {LINE_BYTES_MAX >> 20} MiB in line {self._line_number()}", self._remedy
        )
