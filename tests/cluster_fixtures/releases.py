"""The code of earlier releases, from git's history."""

import subprocess
from pathlib import Path

from tests.programs import leave_out

ROOT = Path(__file__).parents[2]


def code_of(commit, folder):
    """Unpack a commit into `folder`, which then serves as `PYTHONPATH`."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        leave_out(f"commit {commit} in git's history")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
