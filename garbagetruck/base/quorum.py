"""Computes how many Raft voters can fail without the cluster losing its quorum."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

LAG_ENTRIES_MAX = 1_000
"""The number of log entries by which a node may trail the leader and still count as caught up."""
LAG_MS_MAX = 15_000
"""How far a node's cluster time may trail the leader's while the node still counts as caught up.

This is longer than the largest allowed `clock.tick` setting.
"""


@dataclass(frozen=True, slots=True)
class Quorum:
    """The number of Raft voters, and how many of them can fail now without a loss of quorum."""

    voters: int
    voters_ready: int
    """The number of voters that respond, are in the leader's term, and have caught up with it."""
    failures_tolerated: int
    safe_to_stop: bool
    """True if any single node can be stopped now. If not, `unsafe_because` gives the reason."""
    unsafe_because: str


def compute_quorum(roles: Mapping[str, str], serving: Mapping[str, Any], leader_id: str) -> Quorum:
    """Compute how many voters can fail, and whether it is safe to stop a node now.

    `roles` maps every member's id to its role. `serving` has the status of each node that responds and has a known
    leader.
    """
    voters = {name for name, role in roles.items() if role == "voter"}
    leaving = {name for name, role in roles.items() if role == "leaving"}  # a leaving node may still vote
    leader = serving.get(leader_id)
    if leader is None:
        return Quorum(len(voters), 0, 0, safe_to_stop=False, unsafe_because="no leader is ready")
    ready = {
        name
        for name, node in serving.items()
        if node.term == leader.term
        and leader.commit_index - node.applied_index <= LAG_ENTRIES_MAX
        and leader.clock_ms - node.clock_ms <= LAG_MS_MAX
    }
    # While a node is leaving, the cluster needs a majority both with and without that node.
    spare = min(_count_spare_voters(voters, ready), _count_spare_voters(voters | leaving, ready))
    tolerated = max(0, spare)
    changing = sorted(roles.keys() - voters)
    missing = sorted(voters - ready)
    because = ""
    if changing:
        change = "leaving" if leaving else "joining"
        because = f"{changing[0]} is {change}; wait until that is done"
    elif not tolerated and missing:
        verb = "is" if len(missing) == 1 else "are"
        because = f"wait until {', '.join(missing)} {verb} up and caught up"
    elif not tolerated:
        because = "the cluster would stop too; it takes three voters to survive a failure"
    return Quorum(len(voters), len(voters & ready), tolerated, safe_to_stop=not because, unsafe_because=because)


def _count_spare_voters(voters: set[str], ready: set[str]) -> int:
    """Return how many more voters are ready than a majority needs. The result is negative if there are too few."""
    majority = len(voters) // 2 + 1
    return len(ready & voters) - majority
