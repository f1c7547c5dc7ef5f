"""Lets a scan write an import file without references, as long as it stays within places whose files rows hold.

Only the cluster knows the places. Until it has named one, the missing references are the scan's first problem, so they
are reported instead of any other, such as a cluster that is down.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from garbagetruck.cli.scan.inventory import Inventory
from garbagetruck.client import Inspection
from garbagetruck.client.errors import GarbageTruckError


class OutsidePlacesError(Exception):
    """Raised if the scan has found a thing outside the places, or has found no place."""


class OnlyPlaces:
    """What one such scan has learned from the cluster."""

    def __init__(self) -> None:
        self.has_seen_place = False

    def note(self, answers: Inspection) -> None:
        self.has_seen_place |= bool(answers.in_places)

    def check(self, answers: Inspection) -> None:
        """Raise `OutsidePlacesError` if one of these scanned things lies in no place."""
        self.note(answers)
        if any(each.target and each.target not in answers.in_places for each in answers):
            raise OutsidePlacesError

    def require_place(self) -> None:
        if not self.has_seen_place:
            raise OutsidePlacesError

    @contextmanager
    def require_place_before(self, *kinds: type[Exception]) -> Iterator[None]:
        """Turn these errors into `OutsidePlacesError`, unless the scan is known to look into a place."""
        try:
            yield
        except kinds as error:
            self.has_seen_place |= isinstance(error, GarbageTruckError) and "place" in error.metadata
            self.require_place()
            raise


def describe_possible_thumbnail(inventory: Inventory) -> str:
    """Return a warning if an unexplained file is named after one that rows hold, as a thumbnail is, or else ""."""
    held = {_take_stem(each.name): each.name for each in inventory.things.values() if each.is_held_by_rows}
    for _, thing in inventory.unexplained_things():
        name = thing.name.rpartition("/")[2]
        starts = (name[: each.start()] for each in re.finditer(r"(?<=.)([._@-]|$)", name))
        if original := next(filter(None, map(held.get, starts)), ""):
            return (
                f"{thing.name!r} may be made from {original!r}, which rows hold; give --database, so that the scan"
                " recognizes thumbnails"
            )
    return ""


def _take_stem(path: str) -> str:
    return path.rpartition("/")[2].rsplit(".", 1)[0]
