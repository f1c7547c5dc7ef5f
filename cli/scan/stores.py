"""What a scan needs of a store, and the stores that are not folders. Methods block."""
# ruff: noqa: ARG002  # the defaults of an interface

import math
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from typing_extensions import override

from garbagetruck.cli.listings import Row
from garbagetruck.cli.scan.inventory import is_ours

LINK = "a symbolic link"
"""One reason to skip something."""
UNCHANGED = -math.inf
"""The time of a thing that is only known to exist still."""


class ScanError(Exception):
    """The scan cannot go on. The message gives the problem and the remedy."""


class Skipped(NamedTuple):
    """Something that no cleanup can name."""

    name: str
    why: str


class Store:
    """The defaults are those of a store of which nothing is known but its rows."""

    prefix = ""
    """Only names that begin with it are scanned."""
    origin = ""
    """Where the names come from, if no target can show that they are its things."""
    names_per_look_max = 10_000
    """How many names `look_again` gets at once."""
    host = ""
    """The id of the worker's root that holds the store."""

    def rows(self) -> Iterator[Row | Skipped]:
        """All things but GarbageTruck's own."""
        raise NotImplementedError

    def can_judge(self, target: str) -> bool:
        """Whether such targets are a common base and a thing's name."""
        return False

    def key_of(self, name: str) -> str:
        """A name as targets spell it."""
        return name

    def name_of(self, key: str) -> str:
        return key

    def mismatch(self, base: str) -> str:
        """The remedy if the targets with this base are not the scanned things; else empty."""
        return ""

    def doubt(self, base: str) -> str:
        """Why it is not certain that the targets are the scanned things. `base` is empty if it cannot judge."""
        return ""

    def behind_links(self, names: Collection[str], links: Collection[str]) -> set[str]:
        """What the references `names`, and `links` that are in use, reach through symbolic links."""
        return set()

    def look_again(self, names: Collection[str]) -> Iterator[tuple[str, float | None]]:
        """Those that exist now, each with the time of its last change."""
        raise NotImplementedError


class ListedStore(Store):
    origin = "the listing"

    def __init__(self, rows: Iterable[Row], prefix: str) -> None:
        self._rows = rows
        self.prefix = prefix

    @override
    def rows(self) -> Iterator[Row]:
        return (row for row in self._rows if row.name.startswith(self.prefix) and not is_ours(row.name))
