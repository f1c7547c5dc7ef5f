"""The queries about the cluster itself."""

from collections.abc import Sequence
from operator import attrgetter

from garbagetruck.cluster.machine import digests
from garbagetruck.cluster.machine.records import DigestNote, MemberRecord, MemberRole, features
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.records.levels import LEVEL_OLDEST
from garbagetruck.cluster.machine.records.operations import Operation
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.state import compute_digest
from garbagetruck.cluster.machine.state.reader import StateReader


class MemberQueries(StateReader):
    """The questions about the cluster's identity, members, feature level and digests."""

    @property
    def cluster_id(self) -> str:
        return self._state.cluster_id

    @property
    def incarnation(self) -> int:
        return self._state.incarnation

    @property
    def incarnation_id(self) -> str:
        """The random id that the cluster gets when it is founded or restored, or "" until a leader generates it."""
        return self._state.incarnation_id

    @property
    def epoch(self) -> int:
        return self._state.epoch

    @property
    def leader(self) -> str:
        return self._state.leader

    def member(self, member_id: str) -> MemberRecord | None:
        return self._state.members.get(member_id)

    def members(self) -> tuple[MemberRecord, ...]:
        return tuple(sorted(self._state.members.values(), key=attrgetter("id")))

    def voters(self) -> frozenset[str]:
        """Return the ids of all members except learners.

        When the nodes compare their digests, only these members count towards a majority.
        """
        return frozenset(each.id for each in self._state.members.values() if each.role is not MemberRole.LEARNER)

    @property
    def feature_level(self) -> int:
        """The newest feature level that all members can read.

        It is the lowest of the members' levels, but never lower than a level that the cluster has already used.
        """
        return features.cluster_level(self._state.members.values(), self._state.level_used)

    @property
    def level_used(self) -> int:
        """The feature level that is in effect: see `AdoptLevel`."""
        return self._state.level_used

    @property
    def features(self) -> Features:
        """The features that the state machine currently uses when it applies operations.

        They may be older than the newest features that all members already support.
        """
        return self._state.features

    def check_feature_level(self, operations: Sequence[Operation]) -> Refused | None:
        """Return a refusal if one of these operations is too new for the cluster's feature level, and otherwise None.

        Call this before the operations enter the log, because a member that cannot read an operation would stop at that
        log entry.
        """
        if features.required_batch_format(operations) == LEVEL_OLDEST:
            return None
        members = tuple(self._state.members.values())
        used = self._state.level_used
        for operation in operations:
            if refusal := features.refuse_if_not_enabled(members, used, operation):
                return refusal
        return None

    def digest(self) -> int:
        """Return a 64-bit hash of the whole state. It is equal on all nodes that have the same applied index (I3)."""
        return compute_digest(self._state)

    def digest_notes(self) -> tuple[DigestNote, ...]:
        """Return the latest state digests that leaders have published for comparison, oldest first."""
        return tuple(self._state.digest_notes.values())

    def latest_digest_mismatch(self) -> DigestNote | None:
        """Return the latest digest on which nodes disagree, or None.

        The mismatch is cleared when cleanups are resumed.
        """
        return digests.latest_digest_mismatch(self._state)
