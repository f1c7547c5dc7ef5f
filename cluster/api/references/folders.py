"""Recognizes the folders in or around a place whose files rows hold. No cleanup deletes such a folder (I19)."""

from garbagetruck.base.object_stores import is_object_target
from garbagetruck.base.references import PlaceFacts
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.references import References


def find_place_of_folder(references: References, cleanup: CleanupSpec) -> PlaceFacts | None:
    """Return the place that the cleanup's target is in or around, if the cleanup itself shows that it is a folder."""
    if not is_object_target(cleanup.target):
        return references.find_place_within(cleanup.target)
    if "prefix" not in dict(cleanup.parameters):  # The object `photos` is not the prefix `photos/`.
        return None
    return references.find_place_within(cleanup.target) or references.find_place_of(cleanup.target)


def describe_folder(place: PlaceFacts) -> str:
    return f"rows hold the files of {place.location}, so no folder in or around that place is deleted"
