"""What handlers, the API and clients agree on about temporary things, and the roots in which they are made."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

ID_FILE = ".garbagetruck-fence-id"
"""In a root of the nodes. Begins like the name of the lock, but not like a marker's: workers search for those."""
CLUSTER_FILE = ".garbagetruck-fence-cluster"
"""In a root of the nodes or of a worker: the id of the cluster that cleans there, or did so last."""
HANDLER_FILE = ".garbagetruck-handler"
"""In the root of a `garbagetruck worker`: the name of its handler."""
TEMPORARY_HOLDER = "temp@"
"""FORMAT. The holder of a host's temporary things is its grant's prefix, this, and the host's name."""
TICKET_PREFIX = "gtt_"
"""Lets secret scanners find a leaked ticket."""
DRAWN_NAME = re.compile(r"gt0[a-z2-7]{13}")
"""What clients put into the name of each new thing."""
BUCKET_SCHEME = "s3://"
ANY_BUCKET = f"{BUCKET_SCHEME}*"
"""The `TemporaryRoot.location` of a handler that serves every bucket."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TemporaryRoot:
    """A folder or bucket in which clients find things by their path, as `temp_file` and `use` do.

    A cleanup in a folder has the parameter `path`, relative to it. One in a bucket has `bucket`, and `key` or `prefix`.
    """

    location: str
    """An absolute path, or `s3://BUCKET`."""
    parameters: Mapping[str, str]
    """The other parameters of each cleanup in it."""
    name: str = ""
    """That of its `Store`."""
    prefix: str = ""
    """In a bucket: how the keys begin that may be deleted."""
    real: str = ""
    """The path with its symbolic links resolved."""
    id: str = ""
    """The content of its `ID_FILE`, by which a client knows that it sees the same folder."""
    has_folders: bool = True
    is_default: bool = False
    cleaner_uid: int | None = None
    """The user that deletes there, if that matters."""
    cleaner_gids: Sequence[int] = ()
    rival: str = ""
    """Why a keep protects nothing there, if another cluster cleans it now."""
