"""Tells the handler's own changes to a file with several hard links from those of others.

Removing one link changes the ctime of all, and so the identity that their claims have committed. Such a claim still
holds if every change since it was observed was a removal by this handler.

Must not know: how things are removed.
"""

import os

from garbagetruck.cluster.handlers.file.walk import identity

FILES_MAX = 4_096
"""Beyond this, all are forgotten. Their other links then take one more attempt."""


class OwnChanges:
    """Of one root. Used under its lock."""

    def __init__(self) -> None:
        self._spans: dict[int, tuple[int, int]] = {}
        """By inode: its ctime before and after the latest unbroken series of this handler's removals."""

    def record(self, before: os.stat_result, after: os.stat_result) -> None:
        """A link of this file has just been removed."""
        since_ns = self._since_ns(before)
        if len(self._spans) >= FILES_MAX:
            self._spans.clear()
        self._spans[before.st_ino] = since_ns, after.st_ctime_ns

    def explain(self, observed: str, status: os.stat_result) -> bool:
        """Whether they are all that has happened to a file since it had the `observed` identity."""
        match observed.split(":"):
            case [_, _, _, _, changed_ns, "file"] if changed_ns.isdecimal():
                is_in_span = self._since_ns(status) <= int(changed_ns) <= status.st_ctime_ns
                return is_in_span and observed == identity(status, int(changed_ns))
            case _:
                return False

    def _since_ns(self, status: os.stat_result) -> int:
        first_ns, last_ns = self._spans.get(status.st_ino, (0, 0))
        return first_ns if last_ns == status.st_ctime_ns else status.st_ctime_ns
