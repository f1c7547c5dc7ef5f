"""The last check of a scan: which names stand anywhere in the raw references. It needs no parser. Pure.

A name is mentioned if one of these is found, in any of its `spellings`:

- Its mark, as whole words anywhere in a line. The mark is the shortest ending that tells something, which is mostly the
  base name: `a.jpg` of `old/a.jpg`, but `photos/17` and `7/index.html`.
- A shorter ending, as a whole cell.
- A folder above it, as the end of a cell.

A cell that is exactly the name of a referenced thing means that thing, unless the two names have the same words.

Time is linear in the text. Hashes stand in for names to save memory, and a collision only spares a thing.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from itertools import accumulate, chain, compress, count, filterfalse
from operator import itemgetter

from garbagetruck.cli.scan.spellings import folded, spellings, words

NAMESAKES_MAX = 10
"""An ending that more of the sought names have tells nothing."""
MARK_WORDS_MAX = 32
PATH_PARTS_MAX = 32
OVERLAP_CHARACTERS = 16 << 10
"""A long line is searched in parts. They overlap by more than an encoded mark."""
LINE_NUMBERS_MAX = 1_000
"""Of further mentions only the list is remembered."""

_LINE_END = re.compile(r"[\n\r\0]")
_CELL_END = re.compile(r'[,;|\t"{}]')
_UTF_16 = re.compile(r"\0[^\0]\0[^\0]\0")
_PLAIN = re.compile(r"[a-z]*|[0-9]{1,9}")
"""A bare word or number, which a list has for many reasons."""
_SHORT = re.compile(r"[a-z]{0,3}|[0-9]{1,9}")
"""Such a base name tells nothing without its folder."""
_LETTER = re.compile(r"[^\W_]")
_TAIL = slice(-3, None)


class Mentions:
    """Call `seek` once, `search` for each list, and then `place_of` for each name."""

    def __init__(self) -> None:
        self._common: set[int] = set()
        """The endings that too many names have."""
        self._places: dict[int, str] = {}
        """Where each mark, shorter ending and folder was found; empty if nowhere."""
        self._lengths: dict[str, set[int]] = defaultdict(set)
        """How many words the marks have, by the tail of their last word."""
        self._tails: set[str] = set()
        """Those of the shorter endings and the folders. Like `_lengths`, they rule out most text at once."""
        self._others: set[int] = set()
        self._twins: dict[int, str] = {}
        """Where the exact names of other things stand that contain a mark, by their words."""
        self._root = ""
        self._found = 0

    def seek(self, names: Callable[[], Iterable[str]], others: Iterable[str], root: str) -> None:
        """`others`: the names of the referenced things. In a list, `root` may stand before a name."""
        self._others, self._root = set(map(hash, chain.from_iterable(map(spellings, others)))), root
        while True:  # each round makes the common endings one folder longer
            counts = Counter(hash(self._short_endings(next(_paths(each)))[-1]) for each in names())
            if not (common := {each for each, sharing in counts.items() if sharing > NAMESAKES_MAX} - self._common):
                break
            self._common |= common
        del counts
        for path in chain.from_iterable(map(_paths, names())):
            mark, parts = self._signs(path)
            self._places.update(dict.fromkeys(map(hash, [mark, *parts]), ""))
            self._tails.update(each[_TAIL] for each in path.split("/"))
            if mark:
                self._lengths[mark[-1][_TAIL]].add(len(mark))

    def search(self, title: str, pieces: Iterable[str]) -> None:
        """`pieces`: the whole text of a list."""
        for number, line in _lines(pieces):
            place = f"{title}, line {number}" if self._found < LINE_NUMBERS_MAX else title
            cells: set[str] = set()
            for spelling in spellings(line):
                self._search_words(spelling, place)
                cells.update(() if self._is_other(spelling) else _CELL_END.split(spelling))
            for cell in filterfalse(self._is_other, filterfalse(_PLAIN.fullmatch, cells)):
                if not _PLAIN.fullmatch(path := folded(cell).strip(" '")):
                    self._search_cell(path, place)

    def search_references(self, title: str, references: Iterable[str]) -> None:
        """Each counts as one cell: see `is_no_cell`."""
        for each in chain.from_iterable(map(spellings, references)):
            self._search_cell(folded(each), title)

    def place_of(self, name: str) -> str:
        """Where a sought name is mentioned; empty if nowhere."""
        mark: tuple[str, ...] = ()
        for path in _paths(name):
            mark, parts = self._signs(path)
            for each in (mark, *parts):
                if place := self._places[hash(each)]:
                    return place
            if self._twins and (place := self._twins.get(hash(words(path)), "")):
                return place
        return "" if mark else "any list, because it has no letter or digit"

    def _short_endings(self, path: str) -> list[str]:
        """From the base name to the first ending that tells something, or else to the whole path."""
        found = []
        for ending in _endings(path):
            found.append(ending)
            if hash(ending) not in self._common and not _SHORT.fullmatch(ending) and _LETTER.search(ending):
                break
        return found

    def _signs(self, path: str) -> tuple[tuple[str, ...], list[str]]:
        """The words of the mark, and the shorter endings and the folders."""
        *shorter, mark = self._short_endings(path)
        return words(mark)[-MARK_WORDS_MAX:], shorter + _folders(path.rpartition("/")[0])

    def _search_words(self, line: str, place: str) -> None:
        said, named = words(folded(line)), None
        for end in compress(count(1), map(self._lengths.__contains__, map(itemgetter(_TAIL), said))):
            for length in self._lengths[said[end - 1][_TAIL]]:
                if length <= end and self._places.get(key := hash(said[end - length : end])) == "":
                    named = named or self._other_names(line)
                    if end - length in (other := named[end - 1]):
                        self._twins.setdefault(hash(said[other.start : other.stop]), place)
                    else:
                        self._mark(key, place)

    def _other_names(self, line: str) -> list[range]:
        """For each word of the line, all words of the other thing's exact name that it is a part of."""
        named: list[range] = []
        for cell in [line] if self._is_other(line) else _CELL_END.split(line):
            length = len(words(folded(cell)))
            named += [range(len(named), len(named) + length) if self._is_other(cell) else range(0)] * length
        return named

    def _search_cell(self, path: str, place: str) -> None:
        path = path.partition("?")[0].removeprefix("./").strip("/")
        if path.rpartition("/")[2][_TAIL] not in self._tails:
            return
        for key in map(hash, [path, *(f"{each}/" for each in _endings(path))]):
            if self._places.get(key) == "":
                self._mark(key, place)

    def _is_other(self, cell: str) -> bool:
        return hash(cell.strip().removeprefix(self._root).removeprefix("./")) in self._others

    def _mark(self, key: int, place: str) -> None:
        self._places[key] = place
        self._found += 1


def is_no_cell(reference: str) -> bool:
    """Whether `search` would pass over it or split it. That is wrong if it was read as a reference."""
    return reference.isalnum() or bool(_CELL_END.search(reference))


def _paths(name: str) -> Iterator[str]:
    """The name itself may be the encoded one."""
    return (folded(each).removeprefix("./").strip("/") for each in spellings(name))


@lru_cache(maxsize=1_024)
def _folders(folder: str) -> list[str]:
    """It and those above it, each with a slash at its end."""
    return list(accumulate(f"{each}/" for each in folder.split("/") if each))


def _endings(path: str) -> Iterator[str]:
    """From the base name on."""
    ending = ""
    for part in reversed(path.rsplit("/", PATH_PARTS_MAX)):
        ending = f"{part}/{ending}" if ending else part
        yield ending


def _lines(pieces: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Each line with its number. A NUL ends a line, too, unless UTF-16 was appended to other text."""
    number, rest = 1, ""
    for piece in pieces:
        text = (rest + piece).replace("\r\n", "\n")
        if _UTF_16.search(text):
            yield from ((number, each) for each in text.replace("\0", "").splitlines())
        *lines, rest = _LINE_END.split(text)
        yield from enumerate(lines, number)
        number += len(lines)
        if len(rest) > OVERLAP_CHARACTERS:
            yield number, rest
            rest = rest[-OVERLAP_CHARACTERS:]
    yield number, rest
