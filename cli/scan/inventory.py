"""Classifies each scanned thing (a file or object) as tracked, referenced, unexplained and so on. It does no I/O.

A *reference* is a name that the application still uses. A thing is *unexplained* if it is old enough, and neither the
cluster nor the references account for it. Things and references are matched by a *key*: the canonical target, without
the prefix that the whole store shares.

Invariant: a thing's category only ever moves towards the start of `ThingClass`, where the protected categories are. So
no order of events makes a protected thing unexplained.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache

import msgspec

from garbagetruck.base.printing import printable

SAMPLES_MAX = 5
MENTIONS_MAX = 1_000
EVERYTHING = ""
"""The key of the top folder, which contains all scanned things."""
OUTSIDE = "/"
"""The prefix of the key of a reference that points outside the store. No scanned thing's key begins with it."""


class ThingClass(IntEnum):
    """The categories of a scan's report. A scanned file or object gets the first category that applies to it."""

    TRACKED = 0
    KEPT = 1
    REFERENCED = 2
    YOUNG = 3
    IN_DATABASE = 4
    """A database of --database needs the thing. The report of such a scan has its own classes, which say how."""
    MENTIONED = 5
    UNEXPLAINED = 6


class Thing(msgspec.Struct, gc=False):
    """One scanned file or object. It is a compact struct, because a scan holds millions of them."""

    name: str
    size: int | None
    kind: ThingClass
    is_used: bool = False
    """True if the references name or mention this thing, or a folder that contains it."""
    named_by: int = 0
    """The number (from 1) of the last list of references that named exactly this file, or 0 if no list did."""
    import_line: bytes = b""
    """The thing's line for the import file. It is stored only if it cannot be rebuilt from the name alone."""
    is_in_place: bool = False
    """True if the thing lies in a place whose files rows hold, so that the cluster's surveys decide about it."""
    is_held_by_rows: bool = False

    def mark_used(self, kind: ThingClass = ThingClass.REFERENCED) -> None:
        self.kind = min(self.kind, kind)
        self.is_used = True


@dataclass(slots=True)
class Tally:
    """The count, total size and a few sample names of a group of things."""

    count: int = 0
    bytes: int = 0
    samples: list[str] = field(default_factory=list)

    def add(self, sample: str, size: int | None = None) -> None:
        self.count += 1
        self.bytes += size or 0
        if len(self.samples) < SAMPLES_MAX:
            self.samples.append(sample)

    def absorb(self, other: Tally) -> None:
        self.count += other.count
        self.bytes += other.bytes
        self.samples += other.samples[: SAMPLES_MAX - len(self.samples)]


@dataclass(slots=True)
class ReferenceList:
    """The statistics for one list of references, which are the names that the application still uses.

    `count` includes duplicates, and the other counts do not.
    """

    title: str
    format: str
    column: str = ""
    count: int = 0
    matched: int = 0
    missing: int = 0
    outside: int = 0
    refused: int = 0
    example: str = ""
    """An example of a reference that matches nothing, preferably one inside the scanned folder or prefix."""


def parent_folders(key: str) -> Iterator[str]:
    """Yield the keys of all parent folders, from the nearest one up to the top folder (`EVERYTHING`)."""
    while key:
        key = key.rpartition("/")[0]
        yield key


class Inventory:
    """All files and references that a scan has found, with the category (`ThingClass`) of each file.

    Add all files first, and then the references of each list. Then call `mark_folder_contents_used`. Finally, record
    the results of looking up the files in the store a second time.
    """

    def __init__(self, young_after_s: float) -> None:
        self.young_after_s = young_after_s
        self.things: dict[str, Thing] = {}
        self.skipped = Tally()
        """The entries that were skipped because no cleanup can delete them, such as symbolic links."""
        self.lists: list[ReferenceList] = []
        self.unmatched: dict[str, str] = {}
        """The references that match no scanned file, as a map from the normalized key to the original spelling.

        Some of these references are outside the scanned prefix.
        """
        self.other_spellings: set[str] = set()
        """The relative references whose spelling is neither a thing's name nor in `unmatched`, such as `./a.jpg`."""
        self.refused: dict[str, str] = {}
        """The references that the handler rejected as invalid, each with the handler's reason."""
        self.missing = Tally()
        self.outside = 0
        self.mentions: list[dict[str, str]] = []
        """The files that no reference names, but whose names a text search found somewhere in a list of references.

        These files would otherwise be reported as unexplained. Only the first `MENTIONS_MAX` are stored. Each entry has
        the file's `name`, and the `place` in the list where it was found.
        """
        self._covering: set[str] = set()
        self._keys_of_other_names: dict[str, str] = {}
        """The key of each scanned name that shares its target with an earlier one."""
        self._unmatched_by_list: list[set[str]] = []
        """For each reference list, the keys that it added to `unmatched` and `refused`."""

    def classify_by_age(self, modified_s: float | None) -> ThingClass:
        return ThingClass.YOUNG if modified_s is None or modified_s > self.young_after_s else ThingClass.UNEXPLAINED

    def add(self, key: str, thing: Thing) -> None:
        """Add a scanned file or object.

        If the key was already added, the entry gets whichever of the two categories better protects it from deletion.
        """
        known = self.things.setdefault(key, thing)
        known.kind = min(known.kind, thing.kind)
        known.is_held_by_rows |= thing.is_held_by_rows
        if known.name != thing.name:
            self._keys_of_other_names[thing.name] = key

    def index_by_name(self) -> dict[str, Thing]:
        """Return the things by the names under which they were scanned."""
        others = {name: self.things[key] for name, key in self._keys_of_other_names.items() if key in self.things}
        others.update((thing.name, thing) for thing in self.things.values())
        return others

    def record_skipped_entry(self, name: str, why: str, size: int | None = None) -> None:
        self.skipped.add(printable(f"{name}: {why}"), size)

    def skip_things_that_contain_others(self) -> None:
        """Skip each listed thing that contains other listed things, because its cleanup would delete them too."""
        for key in sorted({above for each in self.things for above in parent_folders(each) if above in self.things}):
            self.record_skipped_entry(
                self.things.pop(key).name,
                "deleting it would also delete other entries of the listing, which lie within it",
            )

    def begin_reference_list(self, references: ReferenceList) -> None:
        self.lists.append(references)
        self._unmatched_by_list.append(set())

    def add_reference(self, key: str, written: str) -> None:
        """Record a reference from the list that is being read, and mark the file or object with this key as used.

        `written` is the reference as it was spelled in the list.
        """
        current = self.lists[-1]
        current.count += 1
        if written.endswith("/"):  # the reference `a/` covers that folder, even if there is also an object `a`
            self._covering.add(key)
        if thing := self.things.get(key):
            if thing.named_by != len(self.lists):
                current.matched += 1
            thing.named_by = len(self.lists)
            thing.mark_used()
            self._keep_spelling(written, stored=thing.name)
        else:
            self._keep_spelling(self.unmatched.get(key, written), stored=written)
            key = written if written == key else key  # sharing one string object saves memory
            self.unmatched[key] = written
            self._unmatched_by_list[-1].add(key)

    def _keep_spelling(self, written: str, *, stored: str) -> None:
        """Remember a spelling that differs from the `stored` one.

        Absolute paths are left out to save memory. The search for mentions follows their links.
        """
        if written != stored and not written.startswith("/"):
            self.other_spellings.add(written)

    def add_refused_reference(self, written: str, why: str) -> None:
        """Record a reference of the current list that the handler rejected as invalid."""
        self.lists[-1].count += 1
        self.refused[written] = sys.intern(why)
        self._unmatched_by_list[-1].add(written)

    def mark_folder_contents_used(self, linked: Iterable[str] = ()) -> set[str]:
        """Mark everything inside a referenced folder as used. Return the keys that have matched a thing.

        `linked` has the keys that the references reach through symbolic links, which count as referenced too.
        """
        self._covering.update(linked)
        if not self._covering and not self.unmatched:
            return set()
        matched = set()

        def match_reference(key: str) -> bool:
            is_reference = key in self._covering or key in self.unmatched
            if is_reference:
                matched.add(key)
            return is_reference

        @lru_cache(maxsize=1)  # consecutive things are usually in the same folder
        def is_folder_referenced(folder: str) -> bool:
            # Every parent is checked, without short-circuiting, so that each matching reference is recorded.
            results = [match_reference(each) for each in (folder, *parent_folders(folder))]
            return any(results)

        for key, thing in self.things.items():
            is_referenced = match_reference(key)
            is_in_referenced_folder = is_folder_referenced(key.rpartition("/")[0])
            if is_referenced or is_in_referenced_folder:
                thing.mark_used()
        for key in matched:
            self._mark_reference_matched(key)
        return matched

    def mark_links_matched(self, linked: Mapping[str, set[str]], matched: set[str]) -> None:
        """Count each reference as matched whose links lead to one of the `matched` keys.

        `linked` has the keys that each reference reaches. A reference that covers everything stays in the report.
        """
        for reference, keys in linked.items():
            if EVERYTHING not in keys and not keys.isdisjoint(matched):
                self.refused.pop(reference, None)
                self._mark_reference_matched(reference)

    def mark_parent_folders_used(self, linked: Iterable[str] = ()) -> None:
        """Mark a listed entry as used if a reference, or one of the `linked` keys, points below it.

        For example, the reference `a/b/c` shows that the entry `a/b` may be a folder that is in use.
        """
        for key in [*self.unmatched, *linked]:
            for thing in filter(None, map(self.things.get, parent_folders(key))):
                thing.mark_used()
                self._mark_reference_matched(key)

    def _mark_reference_matched(self, key: str) -> None:
        """Remove this key from the unmatched references, because it names something that exists."""
        self.unmatched.pop(key, None)

    def record_second_store_check(self, key: str, modified_s: float | None) -> None:
        """Record that a second lookup in the store found the file with this key, with the given modification time."""
        if thing := self.things.get(key):
            thing.kind = min(thing.kind, self.classify_by_age(modified_s))
        self._mark_reference_matched(key)

    def mark_found_by_text_search(self, thing: Thing, place: str) -> None:
        if thing.kind is ThingClass.UNEXPLAINED and len(self.mentions) < MENTIONS_MAX:
            self.mentions.append({"name": thing.name, "place": place})
        thing.mark_used(ThingClass.MENTIONED)

    def unused_things(self) -> Iterator[Thing]:
        """Yield the files that the application does not refer to, and that could be deleted after a `resource import`.

        There are two kinds. "Unexplained" files are unknown to the cluster, and an import would add them. "Tracked"
        files already have a resource, and the lease that an import gave them may expire.
        """
        kinds = (ThingClass.UNEXPLAINED, ThingClass.TRACKED)
        return (each for each in self.things.values() if each.kind in kinds and not each.is_used)

    def unexplained_things(self) -> Iterator[tuple[str, Thing]]:
        return ((key, thing) for key, thing in self.things.items() if thing.kind is ThingClass.UNEXPLAINED)

    def count_unmatched_references(self, is_inside: Callable[[str, str], bool]) -> None:
        """Count the unmatched references as missing, outside or refused. This is the last step.

        `is_inside` takes a reference's key and spelling, and returns True if it is within the scanned folder or prefix.
        """
        for key, written in self.unmatched.items():
            if is_inside(key, written):
                self.missing.add(written)
        self.outside = len(self.unmatched) - self.missing.count
        for each in self.lists:
            for key in self._unmatched_by_list.pop(0):
                written = self.unmatched.get(key, key)
                if key in self.refused:
                    each.refused += 1
                    each.example = written
                elif key not in self.unmatched:
                    each.matched += 1
                elif is_inside(key, written):
                    each.missing += 1
                    each.example = written
                else:
                    each.outside += 1
                    each.example = each.example or written
