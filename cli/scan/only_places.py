"""Lets a scan write an import file without references, as long as it stays within places whose files rows hold.

Only the cluster knows the places. Until it has named one, the missing references are the scan's first problem, so they
are reported instead of any other, such as a cluster that is down.
"""

from collections.abc import Iterator
from contextlib import contextmanager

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
