"""Where a block gets its lock, and who has it after a fork."""

import os
import subprocess
import sys

import pytest

from garbagetruck.base import mounts
from garbagetruck.base.in_use import Lock, is_locked

PROGRAM = """
import os, sys
from garbagetruck.base.in_use import Lock, is_locked

def lock(path):
    (taken := Lock(sys.argv[1], [path])).take()
    return taken

def locked():
    with open(sys.argv[1]) as file:
        return [path for path in ("early", "late") if is_locked(file.fileno(), path)]

reading, writing = os.pipe()
early = lock("early")
{}
"""
WAITING_CHILD = "if not os.fork():\n    os.close(writing); os.read(reading, 1); os._exit(0)\n"
CASES = {
    "child_never_unlocks": ("if not os.fork():\n    early.release(); os._exit(0)\nos.wait()", ["early"]),
    "parent_unlocks_for_its_child": (f"{WAITING_CHILD}early.release()", []),
    "exiting_parent_leaves_it": (f"{WAITING_CHILD}early.release(is_exit=True)", ["early"]),
    "exit_without_a_child_unlocks": ("early.release(is_exit=True)", []),
    "child_lacks_later_locks": (f"{WAITING_CHILD}late = lock('late'); del early, late", ["early"]),
    "shell_lacks_later_locks": (
        "os.set_inheritable(reading, True); os.system(f'cat <&{reading} >/dev/null &'); late = lock('late'); del early, late",
        ["early"],
    ),
    "exit_after_the_child_unlocks": (
        "os.fork() or os._exit(0); os.wait(); late = lock('late'); early.release(is_exit=True)",
        ["late"],
    ),
    "reused_descriptor_stays_open": (
        "if os.fork():\n    os.wait(); os._exit(0)\nos.closerange(writing + 1, 99); late = lock('late'); early.release()",
        ["early", "late"],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_lock_after_fork(tmp_path, case):
    (tmp_path / "id").touch()
    steps, expected = CASES[case]
    command = [sys.executable, "-c", PROGRAM.format(f"{steps}\nprint(locked())"), tmp_path / "id"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip() == str(expected)


def test_lock_is_taken_where_the_kernel_does_not_tell_the_mount_of_a_path(tmp_path, monkeypatch):
    device = tmp_path.stat().st_dev
    disk = mounts.Mount("1", f"{os.major(device)}:{os.minor(device)}", "/", "/", "ext4", "/dev/sda")
    monkeypatch.setattr(mounts, "read_mounts", lambda: [disk])
    monkeypatch.setattr(mounts, "mount_id", lambda _: "")
    with (tmp_path / "id").open("w") as id_file:
        lock = Lock(id_file.name, ["upload"])
        lock.take()
        assert is_locked(id_file.fileno(), "upload")
