"""The server runs as another account, and starting it runs no library's fork handler."""

import os
import subprocess
import sys

import pytest

from garbagetruck.storage.embedded.server import Account, account_for_server

# This needs its own process, because a fork handler cannot be removed.
WATCHED = """
import ctypes, subprocess, sys
forked = []
at_fork = ctypes.CFUNCTYPE(None)(lambda: forked.append(1))
ctypes.CDLL(None).__register_atfork(at_fork, None, None, None)
from garbagetruck.storage.embedded.server import account_for_server
account = account_for_server()
who = account.command("/usr/bin/env", "id", "-u")
print(subprocess.run(who, capture_output=True, text=True, check=True).stdout.strip() == str(account.user), len(forked))
subprocess.run(["/usr/bin/env", "true"], user=account.user)
print(len(forked))
"""


def test_only_root_switches_accounts() -> None:
    assert Account("this user").command("/bin/postgres", "-D", "/data") == ["/bin/postgres", "-D", "/data"]


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="only root has another account run the server")
def test_account_switch_runs_no_fork_handlers() -> None:
    told = subprocess.run([sys.executable, "-c", WATCHED], capture_output=True, text=True, check=True).stdout
    assert told.split() == ["True", "0", "1"], "the last: with `user`, they would have heard"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root has another account run the server")
def test_account_switch_keeps_pid_and_drops_groups() -> None:
    account = account_for_server()
    command = account.command("/bin/sh", "-c", "echo $$; id -G")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as started:
        told, _ = started.communicate()
    assert told.split() == [str(started.pid), str(account.group)]
