"""Pure functions that relate targets to places, and to the paths by which rows name files.

A bucket's key is percent-encoded in a target, but not in a row. A file's path is the same in both.
"""

from collections.abc import Iterable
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


def is_file(cleanup: CleanupSpec) -> bool:
    """Return False if the cleanup shows that it deletes no file or object: it is for a prefix, or aborts an upload."""
    is_upload = is_object_target(cleanup.target) and f"/{UPLOADS_SEGMENT}/" in cleanup.target
    return not (is_upload or _names_prefix(cleanup))


def list_files(cleanups: Iterable[CleanupSpec], place_target: str) -> list[str]:
    """Return the paths of the files that these cleanups delete in a place."""
    return [
        to_path(each.target, place_target)
        for each in cleanups
        if is_within(each.target, place_target) and is_file(each)
    ]


def _names_prefix(cleanup: CleanupSpec) -> bool:
    return any(key == "prefix" for key, _ in cleanup.parameters)


def deletes_folder(cleanup: CleanupSpec, identity: str, *, is_around: bool) -> bool:
    """Return True if the cleanup would delete a folder or a prefix. `identity` is what its handler has observed.

    `is_around` says that the target is a place, or contains one. So it is a folder, even if its handler does not tell.
    """
    if _names_prefix(cleanup):
        return True
    if identity == ABSENT or any(key == "key" for key, _ in cleanup.parameters):
        return False
    return is_around or is_folder_identity(identity)
