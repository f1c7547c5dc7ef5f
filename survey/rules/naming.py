"""Collects what the values of columns claim of each file."""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.matching import FEW_FILES_MAX, Fit, Matcher
from garbagetruck.survey.rules.paths import has_extension

STRING_BYTES_MAX = 8_192
"""A longer string is no path and no URL."""
SAMPLES_MAX = 5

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
        if column not in collector.found:
            collector.found[column] = Names()
        collector.read(collector.found[column], values)
    return collector.found


def find_highest_claims(file_count: int, columns: Iterable[Names]) -> bytes:
    """Return the highest claim that any of these columns has of each file."""
    highest = bytes(file_count)
    for names in columns:
        if names.claims:
            highest = bytes(map(max, highest, names.claims, strict=True))
    return highest


class _Collector:
    def __init__(self, files: Files) -> None:
        self._count = len(files)
        self._matcher = Matcher(files)
        self.found: dict[Column, Names] = {}

    def read(self, names: Names, values: bytes) -> None:
        for value, rows in Counter(filter(None, values.split(SEPARATOR))).items():
            if value[0] not in b'[{"':
                self._count_value(names, value, rows, has_file=self._match(names, value))
            elif self._match(names, value):  # a file's name may begin with a bracket, too
                self._count_value(names, value, rows, has_file=True)
            elif _KEY.search(value):
                self._read_object(names, value, rows)
            else:
                for quoted, bare in _ELEMENT.findall(value):
                    if (element := quoted or bare.rstrip()) and element.lower() != b"null":
                        self._count_value(names, element, rows, has_file=self._match(names, element))

    def _read_object(self, names: Names, value: bytes, rows: int) -> None:
        """Match the strings of a JSON object. It has other strings, too, so it lacks its file only if none fits."""
        strings = dict.fromkeys(_JSON_STRING.findall(value))
        if [each for each in strings if self._match(names, each)]:
            self._count_value(names, value, rows, has_file=True)
        elif name := next(filter(has_extension, strings), None):
            self._count_value(names, name, rows, has_file=False)

    def _match(self, names: Names, string: bytes) -> bool:
        """Record what a string claims. Return True if it fits a file or a folder."""
        if not 0 < len(string) <= STRING_BYTES_MAX:
            return False
        fits = self._matcher.match(string)
        if not fits:
            if folder := self._matcher.match_folder(string):
                names.folders.add(folder)
            return bool(folder)
        if not names.claims:
            names.claims = bytearray(self._count)
        for fit in fits:
            if len(fit.files) > FEW_FILES_MAX:
                if fit in names.crowds:
                    continue
                names.crowds.add(fit)
            for file in fit.files:
                names.claims[file] = max(names.claims[file], fit.claim)
            if names.example is None and claims.is_naming(fit.claim):
                names.example = (string.decode(errors="surrogateescape"), fit.files[0])
        return True

    @staticmethod
    def _count_value(names: Names, value: bytes, rows: int, *, has_file: bool) -> None:
        names.values += rows
        if not has_file:
            names.missing += rows
            if len(names.missing_samples) < SAMPLES_MAX:
                names.missing_samples.append(value[:STRING_BYTES_MAX].decode(errors="surrogateescape"))
