"""Another user's folder is closed to the node. The error prints a command, after which the cleanup succeeds."""

import os
import re
import stat
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.file import trash, walk
from garbagetruck.cluster.handlers.interface import ObservationError, Verdict
from tests.integration.cleanup.calls import clean, file_handler
from tests.programs import program
from tests.support.users import ANN, BOB, needs_root

pytestmark = needs_root

NODE, SERVICE, SHARED_GROUP = ANN, BOB, 61_200
SUDO = """
sudo() {{
    [ "$1" = -u ] || {{ "$@"; return; }}
    user=${{2#'#'}}; shift 2
    {setpriv} --reuid="$user" --regid="$user" --groups={group} "$@"
}}
"""


@pytest.fixture
def root():
    """As `send` prepares it."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-files-") as folder:
        os.chown(folder, NODE, SHARED_GROUP)
        Path(folder).chmod(0o2770)
        yield Path(folder)


@contextmanager
def as_node(group=SHARED_GROUP):
    os.setresgid(group, group, 0)
    os.setresuid(NODE, NODE, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)


def make_upload(root, folders, group=SHARED_GROUP):
    """Make the service's folders with their modes, and a private file in the last one."""
    for name, mode in folders.items():
        (root / name).mkdir()
        os.chown(root / name, SERVICE, group)
        (root / name).chmod(mode)
    file = root / [*folders][-1] / "part"
    file.touch(0o600)
    os.chown(file, SERVICE, group)
    return file


async def error_of_cleanup(root, path, attempt, **options):
    """Empty if the cleanup succeeds."""
    with as_node():
        async with file_handler(root, directories=True, **options) as handler:
            try:
                result = await clean(handler, path, token=100 + attempt, attempt=attempt)
            except ObservationError as error:
                return str(error)
    return "" if result.verdict is Verdict.DONE else result.error


def follow(error, cwd):
    """Run the error's command in a folder that only root can enter."""
    (command,) = re.findall(r"run `(.*?)`", error)
    sudo = SUDO.format(setpriv=program("setpriv"), group=SHARED_GROUP)
    subprocess.run(["bash", "-ec", sudo + command], cwd=cwd, check=True)


CASES = {
    "file in a subfolder": ({"a": 0o2755}, "a/part", SHARED_GROUP),
    "file in a private subfolder": ({"a": 0o700}, "a/part", SHARED_GROUP),
    "file in a sticky subfolder": ({"a": 0o3770}, "a/part", SHARED_GROUP),
    "private folder on the way": ({"a": 0o700, "a/b": 0o2770}, "a/b/part", SHARED_GROUP),
    "folder": ({"a": 0o2755, "a/b": 0o2755}, "a", SHARED_GROUP),
    "private folder": ({"a": 0o700, "a/b": 0o500}, "a", SHARED_GROUP),
    "folder of another group": ({"a": 0o775, "a/b": 0o775}, "a", SERVICE),
    "file in a subfolder of another group": ({"a": 0o775}, "a/part", SERVICE),
    "folder with a long name": ({"a" * 150: 0o2755, "a" * 150 + "/b": 0o2755}, "a" * 150, SHARED_GROUP),
    "file with a long name": ({"a" * 230: 0o2755}, "a" * 230 + "/part", SHARED_GROUP),
    "name that a shell would run": ({"it's $(exit 1)": 0o2755}, "it's $(exit 1)", SHARED_GROUP),
    "name with a command in backticks": (
        {"$(exit 1) `cleanup retry`": 0o2755},
        "$(exit 1) `cleanup retry`",
        SHARED_GROUP,
    ),
    "name with a space of another script": ({"ü\u3000名": 0o2755}, "ü\u3000名/part", SHARED_GROUP),
}


@pytest.mark.parametrize("options", [{}, {"trash": "7d"}], ids=["no trash", "trash"])
@pytest.mark.parametrize("case", CASES)
async def test_command_of_the_error_lets_the_cleanup_succeed(root, tmp_path, case, options):
    folders, target, group = CASES[case]
    file = make_upload(root, folders, group)
    os.link(file, kept := root / "kept")
    error = await error_of_cleanup(root, target, 1, **options)
    assert "UMask=0007" in error

    tmp_path.chmod(0o700)
    follow(error, tmp_path)
    assert await error_of_cleanup(root, target, 2, **options) == ""
    assert not (root / target).exists()
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600, "the command opens no file"


async def test_folders_of_the_advised_umask_go(root):
    make_upload(root, {"a": 0o2777 & ~0o007, "a/b": 0o2777 & ~0o007})
    assert await error_of_cleanup(root, "a/b", 1) == ""
    assert [*(root / "a").iterdir()] == []


async def test_node_outside_the_group_is_told_to_join_it(root):
    make_upload(root, {"a": 0o2775})
    with as_node(group=NODE):
        async with file_handler(root) as handler:
            result = await clean(handler, "a/part")
    assert f"add user {NODE} to its group {SHARED_GROUP}" in result.error
    assert await error_of_cleanup(root, "a/part", 2) == ""


async def test_public_root_gets_no_advice_to_change_the_group(root):
    """The service can write there without being in the root's group, so its `chgrp` would fail."""
    root.chmod(0o777)
    make_upload(root, {"a": 0o775}, group=SERVICE)
    assert f"add user {NODE} to its group {SERVICE}" in await error_of_cleanup(root, "a/part", 1)


async def test_command_that_is_too_long_is_left_out_whole(root):
    deep = "a" * 250 + "/" + "b" * 250
    make_upload(root, {"a" * 250: 0o2770, deep: 0o2755})
    error = await error_of_cleanup(root, f"{deep}/part", 1)
    assert error.endswith("has the mode 2755, so run …")


async def test_command_of_a_failed_purge_lets_it_succeed(root, tmp_path):
    make_upload(root, {"a": 0o2770, "a/b": 0o700, "a/b/c": 0o755})
    assert await error_of_cleanup(root, "a", 1, trash="7d") == ""

    def purge():
        (entry,) = root.glob(f"{trash.TRASH}/*/*.*")
        with (
            as_node(),
            walk.closing(os.open(root, os.O_RDONLY)) as descriptor,
            trash.open_trash(descriptor) as opened,
            opened.shard(entry.name) as shard,
        ):
            return shard.purge(entry.name)

    with pytest.raises(PermissionError) as failure:
        purge()
    follow(failure.value.strerror, tmp_path)
    assert purge()
    assert [*root.rglob("part")] == []
