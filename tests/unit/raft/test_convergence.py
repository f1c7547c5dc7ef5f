"""Hazard 22: a follower with a former leader's entries converges, although the new leader keeps sending."""

from collections import deque

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.log import Role
from tests.unit.raft.stage import Stage, StageNode, appending

FORMER_ENTRIES = 60
ON_THE_WAY = 4
"""Steps that a message takes."""
STEPS_MAX = 30
"""A few round trips. Stepping back one entry at a time takes twice as long, and never ends under load."""


class Way:
    """From one node to another, in order and late."""

    def __init__(self, source: StageNode, target: StageNode) -> None:
        self._source, self._target = source, target
        self._messages: deque[list[wire.Message]] = deque([[]] * ON_THE_WAY)

    def step(self) -> None:
        self._messages.append(self._source.sent(self._target.node_id))
        self._target.hear(self._source.node_id, *self._messages.popleft())


def test_i4_diverged_follower_converges_under_load(stage: Stage) -> None:
    leader, follower = stage.node("n1"), stage.node("n2")
    leader.hear("n3", appending(1, 1, 0, [1] * FORMER_ENTRIES))
    follower.hear("n3", appending(2, 1, 0, [2] * FORMER_ENTRIES))
    leader.stand_for_election()  # in vain, in the term of the other
    leader.elect("n3")
    there, back = Way(leader, follower), Way(follower, leader)
    for _ in range(STEPS_MAX):
        stage.clock.advance(1)
        leader.propose(b"as clients do")
        there.step()
        back.step()
        if follower.log[-1][1] == leader.consensus.term:
            break
    else:
        raise AssertionError(f"after {STEPS_MAX} steps the follower still has {follower.log[-3:]}")
    assert leader.consensus.role is Role.LEADER
    assert follower.log == leader.log[: len(follower.log)]
