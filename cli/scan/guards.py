"""Finds the signs that things in use could pass for unexplained. Each of them prevents the import file. Pure."""

import posixpath
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from itertools import chain
from urllib.parse import unquote

from garbagetruck.base.plurals import counted
from garbagetruck.cli.scan.inventory import Inventory, folders_above

UNMATCHED_SHARE_MAX = 0.1
UNEXPLAINED_SHARE_MAX = 0.5
SEPARATORS = re.compile(r"""[,;|#\t{}\[\]()<>"']""")
"""What stands around a name in an array, a row of several columns, or markup."""


class Doubt(StrEnum):
    """The values of --allow."""

    EMPTY = "empty"
    UNMATCHED = "unmatched"
    LOOKALIKE = "lookalike"
    MAJORITY = "majority"
    PIPE = "pipe"
    UNVERIFIED = "unverified"


def doubts(inventory: Inventory) -> dict[Doubt, str]:
    """What speaks against the references, with a sentence for each."""
    found = {}
    unexplained, things = sum(1 for _ in inventory.unexplained()), len(inventory.things)
    if inventory.empty_lists:
        found[Doubt.EMPTY] = f"{inventory.empty_lists[0]} has no references; did its query fail?"
    if things and inventory.references and (problem := _unmatched(inventory)):
        found[Doubt.UNMATCHED] = problem
    if unexplained and (pair := _lookalike(inventory)):
        found[Doubt.LOOKALIKE] = (
            f"the reference {pair[0]!r} matches nothing, but may mean the unexplained {pair[1]!r}; spell them alike"
        )
    if unexplained > things * UNEXPLAINED_SHARE_MAX:
        found[Doubt.MAJORITY] = (
            f"most things are unexplained ({unexplained:,} of {things:,}); do the references lack a table or a column?"
        )
    return found


def _unmatched(inventory: Inventory) -> str:
    unmatched = inventory.missing.count + len(inventory.refused)
    compared = unmatched + inventory.matched
    if not compared:
        example = next(iter(inventory.unmatched.values()))
        return f"all references lie outside the scanned part, such as {example!r}; are they spelled in another way?"
    if unmatched <= compared * UNMATCHED_SHARE_MAX:
        return ""
    example, thing = next(chain(inventory.missing.samples, inventory.refused)), next(iter(inventory.things.values()))
    return (
        f"nothing matches {unmatched:,} of {counted(compared, 'reference')}, such as {example!r}; "
        f"spell them as the store's names, such as {thing.name!r}"
    )


def _lookalike(inventory: Inventory) -> tuple[str, str] | None:
    """A reference that matches nothing, and an unexplained thing that it may mean."""

    def references() -> Iterator[str]:
        return chain(inventory.unmatched.values(), inventory.refused)

    def names() -> Iterator[str]:
        return (thing.name for _, thing in inventory.unexplained())

    if not inventory.unmatched and not inventory.refused:
        return None
    if pair := _first_alike(references(), _names_within, names):
        return pair
    pair = _first_alike(names(), _ends_and_folders, references)
    return pair and (pair[1], pair[0])


def _first_alike(
    texts: Iterable[str], parts_of: Callable[[str], Iterable[str]], others: Callable[[], Iterable[str]]
) -> tuple[str, str] | None:
    """One of `texts` and one of `others` that is a part of it. Hashes stand in for the latter, to save memory."""
    hashes = {hash(_plain(each)) for each in others()}
    for text in texts:
        for part in parts_of(text):
            if part and hash(part) in hashes and (other := next((x for x in others() if _plain(x) == part), None)):
                return text, other
    return None


def _names_within(reference: str) -> Iterator[str]:
    for piece in dict.fromkeys([reference, *SEPARATORS.split(reference)]):
        yield from _ends(_plain(piece))


def _ends_and_folders(name: str) -> Iterator[str]:
    plain = _plain(name)
    return chain(_ends(plain), folders_above(plain))


def _ends(path: str) -> Iterator[str]:
    while path:
        yield path
        path = path.partition("/")[2]


def _plain(name: str) -> str:
    """Without what two spellings differ in: case, Unicode form, a URL's escapes and query, dots, quotes, blanks."""
    name = unquote(name.partition("?")[0]).replace("\\", "/").replace("+", " ").strip("\"' \t/")
    return unicodedata.normalize("NFC", posixpath.normpath(name).casefold())
