"""Helpers that signal a process, and read its state and resource usage.

If the process does not exist, they return an empty result and do not raise.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

STOPPED = psutil.STATUS_STOPPED
ENDED = psutil.STATUS_ZOMBIE


def read_attributes(pid: int, *names: str) -> dict[str, Any]:
    """Return the results of the named `psutil.Process` methods. Values that cannot be read are left out."""
    with suppress(psutil.Error):
        return {name: value for name, value in psutil.Process(pid).as_dict(names).items() if value is not None}
    return {}


def state_of(pid: int) -> str:
    """Return the psutil status of a process, or an empty string if the process does not exist."""
    return str(read_attributes(pid, "status").get("status", ""))


def children(pid: int, *, recursive: bool = False) -> list[int]:
    with suppress(psutil.Error):
        return [each.pid for each in psutil.Process(pid).children(recursive)]
    return []


def send_signal(pid: int, number: int) -> None:
    """Send a signal to a process, unless the process no longer exists."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def measure_folder_bytes(folder: Path) -> int:
    """Return the disk space used by all files below a folder. Files that vanish during the scan are skipped."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):
                total += (Path(parent) / name).stat().st_blocks * 512
    return total


def read_log_tail(log: Path, lines: int) -> Sequence[str]:
    """Return the last lines of a log file, or an empty list if the file cannot be read."""
    try:
        return log.read_text(encoding="utf-8", errors="replace").splitlines()[-lines:]
    except OSError:
        return []
