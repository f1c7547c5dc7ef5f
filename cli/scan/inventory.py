"""Gives each thing of a store its class. Pure: what was read comes in as arguments.

Things and references meet under a key: their canonical target, less the beginning that the whole store shares.

Invariant: a thing only ever moves to an earlier class, so no order of events makes a protected thing unexplained.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum

import msgspec

from garbagetruck.base.printing import printable

SAMPLES_MAX = 5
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
    UNEXPLAINED = 4


class Thing(msgspec.Struct, gc=False):
    """A scan holds millions of these."""

    name: str
    size: int | None
    kind: ThingClass
    is_named: bool = False
    """Whether a reference names exactly this thing."""
    import_line: bytes = b""
    """Only if it cannot be made from the name."""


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


def folders_above(key: str) -> Iterator[str]:
    """From the nearest one to `EVERYTHING`."""
    while key:
        key = key.rpartition("/")[0]
        yield key


def is_ours(name: str) -> bool:
    return f"/{RESERVED_PREFIX}" in f"/{name}"


class Inventory:
    """Takes all things, then all references, then `cover`, then what a second look at the store has found."""

    def __init__(self, young_after_s: float) -> None:
        self.young_after_s = young_after_s
        self.things: dict[str, Thing] = {}
        self.skipped = Tally()
        """Things that no cleanup can name."""
        self.references = 0
        self.empty_lists: list[str] = []
        """The names of the lists of references that have none."""
        self.matched = 0
        """How many different references name something that exists."""
        self.unmatched: dict[str, str] = {}
        """The other references as they were written, by key. Those outside the scanned part are among them."""
        self.refused: dict[str, None] = {}
        """The references that have no target, in order."""
        self.refusal = ""
        """Why the first of them has none."""
        self.missing = Tally()
        self._covering: set[str] = set()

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

    def refer(self, key: str, written: str) -> None:
        self.references += 1
        thing = self.things.get(key)
        if thing is not None:
            self._name(thing)
        if written.endswith("/"):  # in a bucket, `a` and `a/b` can both exist
            self._covering.add(key)
        if thing is None:
            self.unmatched[written if written == key else key] = written  # one string for both saves memory

    def refuse(self, written: str, why: str) -> None:
        self.references += 1
        self.refused[written] = None
        self.refusal = self.refusal or why

    def cover(self, linked: Iterable[str] = ()) -> None:
        """Let references cover what lies within them. `linked`: the keys that they reach through symbolic links."""
        self._covering.update(linked)
        if not self._covering and not self.unmatched:
            return
        found = set()
        for key, thing in self.things.items():
            for each in (key, *folders_above(key)):
                if each in self._covering or each in self.unmatched:
                    thing.kind = min(thing.kind, ThingClass.REFERENCED)
                    found.add(each)
        for key in found:
            self.found(key)

    def cover_upwards(self) -> None:
        """A listed thing may be a folder, and is in use if a reference lies within it."""
        for key in list(self.unmatched):
            for thing in filter(None, map(self.things.get, folders_above(key))):
                thing.kind = min(thing.kind, ThingClass.REFERENCED)
                self.found(key)

    def found(self, key: str) -> None:
        """The reference with this key, if there is one, names something that exists."""
        self.matched += self.unmatched.pop(key, None) is not None

    def seen_again(self, key: str, modified_s: float | None) -> None:
        if thing := self.things.get(key):
            thing.kind = min(thing.kind, self.kind_by_age(modified_s))
        self.found(key)

    def unexplained(self) -> Iterator[tuple[str, Thing]]:
        return ((key, thing) for key, thing in self.things.items() if thing.kind is ThingClass.UNEXPLAINED)

    def _name(self, thing: Thing) -> None:
        self.matched += not thing.is_named
        thing.is_named = True
        thing.kind = min(thing.kind, ThingClass.REFERENCED)
