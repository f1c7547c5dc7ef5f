"""A node's data folder, and the identity that is written there at bootstrap or join.

Every later start reads the identity. It refuses a folder that belongs to another cluster or node, is in use, is empty,
has lost its journal, or belongs to a removed node.

Invariants:
- An identity is created only on request, in a folder without one. Otherwise a node with a wiped disk would vote twice
  in a term, and a majority of such nodes would write a new history under the old name.
- `node.json` is complete or absent after any crash or power loss.
- One process uses the folder at a time. The lock is held until `unlock`, or until the process ends.

Must not know: what the journal holds.
"""

import json
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Self

from garbagetruck.base.files import UNFINISHED, replace_file, sync_folder
from garbagetruck.base.platforms import fcntl
from garbagetruck.cluster.raft.journal.writer import SUFFIX
from garbagetruck.cluster.raft.storage import JOURNAL

IDENTITY_FORMAT = 2
"""The newest format. Format 1 is written unless the node has joined or was removed."""
IDENTITY_BYTES_MAX = 65_536
FIRST_INCARNATION = 1
SINCE_FORMAT_2 = ("joined", "removed")

_IDENTITY = "node.json"
_UNFINISHED = _IDENTITY + UNFINISHED
_LOCK = "lock"
_RAFT = "raft"
_OPEN_API = "api-was-open"
LOST_AND_FOUND = "lost+found"
"""Exists at the top of every ext file system, and so in a data folder that has its own volume."""


class IdentityError(Exception):
    """This folder cannot be served by this node; the message says why, and what to do. Nothing was changed."""


class FolderServedError(IdentityError):
    """Another process has locked the folder."""


class NodeRemovedError(IdentityError):
    """The folder's node is no longer a member."""


class FolderTakenError(IdentityError):
    """The folder must be empty, and is not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeIdentity:
    """What `node.json` holds."""

    cluster_id: str
    node_id: str
    disk_id: str
    """Drawn at random for this folder. Peers and the member record refuse any other."""
    incarnation: int
    """The cluster's incarnation. A restore begins the next."""
    has_journal: bool
    """Whether a journal was begun here: from then on, a folder without one has lost it."""
    joined: bool = False
    """Whether the node joined an existing cluster. It then founds none, and votes only once promoted."""
    removed: bool = False
    """Whether the node was removed. The folder is then never served again."""


class DataFolder:
    """One node's folder on disk. Blocking calls of a few milliseconds, meant for before the node serves.

    ::

        DATA_DIR/
          node.json      the identity
          lock           held while a process serves this folder; holds its pid, for people
          api-was-open   exists once the API has listened beyond loopback
          raft/          the replicated log's own files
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

        With `bootstrap_disk_id`, create the identity; the folder must have none. With `join_disk_id`, create one for
        `join_incarnation` if there is none. Raises `IdentityError`, and then holds no lock.
        """
        vacant = bootstrap_disk_id is None and self._is_vacant()
        if vacant and join_disk_id is None:
            raise IdentityError(
                f"{self.path} holds no node: nothing was ever served from it. To begin a new cluster, start each of its members once"
                " with --bootstrap; to add this node to an existing cluster, use --join. If it has served before, its disk is gone"
                " or another one is mounted here: bring the folder back; do not bootstrap it. Where a majority of the cluster's disks is"
                " gone for good, see `garbagetruck snapshot restore` (docs/operations/disaster-recovery.md)"
            )
        self._lock()
        try:
            if bootstrap_disk_id is not None:
                return self._bootstrap(cluster_id, node_id, bootstrap_disk_id)
            if vacant and join_disk_id is not None:
                return self._make(cluster_id, node_id, join_disk_id, joined=True, incarnation=join_incarnation)
            return self.find(cluster_id, node_id, join_incarnation)
        except BaseException:
            self.unlock()
            raise

    @property
    def has_identity(self) -> bool:
        return (self.path / _IDENTITY).exists()

    def look(self) -> NodeIdentity:
        """Read the identity of a folder that is not being served. Changes nothing.

        Keeps it from being served until `unlock`, if it was ever served. Raises `IdentityError`.
        """
        self._lock_to_read()
        try:
            return self._read()
        except BaseException:
            self.unlock()
            raise

    def found(self, identity: NodeIdentity, fill: Callable[[Path], None]) -> None:
        """Create the folder of `identity` in an empty or absent one. `fill` must write the Raft files durably.

        The identity is written last. An incomplete folder cannot be used and has to be deleted. Raises `IdentityError`,
        and what `fill` raises.
        """
        if not self._is_vacant():
            raise FolderTakenError(
                f"{self.path} is not empty, and nothing is ever written over; name an empty folder. What was left by a"
                f" restore that was interrupted has no {_IDENTITY}, and can be deleted"
            )
        self._lock()
        try:
            self.raft.mkdir(mode=0o700, exist_ok=True)
            fill(self.raft)
            sync_folder(self.path)
            self._write(identity)
        finally:
            self.unlock()

    def has_lost_journal(self, identity: NodeIdentity) -> bool:
        """Whether a journal was begun here and is gone."""
        return identity.has_journal and not any((self.raft / JOURNAL).glob(f"*{SUFFIX}"))

    def note_journal(self, identity: NodeIdentity) -> NodeIdentity:
        """Remember that the journal was begun, so that its absence is noticed from now on."""
        if identity.has_journal:
            return identity
        noted = replace(identity, has_journal=True)
        self._write(noted)
        return noted

    def note_removal(self, identity: NodeIdentity) -> None:
        """Record this node's removal, so that the folder is never served again."""
        self._write(replace(identity, has_journal=True, removed=True))

    def note_reach(self, *, loopback_only: bool) -> None:
        """Remember that other machines could reach the API. Raises `IdentityError` if they no longer could."""
        self.check_reach(loopback_only=loopback_only)
        mark = self.path / _OPEN_API
        if not loopback_only and not mark.exists():
            self._replace(mark, "")

    def check_reach(self, *, loopback_only: bool) -> None:
        """Raise `IdentityError` if other machines could reach the API before, and no longer could.

        Such a node would be ready, so a rollout would close all nodes, and every remote holder's lease would run out.
        """
        mark = self.path / _OPEN_API
        if loopback_only and mark.exists():
            raise IdentityError(
                "the API would listen on loopback only, but other machines could reach it before. Their leases would run"
                " out, and their resources would be deleted. Set api_tls.listen or node.api as before; after a `helm"
                f" rollback`, go to a later revision. If no holder needs this node from outside, delete {mark}"
            )

    def unlock(self) -> None:
        """Let another process have the folder. Idempotent."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.unlock()

    def _is_vacant(self) -> bool:
        """Whether nothing that matters is here: an interrupted bootstrap leaves a vacant folder behind."""
        try:
            names = {entry.name for entry in self.path.iterdir()}
            if names - {_LOCK, _UNFINISHED, _RAFT, LOST_AND_FOUND}:
                return False
            return _RAFT not in names or not any(self.raft.iterdir())
        except FileNotFoundError:
            return True
        except OSError as error:
            raise IdentityError(f"{self.path} cannot be read: {error.strerror}; check its path and owner") from error

    def _lock(self) -> None:
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            fd = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise IdentityError(f"{self.path} cannot be used: {error.strerror}; check its path and owner") from error
        _flock(fd, fcntl.LOCK_EX, self.path)
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        self._lock_fd = fd

    def _lock_to_read(self) -> None:
        """Take a shared lock. A folder without a lock file was never served, and needs none."""
        try:
            fd = os.open(self.path / _LOCK, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return
        except OSError as error:
            raise IdentityError(f"{self.path} cannot be read: {error.strerror}; check its path and owner") from error
        _flock(fd, fcntl.LOCK_SH, self.path)
        self._lock_fd = fd

    def _bootstrap(self, cluster_id: str, node_id: str, disk_id: str) -> NodeIdentity:
        if self.has_identity:
            found = self._read()
            raise IdentityError(
                f"{self.path} already belongs to node {found.node_id} of cluster {found.cluster_id};"
                " start it without --bootstrap"
            )
        if not self._is_vacant():
            raise IdentityError(f"{self.path} is not empty; --bootstrap needs an empty folder")
        return self._make(cluster_id, node_id, disk_id, joined=False, incarnation=FIRST_INCARNATION)

    def _make(self, cluster_id: str, node_id: str, disk_id: str, *, joined: bool, incarnation: int) -> NodeIdentity:
        self.raft.mkdir(mode=0o700, exist_ok=True)
        identity = NodeIdentity(
            cluster_id=cluster_id,
            node_id=node_id,
            disk_id=disk_id,
            incarnation=incarnation,
            has_journal=False,
            joined=joined,
        )
        self._write(identity)
        return identity

    def find(self, cluster_id: str, node_id: str, join_incarnation: int) -> NodeIdentity:
        """Read the identity without the lock. Raises `IdentityError` unless that node could serve this folder."""
        found = self._read()
        if found.cluster_id != cluster_id:
            raise IdentityError(
                f"{self.path} belongs to cluster {found.cluster_id}, and cluster.id is {cluster_id}; name the right folder in node.data_dir"
            )
        if found.node_id != node_id:
            raise IdentityError(
                f"{self.path} belongs to node {found.node_id}, and node.id is {node_id}; name the right folder in node.data_dir"
            )
        if found.removed:
            raise NodeRemovedError(
                f"node {node_id} was removed from cluster {cluster_id}, and nothing is served from {self.path} any more; to bring it"
                f" back, add it again with `garbagetruck member add {node_id}`, and start it with --join and an empty folder"
            )
        if found.incarnation < join_incarnation:
            raise IdentityError(
                f"{self.path} is of incarnation {found.incarnation}, below cluster.incarnation: --join that with an empty folder"
            )
        # The replica would start a new journal, and only the segments record votes.
        if self.has_lost_journal(found):
            raise IdentityError(
                f"the journal of node {node_id} is gone from {self.raft}, and with it what this node has promised and"
                " voted; bring it back, or take this node out of the cluster and add a new one"
            )
        return found

    def _read(self) -> NodeIdentity:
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
            raise IdentityError(f"{path} cannot be read ({error}); bring it back from a copy") from error
        return _decode(content, path)

    def _write(self, identity: NodeIdentity) -> None:
        fields = asdict(identity)
        file_format = IDENTITY_FORMAT if identity.joined or identity.removed else 1
        if file_format == 1:
            for name in SINCE_FORMAT_2:
                del fields[name]
        self._replace(self.path / _IDENTITY, json.dumps({"format": file_format, **fields}, indent=1) + "\n")

    def _replace(self, file: Path, content: str) -> None:
        try:
            replace_file(file, content)
            sync_folder(self.path.parent)
        except OSError as error:
            raise IdentityError(f"{self.path} cannot be written: {error.strerror}; check its space") from error


def _decode(content: Any, path: Path) -> NodeIdentity:
    """Decode `node.json`, and refuse unknown formats and fields."""
    if not isinstance(content, dict):
        raise IdentityError(f"{path} is damaged: it holds no object; bring it back from a copy")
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
    if set(content) != set(types) or any(type(content[name]) is not kind for name, kind in types.items()):
        raise IdentityError(f"{path} is damaged: its fields are not those of an identity; bring it back from a copy")
    return NodeIdentity(**content)


def _flock(fd: int, kind: int, folder: Path) -> None:
    """Lock the open file, or close it and raise."""
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except OSError as error:
        holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
        os.close(fd)
        raise FolderServedError(
            f"{folder} is served by another process (pid {holder}); stop that one first. On NFS, the lock of a dead"
            " machine stays until the server frees it"
        ) from error
