"""Checks that two Raft majorities that exist at the same time always overlap.

At the same applied index, all nodes must have the same voters. Every majority of the configuration that elected the
newest leader must overlap every majority of the newest applied configuration.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class VoterView:
    """The voter configuration that a node has applied: its log index, and the disk id of each voter by name."""

    index: int
    disks: Mapping[str, str]
    is_certain: bool
    """True if the node read these voters from the log, and False if it is joining and has only its settings."""


class Electorate:
    """Tracks and checks the voter configurations that the nodes use. `fail` is called with each violation."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._at: dict[int, frozenset[str]] = {}
        self.newest = VoterView(-1, {}, is_certain=False)
        self.changes = 0

    def record_configuration(self, seen: VoterView) -> None:
        """Record a configuration that some node uses, and make it `newest` if its index is the highest so far."""
        if seen.is_certain and seen.index > self.newest.index:
            if self.newest.index >= 0 and seen.disks.keys() != self.newest.disks.keys():
                self.changes += 1
            self.newest = seen

    def check_voters_at(self, name: str, index: int, voters: frozenset[str]) -> None:
        """Check that all nodes agree on the set of voters after the log entry at `index`.

        `voters` is the set as the voting node `name` sees it.
        """
        former = self._at.setdefault(index, voters)
        if former != voters:
            self._fail(
                f"I3: at index {index}, {name} has the voters {sorted(voters)}, but other nodes have {sorted(former)}"
            )

    def check_new_leader(self, name: str, term: int, seen: VoterView) -> None:
        """Check that the majorities of a new leader's configuration overlap those of the newest configuration.

        Call this only while no node is in a later term than `term`.
        """
        if can_majorities_be_disjoint(seen.disks, self.newest.disks):
            self._fail(
                f"I3: {name} leads term {term} with the voters {sorted(seen.disks)}, whose majority may not overlap"
                f" a majority of the newest voters {sorted(self.newest.disks)}"
            )


def can_majorities_be_disjoint(one: Mapping[str, str], other: Mapping[str, str]) -> bool:
    """Return True if a majority of `one` and a majority of `other` can have no voter in common."""
    same = [name for name in one.keys() & other.keys() if one[name] == other[name] or "" in (one[name], other[name])]
    everybody = len(one) + len(other) - len(same)
    return (len(one) // 2 + 1) + (len(other) // 2 + 1) <= everybody
