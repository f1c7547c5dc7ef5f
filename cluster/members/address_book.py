"""The members' addresses as a node stores them for its next start."""

import json
import zlib
from dataclasses import asdict, dataclass
from pathlib import Path

import msgspec

from garbagetruck.base.files import replace_file
from garbagetruck.cluster.members.identity import IdentityError
from garbagetruck.cluster.raft.errors import DiskFailed

BOOK_FORMAT = 1
BOOK_BYTES_MAX = 1024 * 1024
BOOK = "members.json"


@dataclass(frozen=True, slots=True)
class MemberAddresses:
    """A node and its four addresses, each as `host:port`; empty is one that is not known."""

    id: str
    api: str
    http: str
    raft: str
    peer: str

    def addresses(self) -> frozenset[str]:
        """The known addresses, with localhost written as 127.0.0.1."""
        every = (self.api, self.http, self.raft, self.peer)
        return frozenset(each.replace("localhost:", "127.0.0.1:") for each in every if each)


@dataclass(frozen=True, slots=True)
class SavedAddresses:
    """The addresses of all members, as of one log index."""

    index: int
    places: tuple[MemberAddresses, ...]


class AddressBook:
    """`members.json` in the data folder, by which a restarted node finds members that its configuration lacks.

    A damaged file is refused. Calls block for milliseconds, so a serving node makes them off the loop.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / BOOK

    def load(self) -> SavedAddresses | None:
        """What was stored last, or None. Raises `IdentityError` for what this version did not write."""
        try:
            with self._path.open("rb") as stream:
                content = json.loads(stream.read(BOOK_BYTES_MAX))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise self._damaged(str(error)) from error
        if not isinstance(content, dict) or content.get("format") != BOOK_FORMAT:
            raise self._damaged(f"it is not of format {BOOK_FORMAT}")
        index = content.get("index")
        rows = content.get("members")
        if content.get("crc32") != _checksum(index, rows):
            raise self._damaged("its checksum is wrong")
        try:
            return msgspec.convert({"index": index, "places": rows}, SavedAddresses)
        except msgspec.ValidationError as error:
            raise self._damaged(f"its fields are not those of members ({error})") from error

    def store(self, saved: SavedAddresses) -> None:
        """Replace the stored addresses. Raises `DiskFailed`."""
        rows = [asdict(member) for member in saved.places]
        content = {"format": BOOK_FORMAT, "index": saved.index, "members": rows, "crc32": _checksum(saved.index, rows)}
        try:
            replace_file(self._path, json.dumps(content, indent=1) + "\n")
        except OSError as error:
            raise DiskFailed(self._path, "writing", error) from error

    def _damaged(self, reason: str) -> IdentityError:
        return IdentityError(
            f"{self._path} is damaged: {reason}. It holds only the members' addresses: remove it, check that"
            " cluster.members names them, and start the node again"
        )


def _checksum(index: object, rows: object) -> int:
    return zlib.crc32(json.dumps([index, rows], sort_keys=True).encode())
