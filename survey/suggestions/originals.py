"""Finds, for a path, the file from whose name it may have been made.

A *key* is an original's name, with or without its extension, or the id that is the name of its folder. An id is known
in the whole place. Any other key is known only in the original's folder, in the folders right below it, and in folders
with the same dates and ids. A look-up costs the same however many files share a name.
"""

import re
from array import array
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.paths import has_extension, strip_extension
from garbagetruck.survey.rules.shapes import is_id, take_varying_segments
from garbagetruck.survey.suggestions.records import NO_FILE

SUFFIX_PARTS_MAX = 12
PREFIX_PARTS_MAX = 3
FOLDERS_MAX = 4
"""How far above a file a folder may lie that is named after its original."""

_SEPARATOR = re.compile(rb"[-._@~=,+! ]")
_GLUED_LETTER = re.compile(rb"[^.]{6,}[a-z]")
_SIZED_STEM = re.compile(rb".+-(?:\d+x\d+|scaled)", re.DOTALL)
_KEYS_PER_FILE = 6
_CHECK_BITS = 32
_CHECK_MASK = (1 << _CHECK_BITS) - 1
_ANYWHERE = b"\0"


class Match(NamedTuple):
    """That `path[start:end]` is a key of the file `original`."""

    original: int
    start: int
    end: int


class Originals:
    """The files from which others may be derived. Of those that share a key, the one that was given first wins."""

    def __init__(self, files: Files, originals: Iterable[int], count: int) -> None:
        self._slots = array("Q", [0]) * (count * (_KEYS_PER_FILE + 1) + 1)
        """A hash table with open addressing. A slot has a file's number plus one, and a part of its key's hash."""
        self._may_be_key = bytearray(8 * count + 1)
        """By the hash of a word. It saves most look-ups."""
        resized = array("I")
        for file in originals:
            folder, _, name = files.get_raw_path(file).rpartition(b"/")
            stem = strip_extension(name)
            scopes = (_ANYWHERE,) if is_id(stem) else (folder + b"/", take_varying_segments(folder))
            self._add(file, name, scopes)
            self._add(file, stem, scopes)
            if is_id(parent := folder.rpartition(b"/")[2]):
                self._add(file, parent, (_ANYWHERE,))
            if _SIZED_STEM.fullmatch(stem):
                resized.append(file)
        for file in resized:  # a post may show only `cat-300x200.jpg`, and then stands for `cat.jpg` and its sizes
            folder, _, name = files.get_raw_path(file).rpartition(b"/")
            self._add(file, strip_extension(name).rpartition(b"-")[0], (folder + b"/",))

    def find(self, path: bytes, file: int) -> Iterator[Match]:
        """Yield the originals that the file with this path may have, beginning with the closest fit."""
        for start, end in list_spans(path):
            word = path[start:end]
            if self._may_be_key[hash(word) % len(self._may_be_key)]:
                for scope in _list_scopes(path[:start].rpartition(b"/")[0]):
                    original = (self._slots[self._locate(hash((scope, word)))] >> _CHECK_BITS) - 1
                    if original not in (NO_FILE, file):
                        yield Match(original, start, end)
                        break

    def _add(self, file: int, word: bytes, scopes: Iterable[bytes]) -> None:
        self._may_be_key[hash(word) % len(self._may_be_key)] = 1
        for scope in scopes:
            hashed = hash((scope, word))
            if not self._slots[slot := self._locate(hashed)]:
                self._slots[slot] = (file + 1) << _CHECK_BITS | hashed & _CHECK_MASK

    def _locate(self, hashed: int) -> int:
        """Return the slot that has this hash, or else the empty one where it belongs."""
        slots = self._slots
        slot = hashed % len(slots)
        while (entry := slots[slot]) and (entry ^ hashed) & _CHECK_MASK:
            slot = (slot + 1) % len(slots)
        return slot


def _list_scopes(folder: bytes) -> tuple[bytes, ...]:
    return _ANYWHERE, folder + b"/", folder.rpartition(b"/")[0] + b"/", take_varying_segments(folder)


def list_spans(path: bytes) -> Iterator[tuple[int, int]]:
    """Yield the parts of a path that may be a key: before a suffix, after a prefix, and as a folder."""
    start = path.rfind(b"/") + 1
    cuts = [each.start() for each in _SEPARATOR.finditer(path, start + 1)]
    stem_end = path.rfind(b".") if has_extension(path[start + 1 :]) else len(path)
    yield start, len(path)
    for cut in reversed(cuts[-SUFFIX_PARTS_MAX:]):
        yield start, cut
    for cut in cuts[:PREFIX_PARTS_MAX]:
        if cut + 1 < stem_end and b" " not in path[start : cut + 1]:
            yield cut + 1, len(path)
            yield cut + 1, stem_end
    if _GLUED_LETTER.fullmatch(path, start, stem_end):
        yield start, stem_end - 1
    for _ in range(FOLDERS_MAX):
        if not start:
            break
        end = start - 1
        start = path.rfind(b"/", 0, end) + 1
        yield start, end
