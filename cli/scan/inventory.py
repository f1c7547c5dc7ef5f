"""Gives each thing of a store its class. Pure: what was read comes in as arguments.

Things and references meet under a key: their canonical target, less the beginning that the whole store shares.

Invariant: a thing only ever moves to an earlier class, so no order of events makes a protected thing unexplained.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache

import msgspec

from garbagetruck.base.printing import printable

SAMPLES_MAX = 5
MENTIONS_MAX = 1_000
RESERVED_PREFIX = ".garbagetruck-"
"""Begins the names of GarbageTruck's own files, such as locks and the trash."""
EVERYTHING = ""
"""The key of the folder that holds all things."""
OUTSIDE = "/"
"""Begins the key of a reference that lies outside the store. No thing's key begins with it."""


class ThingClass(IntEnum):
    """The classes. A thing gets the first that fits."""

    TRACKED = 0
    KEPT = 1
    REFERENCED = 2
    YOUNG = 3
    MENTIONED = 4
    UNEXPLAINED = 5


class Thing(msgspec.Struct, gc=False):
    """A scan holds millions of these."""

    name: str
    size: int | None
    kind: ThingClass
    is_used: bool = False
    """Whether the references name or mention it, or a folder above it."""
    named_by: int = 0
    """The number of the last list that names exactly this thing, from 1."""
    import_line: bytes = b""
    """Only if it cannot be made from the name."""

    def use(self, kind: ThingClass = ThingClass.REFERENCED) -> None:
        self.kind = min(self.kind, kind)
        self.is_used = True


@dataclass(slots=True)
class Tally:
    count: int = 0
    bytes: int = 0
    samples: list[str] = field(default_factory=list)

    def add(self, sample: str, size: int | None = None) -> None:
        self.count += 1
        self.bytes += size or 0
        if len(self.samples) < SAMPLES_MAX:
            self.samples.append(sample)


@dataclass(slots=True)
class ReferenceList:
    """What one list has given. The counts but the first are of different references."""

    title: str
    format: str
    column: str = ""
    count: int = 0
    matched: int = 0
    missing: int = 0
    outside: int = 0
    refused: int = 0
    example: str = ""
    """A reference that matches nothing; if possible, one within the scanned part."""


def folders_above(key: str) -> Iterator[str]:
    """From the nearest one to `EVERYTHING`."""
    while key:
        key = key.rpartition("/")[0]
        yield key


def is_ours(name: str) -> bool:
    return f"/{RESERVED_PREFIX}" in f"/{name}"


class Inventory:
    """Takes all things, then the references of each list, then `cover`, then what a second look has found."""

    def __init__(self, young_after_s: float) -> None:
        self.young_after_s = young_after_s
        self.things: dict[str, Thing] = {}
        self.skipped = Tally()
        """Things that no cleanup can name."""
        self.lists: list[ReferenceList] = []
        self.unmatched: dict[str, str] = {}
        """The references that name no thing, as they were written, by key. Some lie outside the scanned part."""
        self.refused: dict[str, None] = {}
        """The references that have no target, in order."""
        self.refusal = ""
        """Why the first of them has none."""
        self.missing = Tally()
        self.outside = 0
        self.mentions: list[dict[str, str]] = []
        """The first mentioned things, each with its `name` and the `place` in a list."""
        self._covering: set[str] = set()
        self._open: list[set[str]] = []
        """For each list, its keys in `unmatched` and `refused`."""

    def kind_by_age(self, modified_s: float | None) -> ThingClass:
        return ThingClass.YOUNG if modified_s is None or modified_s > self.young_after_s else ThingClass.UNEXPLAINED

    def add(self, key: str, thing: Thing) -> None:
        """A thing that is listed twice counts once."""
        known = self.things.setdefault(key, thing)
        known.kind = min(known.kind, thing.kind)

    def skip(self, name: str, why: str, size: int | None = None) -> None:
        self.skipped.add(printable(f"{name}: {why}"), size)

    def skip_folders(self) -> None:
        """A listing may name a folder beside its content. A cleanup of the folder would delete all of that."""
        for key in sorted({above for each in self.things for above in folders_above(each) if above in self.things}):
            self.skip(self.things.pop(key).name, "other listed things lie within it")

    def begin_list(self, references: ReferenceList) -> None:
        self.lists.append(references)
        self._open.append(set())

    def refer(self, key: str, written: str) -> None:
        current = self.lists[-1]
        current.count += 1
        if written.endswith("/"):  # in a bucket, `a` and `a/b` can both exist
            self._covering.add(key)
        if thing := self.things.get(key):
            current.matched += thing.named_by != len(self.lists)
            thing.named_by = len(self.lists)
            thing.use()
        else:
            key = written if written == key else key  # one string for both saves memory
            self.unmatched[key] = written
            self._open[-1].add(key)

    def refuse(self, written: str, why: str) -> None:
        self.lists[-1].count += 1
        self.refused[written] = None
        self._open[-1].add(written)
        self.refusal = self.refusal or why

    def cover(self, linked: Iterable[str] = ()) -> None:
        """Let references cover what lies within them. `linked`: the keys that they reach through symbolic links."""
        self._covering.update(linked)
        if not self._covering and not self.unmatched:
            return
        found = set()

        def is_named(key: str) -> bool:
            if is_reference := key in self._covering or key in self.unmatched:
                found.add(key)
            return is_reference

        @lru_cache(maxsize=1)  # neighbours share their folder
        def is_covered(folder: str) -> bool:
            return sum(map(is_named, (folder, *folders_above(folder)))) > 0

        for key, thing in self.things.items():
            if is_named(key) | is_covered(key.rpartition("/")[0]):
                thing.use()
        for key in found:
            self.found(key)

    def cover_upwards(self) -> None:
        """A listed thing may be a folder, and is in use if a reference lies within it."""
        for key in list(self.unmatched):
            for thing in filter(None, map(self.things.get, folders_above(key))):
                thing.use()
                self.found(key)

    def found(self, key: str) -> None:
        """The reference with this key, if there is one, names something that exists."""
        self.unmatched.pop(key, None)

    def seen_again(self, key: str, modified_s: float | None) -> None:
        if thing := self.things.get(key):
            thing.kind = min(thing.kind, self.kind_by_age(modified_s))
        self.found(key)

    def mention(self, thing: Thing, place: str) -> None:
        if thing.kind is ThingClass.UNEXPLAINED and len(self.mentions) < MENTIONS_MAX:
            self.mentions.append({"name": thing.name, "place": place})
        thing.use(ThingClass.MENTIONED)

    def unused(self) -> Iterator[Thing]:
        """What an import, or a trial that has begun, would delete."""
        kinds = (ThingClass.UNEXPLAINED, ThingClass.TRACKED)
        return (each for each in self.things.values() if each.kind in kinds and not each.is_used)

    def unexplained(self) -> Iterator[tuple[str, Thing]]:
        return ((key, thing) for key, thing in self.things.items() if thing.kind is ThingClass.UNEXPLAINED)

    def count_unmatched(self, is_inside: Callable[[str, str], bool]) -> None:
        """The last step. `is_inside` tells from a reference's key and spelling whether it lies in the scanned part."""
        for key, written in self.unmatched.items():
            if is_inside(key, written):
                self.missing.add(written)
        self.outside = len(self.unmatched) - self.missing.count
        for each in self.lists:
            for key in self._open.pop(0):
                written = self.unmatched.get(key, key)
                if key in self.refused:
                    each.refused = each.refused + 1
                    each.example = written
                elif key not in self.unmatched:
                    each.matched += 1
                elif is_inside(key, written):
                    each.missing = each.missing + 1
                    each.example = written
                else:
                    each.outside, each.example = each.outside + 1, each.example or written
