"""Pure functions that relate targets to places, and to the paths by which rows name files.

A bucket's key is percent-encoded in a target, but not in a row. A file's path is the same in both.
"""

from urllib.parse import unquote

from garbagetruck.base.object_stores import is_object_target
from garbagetruck.cluster.handlers.file.walk import is_folder_identity
from garbagetruck.cluster.handlers.interface import ABSENT
from garbagetruck.cluster.handlers.s3.options import UPLOADS_SEGMENT
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.references.place_relations import is_within


def to_path(target: str, place_target: str) -> str:
    """Return the path of a target's file, relative to its place. That of an unfinished upload is its object's path."""
    assert is_within(target, place_target), target
    path = target.removeprefix(f"{place_target}/")
    if is_object_target(target):
        return unquote(path.partition(f"/{UPLOADS_SEGMENT}/")[0])
    return path


def is_upload(target: str) -> bool:
    """Return True for the target of an unfinished upload, whose cleanup deletes no object."""
    return is_object_target(target) and f"/{UPLOADS_SEGMENT}/" in target


def names_prefix(cleanup: CleanupSpec) -> bool:
    """Return True if the cleanup deletes everything under a prefix of a bucket."""
    return any(key == "prefix" for key, _ in cleanup.parameters)


def deletes_folder(cleanup: CleanupSpec, identity: str, *, is_around: bool) -> bool:
    """Return True if the cleanup would delete a folder or a prefix. `identity` is what its handler has observed.

    `is_around` says that the target is a place, or contains one. So it is a folder, even if its handler does not tell.
    """
    if names_prefix(cleanup):
        return True
    if identity == ABSENT or any(key == "key" for key, _ in cleanup.parameters):
        return False
    return is_around or is_folder_identity(identity)
