"""The object store of a chaos run: a folder of immutable files that leases protect and cleanups delete.

Each object appears atomically, and has a unique identity. Clients never replace an object, and never remove one that
was written in time, so an object can only disappear through a cleanup. Deletions are detected by scanning the file
system, and not from the cluster's reports.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.chaos.history import NEVER_NS, Gone, History, Left, Written

SCAN_INTERVAL_S = 0.05
TOKEN_ATTRIBUTE = "user.garbagetruck.fencing_token"  # noqa: S105  # This is an attribute name, not a secret.
HIDDEN = "."


@dataclass(slots=True)
class _Object:
    id: str
    identity: tuple[int, int]
    """The file's inode number and modification time. The inode alone is not enough, because inodes are reused."""
    present_ns: int


class ObjectFolder:
    """Writes the clients' files, and records in the history when each file appears and disappears.

    `folder` is the root of the file handler. `drafts` is another folder on the same file system. The methods make
    blocking system calls.
    """

    def __init__(self, folder: Path, drafts: Path, history: History, now_ns: Callable[[], int]) -> None:
        self._folder = folder
        self._drafts = drafts
        self._history = history
        self._now_ns = now_ns
        self._objects: dict[str, _Object] = {}
        self._serial = 0

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys of the objects that have been written, and that no scan has found to be deleted."""
        return tuple(self._objects)

    def put(self, key: str, *, client: str, lease_id: str, token: int, until_ns: int) -> str:
        """Create the key's object, and return its id. Return an empty string if the object already exists.

        If the write turns out to have finished after `until_ns`, when the lease ends, the object is removed before any
        scan can see it, and the result is also empty.
        """
        self._serial += 1
        object_id = f"{key}#{self._serial}"
        draft = self._drafts / str(self._serial)
        draft.write_text(f"{object_id} under lease {lease_id}\n", encoding="utf-8")
        # Without extended attributes, no token is stored, and the handler can only compare the file's identity.
        with contextlib.suppress(OSError):
            os.setxattr(str(draft), TOKEN_ATTRIBUTE, str(token).encode())
        status = draft.stat()
        before_ns = self._now_ns()
        try:
            (self._folder / key).hardlink_to(draft)
        except FileExistsError:
            return ""
        finally:
            draft.unlink()
        if self._now_ns() >= until_ns:
            (self._folder / key).unlink(missing_ok=True)
            return ""
        if key in self._objects:
            self.scan()  # The key's previous object is gone, but no scan has recorded that yet.
        self._objects[key] = _Object(object_id, (status.st_ino, status.st_mtime_ns), before_ns)
        self._history.add(Written(client=client, key=key, object_id=object_id, lease_id=lease_id, at_ns=self._now_ns()))
        return object_id

    def create_unleased_object(self, key: str) -> None:
        """Create an object that is never leased, and so must never be deleted."""
        self._history.foreign.add(key)
        self.put(key, client="", lease_id="", token=0, until_ns=NEVER_NS)

    def scan(self) -> None:
        """Scan the folder, and record each object that has disappeared since the previous scan."""
        began_ns = self._now_ns()
        identities: dict[str, tuple[int, int]] = {}
        for entry in os.scandir(self._folder):
            if not entry.name.startswith(HIDDEN):
                with contextlib.suppress(FileNotFoundError):
                    status = entry.stat(follow_symlinks=False)
                    identities[entry.name] = (status.st_ino, status.st_mtime_ns)
        ended_ns = self._now_ns()
        for key, known in list(self._objects.items()):
            if identities.get(key) == known.identity:
                known.present_ns = began_ns
                continue
            del self._objects[key]
            self._history.add(Gone(key=key, object_id=known.id, present_ns=known.present_ns, absent_ns=ended_ns))

    def close(self) -> None:
        """Scan the folder one last time, and record the objects that still exist."""
        self.scan()
        for key, known in self._objects.items():
            self._history.add(Left(key=key, object_id=known.id, at_ns=self._now_ns()))

    async def scan_periodically(self) -> None:
        """Scan the folder at regular intervals, until cancelled."""
        while True:
            self.scan()
            await asyncio.sleep(SCAN_INTERVAL_S)
