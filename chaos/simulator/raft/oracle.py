"""Checks Raft's guarantees from what nodes apply, acknowledge and send.

- All nodes apply the same entry at each index, exactly once, across restarts and snapshots.
- An acknowledged entry stays in the log, and every node has it at the end.
- Each term has one leader. A node votes once in a term and never returns to an earlier term, even after a restart.
- An entry's index and term determine its content.
- Two majorities at the same time overlap, also while the voters change (`electorate`).
- A leader changes the voters only after its previous change is committed.
- When a node confirms that it is still the leader, its commit index covers every entry that was acknowledged before the
  confirmation was requested.
"""

from collections.abc import Callable, Sequence

from garbagetruck.chaos.simulator.raft.electorate import Electorate, VoterView
from garbagetruck.chaos.simulator.raft.machine import extend_checksum
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.log import Entry

LENGTH_BYTES = 4


class RaftOracle:
    """Checks Raft's safety guarantees during a run. `fail` is called with each violation.

    A node with the same name but a new disk counts as a different node. So `get_voter_view` takes a node name, and
    returns two things: how many nodes have had that name, and the voters as the latest of those nodes sees them.
    """

    def __init__(
        self, fail: Callable[[str], None], get_voter_view: Callable[[str], tuple[int, VoterView | None]]
    ) -> None:
        self._fail = fail
        self._get_voter_view = get_voter_view
        self.electorate = Electorate(fail)
        self._history: list[bytes | None] = [None]
        self._checksums: list[int] = [0]
        """The checksum of the log up to each index."""
        self._index_of: dict[bytes, int] = {}
        self._contents: dict[tuple[int, int], bytes] = {}
        self._leaders: dict[int, str] = {}
        self._last_change: dict[int, int] = {}
        self._votes: dict[tuple[str, int], str] = {}
        self._highest_term: dict[str, int] = {}
        self.term_max = 0
        self.acknowledged_max = 0
        """The highest index of an acknowledged entry."""
        self.acknowledgements = 0
        self.confirmations = 0
        self.restored_count = 0

    def make_oracle_for_restored_log(self, index: int) -> RaftOracle:
        """Return a new safety checker for the log of a restored cluster, which begins with a snapshot at `index`."""
        oracle = RaftOracle(self._fail, self._get_voter_view)
        oracle.check_applied("the restore", 0, (), index, 0)
        return oracle

    @property
    def applied_max(self) -> int:
        """The highest index that any node has applied."""
        return len(self._history) - 1

    def payload_at(self, index: int) -> bytes | None:
        """Return the payload that nodes applied at this index."""
        return self._history[index]

    def checksum_at(self, index: int) -> int:
        """Return the checksum of the log up to this index, or 0 if no node has reached it."""
        return self._checksums[index] if index < len(self._checksums) else 0

    # --- applying ----------------------------------------------------------------------------------------------------

    def check_applied(self, name: str, after: int, entries: Sequence[Entry], up_to: int, checksum: int) -> None:
        """Check the entries that the node `name` applied after the index `after`, up to and including `up_to`.

        An index in that range that is missing from `entries` had no payload to apply.
        """
        payloads = {entry.index: entry.payload for entry in entries}
        if entries and (entries[0].index <= after or entries[-1].index > up_to):
            self._fail(
                f"I3: {name} applied entries {entries[0].index} to {entries[-1].index},"
                f" but the expected range was {after + 1} to {up_to}"
            )
        for index in range(after + 1, up_to + 1):
            payload = payloads.get(index)
            if index == len(self._history):
                self._append(index, payload)
            elif index > len(self._history):
                self._fail(f"I3: {name} skipped entries before {index}, which no node has applied")
                return
            elif self._history[index] != payload:
                expected = _format_payload(self._history[index])
                self._fail(f"I3: {name} applied {_format_payload(payload)} at {index}, where others applied {expected}")
                return
        if self._checksums[up_to] != checksum:
            self._fail(f"I3: {name} has a different state than the other nodes at index {up_to}")

    def _append(self, index: int, payload: bytes | None) -> None:
        self._history.append(payload)
        checksum = self._checksums[-1]
        if payload is not None:
            checksum = extend_checksum(checksum, Entry(index, payload))
            former = self._index_of.setdefault(payload, index)
            if former != index:
                self._fail(f"I3: {_format_payload(payload)} was applied at {former}, and again at {index}")
        self._checksums.append(checksum)

    def check_restored(self, name: str, index: int, state_index: int, checksum: int) -> None:
        """Check that the snapshot which the node `name` has loaded matches the log up to `index`."""
        self.restored_count += 1
        if index != state_index or index >= len(self._checksums) or self._checksums[index] != checksum:
            self._fail(f"I3: {name} loaded a snapshot that differs from the state at index {index}")

    def record_leader(self, term: int) -> None:
        """Record that a node leads `term`. A node without peers sends no message that would show its term."""
        self.term_max = max(self.term_max, term)

    def record_acknowledgement(self, index: int) -> None:
        """Record that the entry at `index` was acknowledged to its proposer."""
        self.acknowledgements += 1
        self.acknowledged_max = max(self.acknowledged_max, index)

    def check_confirmation(self, name: str, before: int, commit_index: int) -> None:
        """Check a leadership confirmation: its commit index must cover all entries acknowledged before it (I8).

        `before` is the highest index that had been acknowledged when the confirmation was requested.
        """
        self.confirmations += 1
        if commit_index < before:
            self._fail(
                f"I8: {name} was confirmed as leader with commit index {commit_index},"
                f" although entry {before} was already acknowledged"
            )

    # --- messages ----------------------------------------------------------------------------------------------------

    def check_message(self, source: str, target: str, frame: bytes) -> None:
        """Check a Raft message that `source` has written to its connection to `target`."""
        name = source
        generation, seen = self._get_voter_view(source)
        source = f"{source}.{generation}"
        target = f"{target}.{self._get_voter_view(target)[0]}"
        if seen is not None:
            self.electorate.record_configuration(seen)
        match wire.decode(frame[LENGTH_BYTES:]):
            case wire.AppendEntries() as message:
                if message.term not in self._leaders and message.term >= self.term_max and seen is not None:
                    self.electorate.check_new_leader(name, message.term, seen)
                self._check_single_leader(source, message.term)
                for command, index, term in message.entries:
                    if command[0] == wire.MEMBERSHIP and term == message.term:
                        self._check_voter_change(source, term, index, message.commit_index)
                    if self._contents.setdefault((index, term), command) != command:
                        self._fail(f"I3: entry {index} of term {term} was sent with two different contents")
            case wire.RequestVote(term):
                self._check_term_never_decreases(source, term)
                self._check_single_vote(source, term, source)
            case wire.Vote(term):
                self._check_term_never_decreases(source, term)
                self._check_single_vote(source, term, target)
            case wire.NextIndex(term):
                self._check_term_never_decreases(source, term)
            case _:
                pass

    def _check_voter_change(self, name: str, term: int, index: int, commit_index: int) -> None:
        """Check that a leader changes the voters only after its previous change is committed."""
        former = self._last_change.get(term, 0)
        if commit_index < former < index:
            self._fail(f"I3: {name} changes the voters at {index}, before its change at {former} is committed")
        self._last_change[term] = max(former, index)

    def _check_single_leader(self, name: str, term: int) -> None:
        self._check_term_never_decreases(name, term)
        if self._leaders.setdefault(term, name) != name:
            self._fail(f"I3: {self._leaders[term]} and {name} lead term {term}")

    def _check_single_vote(self, name: str, term: int, candidate: str) -> None:
        if self._votes.setdefault((name, term), candidate) != candidate:
            self._fail(
                f"I2: {name} forgot its vote for {self._votes[name, term]} in term {term}, and votes for {candidate}"
            )

    def _check_term_never_decreases(self, name: str, term: int) -> None:
        """Check that a node never sends a message with a lower term than it has sent before."""
        former = self._highest_term.get(name, 0)
        if term < former:
            self._fail(f"I2: {name} sent a message in term {term} after one in the later term {former}")
        self._highest_term[name] = max(former, term)
        self.term_max = max(self.term_max, term)

    # --- the end -----------------------------------------------------------------------------------------------------

    def check_at_end(self, applied: dict[str, int], known: int | None = None) -> None:
        """Check at the end of a run that every node has applied all entries, or all up to `known` if that is given."""
        for name, index in sorted(applied.items()):
            if index < (self.applied_max if known is None else known):
                self._fail(f"I4: {name} has applied {index} of {self.applied_max} entries, long after the last fault")


def _format_payload(payload: bytes | None) -> str:
    """Return the part of a payload that identifies it in a violation."""
    return "nothing" if payload is None else payload.partition(b";")[0].decode()
