"""Constants and types for temporary files and objects, shared by handlers, the API and clients.

A *root* is a folder or bucket in which a handler may delete, and in which clients can create temporary things.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

ID_FILE = ".garbagetruck-fence-id"
"""The name of the file that holds a root folder's unique id, in the roots that the nodes clean.

This name has the same prefix as the root's lock file. Nodes also leave marker files in their roots, and workers search
for those by name, so this name must not look like a marker's.
"""
CLUSTER_FILE = ".garbagetruck-fence-cluster"
"""The name of the file in a root folder that holds the id of the cluster which cleans there, or last did."""
HANDLER_FILE = ".garbagetruck-handler"
"""The name of the file in a `garbagetruck worker`'s root folder that holds the name of the worker's handler."""
TEMPORARY_HOLDER = "temp@"
"""The fixed part of the holder name for a host's temporary files: `<grant prefix>temp@<host name>`.

FORMAT: the cluster stores these holder names, so this value must not change.
"""
TICKET_PREFIX = "gtt_"
"""The prefix of every ticket. It lets secret scanners find a leaked ticket."""
DRAWN_NAME = re.compile(r"gt0[a-z2-7]{13}")
"""Matches the random part that clients put into the name of each new temporary file, folder or object."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TemporaryRoot:
    """A folder or bucket that a handler cleans, and in which `temp_file` and `use` can identify things by their path.

    A cleanup in a folder has the parameter `path`, which is relative to the folder. A cleanup in a bucket has the
    store's `bucket_word`, and either `key` or `prefix`.
    """

    location: str
    """The folder's absolute path, or the URL of a bucket, such as `s3://media`, or a store's `any_bucket`."""
    parameters: Mapping[str, str]
    """The fixed parameters that every cleanup in this root needs, besides its path, key or prefix."""
    name: str = ""
    """The name of this root among its handler's stores, as in `Store.name`."""
    prefix: str = ""
    """For a bucket, the key prefix under which objects may be deleted."""
    real: str = ""
    """The folder's path with all symlinks resolved."""
    id: str = ""
    """The content of the folder's `ID_FILE`, with which a client verifies that it sees the same folder as the nodes."""
    has_folders: bool = True
    is_default: bool = False
    cleaner_uid: int | None = None
    """The user id under which files in this folder are deleted, or None if that does not apply, as for a bucket."""
    cleaner_gids: Sequence[int] = ()
    rival: str = ""
    """A warning that permanent files are not safe in this folder, because another cluster cleans it.

    Empty otherwise.
    """
