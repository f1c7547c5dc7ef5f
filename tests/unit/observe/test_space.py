"""Free space and removed bytes, from a handler or the machine to the metrics."""

import itertools
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from garbagetruck.cluster.cleanup.adapters import SPACES_MAX, collect_disk_usage
from garbagetruck.cluster.handlers.interface import Space
from garbagetruck.cluster.machine.records import Removed
from tests.unit.observe.metered_node import World

GOOD = Space(store="a", free_bytes=1, total_bytes=2)


def reported(**list_space):
    handlers = [
        SimpleNamespace(settings=SimpleNamespace(name=name), handler=SimpleNamespace(list_space=each))
        for name, each in list_space.items()
    ]
    return collect_disk_usage(SimpleNamespace(handlers=handlers))


@pytest.mark.parametrize(
    "list_space",
    [
        lambda: 1 / 0,
        lambda: None,
        lambda: "full",
        lambda: [{"store": "a"}],
        lambda: [replace(GOOD, store=None)],
        lambda: [replace(GOOD, free_bytes=-1)],
        lambda: [replace(GOOD, free_bytes=float("nan"))],
        lambda: [replace(GOOD, trash_bytes=2**63)],
        lambda: [replace(GOOD, total_bytes=0)],
    ],
)
def test_nonsense_of_a_plug_in_is_left_out(list_space):
    assert [each.handler for each in reported(bad=list_space, good=lambda: [GOOD])] == ["good"]


def test_reports_are_bounded_and_can_be_sent():
    (space,) = reported(own=lambda: itertools.repeat(replace(GOOD, purge_problem="\udcff\n" * 500)))
    assert len(msgspec.msgpack.encode(space)) < 1_000
    assert len(reported(own=lambda: (replace(GOOD, store=str(n)) for n in itertools.count()))) == SPACES_MAX


def test_an_unmeasured_trash_has_no_size():
    world = World()
    measured = replace(GOOD, store="b", trash_bytes=7, purged_bytes=9, purge_problem="denied")
    world.facts = replace(world.facts, spaces=reported(file=lambda: [GOOD, measured]))
    for name, values in ("bytes", [None, 7]), ("purged_bytes_total", [0, 9]), ("purge_failing", [0, 1]):
        assert [world.value(f"garbagetruck_trash_{name}", handler="file", store=each) for each in "ab"] == values


def test_trashed_bytes_are_counted_apart(monkeypatch):
    world = World()
    monkeypatch.setattr(type(world.machine), "removed_bytes_by_handler", lambda _: [Removed("shop", "file", 1, 2, 3)])
    names = "cleanup_deleted_bytes", "cleanup_trashed_bytes", "cleanups_of_unknown_size"
    assert [world.value(f"garbagetruck_{each}_total", namespace="shop", handler="file") for each in names] == [1, 2, 3]
