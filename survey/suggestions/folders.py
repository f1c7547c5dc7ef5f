"""Chooses the folders that seem to have only files of rows.

The folders of one shape, such as `photos/YEAR/MONTH`, are judged together. A folder is chosen only if rows account for
most files of every shape in it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from itertools import groupby

from garbagetruck.survey.rules.evidence import WHOLE_PLACE
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.matching import FEW_FILES_MAX
from garbagetruck.survey.rules.shapes import Shapes, take_fixed_start

ACCOUNTED_SHARE_MIN = 0.5
"""More than this share of the files must be named, mentioned, or derived from such a file."""
NAMED_SHARE_MIN = 0.2
"""Mentions alone do not show that files belong to rows, so this share must be named."""
FITTED_SHARE_MIN = 0.25
"""Files that are only fitted count as named in a shape that has this share of all such files."""
SHAPES_MAX = 50_000
"""A place with more shapes gets no suggestion."""
FOLDERS_MAX = 20


class Standing(IntEnum):
    """What speaks for a file's belonging to a row."""

    NAMED = auto()
    """A column or the query names it."""
    FITTED = auto()
    """A value fits it in a way that may be chance, as the name `1.jpg` does."""
    ACCOUNTED = auto()
    UNKNOWN = auto()
    ENDANGERED = auto()
    """It seems to be in use, but no rule would spare it."""


@dataclass(slots=True)
class _Tally:
    files: int = 0
    named: int = 0
    fitted: int = 0
    unknown: int = 0
    is_refused: bool = False

    def is_accounted_for(self, all_fitted: int) -> bool:
        named = self.named + (self.fitted if self.fitted >= all_fitted * FITTED_SHARE_MIN else 0)
        is_mostly_known = self.files - self.unknown > self.files * ACCOUNTED_SHARE_MIN
        return not self.is_refused and is_mostly_known and named >= self.files * NAMED_SHARE_MIN


def choose_folders(files: Files, shapes: Shapes, standings: Sequence[int]) -> list[str]:
    """Return the entries for `unnamed` with the most files that nothing names, or none if there is no such file."""
    tallies = _count_by_shape(files, shapes, standings)
    all_fitted = sum(each.fitted for each in tallies.values())
    refused = {
        folder
        for shape, tally in tallies.items()
        if not tally.is_accounted_for(all_fitted)
        for folder in _list_folders_down_to(take_fixed_start(shape))
    }
    starts = {take_fixed_start(shape) for shape in tallies}
    gains: dict[bytes, int] = {}
    for shape, tally in tallies.items():
        # The user should vouch for no more than is needed, so a folder counts only if a shape begins there.
        above = (each for each in _list_folders_down_to(take_fixed_start(shape)) if each in starts)
        if (folder := next((each for each in above if each not in refused), None)) is not None:
            gains[folder] = gains.get(folder, 0) + tally.files - tally.named - tally.fitted
    best = sorted(gains, key=lambda each: (-gains[each], each)) if any(gains.values()) else []
    entries = (each.decode(errors="surrogateescape") + "/" if each else WHOLE_PLACE for each in best)
    return [each for each in entries if each.isprintable()][:FOLDERS_MAX]


def _count_by_shape(files: Files, shapes: Shapes, standings: Sequence[int]) -> dict[bytes, _Tally]:
    tallies: dict[bytes, _Tally] = {}
    for folder, own in _list_runs(files, standings):
        if len(tallies) > SHAPES_MAX:
            return {}
        tally = tallies.setdefault(shapes.find(folder), _Tally())
        tally.files += len(own)
        tally.named += own.count(Standing.NAMED)
        tally.fitted += own.count(Standing.FITTED)
        tally.unknown += own.count(Standing.UNKNOWN)
        tally.is_refused |= Standing.ENDANGERED in own
    for folder in _find_foreign_folders(files, standings):
        tallies[shapes.find(folder)].is_refused = True
    return tallies


def _find_foreign_folders(files: Files, standings: Sequence[int]) -> set[bytes]:
    """Return the folders that have more files than a deleted row leaves, and none that anything accounts for."""
    foreign = {
        folder
        for folder, own in _list_runs(files, standings)
        if own.count(Standing.UNKNOWN) == len(own) > FEW_FILES_MAX
    }
    if foreign:  # a listing may interrupt a folder's files with its subfolders
        foreign.difference_update(folder for folder, own in _list_runs(files, standings) if min(own) < Standing.UNKNOWN)
    return foreign


def _list_runs(files: Files, standings: Sequence[int]) -> Iterator[tuple[bytes, bytes]]:
    """Yield a folder and the standings of its files, for each run of files in the same folder."""
    for folder, run in groupby(range(len(files)), lambda file: files.get_raw_path(file).rpartition(b"/")[0]):
        yield folder, bytes(map(standings.__getitem__, run))


def _list_folders_down_to(folder: bytes) -> Iterator[bytes]:
    """Yield the whole place, each folder on the way, and the folder itself."""
    segments = folder.split(b"/") if folder else []
    return (b"/".join(segments[:depth]) for depth in range(len(segments) + 1))
