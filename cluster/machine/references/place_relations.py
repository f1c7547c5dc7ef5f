"""Pure functions that relate targets to places, and one place to another (I19)."""

from collections.abc import Sequence
from typing import Protocol

from garbagetruck.cluster.machine.records import CleanupSpec, Resource


class AnyPlace(Protocol):
    """A place that is recorded, or that a node declares."""

    @property
    def handler(self) -> str: ...

    @property
    def name(self) -> str: ...

    @property
    def target(self) -> str: ...


def is_within(target: str, folder: str) -> bool:
    """Return True if `target` lies below `folder`, at any depth."""
    return target.startswith(f"{folder}/")


def overlaps(one: str, other: str) -> bool:
    """Return True if the targets are equal, or one lies within the other."""
    return one == other or is_within(one, other) or is_within(other, one)


def may_replace(place: AnyPlace, earlier: AnyPlace) -> bool:
    """Return True if one declaration may have changed from `earlier` to `place`: they share their name, or files."""
    return (place.handler, place.name) == (earlier.handler, earlier.name) or overlaps(place.target, earlier.target)


def loses_cover(resource: Resource, ending: str, remaining: Sequence[str]) -> bool:
    """Return True if the resource has a cleanup in or around a place that ends, which no remaining place covers."""
    return any(overlaps(each.target, ending) and not _is_covered(each, remaining) for each in resource.cleanups)


def _is_covered(cleanup: CleanupSpec, places: Sequence[str]) -> bool:
    """Return True if one of these places decides about the cleanup: it is in that place, or is a folder around it."""
    if any(key == "key" for key, _ in cleanup.parameters):  # An object is no folder, whatever begins with its name.
        return any(is_within(cleanup.target, each) for each in places)
    return any(overlaps(cleanup.target, each) for each in places)


def to_real_location(target: str) -> str:
    """Return a place's target as a location. This tells two places apart that one symbolic link has led to."""
    return f"{target.removeprefix('file:')}/"
