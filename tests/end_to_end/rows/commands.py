"""Runs a command of the manual against a cluster."""

import asyncio
import os
import shlex
import subprocess
import sys
from pathlib import Path


async def run(cluster, command, **environ):
    """All that a command of the manual prints."""
    program, *arguments = shlex.split(command)
    ran = await asyncio.to_thread(
        subprocess.run,
        [Path(sys.executable).with_name(program), *arguments],
        env=os.environ | {"GARBAGETRUCK_ENDPOINTS": cluster.endpoints} | environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout + ran.stderr
