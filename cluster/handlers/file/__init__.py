"""The `file` handler: removes files, and directories where the operator allows it, below configured roots."""

from garbagetruck.cluster.handlers.file.handler import FileHandler, FileOptions, file_handlers
from garbagetruck.cluster.handlers.file.roots import Markers

__all__ = ["FileHandler", "FileOptions", "Markers", "file_handlers"]
