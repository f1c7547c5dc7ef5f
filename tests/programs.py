"""Finds the programs that tests need besides Python. A test whose program is missing is left out.

`tests/conftest.py` lists what was left out at the end of the run. With `CI=true` such a test fails instead.
"""

import os
import shutil
import sys
from pathlib import Path

import pytest

LEFT_OUT = "LEFT OUT for want of "


def leave_out(missing):
    if os.environ.get("CI") == "true":
        pytest.fail(f"{missing} is missing, and CI=true allows no test to be left out", pytrace=False)
    pytest.skip(LEFT_OUT + missing)


def program(name):
    """The path of a program. The pinned version that make has installed wins over the machine's own."""
    pinned = [f"{sys.prefix}/{folder}" for folder in ("programs/bin", "deploy/bin", "bin")]
    found = shutil.which(name, path=os.pathsep.join([*pinned, *os.get_exec_path(), "/usr/sbin"]))
    return Path(found) if found else leave_out(name)


def node_modules(name):
    """The npm packages that make has installed: "node" for the client, "javascript" for the checks, or "azurite"."""
    folder = Path(sys.prefix, name)
    if not (folder / ".installed").exists():
        leave_out("npm")
    return folder / "node_modules"


def postgres(folder=None):
    """PostgreSQL's programs, found as the product finds them."""
    from garbagetruck.storage.embedded.server import PostgresNotFound, find_binaries

    try:
        return find_binaries(folder)
    except PostgresNotFound:
        if folder is not None:
            raise
    return leave_out("postgres")


def oldest_postgres():
    """The folder with the programs of the oldest PostgreSQL that is supported, which `make long` installs."""
    folder = Path(sys.prefix, "oldest-postgres")
    return folder / "bin" if (folder / ".installed").exists() else leave_out("PostgreSQL 13")


def mysql_server():
    """Oracle's server, which `make long` installs. MariaDB's has the same name."""
    folder = Path(sys.prefix, "mysql")
    return folder / "bin/mysqld" if (folder / ".installed").exists() else leave_out("MySQL")
