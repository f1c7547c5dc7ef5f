"""`RowDatabase`, the interface through which a node asks an application's database about the files of one place (I19).

The `sql` handler implements it. It is not offered to plug-ins. `base/references.py` defines the terms.

Every method raises `RowsUnknownError` if the database cannot be reached, or is not as it was declared. The methods run
on the node's main loop, and may be called concurrently with any number of values.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, Protocol

from garbagetruck.base.references import Declaration, Excess, Holding


class RowsUnknownError(Exception):
    """The database cannot say which rows refer to a file. The message says why and what to do, and has no secret.

    `may_have_committed` is True if the call's transaction may have taken effect all the same.
    """

    def __init__(self, message: str, *, may_have_committed: bool = False) -> None:
        super().__init__(message)
        self.may_have_committed = may_have_committed


class Answer(Enum):
    HELD = "held"
    """A row, an entry that was not taken for its handover, or the option `except` holds the file."""
    BUSY = "busy"
    """An open transaction may refer to the file, so the question must be asked again later."""
    FREE = "free"


@dataclass(frozen=True, slots=True)
class Decision:
    """The answer for one file."""

    answer: Answer
    holding: Holding
    """What was found, which explains the answer."""
    problem: str = ""
    """With BUSY: why a pending row cannot be deleted, such as a foreign key. Empty if a transaction is in the way."""
    may_have_lost_row: bool = False
    """True if no row, entry or tombstone names the file, but a partition may have taken its row without a trace."""


class Drop(NamedTuple):
    """A value whose undo window is over, and that nothing holds any more."""

    value: str
    entry_ids: tuple[int, ...]
    has_no_file: bool = False
    """Set this for `remove` if the store has no such file, since no decision will then follow."""


class Entry(NamedTuple):
    id: int
    value: str
    age_ms: int


class EndingValues(NamedTuple):
    """The values that no row has taken again, and whose undo windows end within some period. The oldest come first."""

    values: Sequence[str] = ()
    awaiting_approval: Sequence[str] = ()
    """Further values, which are beyond `rows_max`."""
    is_partial: bool = False
    """True if there are more entries than were examined."""


class Review(NamedTuple):
    """The state of a place's entries."""

    entries: int
    excess: Excess | None


class RowDatabase(Protocol):
    """The rows of one declaration.

    `tables` is a result of `identify_tables`. A method that takes it raises `RowsUnknownError` if the tables are no
    longer those, and so does nothing in a table that was created again since its caller last looked.
    """

    @property
    def declaration(self) -> Declaration: ...

    async def identify_tables(self) -> str:
        """Verify that the database is as declared, and return a text that changes if a table is created again."""
        ...

    async def look_up(self, values: Sequence[str]) -> Mapping[str, Holding]:
        """Return what holds each value now. This changes nothing, and is no basis for a deletion."""
        ...

    async def look_ahead(self, within_ms: int) -> EndingValues:
        """Return the values whose undo windows end within this time. This changes nothing."""
        ...

    async def sample(self, count: int) -> Sequence[str]:
        """Return the different values of up to `count` rows that hold a file, from different parts of the tables."""
        ...

    # -- Deciding about files ---------------------------------------------------------------------------------------

    async def ask(
        self, files: Sequence[Sequence[str]], tables: str, erased: Collection[str] = ()
    ) -> Sequence[Decision]:
        """Return the answer that `decide` would give now, and change nothing."""
        ...

    async def decide(
        self,
        files: Sequence[Sequence[str]],
        tables: str,
        may_commit: Callable[[], bool],
        recent: Collection[str] = (),
        erased: Collection[str] = (),
    ) -> Sequence[Decision]:
        """Decide for good whether files may be deleted. Call this only under their claims.

        Each item of `files` has the values of one resource, usually one, and gets one answer for all of them. FREE
        means that their pending rows are deleted and their tombstones committed. Any other answer has changed nothing.
        Nothing is committed once `may_commit` returns False.

        A file that `may_have_lost_row` is BUSY if one of its values is in `recent`.

        No entry holds a file whose values are all in `erased` (I20). If that file is FREE, its entries are deleted.
        """
        ...

    # -- Entries ----------------------------------------------------------------------------------------------------

    async def review(self) -> Review:
        """Apply `rows_max` to the entries, purge what is a day old, and count. Only the leader calls this."""
        ...

    async def take_due(self, count: int, tables: str) -> Sequence[Drop]:
        """Return up to `count` values whose files are to be handed over, and let their entries stop holding them.

        This applies `rows_max` first. A value is returned again and again until `remove` is called for it.
        """
        ...

    async def defer(self, drops: Sequence[Drop], wait_ms: int) -> None:
        """Leave these values out of `take_due` for a while, so that they block no others."""
        ...

    async def remove(self, drops: Sequence[Drop]) -> None:
        """Remove the entries of values that were handed over, or whose files are kept."""
        ...

    async def find_excess(self) -> Excess | None:
        """Apply `rows_max` to the entries, and return what waits for an approval."""
        ...

    async def approve(self, token: str) -> int:
        """Approve the entries of the `Excess` that had this token, and return the number of their values."""
        ...

    # -- Only for the cluster of applications' tests ----------------------------------------------------------------

    async def age(self, by_ms: int) -> None:
        """Make all entries and tombstones older."""
        ...

    async def list_entries(self) -> Sequence[Entry]:
        """Return all entries, whatever their stage. This changes nothing."""
        ...

    async def forget_entries(self, entries: Sequence[Entry]) -> None:
        """Delete these entries, and hand over none of their files."""
        ...

    async def forget_marks(self, earlier: Sequence[Entry]) -> None:
        """Delete the marks of the values that have no row, and no entries but these."""
        ...

    async def lift_tombstones(self) -> None:
        """Delete all tombstones."""
        ...
