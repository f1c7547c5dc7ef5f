"""Compares the nodes' digests through the log. A *note* is a digest that the leader has published for comparison.

Invariant: the first mismatch pauses all cleanups in the same log entry, before it is known which node is right. Only an
operator can lift that pause (I3).
"""

from collections import Counter

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import DigestNote, EventType, sentences
from garbagetruck.cluster.machine.records.operations import NoteDigest, ReportDigest
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason, Refused
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.tables import DIGEST_MASK

NOTES_MAX = 8
"""How many of the leader's latest digests are stored.

A node's report about an older digest is refused.
"""
INDEX_MAX = (1 << 63) - 1


def note_digest(state: State, operation: NoteDigest) -> Acknowledged | Refused:
    """Record the leader's digest at a log index, so that the other nodes can compare theirs."""
    index = operation.index
    noted_indexes = tuple(state.digest_notes)
    last = noted_indexes[-1] if noted_indexes else 0
    if not last < index <= INDEX_MAX or not 0 <= operation.digest <= DIGEST_MASK:
        return Refused(
            Reason.INVALID_ARGUMENT, f"invalid digest for entry {index}; the last entry with a digest is {last}"
        )
    state.digest_notes.put_and_evict(index, DigestNote(index, operation.digest, state.leader), NOTES_MAX)
    return Acknowledged()


def report_digest(state: State, operation: ReportDigest) -> Acknowledged | Refused:
    """Record a node's digest at a log index for which the leader has published its own digest.

    Nothing is recorded as long as all digests for that index agree. The first mismatch pauses all cleanups.
    """
    node_id = operation.node_id
    digest = operation.digest
    if node_id not in state.members:
        return Refused(Reason.MEMBER_UNKNOWN, f"{node_id!r} is not a member of cluster {state.cluster_id!r}")
    noted = state.digest_notes.get(operation.index)
    if noted is None or not 0 <= digest <= DIGEST_MASK:
        return Refused(
            Reason.DIGEST_NOT_NOTED,
            f"the cluster has no digest for entry {operation.index}; it was never recorded, or has been dropped",
        )
    if digest == noted.digest and not noted.has_mismatch:
        return Acknowledged()  # All nodes agree so far, so there is nothing to record.
    had_mismatch = latest_digest_mismatch(state) is not None
    digest_by_node = dict(noted.reports) | {node_id: digest}
    reports = tuple(sorted(digest_by_node.items()))
    state.digest_notes.put(noted.index, replace(noted, reports=reports))
    if digest != noted.digest:
        detail = sentences.describe_digests_differ(noted, node_id, digest)
        state.emit(EventType.DIGESTS_DIFFER, holder=node_id, detail=detail)
        if not had_mismatch:
            _pause_cleanups_for_digest_mismatch(state, detail)
    return Acknowledged()


def latest_digest_mismatch(state: State) -> DigestNote | None:
    """Return the latest record in which a node's digest differs from the leader's.

    Return None if there is no such record, or if an operator has resumed cleanups since.
    """
    newest_first = reversed(tuple(state.digest_notes.values()))
    return next((each for each in newest_first if each.has_mismatch), None)


def clear_digest_mismatches(state: State) -> None:
    """Drop the records of state digests on which nodes disagreed, because an operator has resumed cleanups.

    A node whose state still differs is detected again when the leader publishes its next digest.
    """
    for index in [each.index for each in state.digest_notes.values() if each.has_mismatch]:
        state.digest_notes.pop(index)


def digests_by_node(noted: DigestNote) -> dict[str, int]:
    """Return the state digests for one log index by node id: the leader's, and those that others have reported."""
    return {noted.noted_by: noted.digest} | dict(noted.reports)


def majority_digest(noted: DigestNote, voters: frozenset[str]) -> int | None:
    """Return the digest that more than half of the voters are known to have, or None if there is no such digest."""
    counts = Counter(digest for node_id, digest in digests_by_node(noted).items() if node_id in voters)
    for digest, number in counts.items():
        if 2 * number > len(voters):
            return digest
    return None


def _pause_cleanups_for_digest_mismatch(state: State, detail: str) -> None:
    """Pause all cleanups because the nodes' digests differ. The reason of any earlier pause is preserved."""
    earlier_reason = state.cleanups_pause_reason if state.cleanups_paused else ""
    reason = sentences.combine_pause_reasons(detail, earlier_reason)
    state.cleanups_pause_reason = reason
    state.cleanups_paused = True
    state.emit(EventType.CLEANUPS_PAUSED, detail=reason)
