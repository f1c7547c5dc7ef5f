"""A node's data folder, and the identity file that is written there when the node bootstraps or joins a cluster.

Every later start reads the identity. The node refuses to start on a folder that belongs to another cluster or node, is
in use, is empty, has lost its journal, or belongs to a removed node.

Invariants:
- An identity is created only on explicit request, and only in a folder that has none. Otherwise a node with a wiped
  disk could vote twice in one term, and a majority of such nodes would start a new history under the old cluster id.
- After any crash or power loss, `node.json` is either complete or absent.
- Only one node runs on the folder at a time. The lock is held until `unlock` is called or the process ends.

This module does not deal with the contents of the Raft journal.
"""

import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Self

from garbagetruck.base import pods
from garbagetruck.base.files import UNFINISHED, list_folder, path_exists, replace_file, sync_folder
from garbagetruck.base.platforms import fcntl
from garbagetruck.cluster.raft.journal.writer import SUFFIX
from garbagetruck.cluster.raft.storage import JOURNAL

IDENTITY_FORMAT = 2
"""The newest format of `node.json`. Format 1 is still written, unless the node joined its cluster or was removed."""
IDENTITY_BYTES_MAX = 65_536
FIRST_INCARNATION = 1
SINCE_FORMAT_2 = ("joined", "removed")
"""The fields of `node.json` that format 1 does not have."""

_IDENTITY = "node.json"
_UNFINISHED = _IDENTITY + UNFINISHED
_LOCK = "lock"
_RAFT = "raft"
_OPEN_API = "api-was-open"
_OWN_USER_SINCE = "own-user-since"
LOST_AND_FOUND = "lost+found"
"""The folder at the top of every ext file system. A data folder on its own volume contains it even when unused."""


class IdentityError(Exception):
    """This node cannot use the data folder. The message explains why, and what to do."""


class FolderServedError(IdentityError):
    """Another process has locked the data folder."""


class NodeRemovedError(IdentityError):
    """The data folder belongs to a node that has been removed from the cluster."""


class FolderTakenError(IdentityError):
    """A new data folder was to be created, but the given folder is not empty."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeIdentity:
    """The identity of a node and its data folder, as stored in `node.json`."""

    cluster_id: str
    node_id: str
    disk_id: str
    """The random id of this data folder. Once it is on record, the cluster refuses this node with any other disk id."""
    incarnation: int
    """The cluster's incarnation number."""
    has_journal: bool
    """True once a Raft journal has been created in this folder. A missing journal then means that data was lost."""
    joined: bool = False
    """True if the node joined an existing cluster.

    Such a node never creates a cluster, and does not vote until the leader has made it a voter.
    """
    removed: bool = False
    """True if the node has been removed from the cluster. No node can start on this folder again."""


class DataFolder:
    """A node's data folder on disk.

    The methods block for a few milliseconds, and are meant to be called before the node serves.

    ::

        DATA_DIR/
          node.json      the node's identity
          lock           locked while a process uses this folder; contains its pid, for information only
          api-was-open   exists once the API has listened on an address other than loopback
          own-user-since when the node ceased to serve other users, or 0; exists while it serves only its own
          raft/          the files of the Raft log
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.raft = path / _RAFT
        self._lock_fd = -1

    def open(
        self,
        *,
        cluster_id: str,
        node_id: str,
        bootstrap_disk_id: str | None,
        join_disk_id: str | None = None,
        join_incarnation: int = FIRST_INCARNATION,
    ) -> NodeIdentity:
        """Lock the folder, and return this node's identity.

        If `bootstrap_disk_id` is given, create a new identity; the folder must not have one yet. If `join_disk_id` is
        given and the folder is empty, create one, too. `join_incarnation` is the cluster's number that each restore
        raises: a new identity of either kind gets it, and an existing one must not be below it. Raise `IdentityError`,
        and release the lock, if the folder cannot be used.
        """
        vacant = bootstrap_disk_id is None and self._is_folder_unused()
        if vacant and join_disk_id is None:
            raise IdentityError(
                f"{self.path} holds no node's data. To begin a new cluster, start each of its members once with"
                " --bootstrap; to add this node to an existing cluster, use --join. If this node has run before, its"
                " disk is gone or another one is mounted here: bring the folder back; do not bootstrap it. If a"
                " majority of the cluster's disks is permanently lost, see `garbagetruck snapshot restore`"
                " (docs/operations/disaster-recovery.md)"
            )
        self._lock_exclusive()
        try:
            if bootstrap_disk_id is not None:
                return self._bootstrap(cluster_id, node_id, bootstrap_disk_id, join_incarnation)
            if vacant and join_disk_id is not None:
                return self._create_identity(
                    cluster_id, node_id, join_disk_id, joined=True, incarnation=join_incarnation
                )
            return self.read_and_check_identity(cluster_id, node_id, join_incarnation)
        except BaseException:
            self.unlock()
            raise

    @property
    def has_identity(self) -> bool:
        return path_exists(self.path / _IDENTITY)

    def lock_and_read_identity(self) -> NodeIdentity:
        """Take a shared lock on the folder of a stopped node, and return its identity. This changes nothing on disk.

        No node can start on the folder until `unlock` is called, unless the folder was never used and so has no lock
        file. Raise `IdentityError` if the folder is in use or unreadable.
        """
        self._lock_shared()
        try:
            return self._read_identity()
        except BaseException:
            self.unlock()
            raise

    def create(self, identity: NodeIdentity, fill: Callable[[Path], None]) -> None:
        """Create a data folder for `identity`, at a path that is empty or does not exist yet.

        `fill` is called with the Raft folder, and must write the Raft files durably. The identity is written last, so
        an incomplete folder cannot be used and has to be deleted. Raise `IdentityError` if the folder is not empty or
        not writable. Exceptions from `fill` propagate.
        """
        if not self._is_folder_unused():
            raise FolderTakenError(
                f"{self.path} is not empty, and a restore never overwrites files; name an empty folder. If the folder"
                f" has no {_IDENTITY} and was left by an interrupted restore, it can be deleted"
            )
        self._lock_exclusive()
        try:
            self.raft.mkdir(mode=0o700, exist_ok=True)
            fill(self.raft)
            sync_folder(self.path)
            self._write_identity(identity)
        finally:
            self.unlock()

    def has_lost_journal(self, identity: NodeIdentity) -> bool:
        """Return True if this folder once had a Raft journal, but the journal's files are missing."""
        return identity.has_journal and not list_folder(self.raft / JOURNAL, f"*{SUFFIX}")

    def record_journal_created(self, identity: NodeIdentity) -> NodeIdentity:
        """Record in `node.json` that the journal exists, so that its loss can be detected.

        Return the updated identity.
        """
        if identity.has_journal:
            return identity
        noted = replace(identity, has_journal=True)
        self._write_identity(noted)
        return noted

    def record_removal(self, identity: NodeIdentity) -> None:
        """Record in `node.json` that this node was removed, so that it cannot start on this folder again."""
        self._write_identity(replace(identity, has_journal=True, removed=True))

    def record_api_exposure(self, *, loopback_only: bool) -> None:
        """Record that the API is reachable from other machines, unless it listens on loopback only.

        Raise `IdentityError` if the API was reachable before, but would now listen on loopback only.
        """
        self.check_api_still_exposed(loopback_only=loopback_only)
        mark = self.path / _OPEN_API
        if not loopback_only and not path_exists(mark):
            self._replace_file_durably(mark, "")

    def check_api_still_exposed(self, *, loopback_only: bool) -> None:
        """Raise `IdentityError` if the API was reachable from other machines before, but would now be loopback-only.

        Such a node would still report itself as ready. A rolling update would then make every node unreachable, and the
        leases of all remote holders would expire.
        """
        mark = self.path / _OPEN_API
        if loopback_only and path_exists(mark):
            raise IdentityError(
                "the API would listen on loopback only, but other machines could reach it before. Their leases would"
                " run out, and their resources would be deleted. Set api_tls.listen or node.api as before, and enforce"
                " grants or set access.insecure = true; after a `helm rollback`, go to a later revision. If no holder"
                f" needs this node from outside, delete {mark}"
            )

    def record_served_users(self, *, own_user_only: bool, has_run: bool, now_ms: int) -> int:
        """Record whether the node serves only its own user. Return when it ceased to serve others, or else 0."""
        mark = self.path / _OWN_USER_SINCE
        if not own_user_only:
            mark.unlink(missing_ok=True)
            return 0
        try:
            return int(mark.read_bytes())
        except FileNotFoundError, ValueError:
            since_ms = now_ms if has_run else 0
            with suppress(IdentityError):  # A full disk must not stop the node. The next start retries.
                self._replace_file_durably(mark, str(since_ms))
            return since_ms

    def unlock(self) -> None:
        """Release the lock on the folder. This is idempotent."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.unlock()

    def _is_folder_unused(self) -> bool:
        """Return True if the folder is missing, empty, or contains only the leftovers of an interrupted bootstrap."""
        try:
            names = {entry.name for entry in self.path.iterdir()}
            if names - {_LOCK, _UNFINISHED, _RAFT, LOST_AND_FOUND}:
                return False
            return _RAFT not in names or not any(self.raft.iterdir())
        except FileNotFoundError:
            return True
        except OSError as error:
            raise IdentityError(f"{self.path} cannot be read: {error.strerror}; check its path and owner") from error

    def _lock_exclusive(self) -> None:
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            fd = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            remedy = pods.advise_on_write_error(self.path, error) or "check its path and owner"
            raise IdentityError(f"{self.path} cannot be used: {error.strerror}; {remedy}") from error
        _flock(fd, fcntl.LOCK_EX, self.path)
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        self._lock_fd = fd

    def _lock_shared(self) -> None:
        """Take a shared lock on the folder.

        If there is no lock file, no node has ever run here, and no lock is taken.
        """
        try:
            fd = os.open(self.path / _LOCK, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return
        except OSError as error:
            raise IdentityError(f"{self.path} cannot be read: {error.strerror}; check its path and owner") from error
        _flock(fd, fcntl.LOCK_SH, self.path)
        self._lock_fd = fd

    def _bootstrap(self, cluster_id: str, node_id: str, disk_id: str, incarnation: int) -> NodeIdentity:
        if self.has_identity:
            found = self._read_identity()
            raise IdentityError(
                f"{self.path} already belongs to node {found.node_id} of cluster {found.cluster_id};"
                " start it without --bootstrap"
            )
        if not self._is_folder_unused():
            raise IdentityError(f"{self.path} is not empty; --bootstrap needs an empty folder")
        return self._create_identity(cluster_id, node_id, disk_id, joined=False, incarnation=incarnation)

    def _create_identity(
        self, cluster_id: str, node_id: str, disk_id: str, *, joined: bool, incarnation: int
    ) -> NodeIdentity:
        self.raft.mkdir(mode=0o700, exist_ok=True)
        identity = NodeIdentity(
            cluster_id=cluster_id,
            node_id=node_id,
            disk_id=disk_id,
            incarnation=incarnation,
            has_journal=False,
            joined=joined,
        )
        self._write_identity(identity)
        return identity

    def read_and_check_identity(self, cluster_id: str, node_id: str, join_incarnation: int) -> NodeIdentity:
        """Read the identity without locking the folder.

        Raise `IdentityError` if the given node could not start on it.
        """
        found = self._read_identity()
        if found.cluster_id != cluster_id:
            raise IdentityError(
                f"{self.path} belongs to cluster {found.cluster_id}, and cluster.id is {cluster_id};"
                " name the right folder in node.data_dir"
            )
        if found.node_id != node_id:
            raise IdentityError(
                f"{self.path} belongs to node {found.node_id}, and node.id is {node_id};"
                " name the right folder in node.data_dir"
            )
        if found.removed:
            raise NodeRemovedError(
                f"node {node_id} was removed from cluster {cluster_id}, so {self.path} cannot be used any more; to"
                f" bring the node back, add it again with `garbagetruck member add {node_id}`, and start it with --join"
                " and an empty folder"
            )
        if found.incarnation < join_incarnation:
            raise self.build_earlier_incarnation_error(found)
        # Raft would silently start a new journal. Votes are stored only in the journal, so the node could vote twice.
        if self.has_lost_journal(found):
            raise IdentityError(
                f"the journal of node {node_id} is gone from {self.raft}, so the node has lost its votes and"
                " log entries; restore the journal, or take this node out of the cluster and add a new one"
            )
        return found

    def build_earlier_incarnation_error(self, found: NodeIdentity) -> IdentityError:
        """Return the refusal of a folder whose incarnation is below the configured one."""
        message = (
            f"{self.path} has incarnation {found.incarnation}, below cluster.incarnation. If the folder dates from"
            " before the cluster's last restore, move it aside, and start the node with --join and an empty folder"
        )
        if found.incarnation == FIRST_INCARNATION:  # Up to version 0.7, every founding had this number.
            message += (
                ". If the cluster was founded again after that restore, the folder has its current data: keep it, and"
                f" set cluster.incarnation to {FIRST_INCARNATION} on every node"
            )
        return IdentityError(message)

    def _read_identity(self) -> NodeIdentity:
        path = self.path / _IDENTITY
        try:
            with path.open("rb") as stream:
                content = json.loads(stream.read(IDENTITY_BYTES_MAX))
        except FileNotFoundError as error:
            raise IdentityError(
                f"{self.path} is not empty, but has no {_IDENTITY}; it is not a node's folder, or was damaged:"
                " name the right folder in node.data_dir, or bring the file back"
            ) from error
        except (OSError, ValueError) as error:
            raise IdentityError(f"{path} cannot be read ({error}); restore it from a copy") from error
        return _decode_identity(content, path)

    def _write_identity(self, identity: NodeIdentity) -> None:
        fields = asdict(identity)
        file_format = IDENTITY_FORMAT if identity.joined or identity.removed else 1
        if file_format == 1:
            for name in SINCE_FORMAT_2:
                del fields[name]
        self._replace_file_durably(
            self.path / _IDENTITY, json.dumps({"format": file_format, **fields}, indent=1) + "\n"
        )

    def _replace_file_durably(self, file: Path, content: str) -> None:
        try:
            replace_file(file, content)
            sync_folder(self.path.parent)
        except OSError as error:
            remedy = pods.advise_on_write_error(self.path, error) or "check its permissions and free space"
            raise IdentityError(f"{self.path} cannot be written: {error.strerror}; {remedy}") from error


def _decode_identity(content: Any, path: Path) -> NodeIdentity:
    """Convert the parsed content of `node.json` to an identity.

    Raise `IdentityError` for an unknown format or field.
    """
    if not isinstance(content, dict):
        raise IdentityError(f"{path} is damaged: it is not a JSON object; restore it from a copy")
    file_format = content.pop("format", None)
    if file_format not in range(1, IDENTITY_FORMAT + 1):
        raise IdentityError(
            f"{path} has format {file_format!r}, and this version reads formats up to {IDENTITY_FORMAT};"
            " use the version of GarbageTruck that wrote it, or a newer one"
        )
    types = dict(NodeIdentity.__annotations__)
    if file_format == 1:
        for name in SINCE_FORMAT_2:
            del types[name]
    has_expected_fields = set(content) == set(types)
    if not has_expected_fields or any(type(content[name]) is not kind for name, kind in types.items()):
        raise IdentityError(f"{path} is damaged: it has invalid or missing fields; restore it from a copy")
    return NodeIdentity(**content)


def _flock(fd: int, kind: int, folder: Path) -> None:
    """Lock the open file without waiting. If that fails, close the file and raise `FolderServedError`."""
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except OSError as error:
        holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
        os.close(fd)
        raise FolderServedError(
            f"{folder} is in use by another process (pid {holder}); stop that process first. On NFS, the lock of a dead"
            " machine stays until the server frees it"
        ) from error
