"""Parses and validates the tables `[handlers.HANDLER.references.NAME]`, and describes them as stores.

Invariants, for the declarations of one handler: no two places overlap.

This module performs no I/O. It does not check that a place lies in a store, or that a column exists.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations

import msgspec

from garbagetruck.base.object_stores import URL_CHOICES, advise_on_url, parse_object_url
from garbagetruck.base.references import UNDO_WINDOW_MS, Declaration
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.handlers import CONTROL, check_plain_name
from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_duration_ms, serialize_store_options
from garbagetruck.survey.rules.columns import Column

DECLARATIONS_MAX = 100
COLUMNS_MAX = 100
EXCEPTIONS_MAX = 100
UNDO_WINDOW_MS_MAX = 3_650 * DAY_MS
ROWS_MAX_MAX = 1_000_000_000

_IDENTIFIER = r'"(?:[^"]|"")+"|[^".\s]+'
_DOTTED_NAME = re.compile(rf"(?:{_IDENTIFIER})(?:\.(?:{_IDENTIFIER}))*")
_BUCKET = re.compile(r"[A-Za-z0-9._-]+")
_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_PLACE_REMEDY = f"write an absolute path such as /srv/media/photos/, or an {URL_CHOICES} URL"


class ReferenceOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The configuration of one place whose files are held by rows. `Declaration` explains the fields."""

    place: str
    columns: list[str] = []
    query: str = ""
    ignore: list[str] = []
    unnamed: list[str] = []
    irreversible: bool = False
    exceptions: list[str] = msgspec.field(default=[], name="except")
    undo_window: str | None = None
    rows_max: int | None = None
    namespace: str = "default"


def read_declarations(handler: str, tables: Mapping[str, object]) -> tuple[Declaration, ...]:
    """Return the declarations in a handler's option `references`, ordered by name.

    Raise `HandlerSettingsError` if one is invalid.
    """
    if len(tables) > DECLARATIONS_MAX:
        problem = f"there are {len(tables)}"
        raise HandlerSettingsError(handler, "references", problem, f"declare at most {DECLARATIONS_MAX}")
    declarations = tuple(_DeclarationParser(handler, name).parse(tables[name]) for name in sorted(tables))
    for earlier, later in combinations(declarations, 2):
        _check_apart(earlier, later)
    return declarations


def describe_rows(declaration: Declaration) -> str:
    """Return the options that decide which rows hold which files, in a form that equal declarations share.

    FORMAT: the cluster stores a digest of this text.
    """
    return serialize_store_options(
        columns=sorted(declaration.columns),
        query=declaration.query,
        ignore=sorted(declaration.ignore),
        unnamed=sorted(declaration.unnamed),
        irreversible=declaration.irreversible,
        exceptions=sorted(declaration.exceptions),
    )


def describe_limits(declaration: Declaration) -> str:
    """Return the options that decide when the files of dropped values go. The migration does not depend on them.

    FORMAT: the cluster stores a digest of this text.
    """
    return serialize_store_options(
        undo_window_ms=declaration.undo_window_ms, rows_max=declaration.rows_max, namespace=declaration.namespace
    )


def describe_declaration(declaration: Declaration) -> tuple[Store, Store]:
    """Describe a declaration as stores, so that the voters must agree on it, and an edit must be accepted.

    There are two, so that a message can say which options have changed. `place` is recorded by its target instead.
    """
    name = f"references.{declaration.name}"
    label = f"the declaration {declaration.name}"
    return (
        Store(name, label, options=describe_rows(declaration)),
        Store(f"{name}/limits", label, options=describe_limits(declaration)),
    )


def _check_apart(earlier: Declaration, later: Declaration) -> None:
    option = f"references.{later.name}"
    if earlier.place.startswith(later.place) or later.place.startswith(earlier.place):
        problem = f"overlaps {earlier.place}, the place of references.{earlier.name}"
        remedy = "declare the outer place once, with the columns of both"
        raise HandlerSettingsError(later.handler, f"{option}.place", problem, remedy)


@dataclass(frozen=True, slots=True)
class _DeclarationParser:
    """Validates the options of one declaration."""

    handler: str
    name: str

    def parse(self, table: object) -> Declaration:
        check_plain_name(self.handler, f"references.{self.name}", self.name)
        options = self._convert(table)
        place = self._parse_place(options.place)
        if not (options.columns or options.query):
            raise self._build_error("columns", "is missing", "name the columns; `garbagetruck scan` finds them")
        columns = self._parse_columns(options.columns)
        if options.rows_max is not None and not 0 <= options.rows_max <= ROWS_MAX_MAX:
            raise self._build_error("rows_max", "is out of bounds", f"write 0 to {ROWS_MAX_MAX}")
        if not _NAMESPACE.fullmatch(options.namespace):
            remedy = "write up to 63 of a-z, 0-9 and -, and begin and end with a letter or a digit"
            raise self._build_error("namespace", "is not the name of a namespace", remedy)
        return Declaration(
            handler=self.handler,
            name=self.name,
            place=place,
            columns=columns,
            query=options.query,
            ignore=tuple(options.ignore),
            unnamed=tuple(options.unnamed),
            irreversible=options.irreversible,
            exceptions=self._parse_exceptions(options.exceptions),
            undo_window_ms=self._parse_undo_window(options.undo_window),
            rows_max=options.rows_max,
            namespace=options.namespace,
        )

    def _convert(self, table: object) -> ReferenceOptions:
        try:
            return msgspec.convert(table, ReferenceOptions)
        except msgspec.ValidationError as error:
            problem, _, path = str(error).partition(" - at `$.")
            known = ", ".join(each.encode_name for each in msgspec.structs.fields(ReferenceOptions))
            remedy = f"a declaration's options are {known}: see `garbagetruck docs references`"
            raise self._build_error(path.removesuffix("`"), problem, remedy) from None

    def _parse_place(self, written: str) -> str:
        url = parse_object_url(written)
        if url is None and not written.startswith("/"):
            remedy = advise_on_url(written) or _PLACE_REMEDY
            raise self._build_error("place", "is neither an absolute path nor a bucket's URL", remedy)
        segments = written.removeprefix(url.store.url_start if url else "/").removesuffix("/").split("/")
        if CONTROL.search(written) or {"", ".", ".."} & set(segments):
            problem = "has a control character, or a segment that is empty, `.` or `..`"
            raise self._build_error("place", problem, _PLACE_REMEDY)
        if url and not _BUCKET.fullmatch(url.bucket):
            raise self._build_error("place", f"does not begin with a {url.store.bucket_word}'s name", _PLACE_REMEDY)
        return written.removesuffix("/") + "/"

    def _parse_columns(self, written: list[str]) -> tuple[str, ...]:
        if len(written) > COLUMNS_MAX:
            raise self._build_error("columns", f"has {len(written)} entries", f"write at most {COLUMNS_MAX}")
        columns: list[Column] = []
        for each in written:
            match self._split_name("columns", each):
                case [table, name]:
                    column = Column("", "", table, name)
                case [schema, table, name]:
                    column = Column("", schema, table, name)
                case _:
                    remedy = "write TABLE.COLUMN or SCHEMA.TABLE.COLUMN"
                    raise self._build_error("columns", f"has {each!r}, which is not a column of a table", remedy)
            if any(column.label == other.label for other in columns):
                raise self._build_error("columns", f"has {column.label} twice", "remove one")
            columns.append(column)
        return tuple(each.label for each in columns)

    def _split_name(self, option: str, written: str) -> list[str]:
        """Return the parts of a dotted name. Their case is kept, with or without quotes."""
        if CONTROL.search(written) or not _DOTTED_NAME.fullmatch(written):
            remedy = 'join names with dots, and put one that has a dot or a space in double quotes: "my photos".key'
            raise self._build_error(option, f"has {written!r}, which is not a name", remedy)
        parts = re.findall(_IDENTIFIER, written)
        return [each[1:-1].replace('""', '"') if each.startswith('"') else each for each in parts]

    def _parse_exceptions(self, written: list[str]) -> tuple[str, ...]:
        if len(written) > EXCEPTIONS_MAX:
            raise self._build_error("except", f"has {len(written)} entries", f"write at most {EXCEPTIONS_MAX}")
        remedy = 'write how the values begin whose files are never deleted, such as "defaults/"'
        for each in written:
            if not each:
                raise self._build_error("except", f"has {each!r}, which covers the whole place", remedy)
            if CONTROL.search(each) or "*" in each or ".." in each.split("/"):
                raise self._build_error("except", f"has {each!r}, which is not a plain prefix", remedy)
        return tuple(sorted(set(written)))

    def _parse_undo_window(self, written: str | None) -> int:
        if written is None:
            return UNDO_WINDOW_MS
        return read_duration_ms(self.handler, f"references.{self.name}.undo_window", written, 0, UNDO_WINDOW_MS_MAX)

    def _build_error(self, option: str, problem: str, remedy: str) -> HandlerSettingsError:
        return HandlerSettingsError(self.handler, f"references.{self.name}.{option}".removesuffix("."), problem, remedy)
