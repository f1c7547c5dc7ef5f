"""A cleanup is told of the kept folder around its target (I14)."""

from types import SimpleNamespace

import pytest

from garbagetruck.cli.processes.worker_files import FileCleaner
from garbagetruck.client import Task
from garbagetruck.cluster.handlers.interface import CleanupResult
from tests.integration.cleanup.one_leader import leader_with
from tests.unit.cleanup.fakes import ProbeHandler
from tests.unit.cleanup.workplace import HOST_A, workplace


async def test_i14_call_names_the_nearest_kept_target():
    handler, expected = ProbeHandler(), {"a/b/c/d": "probe:/a/b", "a/bb/c": "probe:/a", "z/a": ""}
    async with leader_with(probe=handler) as leader:
        for name in ("a", "a/b"):
            leader.use(("probe", {"name": name}), resource=name, keep=True)
        for name in expected:
            leader.use(("probe", {"name": name}), resource=name)
        for name in expected:
            await leader.until_over(name)
    assert {call.resource: call.within_kept for call in handler.calls} == expected


@pytest.mark.parametrize(("path", "within_kept"), [("é/b/c/d", "é/b"), ("é/c", "")])
async def test_i14_worker_gets_the_kept_path(path, within_kept):
    async with workplace() as place:
        place.use(("scratch", {"path": "é/b", "host": HOST_A}), resource="folder", keep=True)
        place.orphan(path, HOST_A)
        worker = await place.join(HOST_A)
        assert (await worker.clean()).within_kept == within_kept


@pytest.mark.parametrize(("path", "target"), [("a", "file:/srv/a"), ("", "")])
async def test_i14_root_worker_passes_it_to_the_handler(path, target):
    calls = []

    async def clean(call):
        calls.append(call)
        return CleanupResult.done()

    handler = SimpleNamespace(canonical_target=lambda given: f"file:/srv/{given['path']}", clean=clean)
    await FileCleaner(handler).clean(Task(path="a/b", within_kept=path))
    assert [call.within_kept for call in calls] == [target]
