"""Splits the text of a list into lines and cells, without knowing its format."""

import re
from collections.abc import Iterable, Iterator

OVERLAP_CHARACTERS = 16 << 10
"""The overlap between the parts in which a long line is searched. It exceeds the longest encoded name."""
NUMBER_DIGITS_MAX = 9

CELL = re.compile(rb'[^,;|\t"{}?]+')
QUOTED_CELL = re.compile(rb'"[^"?]*"|[^,;|\t"{}?]+')
_PART_OF_CELL = re.compile(rb"""[^,;|\t"{}?=&#<>()\[\]']+""")
"""Matches a value inside a cell, such as a URL's query parameter, an array element, or text between HTML tags."""
_PATH_CELLS = frozendict(
    {
        "": re.compile(r'[^,;|\t"{}]+'),
        "file:": re.compile(r'file:[^,;|\t"{}]+'),
        '"': re.compile(r'"([^"]*)"'),
        "'": re.compile(r"'([^']*)'"),
    }
)
"""The parts of a line that may be a path, by how they begin: a cell, a URL at its end, and a quoted value."""
_NO_PATH = re.compile(r"[a-z]*|[0-9]{1,9}|[\W_]*")
"""Matches a bare word or number, or mere signs, which are too common in a list to be followed as a path."""
_LINE_END = re.compile(r"[\n\r\0]")
_UTF_16 = re.compile(r"\0[^\0]\0[^\0]\0")


def number_lines(pieces: Iterable[str]) -> Iterator[tuple[int, str]]:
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


def split_cells(normalized: bytes) -> list[bytes]:
    """Return the cells of a line and the values in them, but no bare word or number, which is too common in a list."""
    return [
        each.strip(b" '/")
        for each in {*CELL.findall(normalized), *_PART_OF_CELL.findall(normalized)}
        if not ((bare := each.strip(b" '")).isalpha() or (bare.isdigit() and len(bare) <= NUMBER_DIGITS_MAX))
    ]


def find_possible_paths(texts: Iterable[str]) -> list[str]:
    cells = {
        cell.strip(" ")
        for text in texts
        for start, pattern in _PATH_CELLS.items()
        if start in text
        for cell in pattern.findall(text)
    }
    return [each for each in cells if not _NO_PATH.fullmatch(each)]
