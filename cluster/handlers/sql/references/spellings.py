"""The other spellings with which a row holds a file, although the database cannot refuse them. This module is pure."""

import unicodedata
from collections.abc import Iterable, Sequence

from garbagetruck.base.references import Holding


def list_spellings(value: str) -> list[str]:
    """Return the value, and then those that differ from it only in Unicode normalisation or by `+` for each space."""
    forms = [value]
    if not value.isascii():
        forms += [unicodedata.normalize("NFC", value), unicodedata.normalize("NFD", value)]
    forms += [form.replace(" ", "+") for form in forms]
    return list(dict.fromkeys(forms))


def combine(exact: Sequence[Holding], similar: Sequence[Holding]) -> Holding:
    """Return what holds a resource, given what was found for its values and for their other spellings.

    Another spelling can only hold. Its pending rows and its tombstone may belong to another file.
    """
    every = [*exact, *similar]
    if len(every) == 1:
        return every[0]
    return Holding(
        columns=_unite(each.columns for each in every),
        pending_columns=_unite(each.pending_columns for each in exact),
        doubtful_columns=_unite(each.doubtful_columns for each in every),
        undo_left_ms=max((each.undo_left_ms for each in every if each.undo_left_ms is not None), default=None),
        awaits_approval=any(each.awaits_approval for each in every),
        is_excepted=any(each.is_excepted for each in every),
        has_tombstone=any(each.has_tombstone for each in exact),
        is_inexact=_is_inexact(exact, similar),
    )


def _is_inexact(exact: Sequence[Holding], similar: Sequence[Holding]) -> bool:
    if any(each.columns for each in similar):
        return not any(each.columns or each.is_excepted for each in exact)
    return any(each.is_held for each in similar) and not any(each.is_held for each in exact)


def _unite(groups: Iterable[Sequence[str]]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(label for group in groups for label in group))
