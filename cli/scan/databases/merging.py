"""Joins what the databases say of each file with what the cluster and the lists say. This module does no I/O.

Invariant: in the end a file is unexplained in the findings exactly if it is in the inventory, from which the import
file is written. So a file stays if either of the two needs it.
"""

import math
from collections.abc import Iterable, Iterator, Mapping

from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.scan.databases.findings import FileClass, Findings, Source
from garbagetruck.cli.scan.inventory import Inventory, ThingClass
from garbagetruck.survey.places.interface import Skipped
from garbagetruck.survey.rules.files import Files

LIST = Source("(a list)")
HELD = Source("(the cluster's survey)")

_CLASSES = frozendict(
    {
        ThingClass.TRACKED: FileClass.TRACKED,
        ThingClass.KEPT: FileClass.KEPT,
        ThingClass.REFERENCED: FileClass.REFERENCED,
        ThingClass.MENTIONED: FileClass.MENTIONED,
        ThingClass.YOUNG: FileClass.YOUNG,
    }
)


def list_rows(
    files: Files, skipped: Iterable[Skipped], name_start: str, fields: Mapping[str, str]
) -> Iterator[Row | Skipped]:
    """Yield a listing in the form in which a `Comparison` takes it."""
    for each in files:
        changed_s = each.changed_s if math.isfinite(each.changed_s) else None
        yield Row(0, name_start + each.path, each.size, changed_s, fields)
    yield from skipped


def mark_needed_things(findings: Findings, inventory: Inventory) -> None:
    """Mark the things as used that are named, derived or mentioned."""
    things = inventory.index_by_name()
    for file, kind in enumerate(findings.classes):
        if kind < FileClass.YOUNG and (thing := things.get(findings.get_name(file))):
            thing.mark_used(ThingClass.IN_DATABASE)


def adopt_classes(findings: Findings, inventory: Inventory) -> None:
    """Give each file the class that the cluster, the lists or the second look give it, if that protects it better.

    The files that are derived from those are then protected, too.
    """
    things = inventory.index_by_name()
    for file in range(len(findings.classes)):
        thing = things.get(findings.get_name(file))
        if thing is None:
            findings.protect(file, FileClass.LEFT_OUT)
        elif thing.kind in (ThingClass.REFERENCED, ThingClass.MENTIONED):
            findings.protect(file, _CLASSES[thing.kind], HELD if thing.is_held_by_rows else LIST)
        elif thing.kind in _CLASSES:
            findings.protect(file, _CLASSES[thing.kind])
    findings.protect_derived()
    mark_needed_things(findings, inventory)
