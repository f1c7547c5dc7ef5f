"""Signals a process, and reads its state and resource usage. A missing process gives an empty result, not an error."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

STOPPED = psutil.STATUS_STOPPED
ENDED = psutil.STATUS_ZOMBIE


def read(pid: int, *names: str) -> dict[str, Any]:
    """The results of these methods of `psutil.Process`, by name. Those that cannot be read are left out."""
    with suppress(psutil.Error):
        return {name: value for name, value in psutil.Process(pid).as_dict(names).items() if value is not None}
    return {}


def state_of(pid: int) -> str:
    return str(read(pid, "status").get("status", ""))


def children(pid: int, *, recursive: bool = False) -> list[int]:
    with suppress(psutil.Error):
        return [each.pid for each in psutil.Process(pid).children(recursive)]
    return []


def send(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def folder_bytes(folder: Path) -> int:
    """The size of all files below a folder, whatever vanishes meanwhile."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):
                total += (Path(parent) / name).stat().st_blocks * 512
    return total


def tail_of(log: Path, lines: int) -> Sequence[str]:
    """The end of a process's log."""
    try:
        return log.read_text(encoding="utf-8", errors="replace").splitlines()[-lines:]
    except OSError:
        return []
