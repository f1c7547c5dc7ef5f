"""The errors of the storage. There are three kinds under one base class.

- `StorageRefused`: the storage refused the call. Nothing changed, and a retry gets the same answer.
- `StorageDamaged`: the data read is not the data written. None of it may be used.
- `StorageFailed`: the storage could not be reached, or did not answer. **The outcome of a write is unknown** until it
  is asked again: `archive.resume` returns the archive's end, and `snapshots.whole` the complete snapshots.

No message ever contains a password.
"""


class StorageError(Exception):
    """Root of everything that storage raises on purpose."""


# --- refused --------------------------------------------------------------------------------------------------------


class StorageRefused(StorageError):
    """The storage refused the call, and nothing changed."""


class Fenced(StorageRefused):
    """A later term or incarnation has replaced the writer, which must stop writing.

    `incarnation` is the highest reserved one. `term` is the latest that wrote in the writer's incarnation. Either may
    be 0.
    """

    def __init__(self, reason: str, *, incarnation: int, term: int = 0) -> None:
        super().__init__(reason)
        self.incarnation = incarnation
        self.term = term


class IncarnationTaken(StorageRefused):
    """That incarnation, or a later one, is already reserved by somebody else. `highest` is the highest there is."""

    def __init__(self, number: int, highest: int) -> None:
        super().__init__(f"incarnation {number} cannot be reserved: {highest} is; take a higher one, or stop")
        self.highest = highest


class ArchiveMoved(StorageRefused):
    """The entries do not continue the archive. `next_index` is the expected index; None without a span."""

    def __init__(self, first_index: int, next_index: int | None) -> None:
        there = "has no span to follow" if next_index is None else f"goes on at {next_index}"
        super().__init__(f"entries from {first_index} on do not follow: the archive {there}")
        self.next_index = next_index


class SpanUncovered(StorageRefused):
    """A span cannot begin there: no whole snapshot reaches up to it, or it would overlap what is there."""


class EntriesMissing(StorageRefused):
    """The archive does not hold the entry that was asked for: it was trimmed, skipped, or is yet to come."""

    def __init__(self, incarnation: int, index: int) -> None:
        super().__init__(f"the archive of incarnation {incarnation} does not hold entry {index}")
        self.incarnation = incarnation
        self.index = index


class SnapshotUnknown(StorageRefused):
    """There is no such snapshot, or none any more: it was never finished, or was deleted meanwhile."""

    def __init__(self, snapshot_id: str) -> None:
        super().__init__(f"there is no snapshot {snapshot_id}, or none any more")


class SnapshotTaken(StorageRefused):
    """A snapshot of that id was begun before. Ids are drawn at random: take another."""

    def __init__(self, snapshot_id: str) -> None:
        super().__init__(f"snapshot {snapshot_id} was begun before; ids are used once")


class HistoryMoved(StorageRefused):
    """Another append came first, perhaps the writer's own whose answer was lost. Read the extent again."""

    def __init__(self) -> None:
        super().__init__("the history is no longer at the position that the writer saw")


class StillWriting(StorageRefused):
    """The cluster wrote while it was watched. It is alive, and must not be restored elsewhere."""


# --- damaged --------------------------------------------------------------------------------------------------------


class StorageDamaged(StorageError):
    """The data read is not the data written."""


class SnapshotDamaged(StorageDamaged):
    """`chunk` is the number of the first damaged chunk, from 0; None if the damage is not in one chunk."""

    def __init__(self, snapshot_id: str, reason: str, chunk: int | None = None) -> None:
        place = "" if chunk is None else f", chunk {chunk},"
        super().__init__(f"snapshot {snapshot_id}{place} is damaged: {reason}; restore from another one")
        self.chunk = chunk


class ArchiveDamaged(StorageDamaged):
    """`index` is the first damaged entry. All entries before it are intact."""

    def __init__(self, incarnation: int, index: int, reason: str = "it is not what was written") -> None:
        super().__init__(f"the archive of incarnation {incarnation} is damaged at entry {index}: {reason}")
        self.incarnation = incarnation
        self.index = index


# --- failed ---------------------------------------------------------------------------------------------------------


class StorageFailed(StorageError):
    """The call failed. The outcome of a write is unknown."""


class StorageUnreachable(StorageFailed):
    """No connection, or it broke; the server is starting, stopping, or was replaced by another."""


class StorageTimedOut(StorageFailed):
    """The call exceeded its timeout."""


class StorageFull(StorageFailed):
    """The storage has no space left."""


class StorageMisconfigured(StorageFailed):
    """Credentials, privileges, database or schema are wrong. An operator has to correct that."""


class SchemaTooNew(StorageMisconfigured):
    """The schema was made by a later version than this one, which must not write to it."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(f"the schema has version {found}, and this program knows up to {known}: use a newer program")
        self.found = found


class SchemaTooOld(StorageMisconfigured):
    """The schema needs a migration, and this program is not configured or not permitted to run it."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(
            f"the schema has version {found}, and this program needs {known}: let its owner migrate it (garbagetruck"
            " snapshot migrate)"
        )
        self.found = found
