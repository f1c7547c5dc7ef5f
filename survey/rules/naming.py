"""Collects what the values of columns claim of each file."""

import mimetypes
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, filterfalse, islice

from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.absent import Stems
from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text
from garbagetruck.survey.rules.exact import ExactPaths
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.matching import FEW_FILES_MAX, Fit, Matcher
from garbagetruck.survey.rules.paths import fold_path, has_extension, list_folders

STRING_BYTES_MAX = 8_192
SPACES_MAX = 20
"""A longer string, or one with more spaces, is prose. It can name a file only by being exactly its path."""
SAMPLES_MAX = 5
SAMPLES_TRIED_MAX = 100
CLAIMS_MAX = 500_000_000
"""The most files times the columns that fit any of them, since each such column has a byte for every file."""

_JSON_OR_ARRAY = re.compile(rb'\s*+(?:\{.*\}|\[.*\]|".*")\s*+', re.DOTALL)
_JSON_STRING = re.compile(rb'"([^"\\]*+(?:\\.[^"\\]*+)*+)"?', re.DOTALL)
"""It also matches a string without an end, which would otherwise be read again from each of its quotes."""
_ELEMENT = re.compile(_JSON_STRING.pattern + rb'|([^\s"{}\[\],][^"{}\[\],]*+)', re.DOTALL)
_MAY_HAVE_SECRET = re.compile(r"[?=]|:.*@")
_KEY = re.compile(rb'"\s*:')


@dataclass(slots=True)
class Names:
    """What the values of one column claim."""

    claims: bytearray = field(default_factory=bytearray)
    """The highest claim of each file, by its number. It is empty until a value fits a file."""
    values: int = 0
    """The number of values that are not empty. Each element of an array counts as one."""
    missing: int = 0
    """How many of them fit no file and no folder."""
    missing_samples: list[str] = field(default_factory=list)
    """Some of those that look like the names of files."""
    absent: Stems = field(default_factory=Stems)
    example: tuple[str, int] | None = None
    """A string that names a file, and that file."""
    crowds: set[Fit] = field(default_factory=set)
    """The large groups of files that a single value fits."""
    folders: set[bytes] = field(default_factory=set)
    """The folded paths of the folders that values name."""


def collect_names(files: Files, texts: Iterable[Text], elsewhere: Iterable[str] = ()) -> dict[Column, Names]:
    """Match every value with the files, and return what each column that has a value claims.

    A value that begins with an entry of `elsewhere` does not count as missing.
    """
    collector = _Collector(files, tuple(each.encode() for each in elsewhere))
    for column, values in texts:
        collector.read(column, values)
    return collector.finish()


def find_folders(matcher: Matcher, values: bytes) -> set[bytes]:
    """Return what these values would add to `Names.folders`, which takes less than collecting all their claims."""
    _, strings = _list_strings(set(values.split(SEPARATOR)))
    return set(filter(None, map(matcher.match_folder, matcher.select(strings))))


def list_folders_of(files: Files, file: int) -> Iterator[bytes]:
    """Yield the folders above a file, as `Names.folders` spells them."""
    return list_folders(fold_path(files.get_raw_path(file)))


def find_highest_claims(file_count: int, columns: Iterable[Names]) -> bytes:
    """Return the highest claim that any of these columns has of each file."""
    return _take_highest(file_count, (names.claims for names in columns))


def _take_highest(file_count: int, claims_of_columns: Iterable[bytearray]) -> bytes:
    match [each for each in claims_of_columns if each]:
        case []:
            return bytes(file_count)
        case [only]:
            return bytes(only)
        case several:
            return bytes(map(max, *several, strict=True))


class _Collector:
    def __init__(self, files: Files, elsewhere: tuple[bytes, ...]) -> None:
        self._files = files
        self._elsewhere = elsewhere
        self._exact_paths = ExactPaths(files)
        self._matcher = Matcher(files)
        self._claiming: set[Column] = set()
        self._found: dict[Column, Names] = defaultdict(Names)
        self._exact: dict[Column, bytearray] = defaultdict(lambda: bytearray(len(files)))
        """The claims of the values that are exactly a path."""

    def read(self, column: Column, values: bytes) -> None:
        names = self._found[column]
        exact, others = self._exact_paths.split_off(values)
        if exact:
            names.values += len(exact)
            names.example = names.example or (self._files.get_path(exact[0]), exact[0])
            claimed = self._exact[column]
            own_claims = self._exact_paths.own_claims
            for file in exact:
                claimed[file] = own_claims[file]
        self._read_other_values(names, Counter(others))
        if exact or names.claims:
            self._claiming.add(column)
            _check_size(len(self._files), len(self._claiming))

    def finish(self) -> dict[Column, Names]:
        """Add the exact paths to the claims, after matching in full those that may fit further files."""
        if self._exact:
            highest = _take_highest(len(self._files), self._exact.values())
            without_path = (file for file, claim in enumerate(highest) if not claim)
            shared = self._exact_paths.find_paths_that_may_fit(without_path, set(highest) - {claims.NONE})
            for column, claimed in self._exact.items():
                names = self._found[column]
                for file in filter(claimed.__getitem__, shared):
                    claimed[file] = claims.NONE
                    self._match(names, self._files.get_raw_path(file))
                names.claims = bytearray(_take_highest(len(self._files), [claimed, names.claims]))
        return dict(self._found)

    def _read_other_values(self, names: Names, rows: Counter[bytes]) -> None:
        """Match the values that are not exactly a path. `rows` has the number of rows with each."""
        strings_in, short = _list_strings(rows)
        promising = self._matcher.select(short)
        fitting = {each for each in short if each in promising and self._match(names, each)}
        names.absent.add(filterfalse(fitting.__contains__, short))
        for value, its_strings in strings_in.items():
            count = rows.pop(value)
            for each in _list_wanted_files(value, its_strings, fitting):
                rows[each] += count
        missing = [each for each in rows if each not in fitting and not each.startswith(self._elsewhere)]
        names.values += rows.total()
        names.missing += sum(map(rows.__getitem__, missing))
        texts = (each.decode(errors="surrogateescape") for each in missing[:SAMPLES_TRIED_MAX])
        shown = (each for each in texts if _may_be_shown(each, names.example))
        names.missing_samples += islice(shown, SAMPLES_MAX - len(names.missing_samples))

    def _match(self, names: Names, string: bytes) -> bool:
        """Record what a string claims. Return True if it fits a file or a folder."""
        if fits := self._matcher.match(string):
            for fit in fits:
                self._record(names, string, fit)
            return True
        if folder := self._matcher.match_folder(string):
            names.folders.add(folder)
        return bool(folder)

    def _record(self, names: Names, string: bytes, fit: Fit) -> None:
        if len(fit.files) > FEW_FILES_MAX:
            if fit in names.crowds:
                return
            names.crowds.add(fit)
        if not names.claims:
            names.claims = bytearray(len(self._files))
        for file in fit.files:
            names.claims[file] = max(names.claims[file], fit.claim)
        if names.example is None and claims.is_naming(fit.claim):
            names.example = (string.decode(errors="surrogateescape"), fit.files[0])


def _list_strings(values: Collection[bytes]) -> tuple[dict[bytes, list[bytes]], list[bytes]]:
    """Return the strings in each value that is JSON or an array, and all values and strings that are no prose."""
    strings_in = {each: _split_value(each) for each in filter(_JSON_OR_ARRAY.fullmatch, values)}
    # A whole value is matched even if it looks like JSON, since a file's name may have brackets, too.
    strings = dict.fromkeys(chain(values, *strings_in.values()))
    return strings_in, [each for each in strings if len(each) <= STRING_BYTES_MAX and each.count(b" ") <= SPACES_MAX]


def _may_be_shown(value: str, example: tuple[str, int] | None) -> bool:
    """Return True if a value is surely meant as a file's name. A column of settings has passwords, too."""
    if len(value) > STRING_BYTES_MAX or _MAY_HAVE_SECRET.search(value):
        return False
    if f".{value.rpartition('.')[2].lower()}" in mimetypes.types_map:
        return True
    return example is not None and "." not in example[0] and len(value) == len(example[0])


def _check_size(files: int, columns: int) -> None:
    if files * columns > CLAIMS_MAX:
        problem = f"over {columns - 1:,} columns fit these {files:,} files"
        raise SurveyError(Failure.REFUSED, problem, "take one part of the place at a time, such as a tenant's folder")


def _split_value(value: bytes) -> list[bytes]:
    """Return the strings in a JSON document, or the elements of a PostgreSQL array, without the empty ones."""
    if value.startswith(b"{") and not _KEY.search(value):
        return [quoted or bare for quoted, bare in _ELEMENT.findall(value) if quoted or bare not in (b"", b"NULL")]
    return list(filter(None, _JSON_STRING.findall(value)))


def _list_wanted_files(value: bytes, strings: list[bytes], fitting: set[bytes]) -> list[bytes]:
    """Return the strings of a value that count as the names of files.

    An object has other strings, too, such as the name under which its file was uploaded. So it counts only once.
    """
    if not _KEY.search(value):
        return strings
    return list(islice(chain(filter(fitting.__contains__, strings), filter(has_extension, strings)), 1))
