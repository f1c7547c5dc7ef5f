"""The voters: the configuration that this node has applied, the recent ones, and the entry that changes them.

Every majority is counted by this configuration, never by a configuration file. A change takes effect when its entry is
applied, as in etcd/raft.

Invariants: a voter is a name and a disk. The same name on another disk is no voter, because it lacks the earlier votes
and entries. A node that has applied its own removal stays removed.

Pure. Threads: the Raft thread only.
"""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Annotated, Literal

import msgspec

MARK = b"\xc1"
"""The one byte that MessagePack never uses: no other payload of this log begins with it."""

VOTERS_MAX = 16
"""The voters of one configuration. This is more than are useful, and fits the header page of a snapshot."""
NAME_CHARS_MAX = 100
"""The length of a voter's id, and of a disk id."""

LEARNER_LAG_ENTRIES_MAX = 1_000
"""A learner that lags more is not promoted: it would raise the quorum before it could help to reach it."""

VoterId = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]
DiskId = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]

Disks = Annotated[dict[VoterId, DiskId], msgspec.Meta(max_length=VOTERS_MAX)]
"""The disk of each voter; empty if it was not known yet."""


class VoterChange(msgspec.Struct, frozen=True, array_like=True):
    """Adds or removes one voter. `disk_id` is its disk; empty if unknown.

    Its command in the log is the byte `wire.MEMBERSHIP`, then `MARK`, then a MessagePack array. It holds the complete
    new set of voters, so one entry determines the configuration. A malformed one is refused when it is received.
    """

    kind: Literal["add", "remove"]
    node_id: VoterId
    disk_id: DiskId
    voters: Disks
    """All voters from this entry on."""

    def __post_init__(self) -> None:
        if not self.voters:
            raise ValueError("a configuration without a voter")
        if (self.node_id in self.voters) is not (self.kind == "add"):
            raise ValueError(f"a change that is to {self.kind} {self.node_id}, and does not")


_decoder = msgspec.msgpack.Decoder(VoterChange)


def encode_change(change: VoterChange) -> bytes:
    return MARK + msgspec.msgpack.encode(change)


def decode_change(payload: bytes) -> VoterChange:
    """Raises msgspec.MsgspecError for anything but one well-formed change."""
    if payload[:1] != MARK:
        raise msgspec.ValidationError("not a change of the voters")
    return _decoder.decode(payload[1:])


def committed_voters(changes: Sequence[tuple[int, bytes]], commit_index: int) -> frozenset[str]:
    """The voters after the last committed one of `changes`; empty if none is committed.

    pysyncobj starts with these. The list with which a node joined may name a non-voter, which no entry removes. If all
    nodes started with such a list, each would wait for a leader to correct it, and none could be elected.
    """
    committed = [command for index, command in changes if index <= commit_index]
    return frozenset(decode_change(committed[-1][1:]).voters) if committed else frozenset()


class Voters:
    """The voters as one node knows them. Call `begin` first.

    While the configuration names no disk for this node, the node votes only if it `is_founder`.
    """

    def __init__(self, node_id: str, disk_id: str) -> None:
        self._node_id = node_id
        self._disk_id = disk_id
        self._is_founder = False
        self._history: list[tuple[int, Mapping[str, str]]] = [(0, {})]
        """(first index, disks) of each configuration, ascending. The last one is current."""
        self._founding: Mapping[str, str] | None = None
        """The founders' configuration in the history. It is compared by identity."""
        self.is_certain = False
        """Whether the voters come from the log, a snapshot or the founding. A joining node's first list does not."""
        self.removed = False
        """Whether this node's own removal was applied."""
        self.ids: frozenset[str] = frozenset()
        """All voters."""
        self.others: frozenset[str] = frozenset()
        """All but this node."""
        self.votes = False
        """Whether this node is a voter."""
        self.voting_since = 0
        """The index of the entry or snapshot that made this node a voter; 0 for a founder."""

    def begin(self, disks: Mapping[str, str], *, is_founder: bool) -> None:
        """Set the voters before the first entry: the founders, or the list that a joining node was given."""
        self._is_founder = is_founder
        self.is_certain = is_founder
        self._history = []
        self._count(0, disks)
        self._founding = self._history[0][1]

    def restore(self, index: int, disks: Mapping[str, str] | None) -> None:
        """Continue from a snapshot at `index`. A snapshot without voters precedes the first change."""
        voted = self.votes
        self.is_certain = self.is_certain or disks is not None
        from_founding = disks is None
        if disks is None:
            disks = self._history[0][1]
        self._history = []
        self._count(index, disks)
        self._founding = self._history[0][1] if from_founding else None
        self.removed = self.removed or ((voted or self._is_founder) and not self.votes)

    def apply(self, index: int, change: VoterChange) -> None:
        """The entry at `index` was applied."""
        voted = self.votes
        self.is_certain = True
        self._count(index, change.voters)
        self.removed = self.removed or (voted and not self.votes)

    def _count(self, index: int, disks: Mapping[str, str]) -> None:
        assert not self._history or index > self._history[-1][0], "a configuration is older than its predecessor"
        self._history.append((index, dict(disks)))
        own_disk = disks.get(self._node_id)
        voted = self.votes
        self.votes = own_disk == self._disk_id or (own_disk == "" and self._is_founder)
        if self.votes is not voted:
            self.voting_since = index if self.votes else 0
        self.ids = frozenset(disks)
        self.others = self.ids - {self._node_id}

    @property
    def index(self) -> int:
        """The index of the entry or snapshot that set the current configuration."""
        return self._history[-1][0]

    @property
    def disks(self) -> Mapping[str, str]:
        """The present configuration."""
        return self._history[-1][1]

    @property
    def is_alone(self) -> bool:
        """Whether this node is the only voter: what its own disk has is committed."""
        return self.votes and not self.others

    def at(self, index: int) -> Mapping[str, str]:
        """The configuration after the entry at `index`, which must not precede the last `forget_before`."""
        return next(disks for since, disks in reversed(self._history) if since <= index)

    def to_store(self, index: int) -> dict[str, str] | None:
        """The voters for a snapshot at `index`. None if they never changed, which keeps the file in format 1."""
        disks = self.at(index)
        return None if disks is self._founding else dict(disks)

    def forget_before(self, index: int) -> None:
        """Drop the configurations that had ended by `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            del self._history[0]

    def is_majority(self, others: AbstractSet[str]) -> bool:
        """Whether this node and the voters among `others` are a majority. Always False if this node is no voter."""
        return self.votes and (len(self.others & others) + 1) * 2 > len(self.others) + 1
