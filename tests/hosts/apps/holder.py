"""Holds a folder with the default TTL and grace until the test opens the gate. The arguments say how, and as whom."""

import socket
import sys
import time
from pathlib import Path

import garbagetruck
from garbagetruck.base import in_use
from tests.hosts.apps.jobs import hold_gil_at, wait_at

IDLE_S = 28
"""Just below the usual timeouts of a proxy."""

if __name__ == "__main__":
    how, host_name = sys.argv[1:]
    socket.gethostname = lambda: host_name
    in_use.is_local = lambda *_: False  # a lock would hide a lease that has ended
    if how == "idle_before_block":
        with garbagetruck.temp_file():
            pass
        time.sleep(IDLE_S)
    with Path("gate").open() as gate, garbagetruck.temp_dir() as work:
        if how == "idle_within_block":
            time.sleep(IDLE_S)
        (wait_at if how == "with_heartbeats" else hold_gil_at)(gate)
        (work / "result").touch()
