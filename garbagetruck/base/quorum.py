"""Counts how many voters may fail. A node does that for its status, and the command line for an older node's."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

LAG_ENTRIES_MAX = 1_000
LAG_MS_MAX = 15_000
"""A node has caught up if it is within both bounds. The second exceeds the longest `clock.tick`."""


@dataclass(frozen=True, slots=True)
class Quorum:
    """The voters, and how many of them may fail now."""

    voters: int
    voters_ready: int
    """Those that answer, follow the leader and have caught up."""
    failures_tolerated: int
    safe_to_stop: bool
    """Any one node may be stopped now. If not, `unsafe_because` says why."""
    unsafe_because: str


def quorum_of(roles: Mapping[str, str], serving: Mapping[str, Any], leader_id: str) -> Quorum:
    """`roles`: of every member, by its id. `serving`: the status of each node that answers and knows the leader."""
    voters = {name for name, role in roles.items() if role == "voter"}
    leaving = {name for name, role in roles.items() if role == "leaving"}  # it may still vote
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
    tolerated = max(0, min(len(ready & each) - (len(each) // 2 + 1) for each in (voters, voters | leaving)))
    because = ""
    if changing := sorted(roles.keys() - voters):
        because = f"{changing[0]} is {'leaving' if leaving else 'joining'}; wait until that is done"
    elif not tolerated and (missing := sorted(voters - ready)):
        because = f"wait until {', '.join(missing)} {'is' if len(missing) == 1 else 'are'} up and caught up"
    elif not tolerated:
        because = "the cluster would stop too; it takes three voters to survive a failure"
    return Quorum(len(voters), len(voters & ready), tolerated, not because, because)
