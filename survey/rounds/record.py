"""FORMAT: the *record*, in which the rounds of a place remember its files. This module does no I/O.

    signature (32 bytes) | length of the header (8 bytes) | header, as JSON | one row for each path, ordered by key

A place may be public, so the record has paths and columns only as hashes under the cluster's key. A record that is
damaged, or that was written for another cluster or place, fails its signature, and counts as lost.
"""

import hmac
import struct
from bisect import bisect_left
from collections.abc import Iterator
from hashlib import blake2b
from typing import NamedTuple

import msgspec

NO_SOURCE = 0
LEASE = 1
"""The source of the evidence that a lease on the file has ended."""

NEVER_DUE, WAS_DUE, MAY_HAVE_BEEN_DUE = range(3)
"""Whether a survey has let this file go. That is in doubt after a lost record, and once it was spared or replaced."""

_ROW = struct.Struct("<QQqqqIIIBBB?")
_KEY = struct.Struct("<Q")
_SIGNATURE_BYTES = 32
_LENGTH_BYTES = 8
_SORTED_PARTS = 256


class Entry(NamedTuple):
    """What is known of one path, and of the file that was last listed there."""

    key: int
    version: int
    path_order: int
    """Tells which of two paths was first listed later."""
    file_order: int
    """The same for this very file, which may have replaced another."""
    missed_ms: int = 0
    """When a survey first missed the file, or first found that a row wants it back. 0 if neither is so."""
    source: int = NO_SOURCE
    """What the evidence comes from: the hash of a column or of a query, or `LEASE`."""
    claim: int = 0
    mention: int = NO_SOURCE
    """The hash of a column that mentions the file, or that wants it back."""
    searches: int = 0
    """How many searches have not found the file since it was missed, up to two."""
    standing: int = 0
    due: int = NEVER_DUE
    is_handed_over: bool = False
    """True if the round has left the file to a cleanup, and has not only found it due."""


class Header(msgspec.Struct, frozen=True, kw_only=True):
    serial: str = ""
    number: int = 0
    """How many rounds have listed a file for the first time."""
    situation: int = 0
    """A hash of the cluster's incarnation, and of the identities of the databases."""
    declarations: list[list[int]] = []
    """The sources of each declaration."""
    searched_ms: int | None = None
    exceeded: int | None = None
    """The limit that files have gone beyond, for as long as they wait."""


class Hashes:
    """The keyed hashes of one place."""

    def __init__(self, key: bytes, target: str) -> None:
        self._key = hmac.digest(key, target.encode(), "sha256")
        self._of_path = blake2b(key=self._key, digest_size=8, person=b"path")

    def of_path(self, path: bytes) -> int:
        hashed = self._of_path.copy()
        hashed.update(path)
        return int.from_bytes(hashed.digest())

    def of_words(self, *words: str) -> int:
        """Return a number of 32 bits that is neither `NO_SOURCE` nor `LEASE`."""
        text = "\0".join(words).encode(errors="surrogatepass")
        return int.from_bytes(blake2b(text, key=self._key, digest_size=4, person=b"words").digest()) | 2

    def sign(self, body: bytes | bytearray | memoryview) -> bytes:
        return hmac.digest(self._key, body, "sha256")


def hash_version(size: int, version: int) -> int:
    return (size * 0x9E3779B97F4A7C15 + version) % (1 << 64)


class Entries:
    """Entries by their position. An object for each would take several times the memory."""

    def __init__(self, rows: bytes | memoryview = b"") -> None:
        self.rows = bytearray(rows)

    def __len__(self) -> int:
        return len(self.rows) // _ROW.size

    def __getitem__(self, position: int) -> Entry:
        return Entry._make(_ROW.unpack_from(self.rows, position * _ROW.size))

    def __setitem__(self, position: int, entry: Entry) -> None:
        _ROW.pack_into(self.rows, position * _ROW.size, *entry)

    def __iter__(self) -> Iterator[Entry]:
        return map(self.__getitem__, range(len(self)))

    def append(self, entry: Entry) -> None:
        self.rows += _ROW.pack(*entry)

    def sort(self) -> Entries:
        """Return the entries in the order of their keys, without those that have no standing."""
        parts = [bytearray() for _ in range(_SORTED_PARTS)]
        for entry in self:
            if entry.standing:
                parts[entry.key * _SORTED_PARTS >> 64] += _ROW.pack(*entry)
        ordered = Entries()
        for part in parts:
            ordered.rows += b"".join(_ROW.pack(*each) for each in sorted(_ROW.iter_unpack(part)))
            part.clear()
        return ordered


class Record:
    """A header, and entries that are sorted."""

    def __init__(self, header: Header | None = None, entries: Entries | None = None) -> None:
        self.header = header or Header()
        self.entries = entries or Entries()
        self._keys = memoryview(self.entries.rows).cast("Q")[:: _ROW.size // _KEY.size]

    def find(self, key: int) -> Entry | None:
        position = bisect_left(self._keys, key)
        return self.entries[position] if position < len(self._keys) and self._keys[position] == key else None

    def encode(self, hashes: Hashes) -> bytes:
        header = msgspec.json.encode(self.header)
        body = len(header).to_bytes(_LENGTH_BYTES) + header + self.entries.rows
        return hashes.sign(body) + body

    @classmethod
    def decode(cls, stored: bytes | None, hashes: Hashes) -> Record:
        """Return the record, or an empty one if it is lost."""
        body = memoryview(stored or b"")[_SIGNATURE_BYTES:]
        if not stored or not hmac.compare_digest(stored[:_SIGNATURE_BYTES], hashes.sign(body)):
            return cls()
        end = _LENGTH_BYTES + int.from_bytes(body[:_LENGTH_BYTES])
        return cls(msgspec.json.decode(body[_LENGTH_BYTES:end], type=Header), Entries(body[end:]))
