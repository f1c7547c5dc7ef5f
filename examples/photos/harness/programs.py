"""Finds the programs and packages that the example needs, and says how to install those that are missing."""

import os
import shutil
import sys
from dataclasses import dataclass
from importlib.util import find_spec

from garbagetruck.storage.embedded.server import Binaries, EmbeddedPostgresError, find_binaries

CONDA_PACKAGES = {"minio": "minio-server", "redis-server": "redis-server"}
PIP_PACKAGES = {"asyncpg": "asyncpg", "boto3": "boto3", "psycopg": "'psycopg[binary]'", "rq": "rq"}


class ExampleError(Exception):
    """The example cannot go on. The message says why."""


@dataclass(frozen=True)
class Programs:
    minio: str
    redis: str
    postgres: Binaries


def find_programs() -> Programs:
    """Prefer the versions that make has installed. Raises `ExampleError`, which names everything that is missing."""
    path = os.pathsep.join([f"{sys.prefix}/programs/bin", *os.get_exec_path()])
    found = {name: shutil.which(name, path=path) or "" for name in CONDA_PACKAGES}
    missing = [f"{name}: pip install {package}" for name, package in PIP_PACKAGES.items() if not find_spec(name)]
    missing += [_describe_program(name, package) for name, package in CONDA_PACKAGES.items() if not found[name]]
    try:
        postgres = find_binaries(None)
    except EmbeddedPostgresError:
        postgres = None
        missing.append(_describe_program("postgres", "postgresql"))
    if missing or postgres is None:
        lines = "".join(f"\n  {each}" for each in missing)
        raise ExampleError(f"these are missing:{lines}\nWith micromamba, mamba or conda, `make photos` installs them.")
    return Programs(found["minio"], found["redis-server"], postgres)


def _describe_program(name: str, package: str) -> str:
    return f"{name}: conda install --channel conda-forge {package}"
