"""Parses and validates the tables `[handlers.HANDLER.references.NAME]`, and describes them as stores.

Invariants, for the declarations of one handler: no two places overlap.

This module performs no I/O. It does not check that a place lies in a store, or that a column exists.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations

import msgspec

from garbagetruck.base.commands import PROGRAM, argument_words, format_inline
from garbagetruck.base.object_stores import URL_CHOICES, advise_on_url, parse_object_url
from garbagetruck.base.references import UNDO_WINDOW_MS, Declaration
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.handlers import CONTROL, check_plain_name
from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, read_duration_ms, serialize_store_options
from garbagetruck.survey.rules.columns import parse_label
from garbagetruck.survey.rules.evidence import WHOLE_PLACE

DECLARATIONS_MAX = 100
ENTRIES_MAX = 10_000
"""The most entries in `columns`, `ignore`, `unnamed` or `except`. With a schema for each tenant, there are many."""
UNDO_WINDOW_MS_MAX = 3_650 * DAY_MS
ROWS_MAX_MAX = 1_000_000_000

_BUCKET = re.compile(r"[A-Za-z0-9._-]+")
_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_PLACE_REMEDY = f"write an absolute path such as /srv/media/photos/, or an {URL_CHOICES} URL"
_REMOVED_OPTIONS = frozendict(
    prefix="remove it, since a survey sees by itself how the values begin",
    pending=(
        "remove it; to have abandoned drafts deleted, give each a lease whose only cleanup is a statement that deletes"
        " the row if it is still pending, and put the drafts' folder into `unnamed`"
    ),
)
"""The options of version 0.8 that are refused, each with the step that replaces it."""


class ReferenceOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The configuration of one place whose files are held by rows. `Declaration` explains the fields."""

    place: str
    columns: list[str] = []
    query: str = ""
    ignore: list[str] = []
    unnamed: list[str] | str = []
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

    FORMAT: the cluster stores a digest of this text. `prefix` is what version 0.8 has recorded by default.
    """
    url = parse_object_url(declaration.place)
    return serialize_store_options(
        prefix=url.key if url else declaration.place,
        columns=sorted((each.schema, each.table, each.name) for each in map(parse_label, declaration.columns)),
        query=declaration.query,
        ignore=sorted(declaration.ignore),
        unnamed=sorted(declaration.unnamed),
        irreversible=declaration.irreversible,
        exceptions=sorted(declaration.exceptions),
    )


def describe_limits(declaration: Declaration) -> str:
    """Return the options that decide when a file goes that has lost its row.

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
            remedy = "name the columns, which `garbagetruck scan` finds, or write a `query`"
            raise self._build_error("columns", "is missing or empty", remedy)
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
            query=self._parse_query(options.query),
            ignore=self._parse_ignore(options.ignore),
            unnamed=self._parse_unnamed(options.unnamed, place),
            irreversible=options.irreversible,
            exceptions=self._parse_exceptions(options.exceptions, place),
            undo_window_ms=self._parse_undo_window(options.undo_window),
            rows_max=options.rows_max,
            namespace=options.namespace,
        )

    def _convert(self, table: object) -> ReferenceOptions:
        for option, step in _REMOVED_OPTIONS.items():
            if isinstance(table, Mapping) and option in table:
                accept = format_inline(PROGRAM, "handler", "accept", *argument_words(self.handler))
                raise self._build_error(option, "is no longer an option", f"{step}; after the upgrade, run {accept}")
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
        labels: dict[str, None] = {}
        for each in self._check_entries("columns", written):
            try:
                label = parse_label(each).label
            except ValueError:
                remedy = "write TABLE.COLUMN or SCHEMA.TABLE.COLUMN, and a name with a dot or a space in double quotes"
                raise self._build_error("columns", f"has {each!r}, which is not a column of a table", remedy) from None
            if label in labels:
                raise self._build_error("columns", f"has {label} twice", "remove one")
            labels[label] = None
        return tuple(labels)

    def _parse_query(self, written: str) -> str:
        """Only the database can tell whether the text is valid, since each kind has its own SQL."""
        if written.isspace() or "\0" in written:
            raise self._build_error("query", "is blank, or has a NUL", "write one SELECT that returns paths")
        return written

    def _parse_ignore(self, written: list[str]) -> tuple[str, ...]:
        for each in self._check_entries("ignore", written):
            if not each:
                remedy = 'write tables and columns, or patterns of them, such as "*_log" or "posts.preview"'
                raise self._build_error("ignore", "has an empty entry", remedy)
        return tuple(sorted(set(written)))

    def _parse_unnamed(self, written: list[str] | str, place: str) -> tuple[str, ...]:
        remedy = f'write folders relative to {place}, such as "uploads/", or "{WHOLE_PLACE}" for the whole place'
        folders = set()
        for each in self._check_entries("unnamed", [written] if isinstance(written, str) else written):
            segments = each.removesuffix("/").split("/")
            if each != WHOLE_PLACE and {"", ".", "..", "*", "**"} & set(segments):
                raise self._build_error("unnamed", f"has {each!r}, which is not a folder in the place", remedy)
            folders.add(each if each == WHOLE_PLACE else each.removesuffix("/") + "/")
        return tuple(sorted(folders))

    def _parse_exceptions(self, written: list[str], place: str) -> tuple[str, ...]:
        remedy = 'write how the paths begin whose files are never deleted, such as "defaults/"'
        for each in self._check_entries("except", written):
            if each in ("", place) or (each != "/" and place.endswith("/" + each.removeprefix("/"))):
                raise self._build_error("except", f"has {each!r}, which covers the whole place", remedy)
            if "*" in each or ".." in each.split("/"):
                raise self._build_error("except", f"has {each!r}, which is not a plain prefix", remedy)
        return tuple(sorted(set(written)))

    def _check_entries(self, option: str, written: list[str]) -> list[str]:
        if len(written) > ENTRIES_MAX:
            raise self._build_error(option, f"has {len(written)} entries", f"write at most {ENTRIES_MAX}")
        for each in written:
            if "\0" in each:
                raise self._build_error(option, f"has {each!r}, which contains a NUL", "remove that character")
        return written

    def _parse_undo_window(self, written: str | None) -> int:
        if written is None:
            return UNDO_WINDOW_MS
        return read_duration_ms(self.handler, f"references.{self.name}.undo_window", written, 0, UNDO_WINDOW_MS_MAX)

    def _build_error(self, option: str, problem: str, remedy: str) -> HandlerSettingsError:
        return HandlerSettingsError(self.handler, f"references.{self.name}.{option}".removesuffix("."), problem, remedy)
