"""Distinguishes ctime changes that this handler caused, by removing a hard link, from changes that others made.

A claim records its target's ctime, as part of the identity that is checked before the deletion. Removing one hard link
changes the ctime that all links share, so the claims for the other links no longer match. Such a claim is still valid
if every change since its target was observed was a removal by this handler.

This module does not deal with how files are removed.
"""

import os

from garbagetruck.cluster.handlers.file.walk import identity

FILES_MAX = 4_096
"""The maximum number of hard-linked files whose ctime changes are remembered.

At this limit, all records are cleared. The only cost is one more attempt for each remaining link of those files.
"""


class OwnChanges:
    """The ctime changes that this handler has caused in one root by removing hard links.

    Use it under the root's lock.
    """

    def __init__(self) -> None:
        self._spans: dict[int, tuple[int, int]] = {}
        """For each inode, its ctime before and after the latest uninterrupted series of removals by this handler."""

    def record(self, before: os.stat_result, after: os.stat_result) -> None:
        """Record that this handler has removed one hard link of a file, given the file's status before and after."""
        since_ns = self._get_ctime_before_own_changes(before)
        if len(self._spans) >= FILES_MAX:
            self._spans.clear()
        self._spans[before.st_ino] = since_ns, after.st_ctime_ns

    def are_only_changes_since(self, observed: str, status: os.stat_result) -> bool:
        """Return True if the file's only changes since it was observed come from this handler removing its hard links.

        `observed` is the identity that was recorded for the file then.
        """
        match observed.split(":"):
            case [_, _, _, _, changed_ns, "file"] if changed_ns.isdecimal():
                is_in_span = self._get_ctime_before_own_changes(status) <= int(changed_ns) <= status.st_ctime_ns
                return is_in_span and observed == identity(status, int(changed_ns))
            case _:
                return False

    def _get_ctime_before_own_changes(self, status: os.stat_result) -> int:
        """Return the file's ctime from before this handler's latest series of link removals.

        If somebody else has changed the file since, return its current ctime.
        """
        first_ns, last_ns = self._spans.get(status.st_ino, (0, 0))
        return first_ns if last_ns == status.st_ctime_ns else status.st_ctime_ns
