"""Sets of voters, and the changes between them."""

from garbagetruck.cluster.raft.voters import VoterChange

KNOWN = {"n1": "disk-n1", "n2": "disk-n2", "n3": "disk-n3"}
FOUR = {**KNOWN, "n4": "disk-n4"}


def adding(node_id: str, voters: dict[str, str]) -> VoterChange:
    return VoterChange("add", node_id, voters[node_id], voters)


def removing(node_id: str, voters: dict[str, str], disk_id: str = "") -> VoterChange:
    return VoterChange("remove", node_id, disk_id, {each: disk for each, disk in voters.items() if each != node_id})
