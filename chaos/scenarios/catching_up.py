"""Checks for scenarios with PostgreSQL: the archive catches up, and the password does not leak."""

import asyncio

from garbagetruck.chaos.processes.copies import list_backup_contents, verify_backup_contents
from garbagetruck.chaos.processes.secrecy import find_secret
from garbagetruck.chaos.stage import Stage
from garbagetruck.storage.errors import StorageError

CAUGHT_UP_S_MAX = 60.0
"""The timeout for the backup to catch up.

A node waits up to ten seconds before it retries the storage, and may then have to take a snapshot.
"""
POLL_S = 0.25


async def check_backup_catches_up(stage: Stage) -> None:
    """Wait until the archive and a snapshot have reached the current applied index.

    Then verify both, and check that the archive has no gap.
    """
    database = stage.cluster.database
    assert database is not None, "the scenario must set postgres=True"
    status = await stage.cluster.status(await stage.leader())
    index = max((each.applied_index for each in status.nodes), default=0) if status is not None else 0
    try:
        async with asyncio.timeout(CAUGHT_UP_S_MAX), database.storage() as storage:
            copies = await list_backup_contents(storage)
            while min(copies.last_index, copies.snapshot_index) < index:
                await asyncio.sleep(POLL_S)
                copies = await list_backup_contents(storage)
            entries = await verify_backup_contents(storage)
    except (StorageError, TimeoutError) as error:
        stage.fail(f"entry {index} must be archived and in a snapshot within {CAUGHT_UP_S_MAX:g} s: {error!r}")
    ranges = ", ".join(f"from {first} to {last}" for first, last in copies.spans)
    stage.check(
        f"the archive has entries {ranges}, without a gap after the oldest snapshot at index {copies.oldest_index};"
        f" {entries} entries were read",
        holds=copies.is_contiguous,
    )


async def check_password_not_leaked(stage: Stage) -> None:
    """Check that the PostgreSQL password appears in none of the nodes' files, HTTP pages, logs or process details."""
    database = stage.cluster.database
    assert database is not None, "the scenario must set postgres=True"
    password = database.password_file.read_text(encoding="utf-8").strip()
    found = await find_secret(stage.cluster, password)
    stage.check(f"PostgreSQL's password is not leaked: {', '.join(found) or 'it was not found'}", holds=not found)
