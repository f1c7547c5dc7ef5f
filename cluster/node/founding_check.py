"""Warns if a new cluster's root folders were used by an earlier cluster with the same id.

The check runs when the new cluster's data folder is initialised, and only warns. The leader decides later whether such
a root may be cleaned: see `cleanup/root_watch.py`.
"""

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

import structlog

from garbagetruck.base.privileged import open_regular_file
from garbagetruck.cluster.cleanup.root_watch import LOOK_EVERY_S
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.handlers.file.handler import list_configured_root_paths
from garbagetruck.cluster.handlers.file.progress import FILE_BYTES, ProgressFile
from garbagetruck.cluster.handlers.file.walk import closing
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.notices import reused_root_warning

CHECK_S_MAX = 5.0
"""The time limit for the check, so that a root on a hanging file system delays initialisation by no more than this."""

_log = structlog.get_logger(__name__)


def warn_of_reused_roots(settings: NodeSettings) -> None:
    """Log a warning for each root folder in which an earlier cluster has left its progress file.

    A cluster's leader records its log position in that file. This blocks for up to `CHECK_S_MAX`.
    """
    try:
        roots = list_configured_root_paths(settings.handlers.values())
    except HandlerSettingsError:  # this error is reported when the node starts
        return
    files = [ProgressFile(root, "", settings.cluster.id).path for root in roots]
    check = threading.Thread(target=_warn_of_abandoned_files, args=(files,), name="founding-check", daemon=True)
    check.start()
    check.join(CHECK_S_MAX)


def _warn_of_abandoned_files(files: list[Path]) -> None:
    """Log a warning for each progress file that is no longer being updated.

    A file that still changes needs no warning: it is written by the new cluster itself, whose other nodes are already
    running.
    """
    before = _read_files(files)
    if not before:
        return
    time.sleep(3 * LOOK_EVERY_S)
    for file, content in _read_files(files).items():
        if content == before.get(file):
            _log.warning("root_reused", warning=reused_root_warning(str(file)))


def _read_files(files: list[Path]) -> dict[Path, bytes]:
    """Return the content of each file by its path. Files that cannot be read are skipped."""
    contents = {}
    for file in files:
        with suppress(OSError), closing(open_regular_file(file, os.O_RDONLY)) as descriptor:
            contents[file] = os.read(descriptor, FILE_BYTES)
    return contents
