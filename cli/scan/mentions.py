"""The last check of a scan: a text search for names in the unparsed reference lists. It does no I/O.

It protects a file whose reference was misread, or is in a column that was not chosen. A name counts as *mentioned* if
the text contains one of the following, in any of its `decoded_spellings`:

- The name's *mark*, as whole words anywhere in a line. The mark is the shortest distinctive ending of the path. That is
  usually the base name, such as `a.jpg` for `old/a.jpg`, but it can be longer, as in `photos/17` or `7/index.html`.
- A shorter ending of the path, as a whole *cell* (the text between two delimiters).
- One of its parent folders, at the end of a cell.
- Its base name with question marks in place of the non-ASCII letters, at the end of a reference.

There is one exception. If a cell ends with the name of a thing that is known to be referenced, the cell counts as a
mention only of that thing, and of other things whose names consist of the same words.

The search takes linear time in the length of the text. Hashes are stored instead of names, to save memory.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, chain, compress, count
from operator import itemgetter

from garbagetruck.cli.scan.spellings import (
    Words,
    decode_hex_and_base64,
    decoded_spellings,
    mask_non_ascii,
    normalize_text,
    split_words,
)

NAMESAKES_MAX = 10
"""The most names that may share a path ending. A more common ending, such as `index.html`, is not distinctive."""
MARK_WORDS_MAX = 32
PATH_PARTS_MAX = 32
OVERLAP_CHARACTERS = 16 << 10
"""The overlap between the parts in which a long line is searched. It exceeds the longest encoded search term."""
LINE_NUMBERS_MAX = 1_000
"""The number of matches whose line number is recorded. For later matches, only the list's title is recorded."""

_LINE_END = re.compile(r"[\n\r\0]")
_CELL = re.compile(r'[^,;|\t"{}?]+')
_PART_OF_CELL = re.compile(r"""[^,;|\t"{}?=&#<>()\[\]']+""")
"""Matches a value inside a cell, such as a URL's query parameter, an array element, or text between HTML tags."""
_QUOTED_CELL = re.compile(r'"[^"?]*"|[^,;|\t"{}?]+')
_NO_CELL = re.compile(r'[,;|\t"{}\ufffd]|\?(?!\w+=)')
_PATH_CELLS = tuple(map(re.compile, [r'[^,;|\t"{}]+', r'file:[^,;|\t"{}]+', r'"([^"]*)"', r"'([^']*)'"]))
"""Match the parts of a line that may be a path: a cell, a URL at the end of a cell, and a quoted value."""
_NO_PATH = re.compile(r"[a-z]*|[0-9]{1,9}|[\W_]*")
"""Matches a bare word or number, or mere signs, which are too common in a list to be followed as a path."""
_UTF_16 = re.compile(r"\0[^\0]\0[^\0]\0")
_PLAIN = re.compile(r"[a-z]*|[0-9]{1,9}")
"""Matches a bare word or number, which is too common in a list to count as a mention."""
_SHORT = re.compile(r"[a-z]{0,3}|[0-9]{1,9}|[\W_]*")
"""Matches a base name that is too generic to identify a file without its folder."""
_TAIL = slice(-3, None)


class Mentions:
    """An index of names to search for in raw text.

    Call `index_names` once, then `search` for each list, and then `find_mention` for each name.
    """

    def __init__(self) -> None:
        self._common: set[int] = set()
        """The hashes of the path endings that too many names share to be distinctive."""
        self._places: dict[int, str] = {}
        """Maps the hash of each search term to where it was found, or to "" if it has not been found."""
        self._mark_lengths: dict[bytes, set[int]] = defaultdict(set)
        """The word counts of the search terms, keyed by the last three bytes of their last word.

        This is a fast filter, which rules out most words of the text with one lookup.
        """
        self._cell_tails: set[str] = set()
        """A fast filter, which rules out most cells of tabular input with one lookup.

        The cells are compared with path suffixes and folder names. This set has the last three characters of each of
        those.
        """
        self._used: set[int] = set()
        """The hashes of the names that are known to be referenced. Each name is split into words before hashing."""
        self._used_lengths: set[int] = set()
        self._with_delimiters: set[int] = set()
        """The hashes of the referenced names that contain a delimiter, and so would be split into several cells."""
        self._damaged: set[int] = set()
        """The hashes of the references in which a wrong encoding may have replaced letters with question marks."""
        self._found = 0

    def index_names(self, names: Sequence[str], used: Sequence[str]) -> None:
        """Index the `names` that will be searched for in the text.

        `used` has the names of the things that are known to be referenced.
        """
        # A path suffix that too many names share identifies no file, so each round lengthens it by one parent folder.
        while common := self._find_overused_path_suffixes(chain(names, used)):
            self._common |= common
        self._with_delimiters = {
            hash(each) for name in used if not _CELL.fullmatch(name) for each in _normalized_paths(name)
        }
        for text_words in (
            split_words(normalize_text(each)) for name in used for each in {name, *decoded_spellings(name)}
        ):
            self._used.add(hash(text_words))
            self._used_lengths.add(len(text_words))
        latest_folder = ""
        for path in chain.from_iterable(map(_normalized_paths, names)):
            marks, cells = self._build_search_terms(path)
            folder = path.rpartition("/")[0]
            if folder != latest_folder:
                cells = cells + _folder_and_parents(folder)
                latest_folder = folder
            for mark in filter(None, marks):
                self._places[hash(mark)] = ""
                self._mark_lengths[mark[-1][_TAIL]].add(len(mark))
            for cell in cells:
                self._places[hash(cell)] = ""
                self._cell_tails.add(cell.removesuffix("/").rpartition("/")[2][_TAIL])

    def search(self, title: str, pieces: Iterable[str], on_path: Callable[[str], None] | None = None) -> None:
        """Search one list for the indexed names, and record where they occur.

        `pieces` is the list's text, in chunks. `on_path` is called with each cell that may be a path.
        """
        for number, line in _numbered_lines(pieces):
            place = f"{title}, line {number}" if self._found < LINE_NUMBERS_MAX else title
            texts = decoded_spellings(line)
            if on_path:
                for path in _find_possible_paths({line, *texts}):
                    on_path(path)
            hidden = {each for text in texts for each in decode_hex_and_base64(text)}
            explained: set[int] = set()
            for text in map(normalize_text, chain(texts, *map(decoded_spellings, hidden))):
                explained |= self._search_words(text, place)
                self._search_cells({*_CELL.findall(text), *_PART_OF_CELL.findall(text)}, place)
            # Also search the undecoded line, because what looks like an escape sequence may be the start of a name.
            if line != texts[0]:
                for key, _ in self._find_unseen_search_terms(split_words(normalize_text(line))):
                    if key not in explained:
                        self._record_match(key, place)

    def search_references(self, title: str, references: Iterable[str]) -> None:
        """Search already parsed references for the indexed names, without splitting any reference at delimiters.

        `needs_separate_search` tells which references need this.
        """
        for reference in references:
            if "?" in reference or "\ufffd" in reference:
                self._damaged.add(hash(mask_non_ascii(reference)))
            for path in _normalized_paths(reference):
                self._search_cell(path, title)

    def find_mention(self, name: str) -> str:
        """Return a description of where an indexed name is mentioned, or "" if it is not mentioned."""
        for path in _normalized_paths(name):
            marks, cells = self._build_search_terms(path)
            if not marks[0]:
                return "any list, because it has no letter or digit"
            for each in (*marks, *cells, *_folder_and_parents(path.rpartition("/")[0])):
                if place := self._places[hash(each)]:
                    return place
            if self._used and hash(split_words(path)) in self._used:
                return "a reference to a thing of nearly the same name"
        is_damaged = self._damaged and hash(mask_non_ascii(name)) in self._damaged
        return "a reference whose non-ASCII letters were garbled by a wrong encoding" if is_damaged else ""

    def _find_overused_path_suffixes(self, names: Iterable[str]) -> set[int]:
        counts = Counter(hash(self._path_suffixes_until_distinctive(normalize_text(each))[-1]) for each in names)
        return {each for each, sharing in counts.items() if sharing > NAMESAKES_MAX} - self._common

    def _path_suffixes_until_distinctive(self, path: str) -> list[str]:
        """Return ever longer suffixes of the path, such as `index.html` and `7/index.html`.

        The list ends with the first suffix that is distinctive enough to identify the file, or with the whole path.
        """
        base = path.rpartition("/")[2]
        if self._is_distinctive_suffix(base):
            return [base]
        found = []
        for ending in _path_suffixes(path):
            found.append(ending)
            if self._is_distinctive_suffix(ending):
                break
        return found

    def _is_distinctive_suffix(self, ending: str) -> bool:
        return hash(ending) not in self._common and not _SHORT.fullmatch(ending)

    def _build_search_terms(self, path: str) -> tuple[list[Words], list[str]]:
        """Return two lists of search terms for a path.

        The first list has word sequences, which may match anywhere in a line. If the path ends with the name of another
        file that is referenced, this list also gets a sequence that is one word longer than that name.

        The second list has shorter suffixes of the path, which match only as a whole table cell.
        """
        *shorter, ending = self._path_suffixes_until_distinctive(path)
        marks = [split_words(ending)[-MARK_WORDS_MAX:]]
        if self._used:
            whole = split_words(path)
            if length := self._referenced_suffix_length(whole):
                marks.append(whole[-length - 1 :])
        return marks, shorter

    def _referenced_suffix_length(self, text_words: Words) -> int:
        """Return the word count of the longest referenced name with which these words end, or 0 if there is none."""
        lengths = [
            each for each in self._used_lengths if each <= len(text_words) and hash(text_words[-each:]) in self._used
        ]
        return max(lengths, default=0)

    def _search_words(self, text: str, place: str) -> set[int]:
        """Record the search terms that occur in the text as whole words.

        A term is not recorded if it is only part of the name of a file that is already known to be referenced. Return
        the hashes of the terms that were skipped for that reason.
        """
        text_words = split_words(text)
        explained = set()
        marks = list(self._find_unseen_search_terms(text_words))
        used_from = self._locate_referenced_names(text, text_words) if marks and self._used else {}
        for key, span in marks:
            if span.start < used_from.get(span[-1], span.stop):
                self._record_match(key, place)
            else:
                explained.add(key)
        return explained

    def _find_unseen_search_terms(self, text_words: Words) -> Iterator[tuple[int, range]]:
        """Yield the hash and word positions of each search term that occurs in these words and was not found before."""
        may_end_mark = map(self._mark_lengths.__contains__, map(itemgetter(_TAIL), text_words))
        for end in compress(count(1), may_end_mark):
            for length in self._mark_lengths[text_words[end - 1][_TAIL]]:
                if length <= end and self._places.get(key := hash(text_words[end - length : end])) == "":
                    yield key, range(end - length, end)

    def _locate_referenced_names(self, text: str, text_words: Words) -> dict[int, int]:
        """Find where the text contains the names of files that are known to be referenced.

        Return a map from the position of each word in such a name to the position of the name's first word.
        """
        is_one_name = ", " in text and hash(text_words) in self._used  # here ", " is part of a name
        begins: dict[int, int] = {}
        end = 0
        is_one_name |= hash(text) in self._with_delimiters
        cells = [text_words] if is_one_name else map(split_words, _QUOTED_CELL.findall(text))
        for cell in cells:
            end += len(cell)
            start = end - self._referenced_suffix_length(cell)
            begins |= dict.fromkeys(range(start, end), start)
        return begins

    def _search_cells(self, cells: Iterable[str], place: str) -> None:
        for cell in cells:
            path = cell.strip(" '/")
            if path.rpartition("/")[2][_TAIL] in self._cell_tails and not _PLAIN.fullmatch(cell.strip(" '")):
                self._search_cell(path, place)

    def _search_cell(self, path: str, place: str) -> None:
        path = path.removeprefix("./")
        for key in map(hash, [path, *(f"{each}/" for each in _path_suffixes(path))]):
            if self._places.get(key) == "" and hash(split_words(path)) not in self._used:
                self._record_match(key, place)

    def _record_match(self, key: int, place: str) -> None:
        self._places[key] = place
        self._found += 1


def needs_separate_search(reference: str) -> bool:
    """Return True if the plain text search would ignore this reference, or split it at a delimiter."""
    return reference.isalnum() or bool(_NO_CELL.search(reference))


def _find_possible_paths(texts: Iterable[str]) -> list[str]:
    cells = {cell.strip(" ") for text in texts for pattern in _PATH_CELLS for cell in pattern.findall(text)}
    return [each for each in cells if not _NO_PATH.fullmatch(each)]


def _normalized_paths(name: str) -> list[str]:
    """Return the normalized spellings of a name.

    They include decoded spellings, because a stored name may itself be encoded.
    """
    return [normalize_text(each).removeprefix("./").strip("/") for each in decoded_spellings(name)]


@lru_cache(maxsize=1_024)
def _folder_and_parents(folder: str) -> list[str]:
    """Return the folder and all its parents, each with a trailing slash."""
    return list(accumulate(f"{each}/" for each in folder.split("/") if each))


def _path_suffixes(path: str) -> Iterator[str]:
    """Yield the path's endings from the shortest to the longest, such as `c`, `b/c` and `a/b/c`."""
    ending = ""
    for part in reversed(path.rsplit("/", PATH_PARTS_MAX)):
        ending = f"{part}/{ending}" if ending else part
        yield ending


def _numbered_lines(pieces: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yield each line of the text with its number. A NUL character also ends a line.

    If a part of the text looks like UTF-16 that was appended to text in another encoding, that part is yielded once
    more with its NULs removed.
    """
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
