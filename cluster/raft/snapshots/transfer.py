"""Sends a snapshot from the leader to a follower that needs log entries which the leader has already compacted away.

This guards against two unsafe behaviours of the Raft library pysyncobj (hazards 7 and 18). On the leader,
`SnapshotTransfer` takes that peer away from pysyncobj, and `Sender` offers the newest snapshot until the peer has it.
On the follower, `Receiver` stores and verifies the snapshot. It is then installed in the on-disk log, in pysyncobj and
in the state machine, in that order.

Invariants:

- Parts are sent on request, one at a time, so at most one waits for a slow peer.
- All parts come from one open file, even if it is deleted meanwhile. Only the same snapshot is resumed after a
  reconnect.
- A follower receives one snapshot at a time. It never mixes the parts of two, or writes a part twice.
- A snapshot is installed only when it is verified, durable under its name, and ahead of the applied index.
- The follower acknowledges a snapshot only once it is installed, and only up to its index, because the follower's later
  entries may come from another leader.
- A peer's answers during a transfer count towards the majority that keeps the leader from stepping down.

This code runs on the Raft thread, and reads and writes files on a background thread.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import override
from zlib import crc32

import structlog

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.disk import DiskFile
from garbagetruck.cluster.raft.errors import SnapshotDamaged, SnapshotTooNew, StorageRefused
from garbagetruck.cluster.raft.journal.writer import convert_disk_errors
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.network import Refusals
from garbagetruck.cluster.raft.pysyncobj import Consensus
from garbagetruck.cluster.raft.snapshots.format import (
    HEADER_BYTES,
    Background,
    Restored,
    SnapshotHeader,
    build_placeholder_entries,
)
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.transport import GuardedTransport, SnapshotListener
from garbagetruck.cluster.raft.wire import Message, SnapshotChunk, SnapshotOffer, SnapshotWanted

_log = structlog.get_logger(__name__)


# -- Receiving ---------------------------------------------------------------------------------------------------------

SNAPSHOT_BYTES_MAX = 64 * 1024**3
"""The largest snapshot that a follower accepts from the leader."""


@dataclass(slots=True)
class _Incoming:
    """A snapshot that is being received. `received` is the number of bytes that have been written to its file."""

    offer: SnapshotOffer
    file: DiskFile | None = None
    received: int = 0
    writing: bool = False

    @property
    def is_complete(self) -> bool:
        return self.received == self.offer.size_bytes


class Receiver:
    """The follower's side of a snapshot transfer, which writes the chunks to disk and verifies the result.

    `on_ready` is called once the snapshot is verified, synced, and stored as this node's newest.
    """

    def __init__(
        self,
        *,
        store: SnapshotStore,
        background: Background,
        decode: Callable[[Iterator[bytes]], object],
        refusals: Refusals,
        on_ready: Callable[[Restored], None],
    ) -> None:
        self._store = store
        self._background = background
        self._decode = decode
        self._refusals = refusals
        self._on_ready = on_ready
        self._incoming: _Incoming | None = None
        self.unfit: dict[str, str] = {}
        """The last received snapshot that failed verification, as {snapshot id: reason}. It has at most one item."""

    def on_offer(self, offer: SnapshotOffer) -> int | None:
        """Handle the leader's offer of a snapshot.

        Return the offset to request next, or None if no data is needed now.
        """
        incoming = self._incoming
        if incoming is not None and incoming.offer.snapshot_id != offer.snapshot_id:
            if incoming.writing or incoming.is_complete:
                return None  # the newly offered snapshot must wait until the current one's disk I/O is done
            if incoming.file is not None:
                self._background(partial(self._store.abandon, incoming.file), lambda _: None)
            incoming = self._incoming = None
        if incoming is None:
            if not HEADER_BYTES < offer.size_bytes <= SNAPSHOT_BYTES_MAX:
                return None
            incoming = self._incoming = _Incoming(offer)
            _log.info("snapshot_coming", index=offer.index, bytes=offer.size_bytes, snapshot=offer.snapshot_id)
        if incoming.writing or incoming.is_complete:
            return None
        return incoming.received

    def on_chunk(self, peer_id: str, chunk: SnapshotChunk, on_written: Callable[[int], None]) -> None:
        """Write a received chunk in the background, then call `on_written` with the next offset to request.

        After the last chunk, the snapshot is verified instead. A stale or corrupt chunk is ignored.
        """
        incoming = self._incoming
        if (
            incoming is None
            or incoming.writing
            or (chunk.snapshot_id, chunk.offset) != (incoming.offer.snapshot_id, incoming.received)
            or chunk.offset + len(chunk.content) > incoming.offer.size_bytes
        ):
            self._refusals.counts["stale part of a snapshot"] += 1  # routine after a reconnect, so not logged
            return
        if crc32(chunk.content) != chunk.checksum:
            self._refusals.refuse("damaged part of a snapshot", peer_id, offset=chunk.offset)
            return
        incoming.writing = True

        def write_chunk() -> DiskFile:
            file = incoming.file or self._store.create_incoming_file(incoming.offer.snapshot_id)
            with convert_disk_errors("writing to", file.path):
                file.write(chunk.content, chunk.offset)
                file.sync()
            return file

        def on_chunk_written(file: DiskFile) -> None:
            incoming.file = file
            incoming.writing = False
            incoming.received += len(chunk.content)
            if incoming.is_complete:
                self._verify_and_store(incoming, file)
            else:
                on_written(incoming.received)

        self._background(write_chunk, on_chunk_written)

    def _verify_and_store(self, incoming: _Incoming, file: DiskFile) -> None:
        """Verify a completely received snapshot in the background, store it, and pass it to `on_ready`."""
        offer = incoming.offer

        def verify_and_store_file() -> Restored | StorageRefused | None:
            try:
                header, state = self._store.verify(file, self._decode)
                if (header.snapshot_id, header.index) != (offer.snapshot_id, offer.index):
                    problem = f"it holds snapshot {header.snapshot_id} of entry {header.index}, not the offered one"
                    raise SnapshotDamaged(file.path, problem, 0)
            except StorageRefused as error:
                self._store.abandon(file)
                if isinstance(error, SnapshotTooNew):
                    raise  # the leader has no snapshot that this node can read, so the node exits
                return error
            return Restored(header, state) if self._store.finish(header, file) else None

        def on_verified(outcome: Restored | StorageRefused | None) -> None:
            self._incoming = None
            if isinstance(outcome, StorageRefused):
                why = outcome.reason if isinstance(outcome, SnapshotDamaged) else str(outcome)
                self.unfit = {offer.snapshot_id: why}
                _log.error("snapshot_unfit", snapshot=offer.snapshot_id, index=offer.index, reason=why)
            elif outcome is not None:
                self._on_ready(outcome)

        self._background(verify_and_store_file, on_verified)


# -- Sending -----------------------------------------------------------------------------------------------------------

CHUNK_BYTES = 512 * 1024
"""The maximum amount of snapshot data that is sent in one message."""

RESEND_NS = 1_000_000_000
"""The time during which a repeated request for the same chunk is ignored, because the chunk may be in flight."""


@dataclass(slots=True, eq=False)
class _Sending:
    """The state of a snapshot transfer to one follower. `header` and `file` are None until the file is open."""

    header: SnapshotHeader | None = None
    file: DiskFile | None = None
    size_bytes: int = 0
    offered_ns: int = 0
    sent: tuple[int, int] | None = None
    """The offset of the last chunk that was sent, and the monotonic time of sending it."""
    is_unfit: bool = False


class Sender:
    """The leader's side of snapshot transfers, which offers the newest snapshot and sends the requested chunks.

    `say` sends a message to a peer. `covers(index, term)` returns True if the log still contains that entry.
    """

    def __init__(
        self,
        *,
        store: SnapshotStore,
        background: Background,
        say: Callable[[str, Message], None],
        covers: Callable[[int, int], bool],
        offer_interval_ns: int,
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._store = store
        self._background = background
        self._say = say
        self._covers = covers
        self._offer_interval_ns = offer_interval_ns
        self._monotonic_ns = monotonic_ns
        self._sendings: dict[str, _Sending] = {}

    @property
    def peers(self) -> frozenset[str]:
        """The ids of the peers to which a snapshot is being sent."""
        return frozenset(self._sendings)

    def get_snapshot_index(self, peer_id: str) -> int | None:
        """Return the index of the snapshot that is being sent to a peer, or None if no file is open for that peer."""
        sending = self._sendings.get(peer_id)
        return None if sending is None or sending.header is None else sending.header.index

    def start_transfer(self, peer_id: str) -> None:
        """Start offering the newest snapshot to a peer, unless a transfer to that peer is already in progress."""
        if peer_id not in self._sendings:
            sending = self._sendings[peer_id] = _Sending()
            self._background(self._store.open_newest, lambda opened: self._on_file_opened(peer_id, sending, *opened))

    def _on_file_opened(self, peer_id: str, sending: _Sending, header: SnapshotHeader, file: DiskFile) -> None:
        if self._sendings.get(peer_id) is not sending:
            self._background(file.close, lambda _: None)
            return
        sending.size_bytes = file.size()
        sending.header = header
        sending.file = file
        _log.info("snapshot_sending", to=peer_id, index=header.index, bytes=sending.size_bytes)

    def stop(self, peer_id: str) -> None:
        """End the transfer to a peer, and close its file."""
        sending = self._sendings.pop(peer_id, None)
        if sending is not None and sending.file is not None:
            self._background(sending.file.close, lambda _: None)

    def on_tick(self, term: int) -> None:
        """Resend each snapshot offer once per heartbeat interval. Call this before every Raft tick.

        A transfer restarts with the newest snapshot if its snapshot was reported as damaged, or is too old for the log.
        """
        now_ns = self._monotonic_ns()
        for peer_id, sending in [*self._sendings.items()]:
            header = sending.header
            if header is None or now_ns - sending.offered_ns < self._offer_interval_ns:
                continue
            newest = self._store.newest
            is_compacted = not self._covers(header.index, header.term)
            has_newer = newest is not None and newest.snapshot_id != header.snapshot_id
            if has_newer and (is_compacted or sending.is_unfit):
                self.stop(peer_id)
                self.start_transfer(peer_id)
                continue
            sending.offered_ns = now_ns
            self._say(peer_id, SnapshotOffer(term, header.snapshot_id, header.index, sending.size_bytes))

    def on_chunk_requested(self, peer_id: str, message: SnapshotWanted, term: int) -> None:
        """Send the chunk that a follower requested, unless the same chunk was sent within `RESEND_NS`."""
        sending = self._sendings.get(peer_id)
        if sending is None or sending.header is None or sending.header.snapshot_id != message.snapshot_id:
            return
        offset = message.offset
        now_ns = self._monotonic_ns()
        length = min(CHUNK_BYTES, sending.size_bytes - offset)
        is_in_flight = sending.sent is not None and sending.sent[0] == offset and now_ns - sending.sent[1] < RESEND_NS
        if length <= 0 or is_in_flight:
            return
        sending.sent = (offset, now_ns)
        file = sending.file
        assert file is not None

        def read_chunk() -> bytes:
            with convert_disk_errors("reading", file.path):
                return file.read(length, offset)

        def send_chunk(content: bytes) -> None:
            if self._sendings.get(peer_id) is sending and content:
                self._say(peer_id, SnapshotChunk(term, message.snapshot_id, offset, crc32(content), content))

        self._background(read_chunk, send_chunk)

    def on_damage_reported(self, peer_id: str, snapshot_id: str) -> bool:
        """Record that a peer reported a snapshot as damaged.

        Returns True if that snapshot is the newest, in which case a new one must be taken.
        """
        sending = self._sendings.get(peer_id)
        if sending is None or sending.header is None or sending.header.snapshot_id != snapshot_id:
            return False
        sending.is_unfit = True
        return self._store.newest is not None and self._store.newest.snapshot_id == snapshot_id


# -- The protocol ------------------------------------------------------------------------------------------------------


class SnapshotTransfer(SnapshotListener):
    """Runs the snapshot transfer protocol, as the sender on a leader and as the receiver on a follower.

    `on_restored` is called with an installed snapshot before any later entry is applied.
    """

    def __init__(
        self,
        *,
        consensus: Consensus,
        transport: GuardedTransport,
        store: SnapshotStore,
        background: Background,
        decode: Callable[[Iterator[bytes]], object],
        offer_interval_ns: int,
        monotonic_ns: Callable[[], int],
        on_restored: Callable[[Restored], None],
        on_unfit: Callable[[], None],
    ) -> None:
        self._consensus = consensus
        self._transport = transport
        self._store = store
        self._refusals = transport.refusals
        self._on_restored = on_restored
        self._on_unfit = on_unfit
        self._ready: Restored | None = None
        self._receiver = Receiver(
            store=store,
            background=background,
            decode=decode,
            refusals=self._refusals,
            on_ready=self._on_snapshot_received,
        )
        self._sender = Sender(
            store=store,
            background=background,
            say=transport.send_now,
            covers=lambda index, term: consensus.journal.term_at(index) == term,
            offer_interval_ns=offer_interval_ns,
            monotonic_ns=monotonic_ns,
        )

    def _on_snapshot_received(self, restored: Restored) -> None:
        """Install a received snapshot that is now durable, or keep it until it can be installed."""
        self._ready = restored
        self._install_if_ready()

    # -- The leader ----------------------------------------------------------------------------------------------------

    @override
    def start_transfer(self, peer_id: str) -> None:
        assert self._store.newest is not None, "the log was compacted, but there is no snapshot"
        self._transport.mark_disconnected(peer_id)
        self._sender.start_transfer(peer_id)

    @override
    def on_acknowledgement(self, peer_id: str, message: wire.NextIndex) -> bool:
        index = self._sender.get_snapshot_index(peer_id)
        if index is None or not message.success or message.next_index <= index:
            return False
        self._sender.stop(peer_id)
        self._transport.resume_sending_to(peer_id)
        return True

    @override
    def on_peer_disconnected(self, peer_id: str) -> None:
        self._sender.stop(peer_id)

    @override
    def on_tick(self) -> None:
        if self._consensus.role is Role.LEADER:
            self._sender.on_tick(self._consensus.term)
        else:
            for peer_id in sorted(self._sender.peers):
                self._sender.stop(peer_id)
                self._transport.resume_sending_to(peer_id)
        self._install_if_ready()

    # -- Messages ------------------------------------------------------------------------------------------------------

    @override
    def on_message(self, peer_id: str, message: wire.SnapshotMessage) -> None:
        match message:
            case wire.SnapshotOffer() | wire.SnapshotChunk():
                self._on_leader_message(peer_id, message)
            case wire.SnapshotWanted() | wire.SnapshotUnfit():
                self._on_follower_message(peer_id, message)

    def _on_leader_message(self, peer_id: str, message: wire.SnapshotOffer | wire.SnapshotChunk) -> None:
        consensus = self._consensus
        transport = self._transport
        if message.term < consensus.term:
            transport.send_now(peer_id, wire.TermNotice(consensus.term))
            return
        transport.follow_leader(peer_id, message.term)
        transport.election.on_leader_message(peer_id)
        receiver = self._receiver
        if isinstance(message, wire.SnapshotChunk):
            receiver.on_chunk(
                peer_id, message, lambda offset: self._request_chunk(peer_id, message.snapshot_id, offset)
            )
        elif message.index <= consensus.applied_index:
            # Applied entries match the leader's log, so the leader can continue after them.
            transport.send_when_durable(peer_id, wire.NextIndex(message.term, consensus.applied_index + 1, True, True))
        elif (reason := receiver.unfit.get(message.snapshot_id)) is not None:
            transport.send_when_durable(peer_id, wire.SnapshotUnfit(message.term, message.snapshot_id, reason))
        else:
            offset = None if self._ready is not None else receiver.on_offer(message)
            if offset is None:
                offset = message.size_bytes  # this requests no data, but shows the leader that this node is alive
            self._request_chunk(peer_id, message.snapshot_id, offset)

    def _request_chunk(self, peer_id: str, snapshot_id: str, offset: int) -> None:
        self._transport.send_when_durable(peer_id, wire.SnapshotWanted(self._consensus.term, snapshot_id, offset))

    def _on_follower_message(self, peer_id: str, message: wire.SnapshotWanted | wire.SnapshotUnfit) -> None:
        consensus = self._consensus
        if not consensus.is_leader_in_term(message.term):
            self._refusals.counts["answer of another term"] += 1  # routine after an election
            return
        # This dummy response makes pysyncobj count the peer as alive, so that the leader does not step down.
        self._transport.deliver(peer_id, wire.NextIndex(message.term, 0, False, False))
        if isinstance(message, wire.SnapshotWanted):
            self._sender.on_chunk_requested(peer_id, message, consensus.term)
        else:
            self._refusals.refuse("snapshot found damaged", peer_id, why=message.reason)
            if self._sender.on_damage_reported(peer_id, message.snapshot_id):
                self._on_unfit()

    # -- The follower's log --------------------------------------------------------------------------------------------

    def _install_if_ready(self) -> None:
        """Install the received snapshot, if there is one and this node has a leader to send the acknowledgement to."""
        restored = self._ready
        consensus = self._consensus
        if restored is None:
            return
        header = restored.header
        if header.index <= consensus.applied_index:
            self._ready = None  # the log has caught up, so the snapshot is only kept on disk, and not installed
            return
        leader = consensus.leader
        if leader is None or consensus.role is not Role.FOLLOWER:
            return
        self._ready = None
        consensus.journal.align_to_snapshot(*build_placeholder_entries(header), keep_from=self._store.keep_from)
        self._on_restored(restored)
        self._transport.install_verified_snapshot(leader, header)
