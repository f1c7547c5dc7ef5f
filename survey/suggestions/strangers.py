"""Finds, among the files that `unnamed` would free, those that are unlike any file which stays.

Code may make their paths from ids, as for `invoice-17.pdf`, or another file may name them, as a playlist does.
"""

import re
from collections import Counter

from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.shapes import Shapes
from garbagetruck.survey.suggestions.records import Strangers

FILES_MIN = 10
FAMILIES_MAX = 50_000
"""Further families of names are not counted."""
REPORTED_MAX = 3

_DIGITS = re.compile(rb"[0-9]+")


def find_strangers(files: Files, shapes: Shapes, is_freed: bytes) -> list[Strangers]:
    """Return the largest families of names of which every file would go. A family's names differ only in numbers."""
    counts: Counter[bytes] = Counter()
    examples: dict[bytes, int] = {}
    for file in (file for file, each in enumerate(is_freed) if each):
        if (family := _find_family(shapes, files.get_raw_path(file))) in counts or len(counts) < FAMILIES_MAX:
            counts[family] += 1
            examples.setdefault(family, file)
    large = Counter({family: count for family, count in counts.items() if count >= FILES_MIN})
    for file, each in enumerate(is_freed):
        if large and not each:
            large.pop(_find_family(shapes, files.get_raw_path(file)), None)
    return [Strangers(count, files.get_path(examples[family])) for family, count in large.most_common(REPORTED_MAX)]


def _find_family(shapes: Shapes, path: bytes) -> bytes:
    folder, _, name = path.rpartition(b"/")
    return shapes.find(folder) + b"/" + _DIGITS.sub(b"0", name)
