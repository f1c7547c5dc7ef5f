"""Keeps snapshots on the node's disk, one file each.

This guards against the unsafe behaviours that `pysyncobj.py` lists as hazards 4, 6, 7 and 18.

Invariants:

- A file gets its final name only when all of it is durable, and is verified when it is loaded.
- A snapshot never replaces a newer one.
- The last two snapshots are kept. Older ones are deleted only when the newest is durable.

This module does not deal with a snapshot's content. Only one thread at a time may use a store, but any thread may read
`newest` and `keep_from`.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from garbagetruck.cluster.raft.disk import Disk, DiskFile
from garbagetruck.cluster.raft.errors import (
    JournalForeign,
    SnapshotDamaged,
    SnapshotTooNew,
    SnapshotUnfit,
    StateTooNew,
    StorageRefused,
)
from garbagetruck.cluster.raft.journal.writer import convert_disk_errors
from garbagetruck.cluster.raft.snapshots.format import (
    CHUNK_BYTES_MAX,
    HEADER_BYTES,
    Framing,
    SnapshotHeader,
    decode_header,
    read_chunks,
)

SUFFIX = ".snap"
UNFINISHED = ".tmp"
SET_ASIDE = ".damaged"
RECEIVED = "received-"

_NAME = re.compile(r"\d{20}" + re.escape(SUFFIX))


class SnapshotStore:
    """Manages the folder that holds a node's two newest snapshots.

    First call `open`. Alternatively, `load` a file from `list_files`, and pass its header to `set_newest_and_clean_up`.
    Every method that uses the disk may raise DiskFailed.
    """

    def __init__(self, disk: Disk, folder: Path, *, cluster_id: str) -> None:
        self._disk = disk
        self._folder = folder
        self._cluster_id = cluster_id
        self.newest: SnapshotHeader | None = None
        self._previous: SnapshotHeader | None = None

    @property
    def keep_from(self) -> int:
        """The first log index to keep, so that the node can start from either of its two newest snapshots.

        It is 1 until there are two snapshots.
        """
        if self.newest is None or self._previous is None:
            return 1
        return max(1, self._previous.index - 1)

    def open(self) -> SnapshotHeader | None:
        """Verify the newest snapshot, and delete unfinished files. Raises StorageRefused before changing anything."""
        found = self.list_files()
        newest = self.load(found[0], lambda _: None)[0] if found else None
        self.set_newest_and_clean_up(newest)
        return newest

    def list_files(self) -> list[Path]:
        """Return the paths of the snapshot files, newest first. Creates the folder if it is missing."""
        with convert_disk_errors("reading", self._folder):
            if self._disk.make_folder(self._folder):
                self._disk.sync_folder(self._folder.parent)
            names = self._disk.list_names(self._folder)
        return [self._folder / name for name in reversed(names) if _NAME.fullmatch(name)]

    def load[StateT](self, path: Path, decode: Callable[[Iterator[bytes]], StateT]) -> tuple[SnapshotHeader, StateT]:
        """Read and verify a snapshot file, and return its header and decoded state.

        `decode` must raise SnapshotUnfit for an invalid state. This method raises StorageRefused, whose subclass
        SnapshotTooNew means that the file is intact but needs a newer version.
        """
        with convert_disk_errors("reading", path), closing(self._disk.open(path)) as file:
            header, _ = self._read_header(file)
            name = snapshot_file_name(header)
            if path.name != name:
                raise SnapshotDamaged(path, f"its header says that its name should be {name}")
            return self.verify(file, decode)

    def load_newest_intact[StateT](
        self, decode: Callable[[Iterator[bytes]], StateT]
    ) -> tuple[SnapshotHeader | None, StateT | None, list[SnapshotDamaged]]:
        """Load the newest undamaged snapshot. Return its header, its state, and the errors of any newer snapshots.

        The header and the state are None if there is no undamaged snapshot.
        """
        damaged: list[SnapshotDamaged] = []
        for path in self.list_files():
            try:
                return *self.load(path, decode), damaged
            except SnapshotDamaged as error:
                damaged.append(error)
        return None, None, damaged

    def set_newest_and_clean_up(self, newest: SnapshotHeader | None) -> None:
        """Record the loaded snapshot `newest` as the current one, and clean up the folder.

        Any newer files must be damaged, and are renamed to `*.damaged`. Unfinished files are deleted, and so are all
        older snapshots except one.
        """
        with convert_disk_errors("cleaning up", self._folder):
            found = self.list_files()
            self._disk.sync_folder(self._folder)  # the newest file's name may not be durable yet
            older = [path for path in found if newest is not None and path.name < snapshot_file_name(newest)]
            previous = self._read_first_header(older)
            self.newest = newest
            self._previous = previous
            for path in found:
                if newest is None or path.name > snapshot_file_name(newest):
                    self._disk.rename(path, path.with_name(path.name + SET_ASIDE))
            for path in older[1:]:
                self._disk.unlink(path)
            for name in self._disk.list_names(self._folder):
                if name.endswith(UNFINISHED):
                    self._disk.unlink(self._folder / name)

    def create_writer_if_newer(self, header: SnapshotHeader) -> SnapshotWriter | None:
        """Start writing a snapshot file, or return None if the store already has one at this or a later index."""
        if self.newest is not None and header.index <= self.newest.index:
            return None
        return self.create_writer(header)

    def open_newest(self) -> tuple[SnapshotHeader, DiskFile]:
        """Open the newest snapshot's file, which the caller must close. It stays readable even if it is deleted."""
        newest = self.newest
        assert newest is not None
        path = self._folder / snapshot_file_name(newest)
        with convert_disk_errors("opening", path):
            return newest, self._disk.open(path)

    def create_writer(self, header: SnapshotHeader) -> SnapshotWriter:
        """Start writing a snapshot file. Its index must be higher than that of the newest stored snapshot."""
        assert header.cluster_id == self._cluster_id
        assert self.newest is None or header.index > self.newest.index, "an older snapshot must not replace a newer one"
        path = self._folder / (snapshot_file_name(header) + UNFINISHED)
        with convert_disk_errors("creating", path):
            return SnapshotWriter(self, header, self._disk.create(path))

    def create_incoming_file(self, snapshot_id: str) -> DiskFile:
        """Create a temporary file for a snapshot that another node sends.

        Afterwards, either `verify` and `finish` the file, or `abandon` it.
        """
        path = self._folder / f"{RECEIVED}{snapshot_id}{UNFINISHED}"
        with convert_disk_errors("creating", path):
            return self._disk.create(path)

    def verify[StateT](
        self, file: DiskFile, decode: Callable[[Iterator[bytes]], StateT]
    ) -> tuple[SnapshotHeader, StateT]:
        """Verify the checksums of an open snapshot file, and return its header and decoded state.

        Unlike `load`, this does not check the file's name, so it also works for a temporary file.
        """
        header, seed = self._read_header(file)
        chunks = read_chunks(file, seed)
        try:
            state = decode(chunks)
        except StateTooNew as error:
            raise SnapshotTooNew(file.path, str(error)) from error
        except SnapshotUnfit as error:
            raise SnapshotDamaged(file.path, str(error)) from error
        for _ in chunks:  # reading verifies the checksums of any chunks that `decode` left unread
            pass
        return header, state

    def rename_to_newest(self, header: SnapshotHeader, unfinished: Path) -> bool:
        """Rename a synced temporary file to become the newest snapshot, and delete all others except the previous one.

        Returns False, and changes nothing, if the store already has a snapshot at this or a later index.
        """
        former = self.newest
        if former is not None and header.index <= former.index:
            return False
        with convert_disk_errors("finishing", unfinished):
            self._disk.rename(unfinished, self._folder / snapshot_file_name(header))
            self._disk.sync_folder(self._folder)
            self.newest = header
            self._previous = former
            kept = {snapshot_file_name(each) for each in (header, former) if each is not None}
            for name in self._disk.list_names(self._folder):
                if name.endswith((SUFFIX, SET_ASIDE)) and name not in kept:
                    self._disk.unlink(self._folder / name)
        return True

    def finish(self, header: SnapshotHeader, file: DiskFile) -> bool:
        """Sync and close a complete temporary file, and make it the newest snapshot.

        If the store has a snapshot at this or a later index by now, delete the file and return False.
        """
        with convert_disk_errors("finishing", file.path):
            file.sync_all()
            file.close()
            adopted = self.rename_to_newest(header, file.path)
            if not adopted:
                self._disk.unlink(file.path)
        return adopted

    def abandon(self, file: DiskFile) -> None:
        """Close and delete an unfinished file."""
        with convert_disk_errors("deleting", file.path):
            file.close()
            self._disk.unlink(file.path)

    def _read_first_header(self, older: Sequence[Path]) -> SnapshotHeader | None:
        """Return the header of the first file in `older`, or None if the list is empty or that header is invalid."""
        if not older:
            return None
        file = self._disk.open(older[0])
        try:
            return self._read_header(file)[0]
        except StorageRefused:
            return None
        finally:
            file.close()

    def _read_header(self, file: DiskFile) -> tuple[SnapshotHeader, int]:
        header, seed = decode_header(file.path, file.read(HEADER_BYTES, 0))
        if header.cluster_id != self._cluster_id:
            raise JournalForeign(
                file.path, found=f"cluster {header.cluster_id}", expected=f"cluster {self._cluster_id}"
            )
        return header, seed


class SnapshotWriter:
    """Writes one snapshot to a temporary file. Call `write` for each chunk, and then `finish` or `abandon`."""

    def __init__(self, store: SnapshotStore, header: SnapshotHeader, file: DiskFile) -> None:
        self._store = store
        self._header = header
        self._file = file
        self._framing = Framing(header)
        self._end = 0
        self._append_bytes(self._framing.page)

    def write(self, chunk: bytes) -> None:
        """Append and sync a chunk of 1 to CHUNK_BYTES_MAX bytes."""
        assert 0 < len(chunk) <= CHUNK_BYTES_MAX
        self._append_bytes(self._framing.frame(chunk))
        with convert_disk_errors("writing to", self._file.path):
            self._file.sync()  # one large sync at the end would delay the journal's syncs

    def finish(self) -> bool:
        """Complete and sync the file, and make it the newest snapshot.

        If the store has a snapshot at this or a later index by now, delete the file and return False.
        """
        self._append_bytes(self._framing.frame(b""))
        return self._store.finish(self._header, self._file)

    def abandon(self) -> None:
        self._store.abandon(self._file)

    def _append_bytes(self, data: bytes) -> None:
        with convert_disk_errors("writing to", self._file.path):
            self._file.write(data, self._end)
        self._end += len(data)


def snapshot_file_name(header: SnapshotHeader) -> str:
    return f"{header.index:020d}{SUFFIX}"


def parse_snapshot_index(path: Path) -> int:
    """Return the log index that is encoded in a snapshot's file name."""
    return int(path.name.removesuffix(SUFFIX))
