"""Lets a cluster start that was founded with a lower incarnation than its configuration has.

A node refuses a data folder whose incarnation is below `cluster.incarnation`, because a restore has replaced it. But up
to version 0.7, every cluster was founded as incarnation 1, even if its configuration still had the number of an earlier
cluster's restore. The identity in such a folder looks like that of a replaced one.

Invariant: such a folder is accepted only if both of these hold.

- The number comes from a file that has not changed since before the cluster's founding. Nothing else can replace this
  evidence: a restore from a folder or a file leaves no trace in the storage or the roots until its node has run.
- The storage and all roots can be read, and show no restore since the founding. Up to version 0.7, a restore from the
  storage could take the very number that was configured, so that nobody had to change the file.
"""

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path

import structlog

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.backup.recovery.errors import RecoveryError
from garbagetruck.cluster.backup.recovery.restore import open_for_recovery
from garbagetruck.cluster.backup.recovery.sources import get_entries_to_skip, read_source
from garbagetruck.cluster.config.checks import Problem
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.handlers.file.handler import list_configured_root_paths
from garbagetruck.cluster.handlers.file.progress import ProgressFile
from garbagetruck.cluster.handlers.file.walk import RootChangedError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.members.identity import FIRST_INCARNATION, DataFolder, IdentityError, NodeIdentity
from garbagetruck.storage.records import Incarnation

SEARCH_S_MAX = 15.0
"""How long the storage and the roots may take to answer, before they count as unreadable."""

_log = structlog.get_logger(__name__)


def find_incarnation_to_start_with(loaded: LoadedSettings) -> int:
    """Return the incarnation that a new data folder gets, and that an existing one must not be below.

    Call this before the node locks its folder. It blocks.
    """
    settings = loaded.settings
    identity = read_identity(settings)
    if identity is None or not _may_be_founded_too_low(settings, identity):
        return settings.cluster.incarnation
    if objection := _find_objection(loaded):
        _log.warning("settings", warning=_describe_objection(objection))
        return settings.cluster.incarnation
    for warning in list_incarnation_warnings(settings, identity):
        _log.warning("settings", warning=warning)
    return identity.incarnation


def check_incarnation(loaded: LoadedSettings, *, warn: Callable[[str], None]) -> Iterator[Problem]:
    """Yield a problem if the node would refuse its data folder's incarnation, for `config check`. This blocks."""
    settings = loaded.settings
    identity = read_identity(settings)
    if identity is None or identity.incarnation >= settings.cluster.incarnation:
        return
    refusal = str(DataFolder(settings.node.data_dir).build_earlier_incarnation_error(identity))
    if not _may_be_founded_too_low(settings, identity):
        yield Problem("node.data_dir", refusal)
    elif objection := _find_objection(loaded):
        yield Problem("node.data_dir", refusal, _describe_objection(objection))
    else:
        for warning in list_incarnation_warnings(settings, identity):
            warn(warning)


def list_incarnation_warnings(settings: NodeSettings, identity: NodeIdentity) -> list[str]:
    """Return a warning if the node has accepted a data folder whose incarnation is below the configured one."""
    if not _may_be_founded_too_low(settings, identity):
        return []
    warning = (
        f"cluster.incarnation is {settings.cluster.incarnation}, but the cluster was founded later, as incarnation"
        f" {identity.incarnation}; set it to {identity.incarnation} on every node, and restart the nodes in turn. Until"
        " then, no node can join, and a node does not start if its configuration file has changed, or if it cannot"
        " read the storage or a root"
    )
    return [warning]


def find_required_incarnation(loaded: LoadedSettings, founded_unix_ms: int) -> int:
    """Return the lowest incarnation that a data folder may have, as far as the configuration file shows.

    `founded_unix_ms` is when the folder's cluster was founded, or 0 if that is unknown.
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


def read_identity(settings: NodeSettings) -> NodeIdentity | None:
    """Return the identity in the node's data folder, or None if there is none that this node could use."""
    folder = DataFolder(settings.node.data_dir)
    try:
        return folder.read_and_check_identity(settings.cluster.id, settings.node.id, FIRST_INCARNATION)
    except IdentityError, OSError:
        return None


def _may_be_founded_too_low(settings: NodeSettings, identity: NodeIdentity) -> bool:
    return identity.incarnation == FIRST_INCARNATION < settings.cluster.incarnation


def _describe_objection(objection: str) -> str:
    return f"a restore may have replaced the data folder: {objection}"


def _find_objection(loaded: LoadedSettings) -> str:
    """Return why a restore may have replaced the node's data folder, or an empty string if none has."""
    settings = loaded.settings
    try:
        with read_source(
            settings.node.data_dir,
            cluster_id=settings.cluster.id,
            skips=get_entries_to_skip(settings),
            level=settings.node.feature_level,
        ) as source:
            cluster = Queries(source.state)
    except RecoveryError:
        return "its log is in use or cannot be read, so the time of the cluster's founding is unknown"
    if find_required_incarnation(loaded, cluster.founded_unix_ms) != FIRST_INCARNATION:
        return "cluster.incarnation does not come from a file that is known to be older than the cluster"
    return _search_with_time_limit(lambda: _search_roots(settings, cluster) or _search_storage(settings, cluster))


def _search_with_time_limit(search: Callable[[], str]) -> str:
    """Return the objection that `search` finds. It runs on a thread of its own, because a file system may hang."""
    objection = Future[str]()

    def run() -> None:
        try:
            objection.set_result(search())
        except Exception as error:  # noqa: BLE001 - the caller raises it
            objection.set_exception(error)

    threading.Thread(target=run, name="incarnation-check", daemon=True).start()
    try:
        return objection.result(SEARCH_S_MAX)
    except TimeoutError:
        return f"the storage or a root has not answered for {SEARCH_S_MAX:.0f} s"


def _search_roots(settings: NodeSettings, cluster: Queries) -> str:
    """Return a sign of a restore in the roots' progress files, or why a root cannot be read, or an empty string."""
    try:
        roots = list_configured_root_paths(settings.handlers.values())
    except HandlerSettingsError as error:
        return f"the roots cannot be read: {error}"
    for root in roots:
        try:
            root_id = ProgressFile(root, "", settings.cluster.id).read_current_root_id()
            file = ProgressFile(root, root_id, settings.cluster.id)
            found = file.read()
        except (OSError, ValueError, RootChangedError) as error:
            return f"the progress file in the root {root} cannot be read: {error}"
        if not root_id:
            return f"the root {root} has no id, so it may not be mounted"
        if found and found.incarnation > FIRST_INCARNATION and not found.predates(cluster.founded_unix_ms):
            return f"{file.path} was written by incarnation {found.incarnation}"
    return ""


def _search_storage(settings: NodeSettings, cluster: Queries) -> str:
    """Return a sign of a restore in the storage, or why the storage cannot be read, or an empty string."""
    if not settings.storage.is_used:
        return ""
    try:
        return asyncio.run(_search_reservations(settings, cluster))
    except (RecoveryError, OSError, ValueError) as error:
        return f"the storage cannot be read: {error}"


async def _search_reservations(settings: NodeSettings, cluster: Queries) -> str:
    async with open_for_recovery(settings.storage, settings.cluster.id, settings.node.id) as storage:
        reserved = [each.incarnation for each in await storage.incarnations.list_reservations()]
        if not reserved:
            # A cluster that was never restored gets its id when it first uses a storage.
            return "the storage lacks the cluster's backups, so it may not be mounted" if cluster.incarnation_id else ""
        highest = reserved[-1].number
        if highest == FIRST_INCARNATION:
            return ""
        # A reservation has no time. It is an earlier cluster's if its archive was written only before the founding.
        has_own = Incarnation(FIRST_INCARNATION, cluster.incarnation_id) in reserved
        has_entries = any(each.last_index for each in await storage.archive.spans(highest))
        written_ms = (await storage.incarnations.activity()).written_at_ms
        is_older = written_ms is not None and written_ms < cluster.founded_unix_ms
        if has_entries and is_older and not has_own:
            return ""
        return f"the storage holds incarnation {highest}"
