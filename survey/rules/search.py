"""Searches text for many names at once, in time that grows with the text and not with the names.

A *needle* is a squeezed spelling of a name. An automaton of whole needles would be large and slow, so it has only an
*anchor* of each, which is a few bytes that no other needle has as its anchor. Where an anchor occurs, the needle is
compared. An anchor that turns out to be common in the text gives way to its whole needle.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator
from itertools import compress

from ahocorasick_rs import BytesAhoCorasick, Implementation

from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text
from garbagetruck.survey.rules.spelling import squeeze

NEEDLES_MAX = 250_000
"""The most needles in one reading of the text. More take further readings, so that memory stays bounded."""
ANCHOR_BYTES = 8
TABLE_BYTES_MAX = 200_000
"""The most bytes of anchors for the fastest kind of automaton, which takes up to a kilobyte for each of them."""
WINDOW_BYTES = 1 << 17
"""How much text the automaton gets at once, which bounds the list of its matches."""
MISSES_MIN = 10_000


def find_mentions(
    wanted: Iterable[tuple[int, Iterable[bytes]]], read: Callable[[], Iterable[Text]]
) -> Iterator[tuple[int, Column]]:
    """Yield each file that the text mentions, with the first column that does so.

    `wanted` has each file with its needles. `read` yields the whole text, and is not called if no file is wanted.
    """
    owners: dict[bytes, array[int]] = {}
    for file, needles in wanted:
        for needle in needles:
            # A name without a letter or digit cannot be searched for, so any text counts as a mention.
            owners.setdefault(needle or SEPARATOR, array("I")).append(file)
        if len(owners) >= NEEDLES_MAX:
            yield from _search_once(owners, read())
            owners = {}
    if owners:
        yield from _search_once(owners, read())


def _search_once(owners: dict[bytes, array[int]], texts: Iterable[Text]) -> Iterator[tuple[int, Column]]:
    search = Search(owners)
    mentioned: set[int] = set()
    for column, values in texts:
        for needle, _ in search.find_in(squeeze(values) + SEPARATOR):
            search.drop(needle)
            for file in owners[needle]:
                if file not in mentioned:
                    mentioned.add(file)
                    yield file, column


class Search:
    """The needles that are still wanted. None may be empty."""

    def __init__(self, needles: Iterable[bytes]) -> None:
        self._needles = list(needles)
        self._dropped: set[bytes] = set()
        self._is_common = bytearray(len(self._needles))
        """For each needle, 1 if its anchor has occurred without it."""
        self._build_automaton()

    def drop(self, needle: bytes) -> None:
        """Look for a needle no longer, even in the text that is being searched."""
        self._dropped.add(needle)

    def find_in(self, text: bytes) -> Iterator[tuple[bytes, int]]:
        """Yield the needles that the text has, at least once for each position at which they begin."""
        for start in range(0, len(text), WINDOW_BYTES):
            if self._automaton is None:
                return
            window = text[start : start + WINDOW_BYTES + self._anchor_bytes_max]
            for number, at, _ in self._automaton.find_matches_as_indexes(window, overlapping=True):
                needle = self._needles[number]
                position = start + at - self._offsets[number]
                if position >= 0 and text.startswith(needle, position) and needle not in self._dropped:
                    yield needle, position
                else:
                    self._is_common[number] = 1
                    self._misses += 1
            if self._misses > MISSES_MIN + 10 * len(self._needles):  # they have cost about as much as building does
                self._build_automaton()

    def _build_automaton(self) -> None:
        self._automaton: BytesAhoCorasick | None = None
        is_wanted = [each not in self._dropped for each in self._needles]
        self._is_common = bytearray(compress(self._is_common, is_wanted))
        self._needles = list(compress(self._needles, is_wanted))
        self._dropped.clear()
        self._misses = 0
        self._offsets = array("I")
        anchors: list[bytes] = []
        taken: set[bytes] = set()
        for needle, is_common in zip(self._needles, self._is_common, strict=True):
            offset, anchor = (0, needle) if is_common else _choose_anchor(needle, taken)
            self._offsets.append(offset)
            anchors.append(anchor)
            taken.add(anchor)
        taken.clear()
        self._anchor_bytes_max = max(map(len, anchors), default=0)
        if anchors:
            is_small = sum(map(len, anchors)) <= TABLE_BYTES_MAX
            kind = Implementation.DFA if is_small else Implementation.ContiguousNFA
            self._automaton = BytesAhoCorasick(anchors, implementation=kind)


def _choose_anchor(needle: bytes, taken: set[bytes]) -> tuple[int, bytes]:
    """Return a part of the needle that is not taken, or else all of it, and where that begins.

    Names tend to begin alike, so the parts are tried from the end.
    """
    for offset in range(len(needle) - ANCHOR_BYTES, -1, -ANCHOR_BYTES // 2):
        if (anchor := needle[offset : offset + ANCHOR_BYTES]) not in taken:
            return offset, anchor
    return 0, needle
