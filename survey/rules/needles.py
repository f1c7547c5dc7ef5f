"""Decides what is searched for before a file may go.

For a file that was named, that is the part of its path that the value matched, and its base name if that is distinct.
For a file that was never named, it is the base name, and each long id in the path that is not an owner's. A base name
that is an id is searched for without its extension.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.evidence import Evidence
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.index import Index
from garbagetruck.survey.rules.matching import FEW_FILES_MAX
from garbagetruck.survey.rules.paths import ID_BYTES_MIN, fold_path, is_distinct, strip_extension
from garbagetruck.survey.rules.spelling import list_spellings, strip_punctuation

_TOKEN = re.compile(rb"[\w-]+")
_IS_RANDOM = re.compile(rb"[a-z][A-Z]|[A-Za-z][0-9]|[0-9][A-Za-z]|[0-9]{11}|[A-Za-z]{16}")
"""Matches within a token that is not just words and numbers."""
_IS_SURELY_RANDOM = re.compile(
    rb"(?:.*?(?:[a-z](?=[A-Z0-9])|[A-Z](?=[0-9])|[0-9](?=[A-Za-z]))){3}|.*?(?:[0-9]{11}|[A-Za-z]{24})"
    rb"|(?=[^_-]*+\Z).*?[0-9][A-Za-z]"
)
"""Matches one word that has a letter after a digit, or a token that changes between cases and digits three times.

`productImages` and `uploads2026` are the folders of whole tables.
"""
_ID_IN_A_NAME = re.compile(rb"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}|[0-9A-Za-z]{20,}+")


class Needles:
    """The spellings whose occurrence in any text mentions a file. `is_needed` tells which files rows account for."""

    def __init__(self, files: Files, is_needed: Callable[[int], bool]) -> None:
        self._files = files
        self._is_needed = is_needed
        self._is_owners_by_id: dict[bytes, bool] = {}

    def of_file(self, file: int, evidence: Evidence | None = None) -> set[bytes]:
        path = self._files.get_raw_path(file)
        name = path.rpartition(b"/")[2]
        if evidence is not None:
            return _list_for_named_file(path, name, evidence)
        stem = strip_extension(name)
        parts = [_strip_extension_of_id(name)]  # whatever has the path has the base name, too
        parts += [each for each in list_ids(path) if each != stem and not self._is_owners(each)]
        return {spelling for part in parts for spelling in list_spellings(part)}

    def _is_owners(self, word: bytes) -> bool:
        if word in self._is_owners_by_id:
            return self._is_owners_by_id[word]
        files = self._files_by_id.find(word)
        if len(files) <= FEW_FILES_MAX:
            return False
        self._is_owners_by_id[word] = is_owners_id(files, self._is_needed)
        return self._is_owners_by_id[word]

    @cached_property
    def _files_by_id(self) -> Index:
        paths = enumerate(self._files.list_raw_paths())
        return Index.of_pairs((word, file) for file, path in paths for word in set(list_ids(path)))


def is_owners_id(files: Sequence[int], is_needed: Callable[[int], bool]) -> bool:
    """Return True if rows account for most of the many files with one id, so that it says nothing of the others.

    Otherwise it may be the id of one row that has a whole folder, such as a document with its pages.
    """
    return 2 * sum(map(is_needed, files)) > len(files)


def _list_for_named_file(path: bytes, name: bytes, evidence: Evidence) -> set[bytes]:
    if evidence.column is None:
        named = path[: evidence.claim]
    else:  # the claim counts the segments of the folded path, to which `%2F` or a backslash may have added some
        folded = fold_path(path)[1:]
        named = claims.take_claimed_part(path if folded.count(b"/") == path.count(b"/") else folded, evidence.claim)
    if not is_distinct(fold_path(name)):
        return list_spellings(named)
    by_name = list_spellings(_strip_extension_of_id(name))
    return by_name if named.endswith(name) else by_name | list_spellings(named)


def _strip_extension_of_id(name: bytes) -> bytes:
    stem = strip_extension(name)
    return stem if _may_be_id(stem) else name


def _may_be_id(word: bytes) -> bool:
    """Return True if a word may be an id.

    This accepts more than `shapes.is_id`, because a word that is wrongly taken for an id only spares a file.
    """
    is_long_token = len(strip_punctuation(word)) >= ID_BYTES_MIN and _TOKEN.fullmatch(word)
    return bool(is_long_token and _IS_RANDOM.search(word))


def list_ids(path: bytes) -> Iterator[bytes]:
    """Yield the folders whose names are ids, and the ids within the file's name, as in `ID_large.jpg`."""
    *folders, name = path.split(b"/")
    yield from (
        each for each in folders if len(each) >= ID_BYTES_MIN and _may_be_id(each) and _IS_SURELY_RANDOM.match(each)
    )
    yield from _ID_IN_A_NAME.findall(name)
