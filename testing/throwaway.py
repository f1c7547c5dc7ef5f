"""The disk and the network of a node that has no peers, and whose folder is thrown away."""

import os
from pathlib import Path

from typing_extensions import override

from garbagetruck.cluster.raft.disk import DiskFile, RealDisk
from garbagetruck.cluster.raft.network import LinkOwner, Network
from garbagetruck.cluster.raft.settings import RaftMember


class UnsyncedFile:
    """A `DiskFile` that is open only during a call, because Windows cannot rename or remove an open file."""

    def __init__(self, path: Path) -> None:
        self.path = self.now_at = path

    def size(self) -> int:
        return self.now_at.stat().st_size

    def read(self, length: int, offset: int) -> bytes:
        with self.now_at.open("rb") as file:
            file.seek(offset)
            return file.read(length)

    def write(self, data: bytes, offset: int) -> None:
        with self.now_at.open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def allocate(self, size: int) -> None:
        self.truncate(max(size, self.size()))

    def truncate(self, size: int) -> None:
        os.truncate(self.now_at, size)

    def sync(self) -> None:
        pass

    write_durably = write
    sync_all = sync
    close = sync


class UnsyncedDisk(RealDisk):
    """Never waits for the disk, so a test is as quick on a slow one."""

    def __init__(self) -> None:
        self._files: dict[Path, UnsyncedFile] = {}

    @override
    def create(self, path: Path) -> DiskFile:
        path.touch(exist_ok=False)
        return self.open(path)

    @override
    def open(self, path: Path) -> DiskFile:
        path.stat()  # raises if it is missing
        return self._files.setdefault(path, UnsyncedFile(path))

    @override
    def rename(self, source: Path, target: Path) -> None:
        source.replace(target)
        if file := self._files.pop(source, None):
            file.now_at = target

    @override
    def sync_folder(self, folder: Path) -> None:
        pass


class NoNetwork(Network):
    """Opens no port."""

    @override
    async def listen(self, own: RaftMember, owner: LinkOwner) -> None:
        pass

    @override
    async def dial(self, peer: RaftMember, owner: LinkOwner) -> None:
        raise OSError("a test cluster has one node")

    @override
    async def close(self) -> None:
        pass
