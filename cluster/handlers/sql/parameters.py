"""Validates clients' values for SQL statements, and parses the `:name` placeholders in the operator's SQL.

Invariants:

- Each value has one canonical form, so that one row has one target: `042` and `42` are the same integer.
- A value is bound only to PostgreSQL types in which equal values have the same canonical form. Other types are rejected
  before the value is sent.
- No value ever becomes part of the SQL text.
- Nothing inside a string, a quoted name or a comment counts as a placeholder.

This module does not deal with database connections, or with which statements the operator has configured.
"""

import decimal
import enum
import re
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime

from garbagetruck.base.problems import ProblemError
from garbagetruck.cluster.handlers import CONTROL
from garbagetruck.cluster.handlers.interface import CleanupCall, InvalidParametersError

# -- Values ------------------------------------------------------------------------------------------------------------

TEXT_BYTES_MAX = 1_024
INTEGER_MAX = 2**63 - 1
INTEGER_MIN = -(2**63)

_INTEGER = re.compile(r"-?[0-9]{1,19}", re.ASCII)
_UUID = re.compile(r"[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}", re.ASCII | re.IGNORECASE)
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}", re.ASCII)
_TIMESTAMP = re.compile(_DATE.pattern + r"T\d\d:\d\d:\d\d(\.\d{1,6})?(Z|[+-]\d\d:[0-5]\d)", re.ASCII)


class ParameterKind(enum.StrEnum):
    """The types that the operator can declare for a statement's parameters."""

    TEXT = "text"
    INTEGER = "integer"
    UUID = "uuid"
    BOOLEAN = "boolean"
    DATE = "date"
    TIMESTAMP = "timestamp"


Convert = Callable[[str], object]

ACCEPTED: Mapping[ParameterKind, Mapping[str, Convert]] = frozendict(
    {
        # `bpchar` (which ignores trailing spaces) and `name` (which truncates) are excluded, because two different
        # values could then match the same row.
        ParameterKind.TEXT: {"text": str, "varchar": str},
        ParameterKind.INTEGER: {"int8": int, "int4": int, "int2": int, "numeric": decimal.Decimal},
        ParameterKind.UUID: {"uuid": uuid.UUID, "text": str, "varchar": str},
        ParameterKind.BOOLEAN: {"bool": lambda text: text == "true"},
        ParameterKind.DATE: {"date": date.fromisoformat},
        ParameterKind.TIMESTAMP: {"timestamptz": datetime.fromisoformat},
    }
)
"""For each parameter type, the PostgreSQL types that it can be bound to, and the converter for each."""

BUILT_IN: Mapping[str, Mapping[str, Convert]] = frozendict(
    {
        # Fencing tokens go up to 2^53, so `int4` is too small.
        "fencing_token": {"int8": int, "numeric": decimal.Decimal},
        "idempotency_key": {"text": str, "varchar": str, "uuid": uuid.UUID},
        "resource": {"text": str, "varchar": str},
        "namespace": {"text": str, "varchar": str},
        "cluster": {"text": str, "varchar": str},
    }
)
"""The built-in parameters that every step can use, each with its accepted PostgreSQL types and their converters."""


def get_built_in_parameter_values(call: CleanupCall) -> dict[str, str]:
    """Return the values of the built-in parameters, such as `:fencing_token`, for one cleanup attempt."""
    return {
        "fencing_token": str(call.fencing_token),
        "idempotency_key": call.idempotency_key,
        "resource": call.resource,
        "namespace": call.namespace,
        "cluster": call.cluster_id,
    }


def normalize_value(kind: ParameterKind, name: str, given: str) -> str:
    """Validate a client's value against its declared type, and return its canonical form.

    Raise `InvalidParametersError` if the value is invalid.
    """
    match kind:
        case ParameterKind.TEXT:
            return _validate_text(name, given)
        case ParameterKind.INTEGER:
            if not _INTEGER.fullmatch(given) or not INTEGER_MIN <= int(given) <= INTEGER_MAX:
                raise InvalidParametersError(name, "is not a 64-bit integer", "write it in decimal digits")
            return str(int(given))
        case ParameterKind.UUID:
            if not _UUID.fullmatch(given):
                raise InvalidParametersError(name, "is not a UUID", "write its 32 hexadecimal digits")
            return str(uuid.UUID(given))
        case ParameterKind.BOOLEAN:
            if given not in ("true", "false"):
                raise InvalidParametersError(name, "is neither true nor false", "write true or false")
            return given
        case ParameterKind.DATE:
            try:
                return date.fromisoformat(given if _DATE.fullmatch(given) else "").isoformat()
            except ValueError:
                raise InvalidParametersError(name, "is not a date", "write it as in 2030-12-31") from None
        case ParameterKind.TIMESTAMP:
            return _normalize_timestamp(name, given)


def _normalize_timestamp(name: str, given: str) -> str:
    try:
        return datetime.fromisoformat(given if _TIMESTAMP.fullmatch(given) else "").astimezone(UTC).isoformat()
    except ValueError, OverflowError:
        remedy = "write it with a time zone and at most six decimals, as in 2030-12-31T23:00:00Z"
        raise InvalidParametersError(name, "is not a timestamp", remedy) from None


def _validate_text(name: str, given: str) -> str:
    if not given:
        raise InvalidParametersError(name, "is empty", "give it a value")
    if CONTROL.search(given):
        raise InvalidParametersError(name, "contains a control character", "use printable text")
    if len(given.encode()) > TEXT_BYTES_MAX:
        raise InvalidParametersError(name, "is too long", f"use at most {TEXT_BYTES_MAX} bytes")
    return given


# -- Placeholders ------------------------------------------------------------------------------------------------------
# The lexical rules are those of PostgreSQL 13 to 18 (chapter 4.1 of its manual), with `standard_conforming_strings` on.

SQL_BYTES_MAX = 16_384

_TOKEN = re.compile(
    r"""
      (?P<escaped> (?<![\w$]) [eE] ' (?: [^'\\] | \\. | '' )* ' )
    | (?P<quoted> ' [^']* ' | " [^"]* " )
    | (?P<dollars> (?<![\w$]) \$ (?P<tag> (?: [^\W\d]\w* )? ) \$ .*? \$ (?P=tag) \$ )
    | (?P<line> -- [^\n]* )
    | (?P<block> /\* )
    | (?P<plain> :: | := )
    | (?<![\w)\]"]) : (?P<name> [A-Za-z_][A-Za-z0-9_]* )  # after an operand it is a slice: a[1:n]
    | (?P<numbered> (?<![\w$]) \$ [0-9]+ )
    | (?P<end> ; )
    | (?P<open> ['"] | (?<![\w$]) \$ (?: [^\W\d]\w* )? \$ )
    """,
    re.VERBOSE | re.DOTALL,
)
_BLOCK_EDGE = re.compile(r"/\*|\*/")
_CHANGING_PART = re.compile(r"\(\s*(?:DELETE|UPDATE|INSERT|MERGE|WITH)\b", re.IGNORECASE)
_WORD_OR_SIGN = re.compile(r"[\w$]+|[-+*/<>=~!@#%^&|`?:]+|[^\s;]")
_FIRST_WORD = re.compile(r"[\s(]*([A-Za-z]+)")


class SqlTextError(ProblemError, ValueError):
    """The operator's SQL is not a single valid statement with named placeholders."""


@dataclass(frozen=True, slots=True)
class SqlText:
    """One parsed SQL statement, with its `:name` placeholders rewritten to `$1`, `$2` and so on for PostgreSQL."""

    text: str
    names: tuple[str, ...]
    """The parameter names that correspond to `$1`, `$2` and so on, without duplicates."""
    verb: str
    """The statement's first word in upper case, such as "DELETE". Empty if it does not start with a word."""
    has_changing_parts: bool = False
    """True if the statement's WITH clause may modify rows.

    PostgreSQL omits those rows from the count that it reports.
    """
    code: str = field(default="", compare=False)
    """The SQL prepared for keyword searches.

    Comments, string literals and placeholders are blanked out, and quoted identifiers are turned into plain words.
    """
    written: str = field(default="", compare=False)
    """The SQL as the operator wrote it."""

    def with_placeholders_as(self, expressions: Sequence[str]) -> str:
        """Return the SQL with one of these expressions in place of each parameter, in the order of `names`."""
        by_number = {f"${number}": each for number, each in enumerate(expressions, 1)}
        return "".join(by_number.get(part, part) for part, _ in _tokenize(self.written, {}))

    def with_rows_as_text(self, rows_max: int) -> SqlText:
        """Wrap this query so that it returns at most `rows_max` rows, each cast to a single text value.

        The cast is needed because the driver's conversion to Python values loses some differences, and fails for some
        values.
        """
        # Only the operator's SQL is interpolated here. A client's values are bound as parameters.
        query = f"SELECT ROW(observed.*)::pg_catalog.text FROM ({self.text}\n) AS observed"  # noqa: S608
        return replace(self, text=f"{query} LIMIT {rows_max}")


def read_sql(written: str) -> SqlText:
    """Parse the operator's SQL, replacing each `:name` placeholder with `$1`, `$2` and so on.

    Raise `SqlTextError` unless the text is exactly one statement.
    """
    if len(written.encode("utf-8", "surrogatepass")) > SQL_BYTES_MAX:
        raise SqlTextError("is too long", f"use at most {SQL_BYTES_MAX} bytes")
    if "\0" in written:
        raise SqlTextError("contains a NUL character", "use text")
    names: dict[str, int] = {}
    text: list[str] = []
    code: list[str] = []
    for part, is_code in _tokenize(written, names):
        if not (is_code and part == ";"):  # the semicolon is dropped, so that the statement can be used as a subquery
            text.append(part)
        code.append(part if is_code else _mask_non_code(part))
    statement, semicolon, rest = "".join(code).partition(";")
    if semicolon and rest.strip(" \t\r\n;"):
        raise SqlTextError("contains more than one statement", "write each statement as a separate step")
    if not statement.strip():
        raise SqlTextError("contains no statement", "write one")
    first = _FIRST_WORD.match(statement)
    verb = first.group(1).upper() if first else ""
    has_changing_parts = verb == "WITH" and bool(_CHANGING_PART.search(statement))
    return SqlText("".join(text), tuple(names), verb, has_changing_parts, statement, written)


def blank_out_prose(sql: SqlText) -> str:
    """Return the SQL as it was written, with a space in place of each character of its comments and strings."""
    placeholders = {f"${number}": f":{name}" for number, name in enumerate(sql.names, 1)}
    parts = []
    for part, is_code in _tokenize(sql.written, {}):
        parts.append(part if is_code or part.startswith('"') else placeholders.get(part, " " * len(part)))
    return "".join(parts)


def _mask_non_code(part: str) -> str:
    """Replace a quoted identifier with a non-keyword, and a string, comment or placeholder with spaces."""
    word = re.sub(r"\W", "_", part) if part.startswith('"') else ""
    return f" {word} "


def normalize_sql(written: str) -> str:
    """Return a normalized form of a valid statement, which does not depend on its whitespace and comments.

    The cluster stores hashes of the result, so the format must not change.
    """
    names: dict[str, int] = {}
    words: list[str] = []
    for part, is_code in _tokenize(written, names):
        if is_code:
            words += _WORD_OR_SIGN.findall(part)
        elif not part.startswith(("--", "/*")):
            words.append(part)
    return " ".join([*words, *(f":{name}" for name in names)])


def _tokenize(written: str, names: dict[str, int]) -> Iterator[tuple[str, bool]]:
    """Split SQL into pieces, and yield each as (text, is_code). Comments, quoted text and placeholders are not code.

    Each `:name` is yielded as `$n`, and its number is recorded in `names`.
    """
    at = 0
    while (token := _TOKEN.search(written, at)) is not None:
        yield written[at : token.start()], True
        at = token.end()
        match token.lastgroup:
            case "name":
                number = names.setdefault(token["name"], len(names) + 1)
                yield f"${number}", False
            case "end" | "plain":
                yield token.group(), True
            case "block":
                at = _find_block_comment_end(written, token.start())
                yield written[token.start() : at], False
            case "numbered":
                raise SqlTextError(f"contains {token.group()}", "use named parameters, as in :id")
            case "open":
                raise SqlTextError(f"contains an opening {token.group()} that is never closed", "close it")
            case _:
                yield token.group(), False
    yield written[at:], True


def _find_block_comment_end(written: str, start: int) -> int:
    """Return the position just after the block comment that begins at `start`. Block comments can be nested."""
    depth = 0
    for edge in _BLOCK_EDGE.finditer(written, start):
        depth += 1 if edge.group() == "/*" else -1
        if depth == 0:
            return edge.end()
    raise SqlTextError("contains a comment that is never closed", "close it")
