"""Builds the report of what a restore recovered and what may be missing.

Scripts depend on the report's keys, and users see the keys in the order given here.
"""

import datetime as dt
from typing import Any

from garbagetruck.cluster.backup.recovery.restore import Restored
from garbagetruck.cluster.backup.recovery.sources import Source, StoredSource

PROTECTION_MISSING = (
    " Holds, keeps and forgets may be missing, too, and their resources would be cleaned. Repeat them before you"
    " resume cleanups."
)
"""The warning that a restore may have lost recent requests to hold, keep or forget a resource.

Unlike leases, these requests are never renewed, so delaying cleanups after the restore does not bring them back.
"""
WAIT_FOR_LEASES = " Before you resume cleanups, wait for the longest TTL of any lease that was taken since."
IN_DOUBT = (
    "Everything that the backup knew is now in doubt, so resuming does not clean it. `garbagetruck docs"
    " disaster-recovery` shows how to keep what you need, and how to have the rest cleaned."
)


def report(restored: Restored[Any]) -> dict[str, Any]:
    """Return the report of a restore.

    If the node must still replay archived log entries, the report's counts are None, because the replay will change
    them.
    """
    source = restored.source
    is_stored = isinstance(restored.source, StoredSource)
    later_entries = source.later_entries if is_stored else 0
    counts = restored.holds._asdict()
    counts["claims_voided"] = counts.pop("claimed")
    if later_entries:
        counts = dict.fromkeys(counts)
    missing = _explain_missing_from_storage(source) if is_stored else _explain_missing_from_disk(source)
    missing += PROTECTION_MISSING
    return {
        "cluster_id": restored.identity.cluster_id,
        "incarnation": restored.incarnation,
        "node_id": restored.identity.node_id,
        "data_dir": str(restored.data_dir),
        "source": _storage_source_fields(source) if is_stored else _disk_source_fields(source),
        **counts,
        "later_entries": later_entries,
        "entries_beyond_commit": 0 if is_stored else source.entries_beyond_commit,
        "wait_ms": restored.wait_ms,
        "may_be_missing": missing,
        "doubt": IN_DOUBT,
    }


def reword_data_loss_warning(may_be_missing: str) -> str:
    """Reword the warning about lost data, for a cluster that holds back resources whose keep may have been lost.

    Such a cluster does not clean those resources merely because cleanups resume. So the reworded warning tells the
    operator to take precautions before approving their cleanup with `--end-wait`. The report's own `may_be_missing`
    field keeps the wording of earlier releases.
    """
    leases = " Before you use --end-wait, wait for the longest TTL of any lease that was taken after the backup."
    protection = " Holds, keeps and forgets may be missing, too. Repeat them before you use --end-wait."
    return may_be_missing.replace(WAIT_FOR_LEASES, leases).replace(PROTECTION_MISSING, protection)


def _disk_source_fields(source: Source) -> dict[str, Any]:
    path = str(source.folder)
    location = {"file": path} if source.is_file else {"data_dir": path, "node_id": source.identity.node_id}
    return {
        **location,
        "incarnation": source.identity.incarnation,
        "commit_index": source.commit_index,
        "last_index": source.last_index,
        "term": source.term,
        "clock_ms": source.state.clock_ms,
        "written_at": _format_utc_time(source.written_s),
    }


def _storage_source_fields(source: StoredSource) -> dict[str, Any]:
    return {
        "storage": source.location,
        "incarnation": source.incarnation,
        "snapshot_id": source.snapshot and source.snapshot.header.snapshot_id,
        "snapshot_index": source.snapshot and source.snapshot.header.index,
        "snapshot_leases": source.found and source.found.holds.leases,
        "snapshot_resources": source.found and source.found.holds.resources,
        "snapshots_damaged": " ".join(source.snapshots_damaged),
        "archive_last_index": source.archive_last_index,
        "last_index": source.last_index,
        "term": source.term,
        "written_at": None if source.written_ms is None else _format_utc_time(source.written_ms / 1_000),
    }


def _explain_missing_from_disk(source: Source) -> str:
    if source.is_file:
        return f"Everything after entry {source.last_index}, at which the file was saved, is missing.{WAIT_FOR_LEASES}"
    missing = (
        f"Writes after entry {source.last_index} are missing, because {source.identity.node_id} never got them."
        f" It last wrote at {_format_utc_time(source.written_s)}."
    )
    if source.entries_beyond_commit:
        missing += (
            f" It did not know whether the entries after {source.commit_index} were committed. They were restored, too,"
            " because they may have been acknowledged."
        )
    if source.has_lost_journal:
        missing += " Its journal is gone, so all writes after its snapshot are missing."
        missing += " Use another folder if you have one."
    return missing


def _explain_missing_from_storage(source: StoredSource) -> str:
    when = "" if source.written_ms is None else f" (written at {_format_utc_time(source.written_ms / 1_000)})"
    missing = f"Writes after entry {source.last_index}{when} are missing."
    if source.last_index < source.archive_last_index:
        return f"{missing} The archive goes on to entry {source.archive_last_index}."
    return f"{missing} They were not archived yet: usually less than a second's worth, or as much as the archive's lag."


def _format_utc_time(seconds: float) -> str:
    return dt.datetime.fromtimestamp(seconds, dt.UTC).isoformat(timespec="seconds")
