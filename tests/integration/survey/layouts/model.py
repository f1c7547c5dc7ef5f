"""What a layout is.

Files and values are templates, with the fields and filters of `templates.py`. In a row, `{0}` is the upload's first
file. A value that is a dictionary is JSON, and a list is an array.

A column is written as `table.column`, and then `::type` unless it is text. A `*` before it says that a first look must
choose it, and a `?` that it may. It must choose no other.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto


class Fate(Enum):
    USED = auto()
    DELETED = auto()
    """Its rows are deleted between the two surveys, and its files are garbage from then on."""
    ROLLED_BACK = auto()
    """It never had rows, and its files are garbage."""
    STILL_NEEDED = auto()
    """Its rows are deleted between the two surveys, but its files stay in use."""


@dataclass(frozen=True)
class Upload:
    """One kind of upload, with the files and the rows that it leaves."""

    files: Sequence[str]
    rows: Mapping[str, object] = frozendict()
    _: KW_ONLY
    lasting_rows: Mapping[str, object] = frozendict()
    """Rows that are never deleted."""
    later_rows: Mapping[str, object] = frozendict()
    """Rows that are added between the two surveys."""
    when: Callable[[int], bool] = lambda _number: True
    """Which uploads are of this kind, by their numbers. The first kind that fits is taken."""
    fate: Fate | None = None
    """Without it, the fate is drawn."""


class Layout:
    """An application's uploads. Of the files of its `DELETED` ones, a survey must find the percentage `finds`.

    That floor must hold for every seed. So it lies five standard deviations below what is usually found, and at least
    a twentieth below the worst of 40 draws.
    """

    def __init__(self, *kinds, finds, query="", uploads=200, garbage_tenths=3):
        self.kinds = kinds
        self.finds = finds
        self.query = query
        self.uploads = uploads
        self.garbage_tenths = garbage_tenths


def one_in(count):
    return lambda number: number % count == 0
