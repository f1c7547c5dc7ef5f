"""The last check of a scan: which names stand anywhere in the raw references. It needs no parser. Pure.

A name is mentioned if one of these is found, in any of its `spellings`:

- Its mark, as whole words anywhere in a line. The mark is the shortest ending that tells something, which is mostly the
  base name: `a.jpg` of `old/a.jpg`, but `photos/17` and `7/index.html`.
- A shorter ending, as a whole cell.
- A folder above it, as the end of a cell.
- Its base name with question marks for the letters outside ASCII, at the end of a reference.

The name of a referenced thing at the end of a cell means that thing, and any other whose name has the same words.

Time is linear in the text. Hashes stand in for names to save memory.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain, compress, count
from operator import itemgetter

from garbagetruck.cli.scan.spellings import Words, folded, spellings, unpacked, with_lost_letters, words

NAMESAKES_MAX = 10
"""An ending that more names have tells nothing."""
MARK_WORDS_MAX = 32
PATH_PARTS_MAX = 32
OVERLAP_CHARACTERS = 16 << 10
"""A long line is searched in parts. They overlap by more than an encoded mark."""
LINE_NUMBERS_MAX = 1_000
"""Of further mentions only the list is remembered."""

_LINE_END = re.compile(r"[\n\r\0]")
_CELL = re.compile(r'[^,;|\t"{}?]+')
_PART_OF_CELL = re.compile(r"""[^,;|\t"{}?=&#<>()\[\]']+""")
"""As in a query, an array or markup."""
_QUOTED_CELL = re.compile(r'"[^"?]*"|[^,;|\t"{}?]+')
_NO_CELL = re.compile(r'[,;|\t"{}\ufffd]|\?(?!\w+=)')
_UTF_16 = re.compile(r"\0[^\0]\0[^\0]\0")
_PLAIN = re.compile(r"[a-z]*|[0-9]{1,9}")
"""A bare word or number, which a list has for many reasons."""
_SHORT = re.compile(r"[a-z]{0,3}|[0-9]{1,9}|[\W_]*")
"""Such a base name tells nothing without its folder."""
_TAIL = slice(-3, None)


class Mentions:
    """Call `seek` once, `search` for each list, and then `place_of` for each name."""

    def __init__(self) -> None:
        self._common: set[int] = set()
        """The endings that too many names have."""
        self._places: dict[int, str] = {}
        """Where each mark, shorter ending and folder was found; empty if nowhere."""
        self._mark_lengths: dict[bytes, set[int]] = defaultdict(set)
        """How many words the marks have, by the tail of their last word. That rules out most words at once."""
        self._cell_tails: set[str] = set()
        """The same for cells: the tails of the shorter endings and the folders."""
        self._used: set[int] = set()
        """The words of each referenced thing."""
        self._used_lengths: set[int] = set()
        self._with_delimiters: set[int] = set()
        """The names of referenced things that would be split into several cells."""
        self._damaged: set[int] = set()
        """The references that may have lost letters."""
        self._found = 0

    def seek(self, names: Sequence[str], used: Sequence[str]) -> None:
        """`used`: the names of the referenced things."""
        while common := self._new_common_endings(chain(names, used)):  # each round adds one folder to them
            self._common |= common
        self._with_delimiters = {hash(each) for name in used if not _CELL.fullmatch(name) for each in _paths(name)}
        for said in (words(folded(each)) for name in used for each in {name, *spellings(name)}):
            self._used.add(hash(said))
            self._used_lengths.add(len(said))
        latest_folder = ""
        for path in chain.from_iterable(map(_paths, names)):
            marks, cells = self._signs(path)
            if (folder := path.rpartition("/")[0]) != latest_folder:
                cells = cells + _folders(folder)
                latest_folder = folder
            for mark in filter(None, marks):
                self._places[hash(mark)] = ""
                self._mark_lengths[mark[-1][_TAIL]].add(len(mark))
            for cell in cells:
                self._places[hash(cell)] = ""
                self._cell_tails.add(cell.removesuffix("/").rpartition("/")[2][_TAIL])

    def search(self, title: str, pieces: Iterable[str]) -> None:
        """`pieces`: the whole text of a list."""
        for number, line in _lines(pieces):
            place = f"{title}, line {number}" if self._found < LINE_NUMBERS_MAX else title
            texts = spellings(line)
            hidden = {each for text in texts for each in unpacked(text)}
            explained: set[int] = set()
            for text in map(folded, chain(texts, *map(spellings, hidden))):
                explained |= self._search_words(text, place)
                self._search_cells({*_CELL.findall(text), *_PART_OF_CELL.findall(text)}, place)
            if line != texts[0]:  # what looks like an escape may be the beginning of a name
                for key, _ in self._new_marks(words(folded(line))):
                    if key not in explained:
                        self._record(key, place)

    def search_references(self, title: str, references: Iterable[str]) -> None:
        """Each counts as one cell: see `is_no_cell`."""
        for reference in references:
            if "?" in reference or "\ufffd" in reference:
                self._damaged.add(hash(with_lost_letters(reference)))
            for path in _paths(reference):
                self._search_cell(path, title)

    def place_of(self, name: str) -> str:
        """Where a sought name is mentioned; empty if nowhere."""
        for path in _paths(name):
            marks, cells = self._signs(path)
            if not marks[0]:
                return "any list, because it has no letter or digit"
            for each in (*marks, *cells, *_folders(path.rpartition("/")[0])):
                if place := self._places[hash(each)]:
                    return place
            if self._used and hash(words(path)) in self._used:
                return "a reference to a thing of nearly the same name"
        is_damaged = self._damaged and hash(with_lost_letters(name)) in self._damaged
        return "a reference that has lost letters" if is_damaged else ""

    def _new_common_endings(self, names: Iterable[str]) -> set[int]:
        counts = Counter(hash(self._short_endings(folded(each))[-1]) for each in names)
        return {each for each, sharing in counts.items() if sharing > NAMESAKES_MAX} - self._common

    def _short_endings(self, path: str) -> list[str]:
        """From the base name to the first ending that tells something, or else to the whole path."""
        if self._tells(base := path.rpartition("/")[2]):
            return [base]
        found = []
        for ending in _endings(path):
            found.append(ending)
            if self._tells(ending):
                break
        return found

    def _tells(self, ending: str) -> bool:
        return hash(ending) not in self._common and not _SHORT.fullmatch(ending)

    def _signs(self, path: str) -> tuple[list[Words], list[str]]:
        """What is sought as words, and what as cells besides its folders.

        A name that ends with a referenced one has a second mark.
        """
        *shorter, ending = self._short_endings(path)
        marks = [words(ending)[-MARK_WORDS_MAX:]]
        if self._used and (length := self._used_at_end(whole := words(path))):
            marks.append(whole[-length - 1 :])
        return marks, shorter

    def _used_at_end(self, said: Words) -> int:
        """How many of the last words are the name of a referenced thing."""
        lengths = [each for each in self._used_lengths if each <= len(said) and hash(said[-each:]) in self._used]
        return max(lengths, default=0)

    def _search_words(self, text: str, place: str) -> set[int]:
        """Returns the marks that stand within the name of a referenced thing, and so do not count."""
        said = words(text)
        explained = set()
        marks = list(self._new_marks(said))
        used_from = self._used_names(text, said) if marks and self._used else {}
        for key, span in marks:
            if span.start < used_from.get(span[-1], span.stop):
                self._record(key, place)
            else:
                explained.add(key)
        return explained

    def _new_marks(self, said: Words) -> Iterator[tuple[int, range]]:
        """Each mark that was not found before, with the positions of its words."""
        for end in compress(count(1), map(self._mark_lengths.__contains__, map(itemgetter(_TAIL), said))):
            for length in self._mark_lengths[said[end - 1][_TAIL]]:
                if length <= end and self._places.get(key := hash(said[end - length : end])) == "":
                    yield key, range(end - length, end)

    def _used_names(self, text: str, said: Words) -> dict[int, int]:
        """For the position of each word within the name of a referenced thing, where that name begins."""
        is_one_name = ", " in text and hash(said) in self._used  # a delimiter has no space after it
        begins: dict[int, int] = {}
        end = 0
        is_one_name |= hash(text) in self._with_delimiters
        for cell in [said] if is_one_name else map(words, _QUOTED_CELL.findall(text)):
            end += len(cell)
            start = end - self._used_at_end(cell)
            begins |= dict.fromkeys(range(start, end), start)
        return begins

    def _search_cells(self, cells: Iterable[str], place: str) -> None:
        for cell in cells:
            path = cell.strip(" '/")
            if path.rpartition("/")[2][_TAIL] in self._cell_tails and not _PLAIN.fullmatch(cell.strip(" '")):
                self._search_cell(path, place)

    def _search_cell(self, path: str, place: str) -> None:
        path = path.removeprefix("./")
        for key in map(hash, [path, *(f"{each}/" for each in _endings(path))]):
            if self._places.get(key) == "" and hash(words(path)) not in self._used:
                self._record(key, place)

    def _record(self, key: int, place: str) -> None:
        self._places[key] = place
        self._found += 1


def is_no_cell(reference: str) -> bool:
    """Whether `search` would pass over it or split it. That is wrong if it was read as a reference."""
    return reference.isalnum() or bool(_NO_CELL.search(reference))


def _paths(name: str) -> list[str]:
    """The name itself may be the encoded one."""
    return [folded(each).removeprefix("./").strip("/") for each in spellings(name)]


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
    number = 1
    rest = ""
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
