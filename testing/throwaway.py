"""The disk and the network of a node that has no peers, and whose folder is thrown away."""

import os
from pathlib import Path

from typing_extensions import override

from garbagetruck.cluster.raft.disk import DiskFile, RealDisk, RealFile
from garbagetruck.cluster.raft.network import LinkOwner, Network
from garbagetruck.cluster.raft.settings import RaftMember


class UnsyncedFile(RealFile):
    @override
    def write_durably(self, data: bytes, offset: int) -> None:
        self.write(data, offset)

    @override
    def allocate(self, size: int) -> None:
        self.truncate(max(size, self.size()))

    @override
    def sync(self) -> None:
        pass

    @override
    def sync_all(self) -> None:
        pass


class UnsyncedDisk(RealDisk):
    """Never waits for the disk, so a test is as quick on a slow one."""

    @override
    def create(self, path: Path) -> DiskFile:
        return UnsyncedFile(path, os.O_CREAT | os.O_EXCL)

    @override
    def open(self, path: Path) -> DiskFile:
        return UnsyncedFile(path, 0)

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
