"""The records that handlers, nodes and commands share about references: rows of a database that hold files (I19).

A *place* is a folder, or a prefix in a bucket, whose files are named by rows. A *declaration* says which columns name
the files of one place. A *value* is the text in such a column. An *entry* records that a row has dropped a value, and
holds the file for the undo window. A *tombstone* records that a value's file is deleted, so that no row can take it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from garbagetruck.base.object_stores import find_store_of_url
from garbagetruck.base.units import DAY_MS

UNDO_WINDOW_MS = 7 * DAY_MS
TOMBSTONE_MS = DAY_MS
"""How long no row can begin to refer to a file that was deleted."""


class Column(NamedTuple):
    """A column that names files. The names are spelled as in the database's catalog, without quotes."""

    schema: str
    """Empty if the connection's search path finds the table."""
    table: str
    name: str

    @property
    def qualified_table(self) -> str:
        return f"{self.schema}.{self.table}" if self.schema else self.table

    @property
    def label(self) -> str:
        """The column as messages name it, such as `photos.key`."""
        return f"{self.qualified_table}.{self.name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """One `[handlers.HANDLER.references.NAME]`, validated and with its defaults filled in."""

    handler: str
    name: str
    place: str
    """An absolute path or a bucket's URL. It ends with a slash."""
    columns: tuple[Column, ...]
    prefix: str
    """What stands for `place` at the start of each value. It is a tail of `place`, and may be empty."""
    pending: Mapping[str, str] = field(default_factory=dict)
    """The SQL condition of the rows that hold nothing, by `Column.qualified_table`."""
    exceptions: tuple[str, ...] = ()
    """The option `except`: prefixes of values that are allowed, and whose files are never deleted."""
    undo_window_ms: int = UNDO_WINDOW_MS
    rows_max: int | None = None
    """None for the default, which depends on the number of rows."""
    namespace: str = "default"

    @property
    def refuses_final_dots(self) -> bool:
        """True if no segment of a value may end with a dot, because the store may take it for another file."""
        store = find_store_of_url(self.place)
        return store is not None and store.drops_final_dots

    def to_value(self, path: str) -> str:
        """Return the value with which a row refers to the file at `path`, which is relative to the place."""
        return self.prefix + path

    def to_path(self, value: str) -> str:
        """Return the path, relative to the place, of the file that `value` refers to."""
        assert value.startswith(self.prefix), value
        return value.removeprefix(self.prefix)

    def is_excepted(self, value: str) -> bool:
        return value.startswith(self.exceptions)


@dataclass(frozen=True, slots=True, kw_only=True)
class Holding:
    """What the database knows of one value. The default is a value of which it knows nothing."""

    columns: tuple[str, ...] = ()
    """The labels of the columns in which a row that is not pending has the value."""
    pending_columns: tuple[str, ...] = ()
    """The labels of the columns in which a pending row has the value. No row is pending for a file once held."""
    doubtful_columns: tuple[str, ...] = ()
    """Those of `columns` in which the `pending` condition fails for such a row."""
    undo_left_ms: int | None = None
    """How much longer the value's newest entry holds its file. 0 if its window is over, and None without an entry."""
    awaits_approval: bool = False
    """True if an entry of the value is beyond `rows_max`, and holds its file until `handler approve`."""
    is_excepted: bool = False
    has_tombstone: bool = False
    is_inexact: bool = False
    """True if `columns`, or without any the rest of what holds the file, were found only for another spelling."""

    @property
    def is_held(self) -> bool:
        """True if a row, an entry or the option `except` decides what becomes of the file."""
        return bool(self.columns) or self.undo_left_ms is not None or self.is_excepted

    def without_entries(self) -> Holding:
        """Return what holds a file that is marked for erasure, which waits for no undo window (I20)."""
        is_inexact = self.is_inexact and (bool(self.columns) or self.is_excepted)
        return replace(self, undo_left_ms=None, awaits_approval=False, is_inexact=is_inexact)

    def describe_other_spelling(self) -> str:
        """Return a clause that says what holds the file if `is_inexact`."""
        holder = "the option `except`" if self.is_excepted else "a deleted or changed row"
        if self.columns:
            holder = f"a row in {' and '.join(self.columns)}"
        return f"{holder} has another spelling of the file's name (a + for each space, or another Unicode form)"


@dataclass(frozen=True, slots=True, kw_only=True)
class Excess:
    """The values of one place that were dropped beyond `rows_max`, and wait for an operator's approval."""

    values: int
    rows_max: int
    first_wall_ms: int
    """When the first of them was dropped, by the database's clock, in milliseconds since 1970."""
    last_wall_ms: int
    examples: tuple[str, ...]
    token: str
    """Identifies exactly these entries, so that an approval releases no others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """The files of one place whose rows are gone, and whose undo windows end within some period."""

    files: int = 0
    """How many of them will be handed over for their cleanups, unless a row takes them again."""
    awaiting_approval: int = 0
    """How many more stay until `handler approve`."""
    is_partial: bool = False
    """True if there are too many entries to examine, so that both numbers may be higher."""
    paths: tuple[str, ...] = ()
    """The paths of the first `files`, relative to the place."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacePreview:
    """What `Cleanups.preview` says of one place. Its files have no resource until their undo window is over."""

    place: str
    description: str
    """The other fields as a clause for people."""
    problem: str
    """Why the database could not be asked, or "". If it is set, the numbers say nothing."""
    files: int
    awaiting_approval: int
    is_partial: bool
    examples: tuple[str, ...]
    """The paths or URLs of the first `files`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlaceFacts:
    """One place as one node sees it: declared in its configuration, recorded by the cluster, or both."""

    handler: str
    name: str
    location: str
    """The place as people write it, with a slash at its end."""
    target: str
    """The place's target as the cluster stores it, without a slash at its end. Empty if it matches no single store."""
    is_declared: bool
    is_recorded: bool
    """True if the cluster has recorded the target, even under the name that a renamed declaration had before."""
    problem: str = ""
    """Why this node would clean nothing in the place, with the remedy. Only the leader asks the database for it."""
    undo_window_ms: int = 0
    """The declaration's `undo_window`, or 0 if this node lacks the declaration."""
    namespace: str = ""
    """The declaration's `namespace`, or empty if this node lacks the declaration."""
    files_held: int = 0
    """How many due cleanups this node has ended, since it started, because rows hold their files."""
    files_handed_over: int = 0
    """How many files of dropped rows this node has made orphans since it started."""

    # Only the leader sets the remaining fields.
    entries: int = 0
    """The number of entries that hold a file or wait to be handed over, as of the latest count."""
    excess_values: int = 0
    """The number of dropped values that wait for `handler approve`."""
    rows_max: int = 0
    """The limit that `excess_values` went beyond."""
    rebuilt_wait_ms: int = 0
    """How much longer nothing is deleted because the place's tables were created again."""
    handover_problem: str = ""
    """Why the files of dropped rows wait, with the remedy. Other cleanups in the place go on."""

    @property
    def is_blocked(self) -> bool:
        """True if this node would clean nothing in the place, or no file of a dropped row."""
        has_problem = bool(self.problem or self.handover_problem or self.rebuilt_wait_ms)
        return has_problem or not (self.is_declared and self.is_recorded)
