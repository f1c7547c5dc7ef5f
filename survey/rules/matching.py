"""Decides which files one string names or holds.

A string names a file if it is the file's path, ends with that path as a URL does, is a tail of the path, or is a long
id in it. Where it fits several files it only holds them, unless it cannot fit them by chance. Prose names nothing.

The cost of a string does not depend on how many files share its name. A large group of files is worked out once, and
comes back as the same `Fit` afterwards.
"""

import re
from array import array
from collections.abc import Iterator, Sequence
from functools import cached_property

import msgspec

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import SEPARATOR
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.index import NONE, Index
from garbagetruck.survey.rules.paths import (
    DEPTH_MAX,
    ID_BYTES_MIN,
    fold_joined_paths,
    fold_path,
    fold_paths,
    has_extension,
    is_distinct,
    list_folders,
    list_ids,
    take_tail,
)
from garbagetruck.survey.rules.spelling import strip_punctuation

FEW_FILES_MAX = 12
"""The most files that an id names. An id with more files is an owner's, and only holds them."""

_SPACE = re.compile(rb"\s")
_QUERY_OR_FRAGMENT = re.compile(rb"[?#]")
_FOLDER_OF_A_ROW = re.compile(rb"/[^/]+/.+|.*[0-9].*", re.DOTALL)
"""Matches a folder such as `/videos/17` or `/17`, but not `/photos`, which is that of a whole table."""
_WORD_FOR_A_FOLDER = re.compile(rb"/(?=.*[a-z]).{5,}", re.DOTALL)
"""Matches a value such as `job-42`. Without a slash, a number or a shard is too common to stand for a folder."""


class Fit(msgspec.Struct, frozen=True, eq=False, gc=False):
    """The files of which a string makes the same claim."""

    claim: int
    files: Sequence[int]


class Matcher:
    """Matches strings with the files of one place."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._crowds: dict[bytes, Sequence[int]] = {b"": range(len(files))}
        """The files that share a tail, if they are more than a few."""
        self._longer_tails: dict[bytes, Index] = {}
        """The files of such a crowd, by the tail that has one more segment."""
        self._tail_fits: dict[tuple[bytes, bool], list[Fit]] = {}
        self._id_fits: dict[bytes, list[Fit]] = {}

    def select(self, strings: Sequence[bytes]) -> set[bytes]:
        """Return the strings that may fit a file or a folder. Most fit nothing, and this is quicker than matching."""
        if not strings:
            return set()
        cut = {each: each[: sign.start()] for each in strings if (sign := _QUERY_OR_FRAGMENT.search(each))}
        paths = fold_joined_paths(SEPARATOR.join([*strings, *cut.values()])) + SEPARATOR
        names = [each[each.rfind(b"/") :] for each in paths.replace(b"/" + SEPARATOR, SEPARATOR).split(SEPARATOR)]
        words = strip_punctuation(paths).split(SEPARATOR)
        found = map(
            max,
            self._index_crowd(b"").find_one_each(names),
            self._folder_names.find_one_each(names),
            self._ids.find_one_each(words),
            strict=True,
        )
        return {string for string, file in zip([*strings, *cut], found, strict=False) if file != NONE}

    def match(self, string: bytes) -> list[Fit]:
        """Return what a value, or one string of its JSON or array, claims."""
        path = fold_path(string)
        fits = self._match_path(path) + self._match_id(path)
        if sign := _QUERY_OR_FRAGMENT.search(string):
            fits += self._match_path(fold_path(string[: sign.start()]))
        return fits

    def match_folder(self, string: bytes) -> bytes:
        """Return the folded path of the folder with which a string or its URL's path ends, or else nothing."""
        return self._match_folder(string) or self._match_folder(_QUERY_OR_FRAGMENT.split(string, maxsplit=1)[0])

    def _match_folder(self, string: bytes) -> bytes:
        path = fold_path(string).removesuffix(b"/")
        if not (b"/" in string or b"\\" in string or _WORD_FOR_A_FOLDER.fullmatch(path)):
            return b""
        for segments in range(min(path.count(b"/"), DEPTH_MAX), 0, -1):
            folder = take_tail(path, segments)
            if (files := self._folders.find(folder)) and self._spell(files[0]).startswith(folder + b"/"):
                return folder
        return b""

    def _spell(self, file: int) -> bytes:
        return fold_path(self._files.get_raw_path(file))

    # -- by a tail of the path -------------------------------------------------------------------------------------

    def _match_path(self, value: bytes) -> list[Fit]:
        tail, files = self._find_longest_tail(value)
        if not tail or _SPACE.search(value, 0, len(value) - len(tail)):
            return []
        is_whole_value = tail == value
        if len(files) <= FEW_FILES_MAX:
            return self._judge_tail(tail, files, is_whole_value=is_whole_value)
        if (tail, is_whole_value) not in self._tail_fits:
            self._tail_fits[tail, is_whole_value] = self._judge_tail(tail, files, is_whole_value=is_whole_value)
        return self._tail_fits[tail, is_whole_value]

    def _find_longest_tail(self, value: bytes) -> tuple[bytes, Sequence[int]]:
        """Return the longest tail of the value that is also a tail of some files, and those files."""
        tail = b""
        files = self._crowds[tail]
        while len(tail) < len(value):
            longer = value[value.rfind(b"/", 0, len(value) - len(tail)) :]
            if not (fewer := self._crowds.get(longer)):
                candidates = self._index_crowd(tail).find(longer) if tail in self._crowds else files
                if len(candidates) == 1 and self._spell(candidates[0]) == value:  # by far the most common case
                    return value, candidates
                fewer = [file for file in candidates if self._spell(file).endswith(longer)]
                if not fewer:
                    break
                if len(fewer) > FEW_FILES_MAX:
                    fewer = self._crowds[longer] = array("I", fewer)
            tail, files = longer, fewer
        return tail, files

    def _index_crowd(self, tail: bytes) -> Index:
        if tail not in self._longer_tails:
            segments = tail.count(b"/") + 1
            files = self._crowds[tail]
            paths = map(self._spell, files) if tail else fold_paths(self._files)
            self._longer_tails[tail] = Index((take_tail(path, segments) for path in paths), files)
        return self._longer_tails[tail]

    def _judge_tail(self, tail: bytes, files: Sequence[int], *, is_whole_value: bool) -> list[Fit]:
        segments = tail.count(b"/")
        naming = claims.claim_by_tail(segments)
        if is_whole_value and (len(files) == 1 or is_distinct(tail)):
            return [Fit(naming, files)]
        if is_whole_value and segments == 1:
            return [Fit(claims.SHARED_NAME, files)]
        with_this_path = [file for file in files if self._spell(file) == tail]
        is_one = len(with_this_path) == 1 or (bool(with_this_path) and is_distinct(tail))
        fits = [Fit(naming if is_one else claims.HELD, with_this_path)] if with_this_path else []
        if segments > 1 and len(with_this_path) < len(files):
            fits.append(Fit(claims.HELD, files))
        return fits

    # -- by an id ----------------------------------------------------------------------------------------------------

    @cached_property
    def _ids(self) -> Index:
        return Index.of_pairs(
            (word, file) for file, path in enumerate(fold_paths(self._files)) for word in list_ids(path)
        )

    def _match_id(self, value: bytes) -> list[Fit]:
        word = strip_punctuation(value)
        if len(word) < ID_BYTES_MIN:
            return []
        if word in self._id_fits:
            return self._id_fits[word]
        candidates = self._ids.find(word)
        if len(candidates) > FEW_FILES_MAX:
            self._id_fits[word] = [Fit(claims.SHARED_ID, array("I", candidates))]
            return self._id_fits[word]
        fits = []
        for file in candidates:
            path = self._spell(file)
            if (position := list_ids(path).get(word)) is not None:
                is_prose = _SPACE.search(value) and not has_extension(value)
                fits.append(Fit(claims.HELD if is_prose else claims.claim_by_id(position), (file,)))
        return fits

    # -- by a folder -------------------------------------------------------------------------------------------------

    @cached_property
    def has_folders_of_rows(self) -> bool:
        return next(self._list_folders(), None) is not None

    @cached_property
    def _folders(self) -> Index:
        return Index.of_pairs(self._list_folders())

    @cached_property
    def _folder_names(self) -> Index:
        return Index.of_pairs((take_tail(folder, 1), file) for folder, file in self._list_folders())

    def _list_folders(self) -> Iterator[tuple[bytes, int]]:
        """Yield each folder that a row may own, with one of its files."""
        previous = b""
        for file, path in enumerate(fold_paths(self._files)):
            if previous.startswith(path[: path.rfind(b"/") + 1]):
                continue
            for folder in list_folders(path):
                if previous.startswith(folder + b"/"):
                    break
                if _FOLDER_OF_A_ROW.fullmatch(folder):
                    yield folder, file
            previous = path
