"""The address book: a file in which a node saves the members' addresses, so that it can find them after a restart."""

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
    """A member's id and its four addresses, each as `host:port`. An unknown address is an empty string."""

    id: str
    api: str
    http: str
    raft: str
    peer: str

    def addresses(self) -> frozenset[str]:
        """Return the member's non-empty addresses, with `localhost` normalised to 127.0.0.1."""
        all_addresses = (self.api, self.http, self.raft, self.peer)
        return frozenset(each.replace("localhost:", "127.0.0.1:") for each in all_addresses if each)


@dataclass(frozen=True, slots=True)
class SavedAddresses:
    """The addresses of all members, as they were at the log index `index`."""

    index: int
    places: tuple[MemberAddresses, ...]


class AddressBook:
    """Reads and writes `members.json` in the data folder, which stores the members' last known addresses.

    A restarted node uses the file to find members that are not in its configuration. A damaged file is an error. The
    methods block for some milliseconds, so a running node calls them on a thread.
    """

    def __init__(self, folder: Path) -> None:
        self._path = folder / BOOK

    def load(self) -> SavedAddresses | None:
        """Return the saved addresses, or None if there is no file.

        Raise `IdentityError` if the file is unreadable, damaged, or in another format.
        """
        try:
            with self._path.open("rb") as stream:
                content = json.loads(stream.read(BOOK_BYTES_MAX))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            raise self._build_damaged_file_error(str(error)) from error
        if not isinstance(content, dict) or content.get("format") != BOOK_FORMAT:
            raise self._build_damaged_file_error(f"its format is not {BOOK_FORMAT}")
        index = content.get("index")
        rows = content.get("members")
        if content.get("crc32") != _checksum(index, rows):
            raise self._build_damaged_file_error("its checksum is wrong")
        try:
            return msgspec.convert({"index": index, "places": rows}, SavedAddresses)
        except msgspec.ValidationError as error:
            raise self._build_damaged_file_error(f"it has invalid or missing fields ({error})") from error

    def store(self, saved: SavedAddresses) -> None:
        """Replace the saved addresses atomically. Raise `DiskFailed` if the file cannot be written."""
        rows = [asdict(member) for member in saved.places]
        content = {"format": BOOK_FORMAT, "index": saved.index, "members": rows, "crc32": _checksum(saved.index, rows)}
        try:
            replace_file(self._path, json.dumps(content, indent=1) + "\n")
        except OSError as error:
            raise DiskFailed(self._path, "writing", error) from error

    def _build_damaged_file_error(self, reason: str) -> IdentityError:
        return IdentityError(
            f"{self._path} is damaged: {reason}. It holds only the members' addresses: remove it, check that"
            " cluster.members names them, and start the node again"
        )


def _checksum(index: object, rows: object) -> int:
    return zlib.crc32(json.dumps([index, rows], sort_keys=True).encode())
