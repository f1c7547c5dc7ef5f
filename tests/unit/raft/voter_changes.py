"""Drives a leader on the stage through changes of its voters."""

from typing import Any

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.log import Change
from garbagetruck.cluster.raft.membership import Changed, ChangeVoters, VoterChanger
from garbagetruck.cluster.raft.voters import VoterChange, encode_change
from tests.unit.raft.stage import Stage, StageNode

FOUNDERS = {"n1": "", "n2": "", "n3": ""}
FOUR = {**FOUNDERS, "n4": "disk-n4"}
FIVE = {**FOUR, "n5": "disk-n5"}
ADD_4, ADD_5 = VoterChange("add", "n4", "disk-n4", FOUR), VoterChange("add", "n5", "disk-n5", FIVE)


class Unmet:
    """Knows no disks, except that n9's was removed."""

    def get_disk_id(self, node_id: str) -> str:
        return f"disk-{node_id}"

    def was_removed(self, node_id: str, _disk_id: str) -> bool:
        return node_id == "n9"


def command(change: VoterChange) -> bytes:
    return bytes([wire.MEMBERSHIP]) + encode_change(change)


def acknowledge(node: StageNode, *peer_ids: str) -> None:
    """These have the whole log."""
    for peer_id in peer_ids:
        node.hear(peer_id, wire.NextIndex(node.consensus.term, node.journal.last_index + 1, False, True))
    node.tick()


def write(node: StageNode) -> None:
    """Write the pending records."""
    while node.journal.writer.write_pending():
        pass
    node.journal.process_completed_writes()


def leader(stage: Stage) -> StageNode:
    node = stage.node("n1")
    node.elect("n2")
    acknowledge(node, "n2", "n3")
    return node


def ask(node: StageNode, change: Change, changer: VoterChanger | None = None, *, term: int = 1) -> Any:
    """As the exchange does it, in the middle of a tick."""
    answers: list[Changed | None] = []
    changer = changer or VoterChanger("n1", Unmet())

    def between() -> None:
        request = ChangeVoters(1, change, term)
        answers.append(changer.propose(request, node.consensus, node.guard, is_transferring=False))

    node.between = between
    node.tick()
    node.between = lambda: None
    return answers[0]
