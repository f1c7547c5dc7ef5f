"""The memory alarm: decides when this node has no room for new leases and sessions.

The alarm begins when about half of the limit is resident. The other half is for a snapshot that the node receives while
it still has its own state, for a restart, and for the records that releases leave behind.

Python reuses freed memory, but returns little of it. So the alarm notes how many leases, sessions and resources there
were when it began, and ends when a tenth of them are gone. Near the limit it stays on, whatever their number.

A spike, such as a received snapshot, also leaves free memory resident. So except near the limit, the alarm is off while
a generous estimate of the state fits its share.
"""

import ctypes
import gc
import mmap
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath

import structlog
from typing_extensions import override

from garbagetruck.base.units import MIB, NS_PER_MS
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.node.world import Memory
from garbagetruck.cluster.replication.applier import ApplyListener

PROGRAM_BYTES = 80 * MIB
"""What an empty node needs."""
STATE_SHARE = 0.45
"""The state's share of the remaining memory."""
CEILING_SHARE = 0.8
RESUME_SHARE = 0.9
RECORD_BYTES_MAX = 16 * 1024
"""No lease, session or resource is larger. With fewer records than fit at this size, they are not the cause."""
LOG_SHARE = 1 / 64
BACKLOG_SHARE = 1 / 8
LOOK_MS = 50
REVIEW_MS = 2_000
"""How often the limit is read again, and a full node returns its free pages."""

_log = structlog.get_logger(__name__)


class ProcessMemory(Memory):
    """This process's memory on Linux. `configured_bytes` can only lower the limit."""

    def __init__(self, configured_bytes: int | None, root: Path = Path("/")) -> None:
        machine_bytes = os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE
        self._limit_bytes = self._configured_bytes = min(configured_bytes or machine_bytes, machine_bytes)
        self._root = root
        self._resident_bytes = 0

    @override
    def resident_bytes(self) -> int:
        with suppress(OSError):  # without a free descriptor, the last value counts
            self._resident_bytes = int((self._root / "proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
        return self._resident_bytes

    @override
    def limit_bytes(self) -> int:
        limits = [self._configured_bytes]
        with suppress(OSError):  # without a free descriptor, the last value counts
            for file in self._limit_files():
                with suppress(FileNotFoundError, PermissionError, ValueError):  # absent, or "max"
                    limits.append(int(file.read_bytes()))
            self._limit_bytes = min(limits)
        return self._limit_bytes

    @override
    def trim(self) -> None:
        with suppress(AttributeError):  # only glibc has it
            ctypes.CDLL(None).malloc_trim(0)

    @override
    def collect(self) -> None:
        gc.unfreeze()
        gc.collect()
        gc.freeze()
        self.trim()

    def _limit_files(self) -> Iterator[Path]:
        """The limits of this process's cgroup and of those above it, in versions 2 and 1."""
        mount = self._root / "sys/fs/cgroup"
        for line in (self._root / "proc/self/cgroup").read_bytes().splitlines():
            _, controllers, path = os.fsdecode(line).split(":", 2)
            own = PurePosixPath(path.lstrip("/"))
            for group in (own, *own.parents):
                if not controllers:
                    yield mount / group / "memory.max"
                    yield mount / group / "memory.high"  # above it the kernel throttles the process to a standstill
                elif "memory" in controllers.split(","):
                    yield mount / "memory" / group / "memory.limit_in_bytes"


def fit_log_into(limit_bytes: int, settings: NodeSettings) -> NodeSettings:
    """Lower the bounds of the log, which is kept in memory, to their share of the limit."""
    raft = settings.raft
    storage = settings.storage
    backlog_bytes = min(storage.archive_backlog_bytes_max, int(limit_bytes * BACKLOG_SHARE))
    return replace(
        settings,
        raft=replace(raft, snapshot_log_bytes=min(raft.snapshot_log_bytes, int(limit_bytes * LOG_SHARE))),
        storage=replace(storage, archive_backlog_bytes_max=backlog_bytes),
    )


class MemoryAlarm(ApplyListener):
    """Measures after entries were applied, and calls `announce` with each change. Runs on the node's main loop."""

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
        """How many records filled the state's share. None while less than that is resident."""
        self._look_ms = self._review_ms = 0

    @override
    def on_restored(self) -> None:
        """Free the former state. It has reference cycles, and the collector skips what existed at the start."""
        if self._memory is not None and self._has_state:
            self._memory.collect()
        elif self._memory is not None:
            self._memory.trim()  # the buffers of the load
        self._has_state = True
        self._records_max = None

    @override
    def on_applied(self, applied: Applied) -> None:
        self._has_state = True

    @override
    def on_progress(self) -> None:
        now_ms = self._monotonic_ns() // NS_PER_MS
        if self._memory is None or now_ms < self._look_ms:
            return
        self._look_ms = now_ms + LOOK_MS
        if now_ms >= self._review_ms:
            self._review_ms = now_ms + REVIEW_MS
            self.limit_bytes = self._memory.limit_bytes()
            if self.is_on:
                self._memory.trim()
        self.resident_bytes = self._memory.resident_bytes()
        if self._is_full() == self.is_on:
            return
        self.is_on = not self.is_on
        sizes = {"resident_mib": self.resident_bytes // MIB, "limit_mib": self.limit_bytes // MIB}
        if self.is_on:
            _log.warning("memory_low", **sizes, what_to_do="release leases, or give every node more memory")
        else:
            _log.info("memory_alarm_ended", **sizes)
        self._announce(self.is_on)

    def _is_full(self) -> bool:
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
