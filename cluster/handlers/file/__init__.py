"""The `file` handler, which deletes files below the configured roots, and directories if the operator allows it.

Terms:

- The *fence* is a root's lock file, with the fencing tokens that are stored in it.
- A *tombstone* is the name that a file gets just before it is deleted.
- A *shard* is a subfolder of the trash with its own lock.
- A *note* is the metadata of an entry in the trash.
- The *floor* is the free space below which the trash is purged early.
- A *survey* is the scan that measures a trash. Only in place_store.py is it that of a place whose files rows hold.
"""

from garbagetruck.cluster.handlers.file.handler import FileHandler, FileOptions, make_file_handler_factory
from garbagetruck.cluster.handlers.file.roots import Markers

__all__ = ["FileHandler", "FileOptions", "Markers", "make_file_handler_factory"]
