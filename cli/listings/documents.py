"""Reads JSON in any layout, one entry at a time: values by line, arrays, and the lists that commands print."""

import json
import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

from garbagetruck.base.reading import DEPTH_MAX, TextError
from garbagetruck.cli.arguments.cleanups import STRICT_JSON
from garbagetruck.cli.listings import s3
from garbagetruck.cli.listings.columns import Columns, holds_names, shown
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.text import LINE_BYTES_MAX, Text

JSON_START = re.compile(r'\s*(null\s*$|\{\s*["}]|\[\s*(["{\[]|(\d+|null)\s*,|\d*\s*\]\s*$|$))')
SHORT_LINE_MAX = 4_096
"""An object on a shorter line is parsed in one step."""

_LISTS = frozenset({"resources", "Contents"})
"""The keys under which `resource list` and `aws s3api list-objects-v2` print their entries."""
_EMPTY_BUCKET = frozenset({"RequestCharged", "Prefix", "Name", "KeyCount", "MaxKeys", "IsTruncated", "EncodingType"})
_PARTIAL = {
    "next_page_token": "`resource list --all` prints all of it",
    "NextToken": "list the bucket without --max-items",
    "IsTruncated": "list the bucket without --no-paginate and --max-keys",
    "CommonPrefixes": "list the bucket without --delimiter",
}
"""The keys that mark a part of a list, each with its remedy."""
_NOT_BLANK = re.compile(r"\S")


def read_json(text: Text, column: str | None, path: Path | None) -> Iterator[Row]:
    """`path` is where the text is from, if it is a file."""
    column = column and column.removeprefix("fields.")
    document = Document(text, "correct that line", column)
    keys: tuple[str, ...] | None = None
    columns = None
    entries = enumerate(_without_models(document.entries(), column), 1)
    for number, entry in entries:
        if isinstance(entry, dict) and number == 1 and "fileSchema" in entry:
            yield from s3.read_manifest(entry, path)
            if next(entries, None):
                raise TextError("has more after its manifest", "name one manifest")
        elif isinstance(entry, dict):
            if columns is None or keys != tuple(entry):
                keys = tuple(entry)
                columns = _columns(entry, column, number)
                column = columns.titles[columns.name]  # one key holds the names of all entries
            row = columns.row(number, [_text(each) for each in entry.values()])
            if not row.name:
                _check_empty(entry[keys[columns.name]], number)
            elif not (row.name.endswith("/") and keys[columns.name] == "Key"):  # a folder marker of S3
                yield row
        elif name := _text(entry):
            yield Row(number, name)
        else:
            _check_empty(entry, number)
    if document.partial:
        raise TextError("is only a part of a list", document.partial)


def _without_models(entries: Iterator[object], column: str | None) -> Iterator[object]:
    """Django's `dumpdata` wraps the fields of each row. Models without the column are left out."""
    models: set[str] = set()
    titles: dict[str, None] = {}
    for entry in entries:
        if not (isinstance(entry, dict) and "model" in entry and isinstance(entry.get("fields"), dict)):
            yield entry
            continue
        fields = {"pk": entry.get("pk"), **entry["fields"]}
        titles |= dict.fromkeys(fields)
        if any(holds_names(each, column) for each in fields):
            models.add(str(entry["model"]))
            if len(models) > 1 and not column:
                raise TextError(f"has names in several models: {shown(sorted(models))}", "choose a field with --column")
            yield fields
    if titles and not models:
        Columns.of(list(titles), column)  # raises the error that lists them


def _columns(entry: dict[str, object], column: str | None, number: int) -> Columns:
    try:
        return Columns.of(list(entry), column)
    except TextError as error:
        if number > 1:
            raise TextError(f"has other keys in entry {number}", f"give each entry one key {column!r}") from None
        if lists := [key for key, each in entry.items() if isinstance(each, list)]:
            jq = "jq " + shlex.quote(f".. | .[{json.dumps(lists[0])}]? | arrays")
            raise TextError(error.problem, f"{error.remedy}, or take a list out, as with `{jq}`") from None
        raise


def _text(value: object) -> str:
    if isinstance(value, str):
        return value
    return str(value) if isinstance(value, int | float) and not isinstance(value, bool) else ""


def _check_empty(value: object, number: int) -> None:
    if value not in ("", None):  # a list has no hash
        raise TextError(f"has no text as the name in entry {number}", "give each name an entry of its own")


class Document:
    """The entries of a text. `remedy` is what its errors advise, and `column` the key of an entry's name."""

    def __init__(self, text: Text, remedy: str, column: str | None = None) -> None:
        self.partial = ""
        """After the last entry: how to get the whole list, if this is only a part."""
        self._pieces = text.valid_pieces()
        self._remedy = remedy
        self._column = column
        self._text = ""
        self._at = 0
        self._lines_dropped = 0
        self._has_ended = False

    def entries(self) -> Iterator[object]:
        while first := self._peek():
            yield from self._object() if first == "{" else self._array()

    def _array(self) -> Iterator[object]:
        if self._peek() != "[":
            yield self._value()
            return
        for _ in self._parts("]"):
            yield self._value()

    def _object(self) -> Iterator[object]:
        fields = self._short_object()
        has_list = False
        if fields is None:
            fields = {}
            size = 0
            for _ in self._parts("}"):
                key = self._key(fields)
                if is_list := key in _LISTS and self._peek() in "[n" and not self._has_name(fields):  # or null
                    has_list = True
                    yield from self._array()
                fields[key] = None if is_list else self._value()
                if (size := size + len(key) + len(str(fields[key]))) > LINE_BYTES_MAX:
                    raise self._too_long()
        if has_list and self._has_name(fields):
            problem = f"has an object with both a list and a name in line {self._line()}"
            raise TextError(problem, "if it is one entry, put all entries into an array, as with `jq -s .`")
        is_empty_bucket = ("RequestCharged" in fields or "KeyCount" in fields) and fields.keys() <= _EMPTY_BUCKET
        if not has_list and "CommonPrefixes" not in fields and not is_empty_bucket:
            yield fields
        else:
            self.partial = next((remedy for key, remedy in _PARTIAL.items() if fields.get(key)), self.partial)

    def _short_object(self) -> dict[str, object] | None:
        """Take an object that is on one short line and has no list of entries."""
        start = self._at
        end = self._text.find("\n", start, start + SHORT_LINE_MAX)
        if end > 0 and self._text.endswith(("}", "}\r"), start, end):
            fields = self._value()
            if isinstance(fields, dict) and (_LISTS.isdisjoint(fields) or self._has_name(fields)):
                return fields
            self._at = start
        return None

    def _has_name(self, keys: Iterable[str]) -> bool:
        """Then it is an entry, whatever else it has. `Name` is the bucket of S3's list."""
        return any(holds_names(each, self._column) for each in keys if each != "Name")

    def _key(self, earlier: dict[str, object]) -> str:
        key = self._value()
        if not isinstance(key, str):
            raise self._not_json("Expecting a key in double quotes")
        if key in earlier:
            raise self._not_json(f"{key[:50]!r} is given twice")
        self._take(":")
        return key

    def _parts(self, closing: str) -> Iterator[None]:
        """Step into an array or object, stop before each of its parts, and step out."""
        self._at += 1
        if self._peek() == closing:
            self._at += 1
            return
        yield
        while self._take("," + closing) == ",":
            yield

    def _take(self, expected: str) -> str:
        if not (found := self._peek()) or found not in expected:
            raise self._not_json("Expecting " + " or ".join(map(repr, expected)))
        self._at += 1
        return found

    def _value(self) -> object:
        self._peek()
        try:
            value, self._at = STRICT_JSON.raw_decode(self._text, self._at)
        except json.JSONDecodeError as error:
            is_cut = error.pos - self._at > LINE_BYTES_MAX // 2 or error.msg.startswith("Unterminated")
            if is_cut and not self._has_ended:
                raise self._too_long() from None
            self._at = error.pos
            raise self._not_json(error.msg.removesuffix(" at")) from None
        except ValueError as error:
            raise self._not_json(str(error)) from None
        except RecursionError:
            raise TextError(f"is nested more than {DEPTH_MAX} levels deep", self._remedy) from None
        return value

    def _peek(self) -> str:
        """The next character that is not blank, or nothing at the end. The longest entry fits behind it."""
        self._fill()
        found = _NOT_BLANK.search(self._text, self._at)
        if found is None and not self._has_ended:
            raise self._too_long()
        self._at = found.start() if found else len(self._text)
        self._fill()
        return found[0] if found else ""

    def _fill(self) -> None:
        while len(self._text) - self._at <= LINE_BYTES_MAX and not self._has_ended:
            piece = next(filter(None, self._pieces), "")
            self._lines_dropped += self._text.count("\n", 0, self._at)
            self._text, self._at, self._has_ended = self._text[self._at :] + piece, 0, not piece

    def _line(self) -> int:
        return self._lines_dropped + self._text.count("\n", 0, self._at) + 1

    def _not_json(self, why: str) -> TextError:
        return TextError(f"is not JSON in line {self._line()} ({why})", self._remedy)

    def _too_long(self) -> TextError:
        return TextError(f"has an entry of more than {LINE_BYTES_MAX >> 20} MiB in line {self._line()}", self._remedy)
