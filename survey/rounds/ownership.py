"""The *mark*, by which a cluster tells others that a place is its own.

A staging cluster may have a copy of the database, and the same bucket. Its rows are not those that need the files.

FORMAT: the mark is stored as JSON, so fields may only be added, with defaults.
"""

import hmac
from collections.abc import Callable, Iterable

import msgspec

from garbagetruck.survey.places.interface import PlaceStore
from garbagetruck.survey.rounds.orders import Owner

CLUSTER_ID_CHARACTERS_MAX = 64
UNREADABLE = "a cluster whose mark cannot be read"


class RivalError(Exception):
    """Another cluster has marked the place, or one in or around it. The only argument describes that cluster."""


class _Mark(msgspec.Struct, frozen=True):
    founding: str
    cluster_id: str
    incarnation: int


def require_no_rival(store: PlaceStore, owner: Owner, paths: Iterable[str] = ()) -> None:
    """Raise `RivalError` if a mark is another cluster's, and no operator has overruled that.

    Without a listing, only those marks within the place are seen that lie above `paths`.
    """
    below = {path[: at + 1] for path in paths for at, each in enumerate(path) if each == "/"}
    for mark in store.read_marks(below).values():
        if (rival := _describe_rival(mark, owner)) and rival != owner.overruled:
            raise RivalError(rival)


def mark_place(store: PlaceStore, owner: Owner) -> None:
    """Leave the owner's mark in the place, and remove those of an overruled rival. Raise `RivalError`."""
    require_no_rival(store, owner)
    marks = store.read_marks()
    for folder, mark in marks.items():
        if folder and owner.overruled and _describe_rival(mark, owner) == owner.overruled:
            store.delete_mark(folder)
    own = msgspec.json.encode(_Mark(_identify_founding(owner), owner.cluster_id, owner.incarnation))
    if marks.get("") != own:
        store.write_mark(own)


def _identify_founding(owner: Owner) -> str:
    return hmac.digest(owner.key, b"founding", "sha256").hex()[:16]


def describe_evident_rival(stored: bytes, cluster_id: str, incarnation: int) -> str:
    """Describe the rival that has left a mark, or return "". Without the key, another founding of this id is missed."""
    return _describe_mark(stored, incarnation, lambda mark: mark.cluster_id == cluster_id)


def _describe_rival(stored: bytes, owner: Owner) -> str:
    return _describe_mark(stored, owner.incarnation, lambda mark: mark.founding == _identify_founding(owner))


def _describe_mark(stored: bytes, incarnation: int, is_own: Callable[[_Mark], bool]) -> str:
    try:
        mark = msgspec.json.decode(stored, type=_Mark)
    except ValueError:
        return UNREADABLE
    if not is_own(mark):
        return f"the cluster {mark.cluster_id[:CLUSTER_ID_CHARACTERS_MAX]!a} (founding {mark.founding[:16]!a})"
    return f"a later restore of this cluster (number {mark.incarnation})" if mark.incarnation > incarnation else ""
