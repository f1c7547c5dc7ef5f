"""Manages a replica's data folder, including the small JSON files that identify its log and its peers' disks.

A *disk id* is the random id of a node's data folder. A *founder* is one of the voters that bootstrapped the cluster.

- `journal/` and `snapshots/` hold the log.
- `founding.json` records how the log began (`Founding`), and which log it is (`Origin`).
- `peers.json` and `removed.json` record the disks of founders and removed voters (`PeerDisks`, `VoterDisks`).

Invariants: each small file is replaced atomically. It has a checksum, because a damaged byte could name another node or
disk and still be valid JSON. A disk error raises DiskFailed, which ends the node.

The classes are used on the Raft thread. The functions may run on any thread, but only one at a time for each file.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from zlib import crc32

import msgspec
import structlog
from msgspec.structs import replace

from garbagetruck.cluster.raft.disk import READ_ONLY_DISK, REAL_DISK, Disk
from garbagetruck.cluster.raft.errors import FoundedTwice, JournalDamaged
from garbagetruck.cluster.raft.journal.format import LogTuple, Replay, Tip
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.journal.recovery import build_missing_entries_error, read
from garbagetruck.cluster.raft.journal.writer import NONCE_BYTES, Owner, Site, convert_disk_errors
from garbagetruck.cluster.raft.log import Entry
from garbagetruck.cluster.raft.settings import Identity, RaftSettings
from garbagetruck.cluster.raft.snapshots.format import Restored, SnapshotHeader, Snapshots, build_placeholder_entries
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore, parse_snapshot_index
from garbagetruck.cluster.raft.voters import Voters
from garbagetruck.cluster.raft.wire import REGULAR

_log = structlog.get_logger(__name__)


# -- Small files -------------------------------------------------------------------------------------------------------


def _read_json[ContentT](disk: Disk, path: Path, type_: type[ContentT]) -> ContentT | None:
    """Read a JSON file as `type_`, or return None if it does not exist. Raises JournalDamaged and DiskFailed."""
    with convert_disk_errors("reading", path):
        try:
            file = disk.open(path)
        except FileNotFoundError:
            return None
        try:
            return msgspec.json.decode(file.read(file.size(), 0), type=type_)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise JournalDamaged(path, str(error)) from error
        finally:
            file.close()


def _write_json(disk: Disk, path: Path, content: object) -> None:
    """Replace the file's content atomically and durably. Raises DiskFailed."""
    temporary = path.with_name(path.name + ".tmp")
    with convert_disk_errors("writing", path):
        if temporary.name in disk.list_names(path.parent):
            disk.unlink(temporary)
        file = disk.create(temporary)
        try:
            file.write_durably(msgspec.json.format(msgspec.json.encode(content)), 0)
        finally:
            file.close()
        disk.rename(temporary, path)
        disk.sync_folder(path.parent)


def compute_checksum(content: object) -> str:
    """Return the CRC32 of `content` as canonical JSON, so that whitespace and key order in the file do not matter."""
    return f"{crc32(msgspec.json.encode(content, order='sorted')):08x}"


def verify_checksum(path: Path, content: object, checksum: str) -> None:
    """Raise JournalDamaged if `checksum` is given and does not match `content`."""
    if checksum and checksum != compute_checksum(content):
        raise JournalDamaged(path, "its checksum does not match")


# -- The founding ------------------------------------------------------------------------------------------------------


class Founding(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of `founding.json`: the cluster's initial voters, from before the log's first entry.

    It is stored before the journal is created, and later edits of the node's configuration do not affect it. Only
    `origin` and `refuted_by` are filled in later, each at most once.
    """

    voters: list[str]
    is_founder: bool
    """True if this node is one of the initial voters.

    If the node joined later, its `voters` list is unverified, and is not used for counting votes.
    """
    origin: str = ""
    """A hash of the log's first applied entry, which identifies the log.

    It is empty until an entry is applied, or if the first entry had already been compacted.
    """
    refuted_by: str = ""
    """The id of the peer which reported that this node was bootstrapped a second time, on a new disk.

    That peer has a log, and has another disk id on record for this node. If this field is set, the node cannot start.
    """
    checksum: str = ""
    """The checksum of the other fields. It is set only in the stored file, and is empty in memory."""

    @property
    def founders_digest(self) -> str:
        """A hash of the initial voters' names, or "" if this node joined the cluster later."""
        names = msgspec.json.encode(sorted(self.voters))
        return hashlib.blake2b(names, digest_size=8).hexdigest() if self.is_founder else ""


def load_or_create_founding_file(
    disk: Disk, folder: Path, *, node_id: str, members: Iterable[str], founders: Sequence[str] | None, has_log: bool
) -> Founding:
    """Load `founding.json`, which records the cluster's initial voters, or create it at the node's first start.

    A new file lists `founders` as the initial voters. If `founders` is None, the node is joining an existing cluster,
    and the file lists all `members` except this node. Raises JournalDamaged, DiskFailed, and ValueError if `founders`
    does not include this node.
    """
    path = folder / "founding.json"
    if (stored := _read_json(disk, path, Founding)) is not None:
        founding = replace(stored, checksum="")
        verify_checksum(path, founding, stored.checksum)
        return founding
    if has_log:
        raise JournalDamaged(path, "the file is missing, although the folder contains a log")
    if founders is not None and node_id not in founders:
        raise ValueError(f"the founders of a log, {[*founders]}, do not include the node that begins it, {node_id}")
    if founders is None:
        founding = Founding(sorted({*members} - {node_id}), is_founder=False)
    else:
        founding = Founding(sorted(founders), is_founder=True)
    write_founding_file(disk, folder, founding)
    return founding


def write_founding_file(disk: Disk, folder: Path, founding: Founding) -> None:
    """Write `founding.json` atomically, with its checksum. Raises DiskFailed."""
    stored = replace(founding, checksum=compute_checksum(founding))
    _write_json(disk, folder / "founding.json", stored)


# -- The peers' disks --------------------------------------------------------------------------------------------------


CHECKSUM_KEY = ""
"""The key of the checksum in `peers.json` and `removed.json`. It cannot clash with a node id, which is never empty."""
REMOVED_MAX = 256
"""The maximum number of removed voters' disks to remember. Beyond this, the oldest is forgotten."""


class PeerDisks:
    """A persistent record of the disk ids of the initial voters and of removed voters.

    `peers.json` has the disk id with which each initial voter first connected, as in `{"n2": "6f0c…", "": CHECKSUM}`.
    It is synced before that voter is first admitted. `removed.json` lists the removed voters as pairs of name and disk
    id, followed by the checksum.

    Removing a voter frees its name for a new member with another disk. Until the name is reused, the removed node may
    still connect, so that it can learn of its removal. Its disk id is never again recorded under that name.
    """

    def __init__(self, path: Path, disk: Disk = REAL_DISK) -> None:
        self._path = path
        self._removed_path = path.with_name("removed.json")
        self._disk = disk
        self._disk_ids: dict[str, str] | None = None
        self._removed: list[tuple[str, str]] = []

    def accepts_disk(self, node_id: str, disk_id: str, *, is_founder: bool = True) -> bool:
        """Return True if `disk_id` is the disk on record for `node_id`, or if that node has no disk on record yet.

        A disk id is the random id of a node's data folder. A new node's disk id is recorded, unless it belonged to a
        removed voter.

        `is_founder` says whether the node claims to be one of the cluster's initial voters. If it does not, the result
        is always False. Raises JournalDamaged and DiskFailed.
        """
        if not is_founder:
            return False
        disk_ids = self.load()
        known = disk_ids.get(node_id)
        if known is None:
            if not self.was_removed(node_id, disk_id):
                self._store({**disk_ids, node_id: disk_id})
            return True
        return known == disk_id

    def has_different_disk(self, node_id: str, disk_id: str) -> bool:
        """Return True if a disk other than `disk_id` is on record for `node_id`.

        Raises JournalDamaged and DiskFailed.
        """
        return self.load().get(node_id, disk_id) != disk_id

    def was_removed(self, node_id: str, disk_id: str) -> bool:
        """Return True if `node_id` was a voter with this disk, and has been removed from the cluster."""
        self.load()
        return (node_id, disk_id) in self._removed

    def record_removal(self, node_id: str, disk_id: str) -> None:
        """Record that a voter was removed, and free its name for reuse. Raises JournalDamaged and DiskFailed.

        `disk_id` is empty if the log does not name the voter's disk. In that case no disk is marked as removed, because
        the disk on record may already belong to a new member with the same name.
        """
        known = self.load().get(node_id)
        removed = (node_id, disk_id)
        if disk_id and removed not in self._removed:
            self._removed = [*self._removed, removed][-REMOVED_MAX:]
            _write_json(
                self._disk, self._removed_path, [*self._removed, (CHECKSUM_KEY, compute_checksum(self._removed))]
            )
        if disk_id in ("", known):
            self.forget(node_id)

    def forget(self, node_id: str) -> None:
        """Forget the disk of `node_id`, so that the name can be reused. Raises JournalDamaged, DiskFailed."""
        if node_id in self.load():
            self._store({each: disk for each, disk in self.load().items() if each != node_id})

    def load(self) -> dict[str, str]:
        """Return the recorded disk id of each peer, reading the files on first use.

        Raises JournalDamaged, DiskFailed.
        """
        if self._disk_ids is None:
            disk_ids = _read_json(self._disk, self._path, dict[str, str]) or {}
            verify_checksum(self._path, disk_ids, disk_ids.pop(CHECKSUM_KEY, ""))
            removed = _read_json(self._disk, self._removed_path, list[tuple[str, str]]) or []
            checksum = ""
            if removed and removed[-1][0] == CHECKSUM_KEY:
                _, checksum = removed.pop()
            verify_checksum(self._removed_path, removed, checksum)
            self._disk_ids = disk_ids
            self._removed = [each for each in removed if each[0] != CHECKSUM_KEY]
        return self._disk_ids

    def _store(self, disk_ids: dict[str, str]) -> None:
        _write_json(self._disk, self._path, {**disk_ids, CHECKSUM_KEY: compute_checksum(disk_ids)})
        self._disk_ids = disk_ids


class VoterDisks:
    """Checks that a connecting peer still has the data folder (its "disk") that the cluster expects.

    A voter that returns with another disk has lost its votes and acknowledged entries. Counting that voter could elect
    a leader that lacks committed entries. The rules are therefore:

    - A voter must have the disk that is named in the applied configuration of voters.
    - If the configuration names no disk, the voter is a founder. It must have the disk with which it first connected
      (`met`).
    - A founder that has never connected may have any disk, except the disk of a node that joined the cluster later.
      Such a node could be the same founder after losing its disk. Together with another founder that is starting for
      the first time, it would form a majority and write a second, conflicting log.
    - A learner must have the disk that its member record (`record_of`) names, if it names one.

    If a new node reuses a removed voter's name, that name still cannot vote twice. A candidate that has not applied the
    removal expects the old disk, and so ignores the new node. A candidate that has applied the removal counts the name
    only after it has also applied the new node's promotion to voter.
    """

    def __init__(self, voters: Voters, met: PeerDisks, record_of: Callable[[str], str]) -> None:
        self._voters = voters
        self._met = met
        self._record_of = record_of

    def accepts_disk(self, node_id: str, disk_id: str, *, is_founder: bool = True) -> bool:
        """Return True if the node `node_id` may connect with the data folder whose id is `disk_id`.

        There is one special case while this node is joining the cluster and does not know the real voters. It then
        accepts a peer that joined under the name of an initial voter, but does not record that peer's disk id.
        Accepting the peer is safe, because a joining node counts no votes.

        Raises JournalDamaged and DiskFailed.
        """
        known = self._voters.disks.get(node_id)
        if known is None:
            return self._record_of(node_id) in ("", disk_id)
        if known:
            return known == disk_id
        if not is_founder:
            return not self._voters.is_certain
        return self._met.accepts_disk(node_id, disk_id)

    def has_different_disk(self, node_id: str, disk_id: str) -> bool:
        """Return True if `node_id` is a voter with a different disk on record. Raises JournalDamaged and DiskFailed."""
        known = self._voters.disks.get(node_id)
        if known is None:
            return False
        if known:
            return known != disk_id
        return self._met.has_different_disk(node_id, disk_id)


# -- The folder --------------------------------------------------------------------------------------------------------

JOURNAL = "journal"
"""The subfolder for the journal's segments."""


@dataclass(frozen=True, slots=True)
class Storage:
    """A replica's data folder and the disk that it is on. `snapshots` is None if the replica takes no snapshots."""

    folder: Path
    disk: Disk
    snapshots: Snapshots | None = None

    @property
    def snapshots_folder(self) -> Path:
        return self.folder / "snapshots"

    def create_journal(
        self, identity: Identity, settings: RaftSettings, random: Random, on_progress: Callable[[], None]
    ) -> Journal:
        """Create the `Journal` object for this folder, without opening it."""
        owner = Owner(identity.cluster_id, identity.disk_id)
        site = Site(
            self.disk, self.folder / JOURNAL, owner, settings.segment_bytes, lambda: random.randbytes(NONCE_BYTES)
        )
        return Journal(site, on_progress=on_progress, free_bytes_alarm=settings.free_bytes_alarm)


def open_log(store: SnapshotStore, journal: Journal, decode: Callable[[Iterator[bytes]], object]) -> Restored | None:
    """Load the newest intact snapshot, open the journal, and align the journal to the snapshot.

    This must happen before pysyncobj is created, to avoid two of that library's unsafe behaviours (hazards 2 and 6).

    A damaged snapshot is skipped only if no data is lost: the journal must reach from an older snapshot, or from the
    first entry, to the damaged snapshot's index. Returns None if there is no snapshot. Raises StorageRefused and
    DiskFailed.
    """
    header, state, damaged = store.load_newest_intact(decode)
    index = 0 if header is None else header.index
    try:
        journal.open(snapshot_index=index, keep_from=1)
    except JournalDamaged as error:
        if damaged:
            raise damaged[0] from error
        raise
    if damaged and journal.last_index < parse_snapshot_index(damaged[0].path):
        journal.close()
        raise damaged[0]
    for each in damaged:
        _log.error("snapshot_done_without", file=str(each.path), offset=each.offset, begun_with_index=index)
    store.set_newest_and_clean_up(header)
    if header is None:
        return None
    journal.align_to_snapshot(*build_placeholder_entries(header), keep_from=store.keep_from)
    return Restored(header, state)


# -- The log's origin --------------------------------------------------------------------------------------------------


class Origin:
    """Identifies this node's log, to tell it apart from another log that was bootstrapped with the same node names.

    A *founder* is one of the cluster's initial voters. A founder that lost its disk and is bootstrapped again can form
    a majority with a founder that never ran. They start a second log, and the nodes of the two logs must not mix.

    A log's *origin* is a hash of its first entry. That entry contains the random disk id of the node that proposed it,
    so the origin differs for every bootstrap.

    A peer *refutes* a founder by reporting that it knows that founder with another disk id. The constructor raises
    FoundedTwice if this node's data folder is already marked as refuted.

    Invariants: a known origin never changes, and is durable before it is sent to a peer in a connection's greeting.
    Only a peer with an origin can refute a founder. A folder is marked as refuted only while it has no origin itself.
    """

    def __init__(self, identity: Identity, storage: Storage, founding: Founding) -> None:
        self._identity = identity
        self._storage = storage
        self._founding = founding
        self._awaits_first = False
        if founding.refuted_by:
            raise self._build_founded_twice_error(founding.refuted_by)

    def prepare_to_hash_first_entry(self, *, at_first: bool) -> None:
        """Prepare to compute the hash that identifies this log, from the first entry that is applied.

        `at_first` is True if the node will apply the log from its start, rather than from a snapshot.
        """
        self._awaits_first = at_first and not self.name

    @property
    def name(self) -> str:
        """The hash that identifies this node's log, or "" if it is not known yet."""
        return self._founding.origin

    @property
    def founders_digest(self) -> str:
        """A hash of the initial voters' names, or "" if this node joined the cluster later."""
        return self._founding.founders_digest

    def on_applied(self, entries: Sequence[Entry]) -> None:
        """If `entries` starts with the log's first payload, store its hash as the log's origin. Raises DiskFailed."""
        if self._awaits_first and entries:
            self._awaits_first = False
            salt = entries[0].index.to_bytes(8, "big")
            self.store_origin_if_unknown(hashlib.blake2b(entries[0].payload, digest_size=16, salt=salt).hexdigest())

    def on_snapshot(self, name: str) -> None:
        """Handle a snapshot from the leader. `name` is the hash that identifies the leader's log.

        If this node does not know its own log's hash yet, it adopts the leader's. Raises DiskFailed.
        """
        self._awaits_first = False
        self.store_origin_if_unknown(name)

    def store_origin_if_unknown(self, name: str) -> None:
        if name and not self.name:
            self._store(replace(self._founding, origin=name))

    def is_different_log(self, name: str) -> bool:
        """Return True if the hash `name`, which identifies a peer's log, differs from ours.

        False if either is unknown.
        """
        return bool(self.name and name) and name != self.name

    def on_duplicate_bootstrap(self, by: str) -> None:
        """Handle a report from the peer `by`, which has a log, that it knows this node with another data folder.

        If this node is one of the initial voters, the report shows that it was bootstrapped twice, so raise
        FoundedTwice. If this node does not yet know the hash that identifies its log, store the report before raising,
        so that later starts fail too.
        """
        founding = self._founding
        if not founding.is_founder:
            return
        if not founding.origin:
            self._store(replace(founding, refuted_by=by))
        raise self._build_founded_twice_error(by)

    def _build_founded_twice_error(self, by: str) -> FoundedTwice:
        return FoundedTwice(self._identity.cluster_id, self._identity.node_id, by)

    def _store(self, founding: Founding) -> None:
        write_founding_file(self._storage.disk, self._storage.folder, founding)
        self._founding = founding


# -- Salvage -----------------------------------------------------------------------------------------------------------
# `read_log` reads and verifies a replica's folder after a disaster, without changing the folder.
#
# It returns the newest intact snapshot and all later entries, as the replica's next start would find them. The stored
# commit index is reported, but does not limit the entries: see docs/decisions/0020.
#
# Invariants: damage is never skipped, except for a snapshot that an older one and the log can replace.
#
# This code does not deal with the meaning of states and entries. It may run on any thread, while no node uses the
# folder.


@dataclass(frozen=True, slots=True)
class SavedLog[StateT]:
    """The snapshot and log entries that were read from a stopped replica's folder, for disaster recovery."""

    state: StateT | None
    """The state decoded from the snapshot, or None if there is no snapshot and the log starts at its first entry."""
    snapshot_index: int
    """The last log index that the snapshot covers, or 0 if there is no snapshot."""
    entries: Sequence[Entry]
    """The entries after the snapshot that carry a payload."""
    last_index: int
    last_term: int
    term: int
    """The highest term that this replica has stored. It is at least `last_term`."""
    commit_index: int
    """The last stored commit index. The real one may be higher, because it is stored only about once a second."""


def read_log[StateT](
    folder: Path, owner: Owner, decode: Callable[[Iterator[bytes]], StateT], *, disk: Disk = READ_ONLY_DISK
) -> SavedLog[StateT]:
    """Read a stopped replica's snapshot and log, without modifying `folder`. Raises StorageRefused and DiskFailed."""
    storage = Storage(folder, disk)
    store = SnapshotStore(disk, storage.snapshots_folder, cluster_id=owner.cluster_id)
    has_snapshots = _folder_exists(disk, folder, storage.snapshots_folder)
    header, state, damaged = store.load_newest_intact(decode) if has_snapshots else (None, None, [])
    try:
        replay = _read_journal(storage, owner, header)
    except JournalDamaged as error:
        if damaged:
            raise damaged[0] from error
        raise
    last_index = replay.tip.next_index - 1
    last_term = replay.tip.previous_term
    if damaged and last_index < parse_snapshot_index(damaged[0].path):
        raise damaged[0]
    entries: Sequence[LogTuple] = replay.entries
    if header is not None and not _log_continues_snapshot(replay, header):
        entries = ()
        last_index = header.index
        last_term = header.term
    return SavedLog(
        state=state,
        snapshot_index=0 if header is None else header.index,
        entries=[Entry(index, command[1:]) for command, index, _ in entries if command[0] == REGULAR],
        last_index=last_index,
        last_term=last_term,
        term=max(replay.tip.metadata.term, last_term),
        commit_index=max(replay.tip.metadata.commit_index, 0 if header is None else header.index),
    )


def _read_journal(storage: Storage, owner: Owner, header: SnapshotHeader | None) -> Replay:
    """Read the log entries after the snapshot. Raises JournalDamaged if log and snapshot have a gap or conflict."""
    keep_from = 1 if header is None else header.index + 1
    folder = storage.folder / "journal"
    if not _folder_exists(storage.disk, storage.folder, folder):
        return Replay(Tip(), keep_from)
    site = Site(storage.disk, folder, owner, segment_bytes=0, make_nonce=bytes)
    replay = read(site, keep_from=keep_from)
    if replay.first_index > keep_from:
        raise build_missing_entries_error(folder, replay.first_index, keep_from - 1)
    if header is not None and not _log_continues_snapshot(replay, header):
        known_index = min(replay.tip.next_index - 1, replay.tip.metadata.commit_index)
        if header.index <= known_index:
            raise JournalDamaged(folder, f"a committed entry, {header.index}, contradicts the snapshot")
    return replay


def _log_continues_snapshot(replay: Replay, header: SnapshotHeader) -> bool:
    """Return True if the log continues from the snapshot's last entry. If not, the snapshot replaces the whole log."""
    return replay.first_index == header.index + 1 and replay.base_term == header.term


def _folder_exists(disk: Disk, parent: Path, folder: Path) -> bool:
    return folder.name in disk.list_names(parent)
