"""Parses each line of an import into an `ImportLine`, or into a `BadLine` that explains the problem.

Only a hash and a line number for each name stay in memory, to detect duplicates.

This module does not deal with the input's format and encoding (see `listings`), and does not call the cluster.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import index
from typing import IO, NamedTuple, Self

from garbagetruck.base.durations import DURATION_MS_MAX, DurationError, parse_duration_ms
from garbagetruck.base.plurals import counted
from garbagetruck.base.reading import (
    DEPTH_MAX,
    TextError,
    build_encoding_error,
    build_nul_error,
    check_parsed_value_limits,
    convert_recursion_error,
)
from garbagetruck.cli.arguments.cleanups import STRICT_JSON, read_cleanups
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.listings.formats import Format, open_rows
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.spool import EXAMPLE, LINES_MAX, SPLIT
from garbagetruck.cli.listings.template import NAME_WORDS, Pattern, Template
from garbagetruck.cli.listings.text import LINE_BYTES_MAX, SURROGATE
from garbagetruck.cli.output.render import Fields, print_note
from garbagetruck.client import Cleanup, ResourceState

RESOURCE_BYTES_MAX = 1_024
RENAMED_HOLDS = {"holder-refused": "imported-holder-refused", "keep-refused": "imported-keep-refused"}
"""The replacement ids for imported holds whose original ids are reserved for the cluster."""
DOUBT_HOLD = {"id": "imported-in-doubt", "reason": "a restore may have lost its keep"}
FIELDS = ("resource", "cleanup", "ttl", "grace", "labels")
FORBIDDEN_COLUMNS = ("cleanup", "ttl", "grace", "holds")
"""Columns that a listing must not have when it is imported with --cleanup.

The import would ignore these columns, so a file could be deleted earlier than its row specifies.
"""


class ImportLine(NamedTuple):
    """A valid line of an import: the resource to lease, and its settings."""

    line: int
    """The line number, counted from 1."""
    resource: str
    cleanups: tuple[Cleanup, ...]
    ttl_ms: int
    grace_ms: int | None
    labels: Mapping[str, str]
    holds: tuple[tuple[str, str], ...] = ()
    """The holds to place on the resource, as (id, reason)."""
    namespace: str = ""
    """The resource's original namespace, if the line comes from `resource list`."""


@dataclass(frozen=True, slots=True)
class BadLine:
    """A line that cannot be imported, with its line number and the problem to report."""

    line: int
    problem: str


class InvalidLine(Exception):
    """Raised for a line that cannot be imported. The message gives the problem and the remedy."""


@dataclass(frozen=True, slots=True)
class Templates:
    """The flags that convert the rows of a listing into import lines: --cleanup, --name, --format and --column."""

    cleanups: Sequence[Template]
    name: Pattern | None
    """The template for the resource's name, or None to use the row's name unchanged."""
    format: Format | None
    column: str | None

    @classmethod
    def from_flags(
        cls, cleanups: list[str] | None, name: str | None, form: Format | None, column: str | None
    ) -> Self | None:
        """Parse the flags, or return None if --cleanup is not given. Raise `UsageError` if a flag is invalid."""
        if not cleanups:
            for flag, value in {"--name": name, "--format": form, "--column": column}.items():
                if value is not None:
                    problem = "is for listings, which need a template; add one, as in --cleanup 'file:path={path}'"
                    raise UsageError(problem, flag=flag)
            return None
        pattern = None if name is None else Pattern.parse_name(name)
        return cls(Template.parse_all(cleanups), pattern, form, column)

    def to_json_lines(self, file: IO[bytes]) -> Iterator[bytes]:
        """Convert each row of a listing into a JSON line. Raise `TextError` if the listing cannot be converted.

        Empty lines are inserted so that each row keeps the line number that it has in the listing.
        """
        words = NAME_WORDS & {word for each in [self.name, *self.cleanups] if each for word in each.placeholders}
        last = 0
        found, rows = open_rows(file, self.format, self.column)
        if found is Format.CSV and not self.format:
            rows = _reject_commented_rows(rows)
        for row in _warn_of_comments(rows):
            _check_columns(row, words)
            is_column_guessed = not self.column and row.column and len(row.fields) > 1
            if not last and is_column_guessed:
                print_note(
                    f"Note: the names are from the column {row.column!r}, such as {row.name!r}; --column changes that"
                )
            cleanups = [{"handler": each.handler, "parameters": each.fill_parameters(row)} for each in self.cleanups]
            resource = self.name.fill(row) if self.name else row.name
            line = json.dumps({"resource": resource, "cleanup": cleanups})
            yield b"\n" * (row.line - last - 1) + f"{line}\n".encode()
            last = row.line


def _reject_commented_rows(rows: Iterator[Row]) -> Iterator[Row]:
    """Pass a table's rows through, but raise `TextError` at one that looks like a comment.

    A `#` before a row changes only its first cell, so the file that was to be left out would be deleted.
    """
    for row in rows:
        if comment := row.find_comment():
            raise TextError(
                f"has {comment[:80]!r} in line {row.line}, which looks like a comment",
                "remove that line, because a listing has no comments; or add --format csv to import it",
            )
        yield row


def _warn_of_comments(rows: Iterator[Row]) -> Iterator[Row]:
    """Pass all rows through, and then warn of those that look like comments. A name may begin with `#`."""
    count = 0
    example = ""
    for row in rows:
        if comment := row.find_comment():
            count += 1
            example = example or f"{comment[:80]!r} in line {row.line}"
        yield row
    if count:
        print_note(
            f"Warning: a listing has no comments, so the import includes {counted(count, 'line')} like {example};"
            " remove the lines that you do not mean to import"
        )


def _check_columns(row: Row, name_words: frozenset[str]) -> None:
    """Raise `TextError` if the row has a column that the templates would silently ignore."""
    for title in FORBIDDEN_COLUMNS:
        if title in row.fields:
            remedy = f"remove that column, or leave --cleanup out and write lines as in {EXAMPLE}"
            raise TextError(f"has a {title!r} column in line {row.line}, which --cleanup would ignore", remedy)
    for word in name_words:
        if row.fields.get(word, row.name) != row.name:
            problem = (
                f"has a column {word!r} that would be ignored, because {{{word}}} always stands for the row's name (in"
                f" line {row.line}, that is {row.name!r})"
            )
            raise TextError(problem, f"add --column {word}, or give that column another title")


def read_lines(file: IO[bytes], ttl_ms: int, grace_ms: int | None) -> Iterator[ImportLine | BadLine]:
    """Parse every non-empty line, in order, from the start of the file. `ttl_ms` and `grace_ms` are the defaults."""
    file.seek(0)
    seen: dict[int, int] = {}
    namespace = ""
    for number, raw in enumerate(_read_raw_lines(file), 1):
        if number > LINES_MAX:
            yield BadLine(number, f"exceeds the maximum number of lines; {SPLIT}")
            return
        if not raw.strip() and len(raw) <= LINE_BYTES_MAX:
            continue
        try:
            wanted = _parse_line(number, raw, ttl_ms, grace_ms)
        except InvalidLine as error:
            yield BadLine(number, str(error))
            continue
        namespace = namespace or wanted.namespace
        if wanted.namespace and wanted.namespace != namespace:
            yield BadLine(number, f"belongs to namespace {wanted.namespace!r}, not {namespace!r}; import one at a time")
            continue
        earlier = seen.setdefault(hash(wanted.resource), number)
        if earlier == number:
            yield wanted
        else:
            yield BadLine(number, f"names {wanted.resource!r}, as line {earlier} does; name each resource once")


def _read_raw_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yield each line. An overlong line is cut to one byte beyond the limit."""
    while raw := file.readline(LINE_BYTES_MAX + 1):
        rest = raw
        while len(rest) > LINE_BYTES_MAX and not rest.endswith(b"\n"):
            rest = file.readline(LINE_BYTES_MAX + 1)
        yield raw


def _parse_line(number: int, raw: bytes, ttl_ms: int, grace_ms: int | None) -> ImportLine:
    if len(raw) > LINE_BYTES_MAX:
        raise InvalidLine(f"is longer than {LINE_BYTES_MAX} bytes; write one object a line")
    if b"\0" in raw:
        raise InvalidLine(str(build_nul_error()))
    try:
        with convert_recursion_error():
            fields = STRICT_JSON.decode(raw.decode("utf-8-sig"))
        if raw.count(b"[") + raw.count(b"{") > DEPTH_MAX:
            check_parsed_value_limits(fields)
    except UnicodeDecodeError as error:
        raise InvalidLine(str(build_encoding_error(number))) from error
    except TextError as error:
        raise InvalidLine(f"{error.problem}; write it as in {EXAMPLE}") from error
    except ValueError as error:
        why = f"{error.msg} at {error.doc[error.pos :][:20]!r}" if isinstance(error, json.JSONDecodeError) else error
        raise InvalidLine(f"is not JSON ({why}); write one object a line, as in {EXAMPLE}") from error
    if not isinstance(fields, dict):
        raise InvalidLine(f"is not a JSON object; write one object on each line, as in {EXAMPLE}")
    is_listed = fields.keys() >= {"state", "generation"}
    if not is_listed and (unknown := [key for key in fields if key not in FIELDS]):
        raise InvalidLine(f"has the unknown key {unknown[0]!r}; the valid keys are {', '.join(FIELDS)}")
    labels = fields.get("labels") or {}
    if not isinstance(labels, dict) or not all(isinstance(each, str) for each in labels.values()):
        raise InvalidLine(f"labels are {json.dumps(labels)}; write an object of strings")
    line = ImportLine(
        number,
        _parse_resource(fields.get("resource")),
        () if is_listed else _parse_cleanups(fields.get("cleanup")),
        _parse_duration("ttl", fields.get("ttl"), ttl_ms) or 0,
        _parse_duration("grace", fields.get("grace"), grace_ms),
        labels,
    )
    if b"\\u" in raw and SURROGATE.search(json.dumps(fields, ensure_ascii=False)):
        raise InvalidLine("is not valid Unicode; remove the lone surrogates")
    return _copy_listed_protections(line, fields) if is_listed else line


def _copy_listed_protections(line: ImportLine, fields: Fields) -> ImportLine:
    """Complete `line` from the `fields` that `resource list` or `resource get` printed, with what protects it."""
    if fields["state"] == ResourceState.CLEANED:
        raise InvalidLine("was cleaned, so its target may be somebody else's by now; leave it out")
    try:
        cleanup = fields.get("cleanup")
        if fields.get("steps"):  # finished steps are dropped, because their targets may have been reused
            cleanup = [each for each in fields["steps"] if not each["done"]]
        grace_ms = index(fields.get("grace_ms", 0))
        if grace_ms > DURATION_MS_MAX:
            raise InvalidLine(f"grace_ms is {grace_ms}; write at most {DURATION_MS_MAX}")
        holds = list(fields.get("holds", ()))
        if fields.get("in_doubt"):
            holds.append(DOUBT_HOLD)
        return line._replace(
            cleanups=() if cleanup is None or fields.get("kept_by") else _parse_cleanups(cleanup),
            ttl_ms=max(line.ttl_ms, _find_promised_ms(fields) - grace_ms),
            grace_ms=max(grace_ms, line.grace_ms or 0),
            holds=tuple((RENAMED_HOLDS.get(each["id"], each["id"]), each["reason"]) for each in holds),
            namespace=fields.get("namespace", ""),
        )
    except (KeyError, TypeError) as error:
        raise InvalidLine("steps, holds or grace_ms are malformed; copy them from `resource get -o json`") from error


def _find_promised_ms(fields: Fields) -> int:
    """Return for how long a timer or ticket, and the grace after it, were to keep a listed resource, or else 0."""
    match fields.get("expected_end"):
        case {"kind": "timer" | "ticket", "in_ms": int(in_ms)}:
            return min(in_ms, DURATION_MS_MAX)
        case _:
            return 0


def _parse_resource(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise InvalidLine(f"resource is {json.dumps(value)}; write the resource's name")
    try:
        size = len(value.encode())
    except UnicodeEncodeError as error:
        raise InvalidLine("resource is not valid Unicode; remove the lone surrogates") from error
    if size > RESOURCE_BYTES_MAX:
        raise InvalidLine(f"resource is {size} bytes long; at most {RESOURCE_BYTES_MAX} bytes are allowed")
    return value


def _parse_cleanups(value: object) -> tuple[Cleanup, ...]:
    if value is None:
        raise InvalidLine("has no cleanup, so nothing would ever be done; name one, as in file:path=uploads/42")
    try:
        return tuple(read_cleanups(value))
    except UsageError as error:
        raise InvalidLine(str(error).removeprefix("--")) from error


def _parse_duration(name: str, value: object, default_ms: int | None) -> int | None:
    if value is None:
        return default_ms
    if not isinstance(value, str):
        raise InvalidLine(f"{name} is {json.dumps(value)}; write a number and a unit, as in 30m")
    try:
        return parse_duration_ms(value)
    except DurationError as error:
        raise InvalidLine(f"{name}: {error}") from error
