"""The storage's exceptions, which fall into three groups under `StorageError`.

- `StorageRefused`: the storage refused the call, so repeating it at once does not help.
- `StorageDamaged`: the stored data is corrupt, and must not be used.
- `StorageFailed`: the storage was unreachable, or did not respond. **The outcome of a write is unknown** until the
  caller checks it: `archive.resume` returns the archive's end, and `snapshots.list_complete` the complete snapshots.

No message ever contains a password.
"""


class StorageError(Exception):
    """The base class of the errors for a storage call that is refused, finds corrupt data, or fails."""


# --- refused --------------------------------------------------------------------------------------------------------


class StorageRefused(StorageError):
    """The storage refused the call. Nothing changed, except that `prune` or `trim` may have done part of its work."""


class Fenced(StorageRefused):
    """The write was refused, and the writer must stop.

    A cluster has an *incarnation* number, which each restore raises, and which the cluster reserves in the storage
    under its id. The write is refused if a newer leader or a restored cluster has replaced the writer, or if the
    writer's number is not reserved under the writer's id.

    `incarnation` is the highest number that is reserved in the storage, or 0 if there is none. `term` is the later Raft
    term that caused the refusal, or 0 if the incarnation caused it.
    """

    def __init__(self, reason: str, *, incarnation: int, term: int = 0) -> None:
        super().__init__(reason)
        self.incarnation = incarnation
        self.term = term


class IncarnationTaken(StorageRefused):
    """Another cluster or restore has already registered this incarnation number in the storage, or a higher one.

    The number tells a cluster from its restored successors: each restore takes a new one. `highest` is the highest
    registered number.
    """

    def __init__(self, number: int, highest: int) -> None:
        super().__init__(
            f"incarnation {number} cannot be reserved, because the storage already has incarnation {highest}"
        )
        self.highest = highest


class ArchiveMoved(StorageRefused):
    """The appended log entries do not directly follow the last entry in the archive.

    `next_index` is the index that the archive expects, or None if the archive has no range of entries yet.
    """

    def __init__(self, first_index: int, next_index: int | None) -> None:
        reason = (
            "no range of entries has been started yet" if next_index is None else f"the next entry must be {next_index}"
        )
        super().__init__(f"entry {first_index} cannot be appended to the archive: {reason}")
        self.next_index = next_index


class SpanUncovered(StorageRefused):
    """A new span cannot start at this index.

    A new span must leave a gap after the previous span, and a complete snapshot must cover that gap.
    """


class EntriesMissing(StorageRefused):
    """The requested entry is not in the archive, because it was trimmed, skipped or not yet archived."""

    def __init__(self, incarnation: int, index: int) -> None:
        super().__init__(f"the archive of incarnation {incarnation} does not hold entry {index}")
        self.incarnation = incarnation
        self.index = index


class SnapshotUnknown(StorageRefused):
    """The snapshot does not exist: it was never finished, or it has been deleted."""

    def __init__(self, snapshot_id: str) -> None:
        super().__init__(f"there is no snapshot {snapshot_id}; it may have been deleted")


class SnapshotTaken(StorageRefused):
    """The snapshot id is already in use. The caller should generate another random id."""

    def __init__(self, snapshot_id: str) -> None:
        super().__init__(f"snapshot id {snapshot_id} is already in use; each snapshot needs a new id")


class HistoryMoved(StorageRefused):
    """An append to the history was refused, because another append came first.

    The writer must read again how far the history reaches. The other append may be the same writer's earlier call,
    whose response was lost.
    """

    def __init__(self) -> None:
        super().__init__("another write has changed the cleanup history since this node read its position")


class StillWriting(StorageRefused):
    """The old cluster is still writing to the storage, so it is alive and must not be restored elsewhere."""


# --- damaged --------------------------------------------------------------------------------------------------------


class StorageDamaged(StorageError):
    """The stored data is corrupt: what was read differs from what was written."""


class SnapshotDamaged(StorageDamaged):
    """A snapshot is corrupt. `chunk` is the zero-based number of the first bad chunk, or None if that is unknown."""

    def __init__(self, snapshot_id: str, reason: str, chunk: int | None = None) -> None:
        place = "" if chunk is None else f", chunk {chunk},"
        super().__init__(f"snapshot {snapshot_id}{place} is damaged: {reason}; restore from another one")
        self.chunk = chunk


class ArchiveDamaged(StorageDamaged):
    """An archived entry is corrupt or lost.

    `index` is the first such entry; the entries before it are intact. `next_index` is the first later entry that may
    be readable, since one lost file takes many entries with it.
    """

    def __init__(
        self, incarnation: int, index: int, reason: str = "the entry is corrupt", *, next_index: int | None = None
    ) -> None:
        super().__init__(f"the archive of incarnation {incarnation} is damaged at entry {index}: {reason}")
        self.incarnation = incarnation
        self.index = index
        self.next_index = index + 1 if next_index is None else next_index


# --- failed ---------------------------------------------------------------------------------------------------------


class StorageFailed(StorageError):
    """A storage call failed. If the call was a write, it may or may not have taken effect."""


class StorageUnreachable(StorageFailed):
    """The connection failed or broke, or the server is starting, stopping or no longer the primary."""


class StorageTimedOut(StorageFailed):
    """The call exceeded its timeout."""


class StorageFull(StorageFailed):
    """The storage has no space left."""


class StorageMisconfigured(StorageFailed):
    """The credentials, privileges, database or schema are wrong, and an operator must correct them."""


class SchemaTooNew(StorageMisconfigured):
    """A newer version of GarbageTruck has migrated the schema, so this version must not write to it."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(
            f"the schema has version {found}, but this program supports only up to {known}; use a newer"
            " version of GarbageTruck"
        )
        self.found = found


class SchemaTooOld(StorageMisconfigured):
    """The schema needs a migration, and this program is not configured or not permitted to run it."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(
            f"the schema has version {found}, but this program needs {known}; run `garbagetruck snapshot"
            " migrate` as the schema's owner"
        )
        self.found = found
