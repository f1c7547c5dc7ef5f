"""The adapter around the Raft library pysyncobj 0.3.17. No other module imports the library.

The library is used as published: nothing is copied from it, and no name-mangled attribute is read or written.

The list below has the library's *hazards* (bugs and unsafe behaviour), each with the code that closes it. Line numbers
refer to `syncobj.py` unless another file is named. Other modules cite the hazards by number, and
cluster/raft/README.md lists the tests for each.

1.  A follower truncates entries that a message repeats (991). A leader resends after every answer (1080).
    Closed: `transport.drop_known_entries` on the follower; `transport.SentEntries` on the leader.
2.  A dump that is newer than the journal's start clears the whole journal (1489).
    Closed: `storage.open_log` aligns the journal to a durable snapshot; `Journal.clear` removes nothing.
3.  Removing a prefix rewrites the journal in place (journal.py 252).
    Closed: `journal.writer` deletes whole segments.
4.  Nothing is synced or verified. A torn vote reads as term 0.
    Closed: `journal` checksums and syncs entries, terms and votes; `transport` holds messages back until then.
5.  A leader counts itself for entries that are not durable. A stored commit index can pass the journal's end (176).
    Closed: `GuardedTransport._count_acknowledgement`; `Journal.getRaftCommitIndex`; a lone voter waits for its disk.
6.  A corrupt dump is silently ignored (1510).
    Closed: `storage.open_log` first verifies the whole snapshot, including the machine's digest.
7.  A failed installation of a snapshot is acknowledged (1023).
    Closed: `snapshots.transfer` acknowledges only a verified, durable snapshot, and only up to its index.
8.  Acknowledgements carry no term (1101).
    Closed: `wire.NextIndex.term`; `transport` drops those of another term.
9.  An applied method that raises is retried for ever (714).
    Closed: `Consensus.append` only collects entries; in `replica` an exception ends the node.
10. Replicated methods are numbered alphabetically.
    Closed: `Consensus` has exactly one. Feature levels version the content of entries.
11. An entry that is split into parts is reassembled wrongly (1281).
    Closed: `settings.PROPOSAL_BYTES_MAX` is a quarter of that size; `to_wire_message` refuses parts.
12. Entries are sent only with the heartbeat.
    Closed: `appendEntriesUseBatch=False`; the commit queue batches instead.
13. A node that was paused or partitioned deposes a healthy leader (635, 920).
    Closed: `election` (own timer, PreVote, stickiness, slow disks); after a pause, `replica` reads messages first.
14. A partitioned leader keeps its role for 30 s. A leader of a past term gets no answer.
    Closed: `RaftSettings.leader_fallback_ms`; `wire.TermNotice`.
15. A node leads before it has applied its predecessors' entries (1215).
    Closed: `cluster/replication/leadership.py` serves only once its own `EnterEpoch` is applied.
16. Callbacks are lost (717, 566). A command is forwarded after leadership was lost (554).
    Closed: no callbacks; `exchange` proposes only in the intended term; `wire` has no frame for a command.
17. Voter changes are not serialised (1361). A restart uses the constructor's voters (146).
    Closed: `membership.VoterChanger` and `voters`; `storage.Founding` and snapshots store the voters; `Journal.open`
    treats the last change but one as committed.
18. Parts of a snapshot carry no id. An older snapshot can replace a newer one (serializer.py 93, 175).
    Closed: `wire.SnapshotChunk` has id, offset and CRC32; `snapshots.store` and `transfer` accept nothing older.
19. Serialising forks a process with threads, or blocks. Its rename is outside our control.
    Closed: `Compaction` disables it; `snapshots.taking` writes on its own thread.
20. Input from any connection is unpickled, and may read, write and vote.
    Closed: `tls`, `connections.Admission`, the bounds in `network`, and the typed frames of `wire`.
21. A failed accept ends listening. Names are resolved inside the tick. A pipe fills up.
    Closed: `network` and `connections.Peering` own the sockets; `NoPoller`; no pipe notifier.
22. A follower that refuses entries steps back by only one (1000), so under load the logs never converge.
    Closed: `transport.rewind_to_last_matching_entry`.

The adapter relies on these unpublished parts:

- `SyncObj._checkCommandsToApply` is overridden. It is the only point in a tick between applying and sending.
- `SyncObj._applyCommand` appends a command without pickling it.
- `SyncObj._idToMethod` proves that there is exactly one replicated method.
- `SyncObj._isLeader` and `_getLeader` identify the leader.
- `Transport._onMessageReceived`, `_onNodeConnected`, `_onReadonlyNodeConnected` and `…Disconnected` report events.
- A command of type `MEMBERSHIP` changes pysyncobj's voters when it is applied.
- `conf.dynamicMembershipChange`, set for one message, makes it take a snapshot's voters.
- A message `timeout_now` from `_getLeader()` starts an election. Nothing else does.
- A message `request_vote` with `last_log_term` -1 makes it take a later term and step down, without voting.
- A message `append_entries` with `serialized` makes it continue from a snapshot.
- The global `syncobj.pickle` is replaced, so that nothing in the log is ever unpickled.
- The globals `syncobj.createJournal`, `createPoller` and `Serializer` accept our objects in place of names.
- The globals `socket.inet_pton` and `inet_ntop` are restored: importing pysyncobj installs versions for Windows.
- The global `syncobj.PIPE_NOTIFIER_ENABLED` is off: the unread pipe would be full after 65,536 commands.
- `syncobj.monotonicTime`, `syncobj.random` and `Node.__hash__` are replaced in simulators only (`use_simulated_time`).

Importing this module sets the globals for the whole process, so nothing else in the process may use pysyncobj.

Only the Raft thread may use this module.
"""

import _socket
import os
import random
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from zlib import crc32

import pysyncobj.syncobj
from pysyncobj import SERIALIZER_STATE, SyncObj, SyncObjConf, replicated
from pysyncobj.config import FAIL_REASON
from pysyncobj.node import Node
from pysyncobj.poller import Poller
from pysyncobj.transport import Transport

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.journal.format import LogTuple
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.log import Entry, Role
from garbagetruck.cluster.raft.settings import APPEND_BATCH_BYTES, RaftSettings
from garbagetruck.cluster.raft.voters import (
    MARK,
    VoterChange,
    Voters,
    decode_change,
    encode_change,
    find_committed_voters,
)

NEVER_S = 10.0**9  # a timeout so long that pysyncobj starts no election; our module `election` does that instead

_REGULAR = bytes([wire.REGULAR])
_MEMBERSHIP = bytes([wire.MEMBERSHIP])
_APPEND_METHOD = 0
_ROLES = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)  # indexed by pysyncobj's state numbers


class Compaction:
    """Replaces pysyncobj's snapshot serializer and the name of its snapshot file.

    This avoids unsafe behaviour in pysyncobj: hazards 18 and 19 in the list at the top of this module. Our own
    `snapshots` code takes, sends and receives snapshots, and makes them durable first. So this class never forks,
    blocks or touches a file.

    The class normally reports that it is busy, which keeps pysyncobj from taking a snapshot itself. After
    `compact_before` it reports success once, which makes pysyncobj drop the oldest log entries.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._snapshot: tuple[LogTuple, LogTuple] | None = None
        self._voters: Sequence[Node] = ()
        self._forget_before: int | None = None

    def set_snapshot_to_load(self, previous: LogTuple, last: LogTuple, voters: Sequence[Node] = ()) -> None:
        """Set the last two entries and the voters of the snapshot that pysyncobj will load next."""
        self._snapshot = (previous, last)
        self._voters = voters

    def compact_before(self, index: int) -> None:
        """Make pysyncobj drop the entries before `index` in its next tick. A durable snapshot must cover them."""
        self._forget_before = index

    def __fspath__(self) -> str:
        """Return the path that pysyncobj takes for its snapshot file: any existing file, if there is a snapshot.

        Any file will do, because pysyncobj only checks that the file exists. The executable is used because it exists
        as long as the process runs. A Python module would not do, because in a bundled ("frozen") program the modules
        are not files.
        """
        return os.devnull if self._snapshot is None else "/proc/self/exe"

    def checkSerializing(self) -> tuple[int, int | None]:  # noqa: N802  # pysyncobj's name
        index = self._forget_before
        self._forget_before = None
        return (SERIALIZER_STATE.SERIALIZING if index is None else SERIALIZER_STATE.SUCCESS), index

    def deserialize(self) -> tuple[None, list[Any], list[Any], Sequence[Node]]:
        """Return the snapshot's last two entries and its voters, in the form that pysyncobj expects from a dump file.

        The entries are lists, which never equal the tuples in the log, so pysyncobj always clears the log and adds them
        again.
        """
        assert self._snapshot is not None
        previous, last = self._snapshot
        self._journal.expect_snapshot_reload(previous, last)
        return None, list(last), list(previous), self._voters

    def getTransmissionData(self, _node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """Return no data: `snapshots.transfer` sends snapshots."""

    def setTransmissionData(self, arrived: bool) -> bool:  # noqa: N802  # pysyncobj's name
        return arrived

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """Do nothing: the transport tracks the connections."""


class NoPoller(Poller):  # type: ignore[misc]  # pysyncobj is published without annotations
    """A replacement for pysyncobj's poller that does nothing. Our event loop owns the sockets and drives the ticks."""

    def poll(self, timeout: float) -> None:
        assert timeout == 0.0, "pysyncobj must never sleep on the event loop's thread"


class _Commands:
    """A replacement for the `pickle` module in pysyncobj, which decodes log commands without unpickling them.

    A command is either a payload for `Consensus.append`, or a voter change (syncobj.py 1361).
    """

    @staticmethod
    def loads(data: bytes) -> tuple[int, tuple[bytes]] | list[Any]:
        if data[:1] != MARK:
            return _APPEND_METHOD, (data,)
        change = decode_change(data)
        action = "add" if change.kind == "add" else "rem"
        return [action, change.node_id, Node(change.node_id)]


_stock_create_journal = pysyncobj.syncobj.createJournal
_stock_create_poller = pysyncobj.syncobj.createPoller
_stock_serializer = pysyncobj.syncobj.Serializer


def _create_journal(journal: Any) -> Any:
    return journal if isinstance(journal, Journal) else _stock_create_journal(journal)


def _create_poller(poller: Any) -> Any:
    return poller if isinstance(poller, NoPoller) else _stock_create_poller(poller)


def _create_serializer(dump_file: Any, *conf: Any) -> Any:
    return dump_file if isinstance(dump_file, Compaction) else _stock_serializer(dump_file, *conf)


pysyncobj.syncobj.pickle = _Commands
pysyncobj.syncobj.createJournal = _create_journal
pysyncobj.syncobj.createPoller = _create_poller
pysyncobj.syncobj.Serializer = _create_serializer
pysyncobj.syncobj.PIPE_NOTIFIER_ENABLED = False
socket.inet_pton, socket.inet_ntop = _socket.inet_pton, _socket.inet_ntop


@contextmanager
def use_simulated_time(monotonic_s: Callable[[], float], chance: random.Random) -> Iterator[None]:
    """Temporarily replace pysyncobj's clock and random generator in the whole process, for deterministic simulation.

    pysyncobj iterates over sets of nodes when it sends, so nodes also get hashes that are equal in every process.
    """
    stock = pysyncobj.syncobj.monotonicTime, pysyncobj.syncobj.random, Node.__hash__
    pysyncobj.syncobj.monotonicTime = monotonic_s
    pysyncobj.syncobj.random = chance
    Node.__hash__ = lambda node: crc32(node.id.encode())
    try:
        yield
    finally:
        pysyncobj.syncobj.monotonicTime, pysyncobj.syncobj.random, Node.__hash__ = stock


def to_wire_message(message: Mapping[str, Any], term: int) -> wire.RaftMessage | None:
    """Convert a message that pysyncobj sends in `term` to our wire format. Return None if it must be dropped.

    The message `apply_command` and its response are dropped, because they forward a command after leadership was lost.
    A message that carries only part of a log entry fails an assertion, since no entry is large enough to be split.
    Snapshots do not pass through this function.
    """
    match message["type"]:
        case "append_entries":
            assert "entries" in message, "pysyncobj must not send an entry in parts"
            # prevLogIdx is None if the previous entry is not in the log. We send that as index 0, which no log has.
            return wire.AppendEntries(
                message["term"],
                message["commit_index"],
                message["prevLogIdx"] or 0,
                message["prevLogTerm"] or 0,
                message["entries"],
            )
        case "next_node_idx":
            return wire.NextIndex(term, message["next_node_idx"], message["reset"], message["success"])
        case "request_vote":
            return wire.RequestVote(message["term"], message["last_log_index"], message["last_log_term"])
        case "response_vote":
            return wire.Vote(message["term"])
        case "timeout_now":
            return wire.TimeoutNow(message["term"])
        case "apply_command" | "apply_command_response":
            return None
        case kind:
            raise AssertionError(f"pysyncobj sends a message of unknown type {kind!r}")


def to_pysyncobj_message(message: wire.RaftMessage) -> dict[str, Any]:
    """Convert a wire message from a peer into the dictionary that pysyncobj expects."""
    match message:
        case wire.AppendEntries(term, commit_index, prev_index, prev_term, entries):
            return {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "entries": entries,
                "prevLogIdx": prev_index,
                "prevLogTerm": prev_term,
            }
        case wire.NextIndex(_, next_index, reset, success):
            return {"type": "next_node_idx", "next_node_idx": next_index, "reset": reset, "success": success}
        case wire.RequestVote(term, last_index, last_term, _):
            return {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        case wire.Vote(term):
            return {"type": "response_vote", "term": term}
        case wire.TimeoutNow(term):
            return {"type": "timeout_now", "term": term}


class StockTransport(Transport):  # type: ignore[misc]  # pysyncobj is published without annotations
    """A base class that adapts pysyncobj's `Transport` interface to node ids and `wire` messages."""

    inject = Transport._onMessageReceived  # noqa: SLF001
    """Deliver a message to pysyncobj as if it had been received. The arguments are the sender and the message."""

    def __init__(self, consensus: Consensus) -> None:
        super().__init__(consensus, None, ())
        self._consensus = consensus

    @property
    def ready(self) -> bool:
        """Always true: pysyncobj does not manage the listening socket."""
        return True

    def destroy(self) -> None:
        """Do nothing: `Peering` closes the connections."""

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        if "serialized" in message:
            self.on_snapshot_needed(node.id)
            return False
        translated = to_wire_message(message, self._consensus.term)
        return translated is not None and self.send_to(node.id, translated)

    def send_to(self, node_id: str, message: wire.RaftMessage) -> bool:
        """Send one of pysyncobj's messages to a peer. Return False if the peer is not connected."""
        raise NotImplementedError

    def on_snapshot_needed(self, node_id: str) -> None:
        """Handle a peer that needs a snapshot, because the entries that it lacks have been compacted.

        The implementation must call `mark_disconnected` for the peer, or pysyncobj calls this again and again.
        """
        raise NotImplementedError

    def addNode(self, node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """Tell pysyncobj that a node which has just become a voter is connected, if it is."""
        if node.id in self._consensus.sendable:
            self._onNodeConnected(node)

    def dropNode(self, node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """Turn a removed voter into a read-only node.

        A read-only node still gets log entries while it is connected, which is how it learns of its removal.
        """
        if node.id in self._consensus.sendable:
            self._onReadonlyNodeConnected(node)
        else:
            self._onReadonlyNodeDisconnected(node)

    def follow_leader(self, node_id: str, term: int) -> None:
        """Make pysyncobj follow `node_id` as the leader of `term`, which is the current term or a later one."""
        message = {"type": "append_entries", "term": term, "commit_index": 0, "serialized": False}
        self.inject(Node(node_id), message)

    def load_snapshot(self, leader_id: str, previous: LogTuple, last: LogTuple) -> None:
        """Make pysyncobj load a snapshot that is already on disk, and acknowledge it to the leader.

        The on-disk log must already have been adjusted to match the snapshot. Loading also replaces pysyncobj's voters
        with the current `Consensus.voters`.
        """
        consensus = self._consensus
        consensus.compaction.set_snapshot_to_load(
            previous, last, [Node(each) for each in sorted(consensus.voters.others)]
        )
        message = {"type": "append_entries", "term": consensus.term, "commit_index": last[1], "serialized": True}
        consensus.conf.dynamicMembershipChange = True
        try:
            self.inject(Node(leader_id), message)
        finally:
            consensus.conf.dynamicMembershipChange = False
        assert consensus.applied_index == last[1], "pysyncobj did not load the snapshot"
        consensus.voters_differ = False
        assert consensus.has_expected_voters, "pysyncobj did not adopt the list of voters from the snapshot"

    def deliver(self, node_id: str, message: wire.RaftMessage) -> None:
        """Pass a message to pysyncobj, unless it is an acknowledgement from a peer that pysyncobj does not track."""
        consensus = self._consensus
        is_answer = isinstance(message, wire.NextIndex)
        if not is_answer or node_id in consensus.sendable or consensus.is_other_voter(node_id):
            self.inject(Node(node_id), to_pysyncobj_message(message))

    def mark_connected(self, node_id: str) -> None:
        """Tell pysyncobj that a peer is connected. pysyncobj starts no election while it has no connected peer."""
        self._consensus.sendable.add(node_id)
        if self._consensus.is_other_voter(node_id):
            self._onNodeConnected(Node(node_id))
        else:
            self._onReadonlyNodeConnected(Node(node_id))

    def mark_disconnected(self, node_id: str) -> None:
        """Tell pysyncobj that a peer is disconnected, so that it stops sending to that peer."""
        self._consensus.sendable.discard(node_id)
        if self._consensus.is_other_voter(node_id):
            self._onNodeDisconnected(Node(node_id))
        else:
            self._onReadonlyNodeDisconnected(Node(node_id))


class Consensus(SyncObj):  # type: ignore[misc]  # pysyncobj is published without annotations
    """pysyncobj's Raft implementation, with a single replicated method that collects the committed payloads.

    `between` is called once in every tick, after committed entries are applied and before messages are sent. `voters`
    must start as the voters of the log's snapshot, or as the initial voters; this class applies later changes to them.
    The constructor propagates any exception from `make_transport`.
    """

    def __init__(
        self,
        *,
        node_id: str,
        voters: Voters,
        settings: RaftSettings,
        journal: Journal,
        make_transport: Callable[[Consensus], StockTransport],
        between: Callable[[], None],
    ) -> None:
        self.voters = voters
        self.journal = journal
        self.role = Role.FOLLOWER
        self.applied: list[Entry] = []
        self.sendable: set[str] = set()
        """The ids of the peers that pysyncobj considers connected."""
        self.compaction = Compaction(journal)
        self.on_change: Callable[[int, VoterChange], None] = voters.apply
        """The callback for each applied voter change. It receives the entry's index and the change."""
        self.on_snapshot: Callable[[int, Mapping[str, str] | None], None] = voters.restore
        """The callback for each installed snapshot. It receives the snapshot's index and voters."""
        self.voters_differ = False
        """True while pysyncobj's set of voters differs from the set in the log.

        Calling `load_snapshot` at the applied index corrects pysyncobj's set.
        """
        self._between = between
        self.transport = make_transport(self)
        voting = find_committed_voters(journal.voter_changes_after(voters.index), journal.getRaftCommitIndex())
        super().__init__(
            Node(node_id),
            [Node(each) for each in sorted((voting or voters.others) - {node_id})],
            conf=self._build_conf(settings),
            transport=self.transport,
        )
        assert len(self._idToMethod) == 1, "a second replicated method would change the method ids in every journal"

    def _build_conf(self, settings: RaftSettings) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=settings.tick_ms / 1_000,  # so that `Heartbeats` holds one whenever it is due
            raftMinTimeout=NEVER_S,
            raftMaxTimeout=2 * NEVER_S,
            connectionTimeout=2 * NEVER_S,  # unused, but pysyncobj requires it to be at least raftMaxTimeout
            leaderFallbackTimeout=settings.leader_fallback_ms / 1_000,
            appendEntriesUseBatch=False,  # if True, entries would wait for the next heartbeat
            appendEntriesBatchSizeBytes=APPEND_BATCH_BYTES,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            fullDumpFile=self.compaction,
            journalFile=self.journal,
            pollerType=NoPoller(),
            onStateChanged=self._on_state_changed,
        )

    def _on_state_changed(self, _old: int, new: int) -> None:
        self.role = _ROLES[new]

    @replicated  # type: ignore[untyped-decorator]  # pysyncobj is published without annotations
    def append(self, payload: bytes) -> None:
        """Collect a committed payload in `applied`.

        This is the only replicated method. It must not raise, because pysyncobj would retry the entry for ever.
        """
        self.applied.append(Entry(self.raftLastApplied + 1, payload))

    def _checkCommandsToApply(self) -> None:  # noqa: N802  # pysyncobj's name
        for index, command in self.journal.voter_changes_after(self.voters.index):
            if index <= self.applied_index:
                self.on_change(index, decode_change(command[1:]))
                self.journal.store_commit_index()
                self.voters_differ = not self.has_expected_voters
        if self.role is not Role.FOLLOWER and not self.voters.votes:
            self.advance_term(self.term + 1)  # a removed node must be neither leader nor candidate
        self._between()

    def propose(self, payload: bytes) -> None:
        """Append `payload` to the log and send it to the followers.

        Call this only on the leader, from within the `between` callback, which runs once in every tick.
        """
        self._append(_REGULAR + payload)

    def propose_change(self, change: VoterChange) -> None:
        """Append a change of the voters to the log, and send it to the followers.

        Call this only on the leader, from within the `between` callback, which runs once in every tick. pysyncobj is
        unsafe if another change is still pending (hazard 17), so the caller must rule that out: see `VoterChanger`.
        """
        self._append(_MEMBERSHIP + encode_change(change))

    def _append(self, command: bytes) -> None:
        assert self._isLeader()
        end_index = self.journal.last_index + 1
        self._applyCommand(command, None)
        # If pysyncobj runs out of time, it leaves the command queued, and could later forward it to another leader.
        # So keep calling it until the command is in the log.
        while self.journal.last_index < end_index:
            super()._checkCommandsToApply()

    def start_election(self) -> None:
        """Start an election now: increment the term, and request votes.

        Committed changes of the voters are applied first. After that, no election starts in these cases:

        - This node is not a voter.
        - pysyncobj's set of voters differs from the log's (`voters_differ`).
        - No peer is reachable, and this node is not the only voter. pysyncobj would remember the request, and act on it
          when it is out of date.
        """
        if self.commit_index > self.applied_index:
            self.doTick(0.0)
        if self.voters.votes and not self.voters_differ and (self.sendable or self.voters.is_sole_voter):
            # pysyncobj accepts `timeout_now` only from its current leader, so the sender is that leader, or None.
            self.transport.inject(self._getLeader(), {"type": "timeout_now", "term": self.term})
            self.doTick(0.0)

    def advance_term(self, term: int) -> None:
        """Move to a later term without casting a vote. A leader or candidate becomes a follower."""
        assert term > self.term
        request = {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        self.transport.inject(self.selfNode, request)

    def send_timeout_now(self, node_id: str | None) -> bool:
        """Ask a follower to start an election, in order to transfer the leadership to it.

        Returns False if that is not possible now, for example because the follower does not have the whole log yet.
        """
        outcomes: list[int] = []
        node = None if node_id is None else Node(node_id)
        self.transferLeadership(node, lambda _result, reason: outcomes.append(reason))
        return outcomes == [FAIL_REASON.SUCCESS]

    def is_leader_in_term(self, term: int) -> bool:
        return self.role is Role.LEADER and self.term == term

    def matched_index(self, node_id: str) -> int:
        """Return the leader's match index for a peer: how far the peer's log is known to match. It is 0 if unknown."""
        return int(self.getStatus().get(f"match_idx_server_{node_id}", 0))

    def is_other_voter(self, node_id: str) -> bool:
        """Return True if `node_id` is a peer whose votes and acknowledgements pysyncobj counts."""
        return Node(node_id) in self.otherNodes

    @property
    def has_expected_voters(self) -> bool:
        """True if pysyncobj's set of voters equals the set in the last applied voter change.

        The two can differ on a node that joins the cluster. pysyncobj computes its set by applying each change to the
        list that the node was started with, whereas each log entry holds the complete set.
        """
        return {node.id for node in self.otherNodes} == self.voters.others

    @property
    def term(self) -> int:
        return int(self.raftCurrentTerm)

    @property
    def leader(self) -> str | None:
        node = self._getLeader()
        return None if node is None else str(node.id)

    @property
    def commit_index(self) -> int:
        return int(self.raftCommitIndex)

    @property
    def applied_index(self) -> int:
        return int(self.raftLastApplied)
