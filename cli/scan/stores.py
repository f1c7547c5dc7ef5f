"""Defines `Store`, the interface through which `scan` lists files or objects, and `ListedStore`. All methods block."""
# ruff: noqa: ARG002  # the defaults of an interface

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import override

from garbagetruck.cli.listings.rows import Row
from garbagetruck.survey.places.interface import Skipped, is_internal_file

UNCHANGED = -math.inf
"""The modification time to report for a thing that is known to exist, when its real time does not matter."""


class ScanError(Exception):
    """Raised when a scan cannot continue. The message gives the problem and the remedy."""


class Store:
    """A place to scan, such as a folder or a bucket. The default methods suit a store that can only list its rows."""

    prefix = ""
    """The prefix to scan. Names that do not begin with it are ignored."""
    origin = ""
    """A phrase that says where the scanned names come from, for a note that asks the user to check an example target.

    It is "" if the scan can verify the targets itself.
    """
    recheck_batch_max = 10_000
    """The most names to pass to one call of `fetch_change_times`."""
    host = ""
    """The host id of the worker's root that contains the store, or "" if the store is not in such a root."""
    fields: Mapping[str, str] = frozendict()
    """The columns that all rows have in common, such as their bucket. They also apply to references that lack them."""

    def rows(self) -> Iterator[Row | Skipped]:
        """Yield the files or objects under `prefix`, except GarbageTruck's own."""
        raise NotImplementedError

    def can_verify_target(self, target: str) -> bool:
        """Return True if the store understands this kind of target, and so can check that it names a scanned thing."""
        return False

    def name_to_key(self, name: str) -> str:
        """Return a name as it is spelled within a target, for example with URL encoding."""
        return name

    def key_to_name(self, key: str) -> str:
        return key

    def describe_mismatch(self, base: str) -> str:
        """If cleanup targets that begin with `base` lie outside this store, return advice for the user.

        Else return "".
        """
        return ""

    def describe_uncertainty(self, base: str) -> str:
        """Return why the cleanups might delete other files than the scanned ones, or "" if no reason is known.

        `base` is the common prefix of the cleanups' targets. It is empty if the store cannot verify this kind of
        target.
        """
        return ""

    def fetch_change_times(self, names: Collection[str]) -> Iterator[tuple[str, float | None]]:
        """Check the names again, and yield each one that still exists with the time of its last change."""
        raise NotImplementedError


class ListedStore(Store):
    """A store that is known only from the rows of a --listing file."""

    origin = "the listing"

    def __init__(self, rows: Iterable[Row], prefix: str) -> None:
        self._rows = rows
        self.prefix = prefix

    @override
    def rows(self) -> Iterator[Row]:
        return (row for row in self._rows if row.name.startswith(self.prefix) and not is_internal_file(row.name))
