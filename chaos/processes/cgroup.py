"""Creates cgroups (v1 or v2) that limit the memory of single nodes.

Each cgroup is a new child of this process's cgroup, whose own settings are not changed.
"""

import asyncio
import tempfile
from contextlib import suppress
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
REMOVE_TRIES_MAX = 300
RETRY_S = 0.1


def make_cgroup(limit_bytes: int) -> Path:
    """Make a cgroup with a memory limit and no swap, and return its folder. Raises `OSError` if none can be made."""
    lines = Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines()
    own = {controller: path.lstrip("/") for _, controller, path in (line.split(":", 2) for line in lines)}
    if "memory" in own:
        parent = ROOT / "memory" / own["memory"]
        limit = "memory.limit_in_bytes"
        swap = "memory.swappiness"
    else:
        parent = ROOT / own.get("", "")
        limit = "memory.max"
        swap = "memory.swap.max"
        if "memory" not in (parent / "cgroup.subtree_control").read_text(encoding="utf-8").split():
            raise OSError(f"the memory controller is not enabled for the child cgroups of {parent}")
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-chaos-", dir=parent))
    try:
        (folder / limit).write_text(str(limit_bytes), encoding="utf-8")
        if (folder / swap).exists():
            (folder / swap).write_text("0", encoding="utf-8")
    except OSError:
        folder.rmdir()
        raise
    return folder


def count_oom_kills(cgroup: Path) -> int:
    """Return how many processes in the cgroup, including a node's children, the kernel's OOM killer has killed."""
    events = next(filter(Path.exists, (cgroup / "memory.events", cgroup / "memory.oom_control")))
    lines = events.read_text(encoding="utf-8").splitlines()
    counters = dict(map(str.split, lines))
    return int(counters.get("oom_kill", 0))


async def remove_cgroup(cgroup: Path) -> None:
    """Remove the cgroup of a node that has exited. Raises `OSError`.

    The removal is retried, because a child process of the node may stay in the cgroup for a moment.
    """
    for _ in range(REMOVE_TRIES_MAX):
        with suppress(OSError):
            return await asyncio.to_thread(cgroup.rmdir)
        await asyncio.sleep(RETRY_S)
    return await asyncio.to_thread(cgroup.rmdir)
