"""The records that handlers, nodes and commands share about references: rows of a database that hold files (I19).

A *place* is a folder, or a prefix in a bucket, whose files are named by rows. A *declaration* says which columns of one
database name the files of one place. A *survey* lists the place and reads its databases, and gives each file a
*standing*.
"""

from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from garbagetruck.base.units import DAY_MS

UNDO_WINDOW_MS = 7 * DAY_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class Declaration:
    """One `[handlers.HANDLER.references.NAME]`, validated and with its defaults filled in."""

    handler: str
    name: str
    place: str
    """An absolute path or a bucket's URL. It ends with a slash."""
    columns: tuple[str, ...] = ()
    """The labels of the columns that name files, as `survey.rules.columns.Column.label` writes them."""
    query: str = ""
    ignore: tuple[str, ...] = ()
    unnamed: tuple[str, ...] = ()
    irreversible: bool = False
    exceptions: tuple[str, ...] = ()
    """The option `except`: how the paths begin whose files are never deleted, with or without a tail of `place`."""
    undo_window_ms: int = UNDO_WINDOW_MS
    rows_max: int | None = None
    """None for the default, which depends on the number of files."""
    namespace: str = "default"


class Standing(IntEnum):
    """What a survey has found for one path. FORMAT: the record in the place has these numbers."""

    NAMED = 1
    HELD = 2
    """A value may mean the file, but does not surely do so."""
    MENTIONED = 3
    LEASED = 4
    """A lease, a ticket or a hold protects the file."""
    EXCEPTED = 5
    LINKED = 6
    """A symbolic link leads to the file, or it is a file of the database itself."""
    KEPT = 7
    """The file has lost its row, but it is kept, or no cleanup can name it."""
    NEVER_NAMED = 8
    UNCONFIRMED = 9
    """The file was never named, and may go once a row names a newer one."""
    WAITING = 10
    """The file is in its undo window, or waits for a search."""
    EXCESS = 11
    """The file is one of more than `rows_max`, and waits for an approval."""
    DUE = 12
    GONE = 13
    """A survey has had the file deleted. It comes back if a row names it while the store has a copy."""
    WANTED_BACK = 14
    """A row names the deleted file again, but that may be chance, so it waits for an approval."""

    @property
    def is_held(self) -> bool:
        """True if the database or the declaration needs the file."""
        return self in (Standing.NAMED, Standing.HELD, Standing.MENTIONED, Standing.EXCEPTED, Standing.LINKED)

    @property
    def is_going(self) -> bool:
        return self in (Standing.UNCONFIRMED, Standing.WAITING, Standing.EXCESS, Standing.DUE)


GROUPS = frozendict(
    held=(*(each for each in Standing if each.is_held), Standing.LEASED, Standing.KEPT),
    waiting=(Standing.WAITING, Standing.EXCESS, Standing.DUE),
    never_named=(Standing.NEVER_NAMED, Standing.UNCONFIRMED),
)
"""How the files that lie in a place are counted for people. Each is in one group."""


class Amount(NamedTuple):
    files: int = 0
    size_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """What a complete survey has found. Times are cluster times.

    FORMAT: the cluster stores it as JSON, so fields may only be added, with defaults.
    """

    began_ms: int
    ended_ms: int
    searched_ms: int | None = None
    """When the latest search for mentions began."""
    amounts: dict[Standing, Amount] = field(default_factory=dict)
    examples: dict[Standing, list[str]] = field(default_factory=dict)
    """Some paths of the files that are `WAITING`, `EXCESS`, `DUE` or `WANTED_BACK`."""
    going: list[tuple[int, int]] = field(default_factory=list)
    """Pairs of a time and the number of waiting or due files that are expected to go then, with the earliest first."""
    coming: list[tuple[int, int]] = field(default_factory=list)
    """The same for only those files that have no resource, and get none from this survey."""
    coming_examples: list[str] = field(default_factory=list)
    """The paths of the first of them."""
    handing_over: int = 0
    """The number of due files that get a resource from this survey."""
    handing_over_examples: list[str] = field(default_factory=list)
    """The paths of the last of them."""
    excess_from_ms: int = 0
    excess_until_ms: int = 0
    """When surveys first missed the first and the last file that is `EXCESS`."""
    rows_max: int = 0
    """The limit that applies."""
    missing: int = 0
    """The number of values in the declared columns that name no file."""
    has_more_missing: bool = False
    """True if that number has risen so much that nothing goes until an approval."""
    columns_with_missing: list[tuple[str, int, int]] = field(default_factory=list)
    """The label, the number of values and the number of missing ones, for each column that has any of those."""
    skipped: int = 0
    """The number of folders that could not be read."""
    mentioning: list[str] = field(default_factory=list)
    """The columns that mention most files."""
    obstacle: str = ""
    """Why nothing is deleted although the survey is complete, with the remedy."""

    @property
    def took_ms(self) -> int:
        return self.ended_ms - self.began_ms

    def add_up(self, *standings: Standing) -> Amount:
        amounts = [self.amounts.get(each, Amount()) for each in standings]
        return Amount(sum(each.files for each in amounts), sum(each.size_bytes for each in amounts))

    @property
    def awaits_approval(self) -> bool:
        return self.has_more_missing or self.add_up(Standing.EXCESS, Standing.WANTED_BACK).files > 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Holding:
    """What the latest survey has found for one path. The default is a path that it has not seen."""

    standing: Standing | None = None
    column: str = ""
    """The column that names the file, or that mentions it. It is `query` for the query, and empty if it is unknown."""
    goes_ms: int | None = None
    """The cluster time at which a file that is `WAITING`, `EXCESS` or `DUE` is expected to become an orphan."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacePreview:
    """What `Cleanups.preview` says of one place. Its files have no resource until their undo window is over."""

    place: str
    description: str
    """The other fields as a clause for people."""
    problem: str
    """Why no survey is complete, or "". If it is set, the numbers say nothing."""
    files: int
    awaiting_approval: int
    examples: tuple[str, ...]
    """The paths or URLs of a few of the `files`."""
    may_be_more: bool = False
    """True if further files can go in that time, such as those whose rows were deleted since the last survey."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlaceFacts:
    """One declaration of a place as one node sees it: in its configuration, recorded by the cluster, or both."""

    handler: str
    name: str
    location: str
    """The place as people write it, with a slash at its end."""
    target: str
    """The place's target as the cluster stores it, without a slash at its end. Empty if it matches no single store."""
    is_declared: bool
    is_recorded: bool
    """True if the cluster has recorded the target, for this declaration or for another."""
    problem: str = ""
    """Why this node would clean nothing in the place, with the remedy. Only the leader knows of failed surveys."""
    undo_window_ms: int = 0
    """The longest `undo_window` of the place's declarations, or 0 if this node lacks the declaration."""
    namespace: str = ""
    """The namespace in which the place's files are cleaned, or empty if this node lacks the declaration."""
    files_held: int = 0
    """How many resources this node has had forgotten, since it started, because rows hold their files."""
    files_handed_over: int = 0
    """How many files without rows this node has made orphans since it started."""
    files_brought_back: int = 0
    summary: Summary | None = None
    """The last complete survey. Every node knows it, because it is in the replicated state."""
    is_approved: bool = False
    """True if an operator has approved what that survey found."""
    rival: str = ""
    """The other cluster that has marked the place as its own, until `handler accept`."""

    @property
    def is_blocked(self) -> bool:
        """True if this node would clean nothing in the place."""
        return bool(self.problem) or self.summary is None or not (self.is_declared and self.is_recorded)

    @property
    def awaits_approval(self) -> bool:
        return self.summary is not None and self.summary.awaits_approval and not self.is_approved
