"""Draws a place and its rows from a layout."""

from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from tests.integration.survey.layouts.model import Fate
from tests.integration.survey.layouts.templates import draw_fields, fill_in


class Field(NamedTuple):
    """A column, as a layout writes it."""

    mark: str
    table: str
    name: str
    type: str

    @classmethod
    def parse(cls, text):
        label, _, sql_type = text.lstrip("*?").partition("::")
        return cls(text[0] if text[0] in "*?" else "", *label.split("."), sql_type or "text")

    @property
    def label(self):
        return f"{self.table}.{self.name}"


@dataclass
class Scene:
    """The files of a place, and the rows at each of two surveys. A row is a dictionary by the names of its columns."""

    paths: dict[str, None] = field(default_factory=dict)
    in_use: set[str] = field(default_factory=set)
    outliving: set[str] = field(default_factory=set)
    """The files in use whose rows are deleted."""
    deleted: set[str] = field(default_factory=set)
    """The garbage that had rows at the first survey."""
    fields: dict[str, Field] = field(default_factory=dict)
    rows_before: dict[str, list[dict]] = field(default_factory=lambda: defaultdict(list))
    rows_after: dict[str, list[dict]] = field(default_factory=lambda: defaultdict(list))

    def list_labels(self, *marks):
        return {label for label, each in self.fields.items() if each.mark in marks}

    def list_tables(self):
        tables = defaultdict(list)
        for each in self.fields.values():
            tables[each.table].append(each)
        return tables

    def add(self, kind, fate, fields):
        files = fill_in(list(kind.files), fields)
        self.paths |= dict.fromkeys(files)
        if fate is Fate.ROLLED_BACK:
            return
        (self.deleted if fate is Fate.DELETED else self.in_use).update(files)
        if fate is Fate.STILL_NEEDED:
            self.outliving.update(files)
        both = [self.rows_before, self.rows_after]
        self._insert(kind.rows, fields, files, both if fate is Fate.USED else [self.rows_before])
        self._insert(kind.lasting_rows, fields, files, both)
        self._insert(kind.later_rows, fields, files, [self.rows_after])

    def _insert(self, templates, fields, files, databases):
        rows = defaultdict(dict)
        for text, template in templates.items():
            column = Field.parse(text)
            self.fields.setdefault(column.label, column)
            rows[column.table][column.name] = fill_in(template, fields, files)
        for database in databases:
            for table, row in rows.items():
                database[table].append(row)


def draw_scene(layout, seed):
    random = Random(seed)
    fates = _draw_fates(random, layout)
    scene = Scene()
    for fate, fields in zip(fates, draw_fields(random, layout.uploads), strict=True):
        kind = next(each for each in layout.kinds if each.when(int(fields["id"])))
        scene.add(kind, kind.fate or fate, fields)
    scene.deleted -= scene.in_use  # uploads may share a file
    return scene


def _draw_fates(random, layout):
    """Two thirds of the garbage have had rows. Only the order is random, so that every seed has as much to find."""
    third = layout.uploads * layout.garbage_tenths // 30
    fates = [Fate.DELETED] * 2 * third + [Fate.ROLLED_BACK] * third + [Fate.USED] * (layout.uploads - 3 * third)
    random.shuffle(fates)
    return fates
