"""The one adapter around pysyncobj 0.3.17. No other module imports the library.

The library is used as published: nothing is copied from it, and no name-mangled attribute is read or written.

Its hazards follow, each with the place that closes it. Line numbers are of `syncobj.py` unless a file is named. Other
modules cite the hazards by number, and cluster/raft/README.md lists the tests of each.

1.  A follower truncates entries that a message repeats (991). A leader resends after every answer (1080).
    Closed: `transport.fit` on the follower; `transport.SentEntries` on the leader.
2.  A dump that is newer than the journal's start clears the whole journal (1489).
    Closed: `storage.open_log` aligns the journal to a durable snapshot; `Journal.clear` removes nothing.
3.  Removing a prefix rewrites the journal in place (journal.py 252).
    Closed: `journal.writer` deletes whole segments.
4.  Nothing is synced or verified. A torn vote reads as term 0.
    Closed: `journal` checksums and syncs entries, terms and votes; `transport` holds messages back until then.
5.  A leader counts itself for entries that are not durable. A stored commit index can pass the journal's end (176).
    Closed: `GuardedTransport._count`; `Journal.getRaftCommitIndex`; a lone voter waits for its disk.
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
    Closed: `settings.PROPOSAL_BYTES_MAX` is a quarter of that size; `from_stock` refuses parts.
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
    Closed: `transport.rewind_to_match`.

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
- `syncobj.monotonicTime`, `syncobj.random` and `Node.__hash__` are replaced in simulators only (`virtual_time`).

Importing this module sets the globals for the whole process, so nothing else in the process may use pysyncobj.

Threads: the Raft thread only.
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
from garbagetruck.cluster.raft.voters import MARK, VoterChange, Voters, committed_voters, decode_change, encode_change

NEVER_S = 10.0**9  # for pysyncobj's own election timer: `election` decides

_REGULAR = bytes([wire.REGULAR])
_MEMBERSHIP = bytes([wire.MEMBERSHIP])
_APPEND_METHOD = 0
_ROLES = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)  # by pysyncobj's own numbers


class Compaction:
    """Replaces pysyncobj's serializer and the name of its dump file (hazards 18 and 19).

    `snapshots` takes, sends and receives snapshots, and makes them durable first. So this class never forks, blocks or
    touches a file. It always reports that it is busy, which keeps pysyncobj from taking a snapshot itself. After
    `forget_before` it reports success once, and pysyncobj drops the log's prefix.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._snapshot: tuple[LogTuple, LogTuple] | None = None
        self._voters: Sequence[Node] = ()
        self._forget_before: int | None = None

    def continue_from(self, previous: LogTuple, last: LogTuple, voters: Sequence[Node] = ()) -> None:
        """Set the last two entries and the voters of the dump that pysyncobj loads next."""
        self._snapshot = (previous, last)
        self._voters = voters

    def forget_before(self, index: int) -> None:
        """Make pysyncobj drop the entries before `index` in its next tick. A durable snapshot must cover them."""
        self._forget_before = index

    def __fspath__(self) -> str:
        """Name an existing file when there is a snapshot. pysyncobj checks that it exists, and never opens it.

        The executable exists as long as the process runs, whereas the modules of a frozen program are not files.
        """
        return os.devnull if self._snapshot is None else "/proc/self/exe"

    def checkSerializing(self) -> tuple[int, int | None]:  # noqa: N802  # pysyncobj's name
        index = self._forget_before
        self._forget_before = None
        return (SERIALIZER_STATE.SERIALIZING if index is None else SERIALIZER_STATE.SUCCESS), index

    def deserialize(self) -> tuple[None, list[Any], list[Any], Sequence[Node]]:
        """Return the entries as lists. These equal no tuple in the log, so pysyncobj always clears and re-adds them."""
        assert self._snapshot is not None
        previous, last = self._snapshot
        self._journal.expect_reload(previous, last)
        return None, list(last), list(previous), self._voters

    def getTransmissionData(self, _node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """Return no data: `snapshots.transfer` sends snapshots."""

    def setTransmissionData(self, arrived: bool) -> bool:  # noqa: N802  # pysyncobj's name
        return arrived

    def cancelTransmisstion(self, _node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """Do nothing: the transport tracks the connections."""


class NoPoller(Poller):  # type: ignore[misc]  # pysyncobj is published without annotations
    """Replaces pysyncobj's poller, and never waits. The event loop owns the sockets, and calls the tick."""

    def poll(self, timeout: float) -> None:
        assert timeout == 0.0, "pysyncobj must never sleep on the event loop's thread"


class _Commands:
    """Replaces `pickle` in pysyncobj. A command is the one method's payload, or a voter change (syncobj.py 1361)."""

    @staticmethod
    def loads(data: bytes) -> tuple[int, tuple[bytes]] | list[Any]:
        if data[:1] != MARK:
            return _APPEND_METHOD, (data,)
        change = decode_change(data)
        return ["add" if change.kind == "add" else "rem", change.node_id, Node(change.node_id)]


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
def virtual_time(monotonic_s: Callable[[], float], chance: random.Random) -> Iterator[None]:
    """For simulators: temporarily replace the clock and the randomness of every pysyncobj in this process.

    pysyncobj iterates over sets of nodes when it sends, so nodes also get hashes that are equal in every process.
    """
    stock = pysyncobj.syncobj.monotonicTime, pysyncobj.syncobj.random, Node.__hash__
    pysyncobj.syncobj.monotonicTime, pysyncobj.syncobj.random = monotonic_s, chance
    Node.__hash__ = lambda node: crc32(node.id.encode())
    try:
        yield
    finally:
        pysyncobj.syncobj.monotonicTime, pysyncobj.syncobj.random, Node.__hash__ = stock


def from_stock(message: Mapping[str, Any], term: int) -> wire.RaftMessage | None:
    """Translate a message that pysyncobj sends in its current `term`; None if it must be dropped.

    `apply_command` and its response are dropped: they forward a command after leadership was lost. A part of an entry
    fails an assertion, since no entry is large enough to be split. Snapshots do not pass through here.
    """
    match message["type"]:
        case "append_entries":
            assert "entries" in message, "pysyncobj wants to send part of an entry; there are none"
            # prevLogIdx is None when the previous entry is not in the log. Index 0, which no log has, means the same.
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


def to_stock(message: wire.RaftMessage) -> dict[str, Any]:
    """Translate what a peer sent into what pysyncobj takes."""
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
    """What pysyncobj asks of a transport, in terms of node ids and `wire` messages."""

    inject = Transport._onMessageReceived  # noqa: SLF001
    """Passes (sender, message) to pysyncobj."""

    def __init__(self, consensus: "Consensus") -> None:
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
            self.snapshot_due(node.id)
            return False
        translated = from_stock(message, self._consensus.term)
        return translated is not None and self.send_to(node.id, translated)

    def send_to(self, node_id: str, message: wire.RaftMessage) -> bool:
        """Send a message of pysyncobj. False when there is no connection."""
        raise NotImplementedError

    def snapshot_due(self, node_id: str) -> None:
        """A peer needs compacted entries. This must `withdraw` the peer, or pysyncobj keeps asking."""
        raise NotImplementedError

    def addNode(self, node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """The node has become a voter."""
        if node.id in self._consensus.sendable:
            self._onNodeConnected(node)

    def dropNode(self, node: Node) -> None:  # noqa: N802  # pysyncobj's name
        """The node is no longer a voter. It gets entries while it is connected, so that it learns of its removal."""
        is_connected = node.id in self._consensus.sendable
        (self._onReadonlyNodeConnected if is_connected else self._onReadonlyNodeDisconnected)(node)

    def follow(self, node_id: str, term: int) -> None:
        """Make pysyncobj follow `node_id` as the leader of `term`, which is the current term or a later one."""
        message = {"type": "append_entries", "term": term, "commit_index": 0, "serialized": False}
        self.inject(Node(node_id), message)

    def install(self, leader_id: str, previous: LogTuple, last: LogTuple) -> None:
        """Make pysyncobj continue from a durable snapshot, and acknowledge it. The journal must be aligned to it.

        pysyncobj takes the current `Consensus.voters` as its voters.
        """
        consensus = self._consensus
        consensus.compaction.continue_from(previous, last, [Node(each) for each in sorted(consensus.voters.others)])
        message = {"type": "append_entries", "term": consensus.term, "commit_index": last[1], "serialized": True}
        consensus.conf.dynamicMembershipChange = True
        try:
            self.inject(Node(leader_id), message)
        finally:
            consensus.conf.dynamicMembershipChange = False
        assert consensus.applied_index == last[1], "pysyncobj did not load the snapshot"
        consensus.voters_differ = False
        assert consensus.voters_match, "pysyncobj did not take the voters"

    def deliver(self, node_id: str, message: wire.RaftMessage) -> None:
        """Pass a peer's message to pysyncobj. Drop acknowledgements of peers that it does not track."""
        consensus = self._consensus
        is_answer = isinstance(message, wire.NextIndex)
        if not is_answer or node_id in consensus.sendable or consensus.is_other_voter(node_id):
            self.inject(Node(node_id), to_stock(message))

    def announce(self, node_id: str) -> None:
        """Let pysyncobj send to a peer. It starts no election while it can send to none."""
        self._consensus.sendable.add(node_id)
        votes = self._consensus.is_other_voter(node_id)
        (self._onNodeConnected if votes else self._onReadonlyNodeConnected)(Node(node_id))

    def withdraw(self, node_id: str) -> None:
        """Stop pysyncobj from sending to a peer."""
        self._consensus.sendable.discard(node_id)
        votes = self._consensus.is_other_voter(node_id)
        (self._onNodeDisconnected if votes else self._onReadonlyNodeDisconnected)(Node(node_id))


class Consensus(SyncObj):  # type: ignore[misc]  # pysyncobj is published without annotations
    """pysyncobj's Raft, with one replicated method. The constructor raises what `make_transport` raises.

    `between` is called once in every tick, after applying and before sending. `voters` start as those of the log's
    snapshot or founding. This class applies later changes to them.
    """

    def __init__(
        self,
        *,
        node_id: str,
        voters: Voters,
        settings: RaftSettings,
        journal: Journal,
        make_transport: Callable[["Consensus"], StockTransport],
        between: Callable[[], None],
    ) -> None:
        self.voters = voters
        self.journal = journal
        self.role = Role.FOLLOWER
        self.applied: list[Entry] = []
        self.sendable: set[str] = set()
        """Peers that pysyncobj believes to be connected."""
        self.compaction = Compaction(journal)
        self.on_change: Callable[[int, VoterChange], None] = voters.apply
        """Called for each applied voter change. `on_snapshot` is called with the voters of an installed snapshot."""
        self.on_snapshot: Callable[[int, Mapping[str, str] | None], None] = voters.restore
        self.voters_differ = False
        """Set while `voters_match` is false. An `install` at the applied index corrects pysyncobj's voters."""
        self._between = between
        self.transport = make_transport(self)
        voting = committed_voters(journal.changes_after(voters.index), journal.getRaftCommitIndex())
        super().__init__(
            Node(node_id),
            [Node(each) for each in sorted((voting or voters.others) - {node_id})],
            conf=self._configure(settings),
            transport=self.transport,
        )
        assert len(self._idToMethod) == 1, "a second replicated method would renumber those in every journal"

    def _configure(self, settings: RaftSettings) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=settings.heartbeat_ms / 1_000,
            raftMinTimeout=NEVER_S,
            raftMaxTimeout=2 * NEVER_S,
            connectionTimeout=2 * NEVER_S,  # tied to the above by pysyncobj; no transport of ours reads it
            leaderFallbackTimeout=settings.leader_fallback_ms / 1_000,
            appendEntriesUseBatch=False,  # True sends entries with the heartbeats only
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
        """The one replicated method. It must not fail: pysyncobj would apply the entry again, for ever."""
        self.applied.append(Entry(self.raftLastApplied + 1, payload))

    def _checkCommandsToApply(self) -> None:  # noqa: N802  # pysyncobj's name
        for index, command in self.journal.changes_after(self.voters.index):
            if index <= self.applied_index:
                self.on_change(index, decode_change(command[1:]))
                self.journal.store_commit_index()
                self.voters_differ = not self.voters_match
        if self.role is not Role.FOLLOWER and not self.voters.votes:
            self.learn_term(self.term + 1)  # a removed node must be neither leader nor candidate
        self._between()

    def propose(self, payload: bytes) -> None:
        """As leader, append `payload` to the log now, and send it. To be called within `between` only."""
        self._append(_REGULAR + payload)

    def propose_change(self, change: VoterChange) -> None:
        """Like `propose`. The caller must ensure that no other change is pending (hazard 17, `VoterChanger`)."""
        self._append(_MEMBERSHIP + encode_change(change))

    def _append(self, command: bytes) -> None:
        assert self._isLeader()
        end_index = self.journal.last_index + 1
        self._applyCommand(command, None)
        # pysyncobj leaves a command queued when its time budget is used up, and could later forward it.
        while self.journal.last_index < end_index:
            super()._checkCommandsToApply()

    def stand(self) -> None:
        """Start an election now: raise the term, and request votes.

        It does nothing while none of the peers is reachable: pysyncobj would remember the request, and act on it when
        it is out of date. Committed voter changes are applied first, and a node that is no voter then does nothing.
        """
        if self.commit_index > self.applied_index:
            self.doTick(0.0)
        if self.voters.votes and not self.voters_differ and (self.sendable or self.voters.is_alone):
            # pysyncobj obeys only its leader, even if that is None.
            self.transport.inject(self._getLeader(), {"type": "timeout_now", "term": self.term})
            self.doTick(0.0)

    def learn_term(self, term: int) -> None:
        """Take a later term than the present one: a leader steps down, a candidate gives up. No vote is given."""
        assert term > self.term
        request = {"type": "request_vote", "term": term, "last_log_index": 0, "last_log_term": -1}
        self.transport.inject(self.selfNode, request)

    def send_timeout_now(self, node_id: str | None) -> bool:
        """On the leader, ask a peer that has the whole log to start an election. False if that is not possible now."""
        outcomes: list[int] = []
        node = None if node_id is None else Node(node_id)
        self.transferLeadership(node, lambda _result, reason: outcomes.append(reason))
        return outcomes == [FAIL_REASON.SUCCESS]

    def leads(self, term: int) -> bool:
        return self.role is Role.LEADER and self.term == term

    def matched_index(self, node_id: str) -> int:
        """On the leader, the index up to which that node's log is known to match; 0 if unknown."""
        return int(self.getStatus().get(f"match_idx_server_{node_id}", 0))

    def is_other_voter(self, node_id: str) -> bool:
        """Whether pysyncobj counts that node's votes and acknowledgements."""
        return Node(node_id) in self.otherNodes

    @property
    def voters_match(self) -> bool:
        """Whether pysyncobj's voters equal the log's.

        They can differ on a node that joins. pysyncobj applies each change to the list that the node was started with,
        while each entry holds the complete set.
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
