"""The memory alarm, which decides when this node has no room for new leases and sessions.

The alarm turns on when the process's resident memory reaches about half of its limit. The other half is needed for a
snapshot that the node receives while it still holds its own state, for a restart, and for the records that released
leases leave behind.

Resident memory cannot show when to turn the alarm off, because Python reuses freed memory but returns little of it to
the system. Instead, the alarm records the number of leases, sessions and resources when it turns on, and turns off when
a tenth of them are gone.

Resident memory also stays high after a temporary spike, such as a received snapshot. To avoid a false alarm, the alarm
stays off while even a generous estimate of the state's size fits into the memory allowed for the state.

Close to the limit (`CEILING_SHARE`), the alarm is always on.
"""

import ctypes
import gc
import mmap
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import override

import structlog

from garbagetruck.base.units import MIB, NS_PER_MS
from garbagetruck.cluster.config.settings import BACKLOG_SHARE, LOG_SHARE, NodeSettings
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.node.world import Memory
from garbagetruck.cluster.replication.applier import ApplyListener

PROGRAM_BYTES = 80 * MIB
"""The memory that a node needs with an empty state."""
STATE_SHARE = 0.45
"""The fraction of the memory limit, after subtracting `PROGRAM_BYTES`, that the replicated state may use."""
CEILING_SHARE = 0.8
"""The fraction of the memory limit above which the alarm is on, however small the state is."""
RESUME_SHARE = 0.9
"""The alarm turns off when usage falls below this fraction of the level at which it turned on."""
RECORD_BYTES_MAX = 16 * 1024
"""An upper bound on the memory that one lease, session or resource uses.

Multiplied by the number of these records, it bounds the size of the whole state. If even that bound fits within the
state's share of the memory (`STATE_SHARE`), the state is not the cause of a high memory use.
"""
MEASURE_EVERY_MS = 50
"""The minimum interval between two measurements of resident memory."""
REVIEW_MS = 2_000
"""How often the memory limit is read again and, while the alarm is on, free pages are returned to the system."""

_log = structlog.get_logger(__name__)


class ProcessMemory(Memory):
    """Measures this process's memory use and limit on Linux.

    The limit is the lowest of `configured_bytes`, the cgroup limits and the machine's physical memory.
    """

    def __init__(self, configured_bytes: int | None, root: Path = Path("/")) -> None:
        machine_bytes = os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE
        self._limit_bytes = self._configured_bytes = min(configured_bytes or machine_bytes, machine_bytes)
        self._root = root
        self._resident_bytes = 0

    @override
    def resident_bytes(self) -> int:
        with suppress(OSError):  # if no file descriptor is free, the previous value is returned
            resident_pages = int((self._root / "proc/self/statm").read_bytes().split()[1])
            self._resident_bytes = resident_pages * mmap.PAGESIZE
        return self._resident_bytes

    @override
    def limit_bytes(self) -> int:
        limits = [self._configured_bytes]
        with suppress(OSError):  # if no file descriptor is free, the previous value is returned
            for file in self._cgroup_limit_files():
                with suppress(FileNotFoundError, PermissionError, ValueError):  # the file may be missing or say "max"
                    limits.append(int(file.read_bytes()))
            self._limit_bytes = min(limits)
        return self._limit_bytes

    @override
    def trim(self) -> None:
        with suppress(AttributeError):  # only glibc has malloc_trim
            ctypes.CDLL(None).malloc_trim(0)

    @override
    def collect(self) -> None:
        gc.unfreeze()
        gc.collect()
        gc.freeze()
        self.trim()

    def _cgroup_limit_files(self) -> Iterator[Path]:
        """Yield the files that may hold a memory limit for this process's cgroup or its ancestors, in v2 and v1."""
        mount = self._root / "sys/fs/cgroup"
        for line in (self._root / "proc/self/cgroup").read_bytes().splitlines():
            _, controllers, path = os.fsdecode(line).split(":", 2)
            own = PurePosixPath(path.lstrip("/"))
            for group in (own, *own.parents):
                if not controllers:
                    yield mount / group / "memory.max"
                    # memory.high counts as a limit too, because above it the kernel throttles the process severely.
                    yield mount / group / "memory.high"
                elif "memory" in controllers.split(","):
                    yield mount / "memory" / group / "memory.limit_in_bytes"


def cap_raft_log_size_settings(limit_bytes: int, settings: NodeSettings) -> NodeSettings:
    """Return `settings` with the Raft log's size limits lowered to fit `limit_bytes`, since the log is in memory."""
    raft = settings.raft
    storage = settings.storage
    backlog_bytes = min(storage.archive_backlog_bytes_max, int(limit_bytes * BACKLOG_SHARE))
    return replace(
        settings,
        raft=replace(raft, snapshot_log_bytes=min(raft.snapshot_log_bytes, int(limit_bytes * LOG_SHARE))),
        storage=replace(storage, archive_backlog_bytes_max=backlog_bytes),
    )


class MemoryAlarm(ApplyListener):
    """Measures memory use after entries are applied, and calls `announce` whenever the alarm turns on or off.

    It runs on the node's main loop.
    """

    def __init__(
        self, memory: Memory | None, machine: Machine, monotonic_ns: Callable[[], int], announce: Callable[[bool], None]
    ) -> None:
        self._memory = memory
        self._machine = machine
        self._monotonic_ns = monotonic_ns
        self._announce = announce
        self.is_on = self._has_state = False
        self.resident_bytes = self.limit_bytes = 0
        self._records_max: int | None = None
        """The number of leases, sessions and resources at which the state counts as full.

        It is None while resident memory is below the alarm's threshold.
        """
        self._next_measurement_ms = self._next_review_ms = 0

    @override
    def on_restored(self) -> None:
        """Free the old state, after the node has replaced it by loading a snapshot.

        That needs a full garbage collection, because the state has reference cycles, and objects that existed at
        startup are excluded from ordinary collections.
        """
        if self._memory is not None and self._has_state:
            self._memory.collect()
        elif self._memory is not None:
            self._memory.trim()  # there was no earlier state, so only the buffers for loading need to be freed
        self._has_state = True
        self._records_max = None

    @override
    def on_applied(self, applied: Applied) -> None:
        self._has_state = True

    @override
    def on_progress(self) -> None:
        now_ms = self._monotonic_ns() // NS_PER_MS
        if self._memory is None or now_ms < self._next_measurement_ms:
            return
        self._next_measurement_ms = now_ms + MEASURE_EVERY_MS
        if now_ms >= self._next_review_ms:
            self._next_review_ms = now_ms + REVIEW_MS
            self.limit_bytes = self._memory.limit_bytes()
            if self.is_on:
                self._memory.trim()
        self.resident_bytes = self._memory.resident_bytes()
        if self._is_memory_low() == self.is_on:
            return
        self.is_on = not self.is_on
        sizes = {"resident_mib": self.resident_bytes // MIB, "limit_mib": self.limit_bytes // MIB}
        if self.is_on:
            _log.warning("memory_low", **sizes, what_to_do="release leases, or give every node more memory")
        else:
            _log.info("memory_alarm_ended", **sizes)
        self._announce(self.is_on)

    def _is_memory_low(self) -> bool:
        """Return True if the alarm should be on, because the node has no memory for new leases and sessions.

        The module's docstring explains the rules.
        """
        margin = RESUME_SHARE if self.is_on else 1
        share_bytes = (self.limit_bytes - PROGRAM_BYTES) * STATE_SHARE
        if self.resident_bytes < PROGRAM_BYTES + share_bytes * margin:
            self._records_max = None
            return False
        held = self._machine.count_totals()
        records = held.leases + held.sessions + held.resources
        if self._records_max is None:
            self._records_max = max(records, int(share_bytes / RECORD_BYTES_MAX))
        is_filled = records >= self._records_max * margin
        if is_filled and self._machine.estimated_bytes() < share_bytes * margin:
            is_filled = False
            self._records_max = max(records, self._records_max)
        return is_filled or self.resident_bytes >= self.limit_bytes * CEILING_SHARE
