"""A folder that has changed since its release waits for its writer (I18)."""

import time
from types import SimpleNamespace

import pytest

from garbagetruck.base import nfs
from garbagetruck.cluster.handlers.file import handler as handler_module
from garbagetruck.cluster.handlers.file import uses
from garbagetruck.cluster.handlers.interface import NotYet
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.witnesses import Witness
from tests.integration.cleanup.calls import file_handler, wait_for_a_new_timestamp

LOG = "work/deep/log"


@pytest.fixture
def root(tmp_path):
    (tmp_path / "work/deep").mkdir(parents=True)
    (tmp_path / LOG).touch()
    return tmp_path


@pytest.fixture
def answer_to(root, monkeypatch):
    """Gives the `NotYet` or None, for a log that was written, and a lease that was released, so many seconds ago."""

    async def ask(*, written_s, released_s, path="work"):
        now_s = (root / LOG).stat().st_ctime + written_s
        monkeypatch.setattr(uses, "time", SimpleNamespace(time=lambda: now_s, monotonic=lambda: 0.0))
        errors = []
        async with file_handler(root, directories=True) as handler:
            asked = ObserveCall(parameters={"path": path}, witness=Witness(0, round(released_s * 1_000)))
            await handler.observe_all([asked], lambda _position, _identity, error: errors.append(error))
        (error,) = errors
        assert isinstance(error, NotYet | None)
        return error

    return ask


def enlarge(root):
    for number in range(2 * uses.BRIEF_ENTRIES_MAX):
        (root / f"work/{number}").touch()


@pytest.mark.parametrize(
    ("kind", "written_s", "released_s", "again_in_s"),
    [
        ("", 1, 2, 9),
        ("", 2.1, 2, None),
        ("", 9, 20, 1),
        ("", 11, 20, None),
        ("", 50, 900, 10),
        ("", 61, 900, None),
        ("nfs4", 2.1, 2, None),
        ("nfs4", 40, 50, 5),
        ("nfs4", 46, 50, None),
    ],
)
async def test_i18_only_a_recent_change_after_the_release_delays(
    answer_to, monkeypatch, kind, written_s, released_s, again_in_s
):
    monkeypatch.setattr(nfs, "get_remote_fs_type", lambda _device: kind)
    answer = await answer_to(written_s=written_s, released_s=released_s)
    assert (answer and round(answer.again_in_s)) == again_in_s


@pytest.mark.parametrize("is_large", [False, True])
async def test_i18_append_in_a_subfolder_is_seen(root, answer_to, monkeypatch, is_large):
    monkeypatch.setattr(handler_module, "time", SimpleNamespace(monotonic=lambda: 0.0))
    if is_large:
        enlarge(root)
    while time.time() < (root / "work").stat().st_ctime + 0.01:
        wait_for_a_new_timestamp()
    wait_for_a_new_timestamp()
    with (root / LOG).open("a") as log:
        log.write("more")
    assert str(await answer_to(written_s=1.999, released_s=2)) == uses.WRITTEN_AFTER_RELEASE


@pytest.mark.parametrize("path", [LOG, "missing"])
async def test_only_folders_wait(answer_to, path):
    assert await answer_to(written_s=1, released_s=2, path=path) is None


async def test_i4_backlog_of_large_folders_fails_nothing_and_spares_small_ones(root, answer_to, monkeypatch):
    enlarge(root)
    assert await answer_to(written_s=60, released_s=2) is None
    monkeypatch.setattr(handler_module, "WALK_WAIT_S_MAX", 1e-9)
    assert str(await answer_to(written_s=60, released_s=2)) == handler_module.WALKS_BUSY
    assert await answer_to(written_s=60, released_s=2, path="work/deep") is None
