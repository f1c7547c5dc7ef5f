"""The `file` handler asks the kernel and the file system whether a thing is in use (I18)."""

import os
import time

import psutil
import pytest

from garbagetruck.base import in_use
from garbagetruck.base.in_use import Lock
from garbagetruck.base.roots import ID_FILE
from garbagetruck.cluster.handlers.file import uses
from garbagetruck.cluster.handlers.file.sizes import walk_statuses
from garbagetruck.cluster.handlers.interface import NotYet
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.witnesses import Locked, Witness
from tests.integration.cleanup.calls import file_handler
from tests.support.waiting import eventually

QUIET_MS = 300


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root/work/deep").mkdir(parents=True)
    (tmp_path / "root/work/deep/file").touch()
    return tmp_path / "root"


@pytest.fixture
async def use_of(root):
    """Gives the reason not to clean the folder `work` yet, or None."""
    async with file_handler(root, directories=True) as handler:

        async def ask(quiet_ms=0):
            witness = None if quiet_ms is None else Witness(quiet_ms)
            try:
                await handler.inspect_target(ObserveCall(parameters={"path": "work"}, witness=witness))
            except NotYet as answer:
                return answer
            return None

        yield ask


def lock(root, path="work"):
    (taken := Lock(str(root / ID_FILE), [path])).take()
    return taken


async def test_i18_locked_thing_is_not_observed(root, use_of):
    first, second, _other = lock(root), lock(root), lock(root, "other")
    first.release()
    assert isinstance(await use_of(), Locked)
    assert await use_of(None) is None, "an operator has ordered it"
    second.release()
    assert await use_of() is None


async def test_network_mount_has_no_locks(root, use_of, monkeypatch):
    monkeypatch.setattr(in_use, "is_local", lambda *_: False)
    _taken = lock(root)
    assert await use_of() is None


async def test_many_blocks_take_few_descriptors(root, use_of):
    before = psutil.Process().num_fds()
    locks = [lock(root, str(number)) for number in range(100)]
    assert psutil.Process().num_fds() == before + in_use.OWN_DESCRIPTORS_MAX
    for each in locks:
        each.release()
    assert psutil.Process().num_fds() == before


@pytest.mark.parametrize("change", ["append", "chmod", "remove", "backdate"])
async def test_i18_change_anywhere_within_is_a_use(root, use_of, change):
    async def is_quiet():
        return await use_of(QUIET_MS) is None

    await eventually(is_quiet)
    file, changed_s = root / "work/deep/file", time.time()
    {
        "append": lambda: file.write_text("more"),
        "chmod": lambda: file.chmod(0o400),
        "remove": file.unlink,
        "backdate": lambda: os.utime(file, (0, 0)),
    }[change]()
    assert await use_of(0) is None
    await eventually(is_quiet)
    assert time.time() - changed_s > 0.9 * QUIET_MS / 1_000


async def test_i4_link_from_elsewhere_is_no_use_but_a_write_is(root, use_of):
    file = root / "work/deep/file"
    os.link(file, root / "cache")

    async def is_quiet_while_linked():
        (root / "other").unlink(missing_ok=True)
        os.link(file, root / "other")
        return await use_of(QUIET_MS) is None

    await eventually(is_quiet_while_linked)
    since_s = time.time() - QUIET_MS / 2_000
    file.write_text("more")
    assert uses._find_change_time(str(root / "work"), (root / "work").stat(), since_s) > since_s


async def test_i18_change_in_the_last_of_many_folders_is_a_use(root, use_of):
    for number in range(3_000):
        (root / f"work/{number}").mkdir()
    *_, last = walk_statuses(str(root / "work"))
    since_s = time.time()
    await eventually(lambda: time.time() > since_s + 0.05)
    next(each for each in (root / "work").rglob("*") if each.stat().st_ino == last.st_ino).chmod(0o700)
    assert uses._find_change_time(str(root / "work"), (root / "work").stat(), since_s) > since_s


async def test_i18_remote_store_is_judged_by_its_own_clock(use_of, monkeypatch):
    monkeypatch.setattr(uses, "is_local", lambda *_: False)
    monkeypatch.setattr(uses.time, "time", lambda real=time.time: real() + 3_600)
    assert str(await use_of(60_000)) == uses.STILL_WRITTEN
