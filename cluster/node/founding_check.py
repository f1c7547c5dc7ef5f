"""Warns whoever prepares a founder's folder if an earlier cluster with the same id has cleaned its roots.

This only informs. The leader decides later what may be cleaned: see `cleanup/root_watch.py`.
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
from garbagetruck.cluster.handlers.file.handler import configured_roots
from garbagetruck.cluster.handlers.file.progress import FILE_BYTES, ProgressFile
from garbagetruck.cluster.handlers.file.walk import closing
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.notices import reused_root_warning

CHECK_S_MAX = 5.0
"""A root that hangs delays the founding by this long."""

_log = structlog.get_logger(__name__)


def warn_of_reused_roots(settings: NodeSettings) -> None:
    """Log a warning for each root that has an earlier cluster's progress file. Blocks."""
    try:
        roots = configured_roots(settings.handlers.values())
    except HandlerSettingsError:  # the node's start reports it
        return
    files = [ProgressFile(root, "", settings.cluster.id).path for root in roots]
    check = threading.Thread(target=_warn_of_abandoned, args=(files,), name="founding-check", daemon=True)
    check.start()
    check.join(CHECK_S_MAX)


def _warn_of_abandoned(files: list[Path]) -> None:
    """Warn of the files that nobody writes. A file that changes belongs to other founders that run already."""
    before = _contents(files)
    if not before:
        return
    time.sleep(3 * LOOK_EVERY_S)
    for file, content in _contents(files).items():
        if content == before.get(file):
            _log.warning("root_reused", warning=reused_root_warning(str(file)))


def _contents(files: list[Path]) -> dict[Path, bytes]:
    """The content of each file that can be read."""
    contents = {}
    for file in files:
        with suppress(OSError), closing(open_regular_file(file, os.O_RDONLY)) as descriptor:
            contents[file] = os.read(descriptor, FILE_BYTES)
    return contents
