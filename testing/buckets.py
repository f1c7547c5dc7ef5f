"""The objects that surveys see in a bucket for which the test has no real handler.

Nothing is stored there. So an object is taken to exist from when a lease or a declared column has its key, until its
cleanup has run.
"""

from collections.abc import Collection, Iterator
from contextlib import closing
from itertools import count
from typing import Self, override

from msgspec.structs import replace

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.cleanup.references.plans import Plan
from garbagetruck.cluster.handlers.erasing import Sighting
from garbagetruck.survey.places.interface import Copy
from garbagetruck.survey.rules.columns import SEPARATOR
from garbagetruck.survey.rules.files import File
from garbagetruck.survey.surveying import find_columns, shorten_labels
from garbagetruck.testing.stores import EmptyStore


class Objects:
    """The objects of all places in one object store, by target."""

    def __init__(self) -> None:
        self.present: dict[str, File] = {}
        self.copies: dict[str, File] = {}
        self.known: set[str] = set()
        self._versions = count(1)

    def create(self, target: str) -> None:
        if target not in self.present:
            version = next(self._versions)
            self.present[target] = File(target, 0, version, version, version)
            self.known.add(target)

    def delete(self, target: str, *, keeps_copy: bool) -> None:
        self.known.add(target)
        self.copies.pop(target, None)
        if (file := self.present.pop(target, None)) and keeps_copy:
            self.copies[target] = file

    def find_traces(self, target: str) -> Traces:
        return Traces(exists=target in self.present, versions=int(target in self.copies))

    def list_below(self, prefix: str) -> Iterator[Sighting]:
        """Yield the objects below the target of a prefix, which has no final slash."""
        for target in self.present | self.copies:
            if target.startswith(f"{prefix}/"):
                yield target.removeprefix(f"{prefix}/"), self.find_traces(target)

    def bring_back(self, target: str) -> bool:
        if target in self.present or target not in self.copies:
            return False
        self.present[target] = self.copies.pop(target)
        return True


class ImaginedBucket(EmptyStore):
    """One place among the `objects`. It is its own opener."""

    def __init__(self, objects: Objects, target: str) -> None:
        super().__init__()
        self._objects = objects
        self._start = f"{target}/"

    def __call__(self) -> Self:
        return self

    def imagine(self, plan: Plan, leased: Collection[str]) -> None:
        """Create the objects at the `leased` paths, and those that rows have for the first time. This blocks."""
        for path in filter(None, sorted(leased)):
            self._objects.create(self._start + path)
        for path in _read_paths(plan):
            if self._start + path not in self._objects.known:
                self._objects.create(self._start + path)

    @override
    def list_files(self) -> Iterator[File]:
        return self._select(self._objects.present)

    @override
    def list_copies(self) -> Iterator[Copy]:
        return (Copy(each, self._start + each.path) for each in self._select(self._objects.copies))

    def _select(self, files: dict[str, File]) -> Iterator[File]:
        own = (each for each in files.copy().values() if each.path.startswith(self._start))
        return (replace(each, path=each.path.removeprefix(self._start)) for each in own)


def _read_paths(plan: Plan) -> Iterator[str]:
    """Yield the path for each value of a declared column that is a key in the place, or an object's URL."""
    for declaration, opener in zip(plan.declarations, plan.describe().databases, strict=True):
        with closing(opener()) as database:
            columns = find_columns(database, shorten_labels(declaration, database).columns)
            texts = list(database.read(columns))
        for text in texts:
            for value in text.values.split(SEPARATOR):
                key = value.decode(errors="replace").removeprefix(f"{plan.site.root.location}/")
                if key.startswith(plan.site.folder) and "://" not in key and not key.startswith(("[", "{")):
                    yield from filter(None, [key.removeprefix(plan.site.folder)])
