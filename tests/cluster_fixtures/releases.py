"""The earlier releases, and their code from git's history."""

import os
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

NEED_DSYNC = {"28842f1", "afb48807"}
"""Their nodes cannot write with a Python that lacks `os.RWF_DSYNC`, such as conda-forge's."""
DSYNC_STAND_IN = """
import os

def write_and_sync(descriptor, buffers, offset, _flags, write=os.pwritev):
    written = write(descriptor, buffers, offset)
    os.fdatasync(descriptor)
    return written

os.RWF_DSYNC = 2
os.pwritev = write_and_sync
"""


def code_of(commit, folder):
    """Unpack a commit into `folder`, which then serves as `PYTHONPATH`."""
    archive = subprocess.run(["git", "archive", commit, ":!tests"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        leave_out(f"commit {commit} in git's history")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    if commit in NEED_DSYNC and not hasattr(os, "RWF_DSYNC"):
        Path(folder, "sitecustomize.py").write_text(DSYNC_STAND_IN)
    return folder
