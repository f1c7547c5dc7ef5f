"""The work of deleting a tree grows in proportion to its depth, although it is done in time slices."""

import itertools
import os
from unittest.mock import Mock

import pytest

from garbagetruck.base.platforms import O_PATH
from garbagetruck.cluster.handlers.file import purging, removal, walk
from garbagetruck.cluster.handlers.interface import Verdict
from tests.integration.cleanup.calls import DELETED, call_of, clean, file_handler, names_in
from tests.support.trees import make_chain

DEPTH = 100
TREE = {"path": "tree"}


@pytest.fixture
def entered(tmp_path, monkeypatch):
    """Counts the folders that are entered. The root has a deep tree."""
    (tmp_path / "tree").mkdir()
    make_chain(tmp_path / "tree", DEPTH)
    monkeypatch.setattr(walk, "open_subfolder", Mock(wraps=walk.open_subfolder))
    return walk.open_subfolder


async def test_removal_does_not_descend_again_for_each_level(tmp_path, entered, monkeypatch):
    monkeypatch.setattr(removal, "TURN_S_MAX", 0)
    async with file_handler(tmp_path, directories=True) as handler:
        assert await clean(handler, "tree") == DELETED
    assert DEPTH <= entered.call_count < 3 * DEPTH
    assert names_in(tmp_path) == set()


async def test_removal_of_a_deep_tree_still_answers_in_time(tmp_path, entered):
    remaining = itertools.count(30.0, -0.1)
    async with file_handler(tmp_path, directories=True) as handler:
        call = call_of(handler, TREE, identity=await handler.observe(TREE), remaining_s=remaining.__next__)
        assert (await handler.clean(call)).verdict is Verdict.GOES_ON
    assert next(remaining) > 1


async def test_purge_does_not_descend_again_for_each_level(tmp_path, entered, monkeypatch):
    async with file_handler(tmp_path, directories=True, trash="1h") as handler:
        await clean(handler, "tree")
    now_ms = purging.monotonic_ms()
    wall_ms = purging.wall_ms()
    purger = purging.Purger(0)
    with walk.closing(os.open(tmp_path, O_PATH)) as root:
        purger.run_time_slice(root)
        monkeypatch.setattr(purging, "monotonic_ms", lambda: now_ms + 7_200_000)
        monkeypatch.setattr(purging, "wall_ms", lambda: wall_ms + 7_200_000)
        monkeypatch.setattr(purger, "_has_time_left", lambda: entered.call_count == before)
        for _ in range(2 * DEPTH):
            before = entered.call_count
            purger.run_time_slice(root)
    assert not list(tmp_path.glob("*/*/*/d"))
    assert DEPTH <= entered.call_count < 3 * DEPTH
