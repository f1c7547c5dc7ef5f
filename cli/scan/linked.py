"""Finds the scanned things that are in use through symbolic links, and gives their keys in the inventory.

Links can be followed in a scanned folder, and in a listing of files. A listing may come from another machine, and then
no link is found. All methods block.
"""

import os
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Self

from garbagetruck.base.targets import common_prefix
from garbagetruck.cli.scan.folder import Folder
from garbagetruck.cli.scan.inventory import EVERYTHING, OUTSIDE, Inventory, ThingClass, parent_folders
from garbagetruck.survey.places.links import LinkTracer

FILE = "file:"
"""The beginning of a `file` handler's targets."""


class LinkedThings:
    """Translates between the inventory's keys, and the paths that `tracer` follows.

    A key is `key_prefix`, followed by a name below the tracer's folder. The prefix is None if keys are the targets of a
    handler that the scan does not understand.
    """

    def __init__(self, inventory: Inventory, tracer: LinkTracer, key_prefix: str | None) -> None:
        self.tracer = tracer
        self._inventory = inventory
        self._key_prefix = key_prefix
        self._keys_by_name: dict[str, list[str]] = {}
        if key_prefix is None:
            for key, thing in inventory.things.items():
                for name in (thing.name, *parent_folders(thing.name)):
                    self._keys_by_name.setdefault(name, []).append(key)

    @classmethod
    def of_folder(cls, inventory: Inventory, folder: Folder, base: str) -> Self:
        """`base` is the prefix that all targets share, or "" if it is unknown."""
        on_nodes = base.removeprefix(FILE) if base.startswith(FILE) else ""
        return cls(inventory, LinkTracer(folder.real, on_nodes), "" if base else None)

    @classmethod
    def of_listing(cls, inventory: Inventory, name: str, target: str) -> Self | None:
        """`name` and `target` are those of any listed thing. Return None if the things are not files."""
        if not target.startswith(FILE):
            return None
        start = target if name.startswith("/") else target.removesuffix(os.path.normpath(name))
        shared = common_prefix([start, min(inventory.things, default=start), max(inventory.things, default=start)])
        key_prefix = shared[: shared.rfind("/") + 1]
        top = key_prefix.removeprefix(FILE)
        return cls(inventory, LinkTracer(top, top), key_prefix)

    def follow_references(self) -> dict[str, set[str]]:
        """Return the keys that each unmatched or refused reference uses, by its key in `unmatched` or `refused`."""
        found = {}
        for key, written in self._inventory.unmatched.items():
            names = self.tracer.follow_reference(written)
            if (path := self._key_to_path(key)) and path != written:
                names |= self.tracer.follow(path)
            if names:
                found[key] = self._names_to_keys(names)
        for written in self._inventory.refused:
            if names := self.tracer.follow_reference(written):
                found[written] = self._names_to_keys(names)
        return found

    def follow_matched_references(self) -> set[str]:
        """Return the keys that the references which name a scanned thing use in their other readings."""
        names = (each.name for each in self._inventory.things.values() if each.named_by)
        return self.follow_possible_paths(chain(names, self._inventory.other_spellings))

    def follow_possible_paths(self, texts: Iterable[str]) -> set[str]:
        """Return the keys that these texts use through links, in case they are meant as paths."""
        return self._names_to_keys({name for text in texts for name in self.tracer.follow_possible_path(text)})

    def follow(self, paths: Iterable[str]) -> set[str]:
        """Return the keys that these paths use."""
        return self._names_to_keys({name for path in paths for name in self.tracer.follow(path)})

    def list_paths(self, *kinds: ThingClass) -> Iterator[str]:
        """Yield the path of each thing of these classes. In a listing, any of them may be a link."""
        return (self._key_to_path(key) for key, thing in self._inventory.things.items() if thing.kind in kinds)

    def _key_to_path(self, key: str) -> str:
        """Return the path that a key stands for, or "" if that is unknown."""
        is_name = self._key_prefix == "" and not key.startswith(OUTSIDE)
        if is_name:
            return key
        target = key.removeprefix(OUTSIDE)
        return target.removeprefix(FILE) if target.startswith(f"{FILE}/") else ""

    def _names_to_keys(self, names: set[str]) -> set[str]:
        if self._key_prefix is None:
            return {key for name in names for key in self._keys_by_name.get(name, ())}
        return {EVERYTHING if name == EVERYTHING else self._key_prefix + name for name in names}
