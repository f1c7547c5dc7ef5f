"""A fast disk and a dummy Raft network for the test node, which has no peers and whose data is disposable."""

import os
from pathlib import Path
from typing import override

from garbagetruck.cluster.raft.disk import DiskFile, RealDisk
from garbagetruck.cluster.raft.network import LinkOwner, Network
from garbagetruck.cluster.raft.settings import RaftMember


class UnsyncedFile:
    """A `DiskFile` that never syncs to disk.

    It opens the file anew for each call, because Windows cannot rename or remove open files.
    """

    def __init__(self, path: Path) -> None:
        self.path = self.current_path = path

    def size(self) -> int:
        return self.current_path.stat().st_size

    def read(self, length: int, offset: int) -> bytes:
        with self.current_path.open("rb") as file:
            file.seek(offset)
            return file.read(length)

    def write(self, data: bytes, offset: int) -> None:
        with self.current_path.open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def allocate(self, size: int) -> None:
        self.truncate(max(size, self.size()))

    def truncate(self, size: int) -> None:
        os.truncate(self.current_path, size)

    def sync(self) -> None:
        pass

    write_durably = write
    sync_all = sync
    close = sync


class UnsyncedDisk(RealDisk):
    """A disk that skips every fsync, so that tests are fast even on slow storage."""

    def __init__(self) -> None:
        self._files: dict[Path, UnsyncedFile] = {}

    @override
    def create(self, path: Path) -> DiskFile:
        path.touch(exist_ok=False)
        return self.open(path)

    @override
    def open(self, path: Path) -> DiskFile:
        path.stat()  # this raises if the file is missing
        return self._files.setdefault(path, UnsyncedFile(path))

    @override
    def rename(self, source: Path, target: Path) -> None:
        source.replace(target)
        if file := self._files.pop(source, None):
            file.current_path = target

    @override
    def sync_folder(self, folder: Path) -> None:
        pass


class NoNetwork(Network):
    """A Raft network that listens on no port and connects to no peer."""

    @override
    async def listen(self, own: RaftMember, owner: LinkOwner) -> None:
        pass

    @override
    async def dial(self, peer: RaftMember, owner: LinkOwner) -> None:
        raise OSError("a test cluster has one node")

    @override
    async def close(self) -> None:
        pass
