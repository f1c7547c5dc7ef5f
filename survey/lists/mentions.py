"""The last check of a scan with lists: a search for names in their unparsed text.

It protects a file whose reference was misread, or is in a column that was not chosen. A name counts as *mentioned* if
one of the text's readings contains:

- The name's *mark*, as whole words anywhere in a line. The mark is the shortest distinctive ending of the path. That is
  usually the base name, such as `a.jpg` for `old/a.jpg`, but it can be longer, as in `photos/17` or `7/index.html`.
- A shorter ending of the path, as a whole *cell* (the text between two delimiters).
- One of its parent folders, at the end of a cell.
- Its base name with question marks in place of the non-ASCII letters, at the end of a reference.

There is one exception. If a cell ends with the name of a thing that is known to be referenced, the cell counts as a
mention only of that thing, and of other things whose names consist of the same words.

The words and the cells of a line are written out with signs at their borders, and so are the needles. So a plain
search for substrings finds only whole words and cells.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain, compress

from garbagetruck.survey.lists.lines import CELL, QUOTED_CELL, find_possible_paths, number_lines, split_cells
from garbagetruck.survey.lists.readings import (
    Words,
    decode_hex_and_base64,
    list_readings,
    mask_non_ascii,
    normalize,
    split_words,
)
from garbagetruck.survey.rules.search import Search

NAMESAKES_MAX = 10
"""The most names that may share a path ending. A more common ending, such as `index.html`, is not distinctive."""
MARK_WORDS_MAX = 32
PATH_PARTS_MAX = 32
LINE_NUMBERS_MAX = 1_000
"""The number of matches whose line number is recorded. For later matches, only the list's title is recorded."""

_WORD_BORDER = b"\1"
_CELL_BORDER = b"\0"
_CELL_START = _CELL_BORDER + b"/"
"""With the slash, a cell that is a folder's name looks like one that ends with that folder."""
_NO_CELL = re.compile(r'[,;|\t"{}\ufffd]|\?(?!\w+=)')
_SHORT = re.compile(r"[a-z]{0,3}|[0-9]{1,9}|[\W_]*")
"""Matches a base name that is too generic to identify a file without its folder."""


class Mentions:
    """Call `index_names` once, then `search` for each list, and then `find_mention` for each name."""

    def __init__(self) -> None:
        self._search = Search(())
        self._needles: dict[str, tuple[bytes, ...]] = {}
        self._presumed: dict[str, str] = {}
        """The names that count as mentioned whatever the text says, each with the reason."""
        self._places: dict[bytes, str] = {}
        """Where each needle was first found."""
        self._referenced = _Referenced(())
        self._common: set[bytes] = set()
        """The path endings that too many names share to be distinctive."""
        self._damaged: set[str] = set()
        """The references in which a wrong encoding may have replaced letters with question marks."""

    def index_names(self, names: Sequence[str], used: Sequence[str]) -> None:
        """Index the `names` that will be searched for. `used` has the names that are known to be referenced."""
        self._find_common_endings(list(map(normalize, chain(names, used))))
        self._referenced = _Referenced(used)
        self._needles = {name: tuple(self._index_name(name)) for name in names}
        self._search = Search(set(chain.from_iterable(self._needles.values())))

    def search(self, title: str, pieces: Iterable[str], on_path: Callable[[str], None] | None = None) -> None:
        """Search one list for the indexed names, and record where they occur.

        `pieces` is the list's text, in chunks. `on_path` is called with each cell that may be a path.
        """
        for number, line in number_lines(pieces):
            place = f"{title}, line {number}" if len(self._places) < LINE_NUMBERS_MAX else title
            texts = list_readings(line)
            if on_path:
                for path in find_possible_paths({line, *texts}):
                    on_path(path)
            hidden = {each for text in texts for each in decode_hex_and_base64(text)}
            explained: set[bytes] = set()
            for text in map(normalize, chain(texts, *map(list_readings, hidden))):
                words = split_words(text)
                cells = split_cells(text)
                is_mere_reference = cells == [text] and line == texts[0] and words in self._referenced
                if not is_mere_reference:  # which most lines are
                    explained |= self._search_words(text, words, place)
                    self._search_cells(cells, place)
            # Also search the undecoded line, because what looks like an escape sequence may be the start of a name.
            if line != texts[0]:
                for needle, _ in self._search.find_in(_join_words(split_words(normalize(line)))):
                    if needle not in explained:
                        self._record(needle, place)

    def search_references(self, title: str, references: Iterable[str]) -> None:
        """Search references that are parsed already, each as one cell. `needs_separate_search` tells which need it."""
        for reference in references:
            if "?" in reference or "\ufffd" in reference:
                self._damaged.add(mask_non_ascii(reference))
            self._search_cells(_list_paths(reference), title)

    def find_mention(self, name: str) -> str:
        """Return a description of where an indexed name is mentioned, or "" if it is not mentioned."""
        if place := next(filter(None, map(self._places.get, self._needles[name])), self._presumed.get(name)):
            return place
        is_damaged = self._damaged and mask_non_ascii(name) in self._damaged
        return "a reference whose non-ASCII letters were garbled by a wrong encoding" if is_damaged else ""

    def _find_common_endings(self, paths: list[bytes]) -> None:
        """An ending that too many paths share identifies no file, so each round lengthens it by one parent folder."""
        while paths:
            endings = [self._list_endings(each)[-1] for each in paths]
            common = {each for each, sharing in Counter(endings).items() if sharing > NAMESAKES_MAX} - self._common
            self._common |= common
            paths = list(compress(paths, map(common.__contains__, endings)))

    def _list_endings(self, path: bytes) -> list[bytes]:
        """Return ever longer endings of the path, such as `index.html` and `7/index.html`, up to a distinctive one."""
        endings: list[bytes] = []
        for part in reversed(path.rsplit(b"/", PATH_PARTS_MAX)):
            ending = part + b"/" + endings[-1] if endings and endings[-1] else part
            endings.append(ending)
            if ending not in self._common and not _SHORT.fullmatch(ending.decode()):
                break
        return endings

    def _index_name(self, name: str) -> Iterator[bytes]:
        """Yield the needles of a name, and note if it is presumed to be mentioned."""
        for path in _list_paths(name):
            words = split_words(path)
            if not words:
                self._presumed[name] = "any list, because it has no letter or digit"
                return
            *shorter, ending = self._list_endings(path)
            yield _join_words(split_words(ending)[-MARK_WORDS_MAX:])
            # The mark may lie within a referenced name with which this path ends. One more word tells the two apart.
            if length := self._referenced.measure_ending(words):
                yield _join_words(words[-length - 1 :])
            if length == len(words):
                self._presumed[name] = "a reference to a thing of nearly the same name"
            yield from map(_write_cell, shorter)
            yield from _list_folder_needles(path.rpartition(b"/")[0])

    def _search_words(self, text: bytes, words: Words, place: str) -> set[bytes]:
        """Record the marks in the text. Return those that were passed over as part of a referenced name."""
        found = list(self._search.find_in(_join_words(words)))
        starts = self._referenced.locate(text, words) if found else {}
        explained = set()
        for needle, at in found:
            end = at + len(needle) - 1
            if at < starts.get(end, end):
                self._record(needle, place)
            else:
                explained.add(needle)
        return explained

    def _search_cells(self, cells: Iterable[bytes], place: str) -> None:
        text = _write_cell(_CELL_START.join(cells)).replace(_CELL_START + b"./", _CELL_START)
        for needle, at in self._search.find_in(text):
            cell = text[text.rfind(_CELL_BORDER, 0, at + 1) : at + len(needle)]
            if split_words(cell) not in self._referenced:
                self._record(needle, place)

    def _record(self, needle: bytes, place: str) -> None:
        self._places.setdefault(needle, place)
        self._search.drop(needle)


class _Referenced:
    """The names that are known to be referenced, as words. Hashes are stored instead of names, to save memory."""

    def __init__(self, names: Sequence[str]) -> None:
        self._hashes: set[int] = set()
        self._lengths: set[int] = set()
        self._with_delimiters: set[int] = set()
        """The hashes of the names that would be split into several cells."""
        for name in names:
            for text in map(normalize, {name, *list_readings(name)}):
                words = split_words(text)
                self._hashes.add(hash(words))
                self._lengths.add(len(words))
                if not CELL.fullmatch(text):
                    self._with_delimiters.add(hash(_trim_path(text)))

    def __contains__(self, words: Words) -> bool:
        return hash(words) in self._hashes

    def measure_ending(self, words: Words) -> int:
        """Return the word count of the longest name with which these words end, or 0 if there is none."""
        return max([each for each in self._lengths if each <= len(words) and words[-each:] in self], default=0)

    def locate(self, text: bytes, words: Words) -> dict[int, int]:
        """Find the names at the ends of the text's cells.

        Return for the end of each word in such a name where the name starts. Both count the bytes of the joined words.
        """
        is_one_name = hash(text) in self._with_delimiters or (b", " in text and words in self)
        starts: dict[int, int] = {}
        borders = [0]
        for cell in [words] if is_one_name else map(split_words, QUOTED_CELL.findall(text)):
            borders = list(accumulate((len(each) + 1 for each in cell), initial=borders[-1]))
            start, *ends = borders[len(cell) - self.measure_ending(cell) :]
            starts |= dict.fromkeys(ends, start)
        return starts


def needs_separate_search(reference: str) -> bool:
    """Return True if the plain text search would ignore this reference, or split it at a delimiter."""
    return reference.isalnum() or bool(_NO_CELL.search(reference))


def _list_paths(name: str) -> list[bytes]:
    """Return the normalized readings of a name. There may be several, because a stored name may itself be encoded."""
    return [_trim_path(normalize(each)) for each in list_readings(name)]


def _trim_path(path: bytes) -> bytes:
    return path.removeprefix(b"./").strip(b"/")


def _join_words(words: Words) -> bytes:
    return _WORD_BORDER.join((b"", *words, b""))


def _write_cell(path: bytes) -> bytes:
    return _CELL_START + path + _CELL_BORDER


@lru_cache(maxsize=1_024)
def _list_folder_needles(folder: bytes) -> list[bytes]:
    """Return the needles for a cell that ends with this folder, or with one above it."""
    return [each + _CELL_BORDER for each in accumulate(b"/" + name for name in folder.split(b"/") if name)]
