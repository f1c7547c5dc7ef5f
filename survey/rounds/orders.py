"""What the leader tells a round, and what it gets back.

Paths are relative to the place, and times are cluster times.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from garbagetruck.base.references import Declaration, Standing, Summary
from garbagetruck.survey.places.interface import Copy
from garbagetruck.survey.rules.paths import fold_path

SEARCHES_PER_WINDOW_MAX = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The options of a place. Where its declarations differ, the more careful one counts."""

    undo_window_ms: int
    search_every_ms: int
    """The least time between two searches for mentions."""
    rows_max: int | None
    unnamed: tuple[str, ...]
    irreversible: bool
    namespace: str
    exceptions: tuple[bytes, ...]
    """How the folded paths begin whose files never go."""

    @classmethod
    def of(cls, declarations: Sequence[Declaration]) -> Policy:
        undo_window_ms = max(each.undo_window_ms for each in declarations)
        return cls(
            undo_window_ms=undo_window_ms,
            search_every_ms=undo_window_ms // SEARCHES_PER_WINDOW_MAX,
            rows_max=min((each.rows_max for each in declarations if each.rows_max is not None), default=None),
            unnamed=tuple(folder for each in declarations for folder in each.unnamed),
            irreversible=all(each.irreversible for each in declarations),
            namespace=min(declarations, key=lambda each: each.handler).namespace,
            exceptions=tuple(start for each in declarations for start in _list_excepted_starts(each)),
        )

    def is_excepted(self, path: str) -> bool:
        return bool(self.exceptions) and _fold(path).startswith(self.exceptions)


def _list_excepted_starts(declaration: Declaration) -> list[bytes]:
    """An entry is a path in the place, or a value, which may begin with any tail of the place."""
    place = declaration.place
    slashes = [at for at, each in enumerate(place) if each == "/"]
    tails = {place, *(place[at:] for at in slashes), *(place[at + 1 :] for at in slashes)}
    entries = declaration.exceptions
    return [_fold(each.removeprefix(tail)) for each in entries for tail in tails if each.startswith(tail)]


def _fold(path: str) -> bytes:
    return fold_path(path.encode(errors="surrogateescape")).replace(b"+", b" ")


@dataclass(frozen=True, slots=True, kw_only=True)
class Owner:
    """The cluster for which a round runs."""

    key: bytes = field(repr=False)
    """A secret that the cluster has drawn once, and that no other founding has."""
    cluster_id: str
    incarnation: int
    overruled: str = ""
    """The rival from which an operator has told the cluster to take the place over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    target: str
    declarations: Sequence[Declaration]
    policy: Policy
    owner: Owner
    began_ms: int
    serial: str = ""
    """The serial of the record that the last complete survey has left. It is empty before the first one."""
    previous: Summary | None = None
    approved_ms: int = -1
    """The end of the latest survey whose findings an operator has approved."""
    missing_approved: int = 0
    leased: Collection[str] = ()
    """The files and folders that a lease, a ticket or a hold protects. The empty path is the whole place."""
    ended: Mapping[str, int] = frozendict()
    """When the last lease ended, for each file whose resource has a cleanup left."""
    orphans: Collection[str] = ()
    """The files that earlier surveys have made orphans."""
    kept: Collection[str] = ()
    """The files that were due, and that the cluster cannot delete."""
    room: int = 0
    """How many further files may become orphans."""


class Verdict(NamedTuple):
    """What a round has found for one path."""

    standing: Standing | None
    """None if there is no such file, and no row names it."""
    sighted: tuple[int, int] | None = None
    """The size and the version of the file, if it was listed."""
    column: str = ""
    goes_ms: int | None = None


class Return(NamedTuple):
    """A deleted file that is to come back, because `column` names it."""

    copy: Copy
    column: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    serial: str
    summary: Summary
    verdicts: Mapping[str, Verdict]
    """For the paths in `Order.ended` and `Order.orphans`, and for those in `due`."""
    due: Sequence[str]
    """The files that are to become orphans."""
    returns: Sequence[Return]
    has_more: bool
    """True if further files are due, or are to come back."""
    next_search_ms: int | None
    """When a waiting file next needs a search."""
