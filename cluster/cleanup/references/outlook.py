"""Tells a preview which of the values whose undo windows end will hand a file over. This changes nothing."""

import asyncio
from collections.abc import Sequence

from garbagetruck.base.references import Outlook
from garbagetruck.cluster.cleanup.references.dropped_files import DroppedFiles, has_other_spellings
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.handlers.references import RowDatabase
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import CleanupSpec

PATHS_MAX = 100
"""How many files are named. Only for these is the store asked whether they exist."""
INSPECTION_S_MAX = 1.0
"""A file for which the store has not answered by then is counted."""


async def look_ahead(database: RowDatabase, files: DroppedFiles, machine: Machine, within_ms: int) -> Outlook:
    """Return the files that go within this time, unless something changes. Raises `RowsUnknownError`."""
    ending = await database.look_ahead(within_ms)
    going = await _select_unprotected(ending.values, database, files, machine)
    waiting = await _select_unprotected(ending.awaiting_approval, database, files, machine)
    first = [*going][:PATHS_MAX]
    found = await files.inspect([going[each] for each in first], INSPECTION_S_MAX)
    named = [value for value, each in zip(first, found, strict=True) if not each.is_no_file]
    return Outlook(
        files=len(going) - len(first) + len(named),
        awaiting_approval=len(waiting),
        is_partial=ending.is_partial,
        paths=tuple(map(database.declaration.to_path, named)),
    )


async def _select_unprotected(
    values: Sequence[str], database: RowDatabase, files: DroppedFiles, machine: Machine
) -> dict[str, CleanupSpec]:
    """Return the cleanups of the values whose files have no keep, no hold, and no row of another spelling."""
    holdings = await database.look_up([*filter(has_other_spellings, values)])
    cleanups = {}
    for count, value in enumerate(values, start=1):
        cleanup = files.build_cleanup(value)
        has_row = value in holdings and holdings[value].columns
        if cleanup is not None and not has_row and not _is_kept_or_held(machine, cleanup.target):
            cleanups[value] = cleanup
        if count % GROUP_MAX == 0:
            await asyncio.sleep(0)
    return cleanups


def _is_kept_or_held(machine: Machine, target: str) -> bool:
    return bool(machine.namespaces_keeping(target)) or machine.is_held(target)
