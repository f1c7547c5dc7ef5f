"""Tells which files that no column names are derived from a needed one, as thumbnails and sidecars are.

Uploads resemble each other by chance, too. So there are two grades. A file *may be* derived if its path could have been
made from another one, and `scan` then spares it. It is *likely* derived if the resemblance cannot be chance, or if many
originals have a file of the same *pattern*. A suggestion must keep every file that is likely derived.
"""

import math
import re
from array import array
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.rules.absent import AbsentNames
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.paths import has_extension, strip_extension
from garbagetruck.survey.rules.shapes import Shapes, is_id, list_ids_in
from garbagetruck.survey.suggestions.indexes import Indexes
from garbagetruck.survey.suggestions.originals import Match, Originals, list_spans
from garbagetruck.survey.suggestions.records import NO_FILE

FILES_MIN = 3
SHARE_MIN = 0.1
"""A pattern is no chance if so many files have it, and this share of the originals of their kind."""
SHARE_OF_LOOKALIKES_MIN = 0.5
"""The same share, for files that look like uploads of their own."""
PATTERNS_MAX = 50_000
"""Further patterns, and further kinds of originals, are not counted."""

NAMED, MENTIONED, LOGGED, UNKNOWN = range(4)
"""What the databases say of a file. It is `LOGGED` if only logs mention it."""

_SIZE = rb"\d+x\d*|x\d+|\d{2,4}(?:px|[whp])|thumb[a-z]*|tn|small|medium|large|preview|scaled|resized|poster|crop[a-z]*"
_HAS_SIZE = re.compile(rb"(?<![a-z0-9])(?:%s)(?![a-z0-9])" % _SIZE, re.IGNORECASE)
_SECOND_UPLOAD = re.compile(rb"(?:[-_ ]\(?\d{1,2}\)?|_(?!\d+x\d+\b|[a-z]{7})[A-Za-z0-9]{7})(?:[-._/]|\Z)")
"""Matches what applications append to a name that is taken: a counter, or Django's seven random characters."""
_OTHER_EXTENSION = re.compile(rb"\.[A-Za-z]{3,4}\.")


class _Kind(NamedTuple):
    """Files with the same extension, in folders of one shape."""

    shape: bytes
    extension: bytes


class _Form(NamedTuple):
    """How the paths of some files are made from those of their originals."""

    source: bytes
    """The shape of the originals' folders."""
    shape: bytes
    prefix: bytes
    suffix: bytes


_NO_FORM = _Form(b"", b"", b"", b"")


class _Pattern(NamedTuple):
    """A form, and how much it says of a file."""

    form: _Form
    share_min: float
    """The share of the originals that must have such a file. It is 0 if a single one is no chance."""
    is_plausible: bool
    """True if a file is spared even though too few others have the pattern."""


@dataclass(frozen=True, slots=True)
class Derived:
    """What is known of each file, by its number."""

    states: bytes
    """`NAMED`, `MENTIONED`, `LOGGED` or `UNKNOWN`."""
    originals: Sequence[int]
    """The file from which it may be derived, or `NO_FILE`. That of a mentioned file must be likely, and named."""
    is_likely: Sequence[int]
    shapes: Shapes
    from_absent: Sequence[int] = ()
    """The files that nothing else accounts for, and that may be derived from one which is not in the place."""

    def list_needed(self) -> Iterator[int]:
        """Yield the files that are likely derived from a file that is named, or mentioned by more than a log."""
        states = self.states
        originals = self.originals
        return (file for file, each in enumerate(self.is_likely) if each and states[originals[file]] < LOGGED)


def find_derived(look: FirstLook, logs: Container[Column] = (), needed: Container[int] = ()) -> Derived:
    """Return the original of each file that may have one. This reads no database.

    `logs` are the columns that may be ignored. `needed` has the files that are in use although no row may tell.
    """
    files = look.files
    states = bytes(NAMED if file in needed else _find_state(look, logs, file) for file in range(len(files)))
    originals = array("i", [NO_FILE]) * len(files)
    is_likely = bytearray(len(files))
    shapes = Shapes(files)
    if max(states, default=NAMED) == NAMED:
        return Derived(states, originals, is_likely, shapes)
    finder = _Finder(files, shapes, states)
    numbers = array("H", [0]) * len(files)
    patterns: dict[_Pattern, int] = {}
    for file, state in enumerate(states):
        if state != NAMED and (found := finder.find(file)) and (state != MENTIONED or states[found[0]] == NAMED):
            originals[file], pattern = found
            if len(patterns) >= PATTERNS_MAX and pattern not in patterns:
                pattern = _Pattern(_NO_FORM, pattern.share_min and math.inf, pattern.is_plausible)
            numbers[file] = patterns.setdefault(pattern, len(patterns) + 1)
    verdicts = finder.judge_patterns(patterns, Counter(numbers))
    for file, number in enumerate(numbers):
        if number:
            is_likely[file], is_plausible = verdicts[number]
            if not is_likely[file] and (not is_plausible or states[file] == MENTIONED):
                originals[file] = NO_FILE
    others = (
        file
        for file, state in enumerate(states)
        if state >= LOGGED and (originals[file] == NO_FILE or states[originals[file]] >= LOGGED)
    )
    if look.absent.is_empty:
        return Derived(states, originals, is_likely, shapes)
    from_absent = array("I", (file for file in others if _is_made_from(look.absent, files.get_raw_path(file))))
    return Derived(states, originals, is_likely, shapes, from_absent)


def _is_made_from(absent: AbsentNames, path: bytes) -> bool:
    """Return True if the path may be another format or size of an absent file.

    Only the name of that file is known, so a resemblance that other uploads have by chance does not count.
    """
    name_start = path.rfind(b"/") + 1
    for start, end in list_spans(path):
        key = path[start:end]
        if key not in absent:
            continue
        if has_extension(key) or is_id(key):
            return True
        if start >= name_start and _HAS_SIZE.search(path[name_start:start] + path[end:]):
            return True
    return False


def _find_state(look: FirstLook, logs: Container[Column], file: int) -> int:
    if look.is_named(file):
        return NAMED
    if column := look.mentions[file]:
        return LOGGED if column in logs else MENTIONED
    return UNKNOWN


class _Finder:
    """Finds the original of a file, and judges how much their resemblance says."""

    def __init__(self, files: Files, shapes: Shapes, states: bytes) -> None:
        self._files = files
        self._shapes = shapes
        self._named_kinds: set[_Kind] = set()
        self._named_by_shape: Counter[bytes] = Counter()
        for file, state in enumerate(states):
            if state == NAMED and len(self._named_kinds) < PATTERNS_MAX:
                self._named_kinds.add(kind := self._find_kind(files.get_raw_path(file)))
                self._named_by_shape[kind.shape] += 1
        self._indexes = Indexes(files, lambda file: states[file] == NAMED, lambda file: states[file] == MENTIONED)
        known = (file for wanted in (NAMED, MENTIONED, LOGGED) for file, state in enumerate(states) if state == wanted)
        self._originals = Originals(files, known, len(states) - states.count(UNKNOWN))

    def find(self, file: int) -> tuple[int, _Pattern] | None:
        """Return the original whose resemblance says most, with the pattern."""
        path = self._files.get_raw_path(file)
        best: tuple[int, _Pattern] | None = None
        for match in self._originals.find(path, file):
            pattern = self._judge(path, match)
            if pattern and not pattern.share_min:
                return match.original, pattern
            if pattern and (not best or pattern.is_plausible > best[1].is_plausible):
                best = match.original, pattern
        index = self._indexes.find(path)
        if index and index.file != file and not (index.is_among_uploads and self._find_kind(path) in self._named_kinds):
            return index.file, _Pattern(_NO_FORM, 0, is_plausible=True)
        return best

    def judge_patterns(self, patterns: Mapping[_Pattern, int], counts: Counter[int]) -> dict[int, tuple[bool, bool]]:
        """Return, by a pattern's number, whether its files are likely derived, and whether they may be."""
        by_form: Counter[_Form] = Counter()
        for pattern, number in patterns.items():
            by_form[pattern.form] += counts[number]
        verdicts = {}
        for (form, share_min, is_plausible), number in patterns.items():
            count_min = max(FILES_MIN, max(1, self._named_by_shape[form.source]) * share_min) if share_min else 0
            verdicts[number] = by_form[form] >= count_min, is_plausible
        return verdicts

    def _find_kind(self, path: bytes) -> _Kind:
        folder, _, name = path.rpartition(b"/")
        return _Kind(self._shapes.find(folder), name[len(strip_extension(name)) :].lower())

    def _judge(self, path: bytes, match: Match) -> _Pattern | None:
        its_folder, _, its_name = self._files.get_raw_path(match.original).rpartition(b"/")
        folder, _, prefix = path[: match.start].rpartition(b"/")
        key = path[match.start : match.end]
        suffix = path[match.end :]
        kind = self._find_kind(path)
        is_whole_name = key == its_name and has_extension(key)
        is_by_name = key in (its_name, strip_extension(its_name))
        is_unique = is_by_name and is_id(strip_extension(its_name))
        ids = list_ids_in(folder)
        its_ids = list_ids_in(its_folder)
        if is_unique and ids and its_ids and ids != its_ids:
            return None  # each upload has a folder, in which the same hash stands for the same size
        is_folder_by_stem = suffix.startswith(b"/") and is_by_name and not (is_whole_name or is_unique)
        repeats_folder = folder == its_folder or (its_folder and folder.endswith(b"/" + its_folder))
        if is_folder_by_stem and (not repeats_folder or kind.shape in self._named_by_shape):
            return None  # the folder `images` has nothing to do with a file `images.jpg`
        is_near = its_folder in (folder, folder.rpartition(b"/")[0])
        label = strip_extension(suffix) if suffix.rfind(b".") else b""
        has_size = any(map(_HAS_SIZE.search, (prefix, label, folder.removeprefix(its_folder))))
        form = _Form(self._shapes.find(its_folder), kind.shape, prefix, label or suffix)
        if not is_whole_name and _SECOND_UPLOAD.match(suffix) and not (is_unique and has_size):
            return _Pattern(form, SHARE_OF_LOOKALIKES_MIN, is_plausible=False)
        if is_unique or (is_whole_name and suffix and folder == its_folder) or (is_folder_by_stem and not is_near):
            return _Pattern(form, 0, is_plausible=True)
        if not is_whole_name and _OTHER_EXTENSION.match(suffix) and not _HAS_SIZE.match(suffix, 1):
            return _Pattern(form, SHARE_OF_LOOKALIKES_MIN, is_plausible=False)  # `a.png.webp` belongs to no `a.jpg`
        if not (prefix or label or has_size) and its_name.startswith(key + b"-") and folder == its_folder:
            return _Pattern(form, 0, is_plausible=True)  # the file in use is a size of this one
        if not (prefix or label or has_size):
            return _Pattern(
                form, SHARE_OF_LOOKALIKES_MIN if kind in self._named_kinds else SHARE_MIN, is_plausible=True
            )
        is_certain = has_size and (is_near or not is_by_name) and _is_only_size(prefix + label)
        is_numbered = bool(prefix) and strip_extension(key).isdigit()  # `report-1.jpg` hardly comes from `1.jpg`
        is_plausible = has_size or (is_by_name and not is_numbered and (is_near or is_whole_name))
        return _Pattern(form, 0 if is_certain else SHARE_MIN, is_plausible)


def _is_only_size(affix: bytes) -> bool:
    """Return True for `-150x150`, but not for `-of-the-team-150x150`, which rather belongs to another upload."""
    return not re.search(rb"[A-Za-z0-9]", _HAS_SIZE.sub(b"", affix))
