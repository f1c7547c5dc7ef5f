"""Tracks the cluster's voters (Raft's configuration), and defines the log entry that changes them.

Every majority is counted by the configuration that this node has applied, never by a configuration file. A change takes
effect when its entry is applied, as in etcd/raft.

Invariants: a voter is identified by its name and its disk id. The same name on another disk is not a voter, because it
lacks the earlier votes and entries. A node that has applied its own removal stays removed.

This module does no I/O, and is used only on the Raft thread.
"""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Annotated, Literal

import msgspec

MARK = b"\xc1"
"""The prefix of an encoded voter change. MessagePack never uses this byte, so no other payload starts with it."""

VOTERS_MAX = 16
"""The maximum number of voters. This is more than are useful, and still fits into the header page of a snapshot."""
NAME_CHARS_MAX = 100
"""The maximum length of a voter's node id, and of its disk id."""

LEARNER_LAG_ENTRIES_MAX = 1_000
"""The most log entries by which a non-voting member (a learner) may lag and still be promoted to a voter.

Promoting one that lags more would raise the number of nodes needed for a majority, before it could help to form one.
"""

VoterId = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]
DiskId = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]

Disks = Annotated[dict[VoterId, DiskId], msgspec.Meta(max_length=VOTERS_MAX)]
"""A mapping from each voter's node id to its disk id. The disk id is "" if it was not known yet."""


class VoterChange(msgspec.Struct, frozen=True, array_like=True):
    """A log entry that adds or removes one voter. `disk_id` is that voter's disk id, or "" if it is unknown.

    Its command in the log is the byte `wire.MEMBERSHIP`, then `MARK`, then a MessagePack array. It holds the complete
    new set of voters, so one entry determines the configuration. A malformed entry is refused when it is received.
    """

    kind: Literal["add", "remove"]
    node_id: VoterId
    disk_id: DiskId
    voters: Disks
    """The complete set of voters after this change, with their disk ids."""

    def __post_init__(self) -> None:
        if not self.voters:
            raise ValueError("a voter change must leave at least one voter")
        if (self.node_id in self.voters) is not (self.kind == "add"):
            raise ValueError(f"a change should {self.kind} {self.node_id}, but its new voters do not reflect that")


_decoder = msgspec.msgpack.Decoder(VoterChange)


def encode_change(change: VoterChange) -> bytes:
    return MARK + msgspec.msgpack.encode(change)


def decode_change(payload: bytes) -> VoterChange:
    """Decode a voter change. Raises msgspec.MsgspecError unless `payload` is exactly one well-formed change."""
    if payload[:1] != MARK:
        raise msgspec.ValidationError("not a change of the voters")
    return _decoder.decode(payload[1:])


def find_committed_voters(changes: Sequence[tuple[int, bytes]], commit_index: int) -> frozenset[str]:
    """Return the voters after the last committed entry in `changes`, or an empty set if none is committed.

    pysyncobj is started with these voters, rather than with the list that the node had when it joined. That list may
    include a non-voter, which no log entry would remove. If all nodes started with such a list, each would wait for a
    leader to correct it, and no leader could be elected.
    """
    committed = [command for index, command in changes if index <= commit_index]
    return frozenset(decode_change(committed[-1][1:]).voters) if committed else frozenset()


class Voters:
    """This node's view of the current voters, and of the recent configurations before them. Call `set_initial` first.

    If the configuration lists this node without a disk id, the node is a voter only if it is one of the cluster's
    founders.
    """

    def __init__(self, node_id: str, disk_id: str) -> None:
        self._node_id = node_id
        self._disk_id = disk_id
        self._is_founder = False
        self._history: list[tuple[int, Mapping[str, str]]] = [(0, {})]
        """The recent configurations, oldest first, each as (first index, disk id by voter). The last one is current."""
        self._founding: Mapping[str, str] | None = None
        """The initial voters, or None. This is the same object as in `_history`, where it is recognised by identity."""
        self.is_certain = False
        """True if the set of voters comes from the log, a snapshot or this node's bootstrap.

        False while a joining node only has the unverified list that it was started with.
        """
        self.removed = False
        """True if this node has applied its own removal from the voters."""
        self.ids: frozenset[str] = frozenset()
        """The node ids of all current voters."""
        self.others: frozenset[str] = frozenset()
        """The node ids of all current voters except this node."""
        self.votes = False
        """True if this node is currently a voter."""
        self.voting_since = 0
        """The index of the entry or snapshot that made this node a voter.

        It is 0 for an initial voter or a non-voter.
        """

    def set_initial(self, disks: Mapping[str, str], *, is_founder: bool) -> None:
        """Set the voters that apply before the log's first entry: the founders, or the list given to a joining node."""
        self._is_founder = is_founder
        self.is_certain = is_founder
        self._history = []
        self._add_configuration(0, disks)
        self._founding = self._history[0][1]

    def restore(self, index: int, disks: Mapping[str, str] | None) -> None:
        """Replace the voters with those of a snapshot at `index`.

        If `disks` is None, the initial voters still apply.
        """
        was_voter = self.votes
        self.is_certain = self.is_certain or disks is not None
        from_founding = disks is None
        if disks is None:
            disks = self._history[0][1]
        self._history = []
        self._add_configuration(index, disks)
        self._founding = self._history[0][1] if from_founding else None
        if (was_voter or self._is_founder) and not self.votes:
            self.removed = True

    def apply(self, index: int, change: VoterChange) -> None:
        """Switch to the voters of the change that was applied at `index`, and note whether this node was removed."""
        was_voter = self.votes
        self.is_certain = True
        self._add_configuration(index, change.voters)
        if was_voter and not self.votes:
            self.removed = True

    def _add_configuration(self, index: int, disks: Mapping[str, str]) -> None:
        assert not self._history or index > self._history[-1][0], "a configuration is older than its predecessor"
        self._history.append((index, dict(disks)))
        own_disk = disks.get(self._node_id)
        was_voter = self.votes
        self.votes = own_disk == self._disk_id or (own_disk == "" and self._is_founder)
        if self.votes is not was_voter:
            self.voting_since = index if self.votes else 0
        self.ids = frozenset(disks)
        self.others = self.ids - {self._node_id}

    @property
    def index(self) -> int:
        """The index of the entry or snapshot that set the current configuration."""
        return self._history[-1][0]

    @property
    def disks(self) -> Mapping[str, str]:
        """The current voters, as a mapping from node id to disk id."""
        return self._history[-1][1]

    @property
    def is_sole_voter(self) -> bool:
        """True if this node is the only voter, so that an entry is committed once it is on this node's disk."""
        return self.votes and not self.others

    def configuration_at(self, index: int) -> Mapping[str, str]:
        """Return the voters as of the log entry at `index`.

        `index` must be at least the last index that was passed to `forget_configurations_before`.
        """
        return next(disks for since, disks in reversed(self._history) if since <= index)

    def configuration_for_snapshot(self, index: int) -> dict[str, str] | None:
        """Return the voters to store in a snapshot at `index`.

        Returns None if the voters have never changed, so that the snapshot can still be written in version 1 of its
        format.
        """
        disks = self.configuration_at(index)
        return None if disks is self._founding else dict(disks)

    def forget_configurations_before(self, index: int) -> None:
        """Drop the old configurations that had already been replaced at `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]

    def is_majority(self, others: AbstractSet[str]) -> bool:
        """Return True if this node and the voters among `others` form a majority. Always False on a non-voter."""
        if not self.votes:
            return False
        supporters = len(self.others & others) + 1
        voter_count = len(self.others) + 1
        return supporters * 2 > voter_count
