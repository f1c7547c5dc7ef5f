"""Collects what the values of columns claim of each file."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column, Text
from garbagetruck.survey.rules.exact import ExactPaths
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.matching import FEW_FILES_MAX, Fit, Matcher
from garbagetruck.survey.rules.paths import has_extension

STRING_BYTES_MAX = 8_192
SPACES_MAX = 20
"""A longer string, or one with more spaces, is prose. It can name a file only by being exactly its path."""
SAMPLES_MAX = 5
IDLE_STRINGS_MAX = 50_000
IDLE_BYTES_MAX = 64

_JSON_OR_ARRAY = re.compile(rb'\s*+(?:\{.*\}|\[.*\]|".*")\s*+', re.DOTALL)
_JSON_STRING = re.compile(rb'"([^"\\]*+(?:\\.[^"\\]*+)*+)"', re.DOTALL)
_ELEMENT = re.compile(rb'"([^"\\]*+(?:\\.[^"\\]*+)*+)"|([^\s"{}\[\],][^"{}\[\],]*+)', re.DOTALL)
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
    example: tuple[str, int] | None = None
    """A string that names a file, and that file."""
    crowds: set[Fit] = field(default_factory=set)
    """The large groups of files that a single value fits."""
    folders: set[bytes] = field(default_factory=set)
    """The folded paths of the folders that values name."""


def collect_names(files: Files, texts: Iterable[Text]) -> dict[Column, Names]:
    """Match every value with the files, and return what each column that has a value claims."""
    collector = _Collector(files)
    for column, values in texts:
        collector.read(column, values)
    return collector.finish()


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
    def __init__(self, files: Files) -> None:
        self._files = files
        self._exact_paths = ExactPaths(files)
        self._matcher = Matcher(files)
        self._found: dict[Column, Names] = defaultdict(Names)
        self._exact: dict[Column, bytearray] = defaultdict(lambda: bytearray(len(files)))
        """The claims of the values that are exactly a path."""
        self._idle: set[bytes] = set()
        """Some short strings that fit nothing. The keys of JSON, for example, come again and again."""

    def read(self, column: Column, values: bytes) -> None:
        names = self._found[column]
        exact, others = self._exact_paths.split_off(values)
        if exact:
            names.values += len(exact)
            names.example = names.example or (self._files.get_path(exact[0]), exact[0])
            claimed, own_claims = self._exact[column], self._exact_paths.own_claims
            for file in exact:
                claimed[file] = own_claims[file]
        for value, rows in Counter(others).items():
            self._read_value(names, value, rows)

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

    def _read_value(self, names: Names, value: bytes, rows: int) -> None:
        has_file = self._match(names, value)  # a file's name may begin with a bracket, too
        if not _JSON_OR_ARRAY.fullmatch(value):
            self._count_value(names, value, rows, has_file=has_file)
        elif _KEY.search(value):
            self._read_object(names, value, rows)
        else:
            for quoted, bare in _ELEMENT.findall(value):
                element = bare if value.startswith(b"{") and bare != b"NULL" else b""  # JSON has no bare strings
                if element := quoted or element:
                    self._count_value(names, element, rows, has_file=self._match(names, element))

    def _read_object(self, names: Names, value: bytes, rows: int) -> None:
        """Match the strings of a JSON object. It has other strings, too, so it lacks its file only if none fits."""
        strings = _JSON_STRING.findall(value)
        if [each for each in set(strings) - self._idle if self._match(names, each)]:
            self._count_value(names, value, rows, has_file=True)
        elif name := next(filter(has_extension, strings), None):
            self._count_value(names, name, rows, has_file=False)

    def _match(self, names: Names, string: bytes) -> bool:
        """Record what a string claims. Return True if it fits a file or a folder."""
        if not 0 < len(string) <= STRING_BYTES_MAX or string in self._idle or string.count(b" ") > SPACES_MAX:
            return False
        if fits := self._matcher.match(string):
            for fit in fits:
                self._record(names, string, fit)
            return True
        if folder := self._matcher.match_folder(string):
            names.folders.add(folder)
            return True
        if len(self._idle) == IDLE_STRINGS_MAX:
            self._idle.clear()
        if len(string) <= IDLE_BYTES_MAX:
            self._idle.add(string)
        return False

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

    @staticmethod
    def _count_value(names: Names, value: bytes, rows: int, *, has_file: bool) -> None:
        names.values += rows
        if not has_file:
            names.missing += rows
            if len(names.missing_samples) < SAMPLES_MAX:
                names.missing_samples.append(value[:STRING_BYTES_MAX].decode(errors="surrogateescape"))
