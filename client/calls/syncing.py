"""Puts the files of leases on the disk before they are kept, so that a loss of power cannot undo a keep (I21).

A cleanup's path is relative to a root, so the node is asked where the files are. If that does not lead to a folder
which this program sees, it may have written them under another path. Then all of this machine's disks are synced.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from garbagetruck.base.files import path_is_file
from garbagetruck.base.roots import ID_FILE
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.durability import make_durable
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.v1.lease_pb2 import GetLeaseRequest, LeasedFile

LOCATED_LEASES_MAX = 32
"""The most leases whose files are looked up. For more, it is quicker to sync all disks once."""
LOCATE_S_MAX = 2.0


async def sync_leased_files(caller: Caller, lease_ids: Sequence[str]) -> None:
    """Sync the files and folders that these leases' cleanups would delete, and their parents. Raises `OSError`."""
    if not caller.world.has_disk:
        return
    files = await _locate_all(caller, lease_ids)
    if files is None:
        await _run_on_thread(_sync_all_disks)
    elif files:
        await _run_on_thread(partial(_sync_files, files))


async def _run_on_thread(work: Callable[[], None]) -> None:
    """Run `work` on a thread that ends with it, so that heartbeats go on, and a later fork finds no idle thread."""
    pool = ThreadPoolExecutor(1, "garbagetruck-sync")
    try:
        done = pool.submit(work)
    except RuntimeError:  # Python is shutting down, but the program's other threads may still finish their jobs.
        work()
        return
    pool.shutdown(wait=False)
    await asyncio.wrap_future(done)


async def _locate_all(caller: Caller, lease_ids: Sequence[str]) -> list[LeasedFile] | None:
    if len(lease_ids) > LOCATED_LEASES_MAX:
        return None
    files: list[LeasedFile] = []
    for found in await asyncio.gather(*(_locate(caller, each) for each in lease_ids)):
        if found is None:
            return None
        files += found
    return files


async def _locate(caller: Caller, lease_id: str) -> Sequence[LeasedFile] | None:
    """Return the files of a lease, or None if they are not known."""
    timeout_s = min(LOCATE_S_MAX, caller.timeout_s)
    try:
        answer = await caller.read(lambda stubs: stubs.lease.GetLease, timeout_s, GetLeaseRequest, lease_id=lease_id)
    except GarbageTruckError:
        return None
    return answer.message.files if answer.message.knows_files else None


def _sync_files(files: Sequence[LeasedFile]) -> None:
    if not all(map(_sees_root, files)):
        _sync_all_disks()
        return
    for each in files:
        make_durable(Path(each.root, each.path))


def _sees_root(file: LeasedFile) -> bool:
    marker = Path(file.root, ID_FILE)
    try:
        return path_is_file(marker) and marker.read_text(errors="replace").strip() == file.root_id
    except OSError:
        return False


def _sync_all_disks() -> None:
    if hasattr(os, "sync"):  # Windows lacks it, and has no roots.
        os.sync()
