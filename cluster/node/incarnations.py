"""Lets a cluster start that was founded with a lower incarnation than its configuration has.

A node refuses a data folder whose incarnation is below `cluster.incarnation`, because a restore has replaced it. But up
to version 0.7, every cluster was founded as incarnation 1, even if its configuration still had the number of an earlier
cluster's restore. The identity in such a folder looks like that of a replaced one.

Invariant: such a folder is accepted only on evidence. The number must come from a file that has not changed since
before the cluster's founding, so that it cannot stand for a restore of this cluster.
"""

from pathlib import Path

import structlog

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.backup.recovery.errors import RecoveryError
from garbagetruck.cluster.backup.recovery.sources import get_entries_to_skip, read_source
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.machine.queries import Queries
from garbagetruck.cluster.members.identity import FIRST_INCARNATION, DataFolder

_log = structlog.get_logger(__name__)


def find_incarnation_to_start_with(loaded: LoadedSettings) -> int:
    """Return the incarnation that a new data folder gets, and that an existing one must not be below.

    Call this before the node locks its folder. It blocks, and raises `IdentityError` if the folder cannot be read.
    """
    configured = loaded.settings.cluster.incarnation
    if configured == FIRST_INCARNATION or not _has_folder_of_first_incarnation(loaded.settings):
        return configured
    required = find_required_incarnation(loaded, _read_founding_time_ms(loaded.settings))
    if required != configured:
        _log.warning(
            "settings",
            warning=f"cluster.incarnation is {configured}, but the cluster was founded later, as incarnation"
            f" {required}; set it to {required} on every node, or the node will not start after the file has changed",
        )
    return required


def find_required_incarnation(loaded: LoadedSettings, founded_unix_ms: int) -> int:
    """Return the lowest incarnation that a data folder may have, if its cluster was founded at this time.

    `founded_unix_ms` is 0 if the time is unknown.
    """
    configured = loaded.settings.cluster.incarnation
    origin = loaded.origins["cluster.incarnation"]
    is_left_over = origin.source == "file" and _is_unchanged_since(Path(origin.where), founded_unix_ms)
    return FIRST_INCARNATION if is_left_over else configured


def _is_unchanged_since(file: Path, unix_ms: int) -> bool:
    """Return True if neither the file nor a link to it has changed since then. No copy preserves `st_ctime`."""
    try:
        changed_ns = max(file.stat().st_ctime_ns, file.lstat().st_ctime_ns)
    except OSError:
        return False
    return changed_ns < unix_ms * NS_PER_MS


def _has_folder_of_first_incarnation(settings: NodeSettings) -> bool:
    with DataFolder(settings.node.data_dir) as folder:
        return folder.has_identity and folder.lock_and_read_identity().incarnation == FIRST_INCARNATION


def _read_founding_time_ms(settings: NodeSettings) -> int:
    """Return the Unix time of the founding according to the log in the node's data folder, or 0 if it is unknown."""
    try:
        with read_source(
            settings.node.data_dir,
            cluster_id=settings.cluster.id,
            skips=get_entries_to_skip(settings),
            level=settings.node.feature_level,
        ) as source:
            return Queries(source.state).founded_unix_ms
    except RecoveryError:
        return 0
