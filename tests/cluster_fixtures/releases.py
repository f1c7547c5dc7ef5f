"""The earlier releases, and their code from git's history."""

import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.programs import leave_out

ROOT = Path(__file__).parents[2]


class Release(NamedTuple):
    version: str
    """As `garbagetruck version` prints it."""
    level: int


RELEASES = {
    "28842f1": Release("0.1.0", 6),
    "afb48807": Release("0.1.0", 7),
    "9c829873": Release("0.3.0", 8),
    "23adda1e": Release("0.4.0", 9),
    "f422cee9": Release("0.5.0", 10),
    "5cb3d20d": Release("0.6.0", 11),
    "bae022cc": Release("0.7.0", 12),
    "6e869917": Release("0.8.0", 13),
}
*_, NEWEST = RELEASES


def code_of(commit, folder):
    """Unpack a commit into `folder`, which then serves as `PYTHONPATH`."""
    archive = subprocess.run(["git", "archive", commit, ":!tests"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        leave_out(f"commit {commit} in git's history")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
