"""Searches text for many names at once, in time that grows with the text and not with the names.

A *needle* is a squeezed spelling of a name. An automaton of whole needles would be large and slow, so it has only an
*anchor* of each, which is a few of its bytes. Where an anchor occurs, the needle is compared. An anchor that turns out
to be common in the text gives way to another one, and in the end to the whole needle.
"""

from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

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
SHARES_MAX = 4
"""The most needles that have the same anchor."""
MISSES_MAX = 10
"""An anchor is common if it has occurred more often than this without its needle."""
PATIENCE_MIN = 10_000

_IS_DIGIT = bytes(bytes([each]).isdigit() for each in range(256))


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
        self._common: set[bytes] = set()
        """The anchors that have often occurred without their needles."""
        self._anchors: list[bytes] = []
        self._misses: Counter[int] = Counter()
        """How often each needle's anchor has occurred in vain, by the needle's number."""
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
                    self._misses[number] += 1
                    self._patience -= 1
            if self._patience < 0:
                self._build_automaton()

    def _build_automaton(self) -> None:
        self._automaton: BytesAhoCorasick | None = None
        self._common.update(self._anchors[number] for number, misses in self._misses.items() if misses > MISSES_MAX)
        self._misses.clear()
        self._needles = [each for each in self._needles if each not in self._dropped]
        self._dropped.clear()
        self._patience = PATIENCE_MIN + 2 * MISSES_MAX * len(self._needles)
        """The number of further misses that cost about as much as building again does."""
        self._anchors = []
        self._offsets = array("I")
        shares: dict[bytes, int] = {}
        for needle in self._needles:
            offset, anchor = self._choose_anchor(needle, shares)
            self._offsets.append(offset)
            self._anchors.append(anchor)
            shares[anchor] = shares.get(anchor, 0) + 1
        shares.clear()
        self._anchor_bytes_max = max(map(len, self._anchors), default=0)
        if self._anchors:
            is_small = sum(map(len, self._anchors)) <= TABLE_BYTES_MAX
            kind = Implementation.DFA if is_small else Implementation.ContiguousNFA
            self._automaton = BytesAhoCorasick(self._anchors, implementation=kind)

    def _choose_anchor(self, needle: bytes, shares: Mapping[bytes, int]) -> tuple[int, bytes]:
        """Return a part of the needle that is neither common nor crowded, or else all of it, and where that begins."""
        for offset in _list_offsets(needle):
            anchor = needle[offset : offset + ANCHOR_BYTES]
            if shares.get(anchor, 0) < SHARES_MAX and anchor not in self._common:
                return offset, anchor
        return 0, needle


def _list_offsets(needle: bytes) -> Iterator[int]:
    """Yield where an anchor may begin, the best first.

    Names tend to begin alike, so later parts are better. And the automaton passes quickly over words if no anchor
    begins with a letter.
    """
    last = len(needle) - ANCHOR_BYTES
    digits = needle.translate(_IS_DIGIT)
    offset = last + 1
    while offset > 0 and (offset := digits.rfind(1, 0, offset)) >= 0:
        yield offset
    yield from range(last, -1, -1)
