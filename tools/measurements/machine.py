"""The machine that measures: its description, whether it is busy, and which of the commands' needs it lacks."""

import os
import platform
import re
import shutil
import sys
from collections.abc import Iterable
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import psutil

from garbagetruck import __version__
from garbagetruck.chaos.processes.cgroup import make_cgroup
from garbagetruck.storage.embedded.server import EmbeddedPostgresError, find_binaries

GIB = 2**30
BUSY_CORES = 0.3
LOOK_S, LOOKS_MAX = 0.25, 20
MEMORY_GIB_MIN = 6
"""Three nodes with a million leases each, their snapshots, and the load."""


def description() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", cpuinfo.read_text(encoding="utf-8") if cpuinfo.exists() else "")
    return (
        f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}) and"
        f" {psutil.virtual_memory().total / GIB:.0f} GiB, with GarbageTruck {__version__}, Python"
        f" {platform.python_version()} and gRPC {version('grpcio')}"
    )


def stays_busy() -> bool:
    """Wait a few seconds at most for idle processors. The load average would still show the previous command."""
    os.sync()  # or the next command would wait for the previous one's files
    return all(psutil.cpu_percent(LOOK_S) / 100 * (os.cpu_count() or 1) > BUSY_CORES for _ in range(LOOKS_MAX))


def search_path() -> str:
    """The pinned programs that make has installed win over the machine's own."""
    return os.pathsep.join([f"{sys.prefix}/etcd/bin", f"{sys.prefix}/programs/bin", *os.get_exec_path()])


def missing(needs: Iterable[str]) -> list[str]:
    """Return a sentence for each need that is not met."""
    return [sentence for need in dict.fromkeys(needs) if (sentence := _lack(need))]


def _lack(need: str) -> str | None:
    from_conda = "make installs it if it finds micromamba, mamba or conda"
    try:
        match need:
            case "etcd" | "minio":
                return None if shutil.which(need, path=search_path()) else f"{need} is not on the PATH; {from_conda}"
            case "azurite":
                is_installed = Path(sys.prefix, "azurite", ".installed").exists()
                return None if is_installed else "Azurite is missing; make installs it if it finds npm"
            case "matplotlib" | "django_unused_media":
                return None if find_spec(need) else f"{need} is missing; `make measurements` installs it"
            case "memory":
                is_enough = psutil.virtual_memory().available >= MEMORY_GIB_MIN * GIB
                return None if is_enough else f"less than {MEMORY_GIB_MIN} GiB of memory are free"
            case "postgres":
                find_binaries()
            case "cgroup":
                make_cgroup(GIB).rmdir()
            case _:
                raise ValueError(f"{need} is no known need")
    except EmbeddedPostgresError as error:
        return str(error)
    except OSError as error:
        return f"no {need} can be used: {error}"
    return None
