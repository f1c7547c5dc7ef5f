"""The `file` handler, which deletes files below the configured roots, and directories if the operator allows it."""

from garbagetruck.cluster.handlers.file.handler import FileHandler, FileOptions, make_file_handler_factory
from garbagetruck.cluster.handlers.file.roots import Markers

__all__ = ["FileHandler", "FileOptions", "Markers", "make_file_handler_factory"]
