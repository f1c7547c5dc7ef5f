"""Detects signs that a scan's references are incomplete or misread, so that files in use could look unused.

The references are the application's lists of the names that it still uses. Each sign keeps `scan` from writing its file
for `resource import`, unless --allow names that sign. This module does no I/O.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from garbagetruck.base.plurals import counted
from garbagetruck.cli.scan.inventory import Inventory, ReferenceList, ThingClass

UNMATCHED_SHARE_MAX = 0.1
UNEXPLAINED_SHARE_MAX = 0.5
COLUMNS_SHOWN_MAX = 3
VALUE_CHARACTERS_MAX = 100


class Doubt(StrEnum):
    """A reason to distrust a scan's result. These are the values of --allow."""

    EMPTY = "empty"
    UNMATCHED = "unmatched"
    LOOKALIKE = "lookalike"
    MAJORITY = "majority"
    PIPE = "pipe"
    UNVERIFIED = "unverified"


class ColumnCount(NamedTuple):
    """How many values of a column match no file, whether the scan or the cluster's survey has read them."""

    title: str
    values: int
    missing: int
    example: str = ""


def are_too_many_unmatched(unmatched: int, compared: int) -> bool:
    """Return True if so many references of one list or column match no file that the files may have other names."""
    return unmatched > compared * UNMATCHED_SHARE_MAX


def describe_unmatched_columns(columns: Iterable[ColumnCount]) -> str:
    """Return a warning if too many values match no file, and otherwise "".

    Each column is checked separately, so that a large one cannot hide a small one whose values were misread.
    """
    problems = [
        f"{each.title} has values that match no file ({each.missing:,} of {each.values:,})"
        + (f", such as {each.example[:VALUE_CHARACTERS_MAX]!r}" if each.example else "")
        for each in columns
        if are_too_many_unmatched(each.missing, each.values)
    ]
    if not problems:
        return ""
    listed = ". And ".join(problems[:COLUMNS_SHOWN_MAX])
    return f"{listed}; check that those files lie elsewhere or are lost, and are not here under other names"


def find_reasons_to_distrust_scan(inventory: Inventory) -> dict[Doubt, str]:
    """Return each sign that the application's list of references is incomplete or misread, with a warning to print."""
    found = {}
    unexplained = sum(1 for _ in inventory.unexplained_things())
    things = len(inventory.things)
    if empty := [each.title for each in inventory.lists if not each.count]:
        found[Doubt.EMPTY] = f"{empty[0]} has no references; did its query fail?"
    example = next((each.name for each in inventory.things.values()), None)
    if example and (
        problems := [text for each in inventory.lists if (text := _describe_unmatched_references(each, example))]
    ):
        found[Doubt.UNMATCHED] = ". And ".join(problems)
    mentioned = sum(1 for each in inventory.things.values() if each.kind is ThingClass.MENTIONED)
    if mentioned:
        first = inventory.mentions[0]
        found[Doubt.LOOKALIKE] = (
            f"the lists contain the names of {counted(mentioned, 'thing')} somewhere in their text, but not as an"
            f" exact reference, such as {first['name']!r} in {first['place']}; such things are never imported, but"
            " check each list's column and spelling"
        )
    if unexplained > things * UNEXPLAINED_SHARE_MAX:
        found[Doubt.MAJORITY] = (
            f"most things are unexplained ({unexplained:,} of {things:,}), which means that they are not tracked, kept"
            " or referenced; do the references lack a table or a column?"
        )
    return found


def add_doubt(doubts: dict[Doubt, str], doubt: Doubt, warning: str) -> None:
    """Add a warning, unless it is empty, to those that the same value of --allow overrides."""
    if warning:
        doubts[doubt] = f"{doubts[doubt]}. And {warning}" if doubt in doubts else warning


def _describe_unmatched_references(references: ReferenceList, example_name: str) -> str:
    """Return a warning if too many references of one list match nothing in the store, and otherwise "".

    Each list is checked separately, so that a long list cannot hide a short one that was misread.
    """
    title = references.title
    example = references.example
    unmatched = references.missing + references.refused
    compared = unmatched + references.matched
    if references.outside and not compared:
        return (
            f"all references of {title} lie outside the scanned part, such as {example!r}; check that they are written"
            " like the names in the store"
        )
    if not are_too_many_unmatched(unmatched, compared):
        return ""
    return (
        f"{title} has references that match nothing in the store ({unmatched:,} of {counted(compared, 'reference')}),"
        f" such as {example!r}; write them like the names in the store, such as {example_name!r}"
    )
