"""InspectTargets and `Truck.inspect_targets`, over a real server and a bare machine."""

import asyncio

import pytest

from garbagetruck.client import Cleanup, Standing, TargetStanding, connect, errors
from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE
from garbagetruck.cluster.api.errors import handler_disabled
from garbagetruck.cluster.errors import NoLeader
from garbagetruck.cluster.gateway import Consistency
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.state.tables import keep_table
from tests.unit.api.callers import Caller, file, grant, token
from tests.unit.api.stand import closed, refusal, stand, upgrade

UNTRACKED, TRACKED, KEPT, INVALID = Standing.UNTRACKED, Standing.TRACKED, Standing.KEPT, Standing.INVALID


async def inspect(api, *paths, grant="", **options):
    cleanups = [Cleanup("file", path=each) if isinstance(each, str) else each for each in paths]
    async with connect(f"127.0.0.1:{api.port}", prefer_leader=False, token=grant and token(grant)) as truck:
        return await truck.inspect_targets(cleanups, **options)


async def keep(caller, path):
    lease = await caller.acquire(path, cleanup=file(path))
    await caller("Release", lease_id=lease.id, keep_resource=True)


async def test_answers_keep_their_order_over_several_requests(api):
    caller = Caller(api.channel, "h")
    await caller.acquire("r", cleanup=file("0"))
    await keep(caller, "1")
    paths = [f"{number % 4}/{number}" + "\udcff" * (number % 4 == 3) for number in range(1_500)]

    with api.untouched():
        found = await inspect(api, *paths)

    assert [each.standing for each in found] == [TRACKED, KEPT, UNTRACKED, INVALID] * 375
    assert [each.target for each in found] == ["" if "\udcff" in each else f"file:/{each}" for each in paths]
    assert api.gateway.reads.count(Consistency.LINEARIZABLE) == 2
    assert (found.keeps_remembered, found.keeps_since_ms) == (True, 0)


async def test_names_only_gives_no_standing(api):
    await keep(Caller(api.channel, "h"), "a")
    assert await inspect(api, "a", names_only=True) == [TargetStanding("file:/a", Standing.UNSPECIFIED)]
    assert await inspect(api) == []


@pytest.mark.parametrize(
    "parameters",
    [
        {},
        {"key": "a"},
        {"path": "a\nb"},
        {"path": "a\x85"},
        {"path": "é" * 2_049},
        dict.fromkeys(map(str, range(33)), ""),
    ],
    ids=["none", "unknown", "newline", "C1", "long", "many"],
)
async def test_cleanup_refused_by_acquire_is_invalid(api, parameters):
    spec = {"handler": "file", "parameters": parameters}
    told = await refusal(Caller(api.channel, "h").acquire("r", cleanup=spec))

    bad, good = await inspect(api, Cleanup("file", **parameters), "a")

    assert (bad, good.standing) == (TargetStanding("", INVALID, told.message), UNTRACKED)


async def test_long_parameters_and_targets_fit_the_messages(api):
    assert len(await inspect(api, *["p" * 4_096] * 1_000)) == 1_000
    api.backend.cleanups.resolve_cleanup = lambda handler, given: CleanupSpec(
        handler, (), f"file:/{given['path']:x>4090}"
    )
    assert 0 < len((await Caller(api.channel)("InspectTargets", items=[file("a")] * 1_000)).targets) < 1_000

    found = await inspect(api, *map(str, range(1_000)))

    assert [each.target.rpartition("x")[2] for each in found] == list(map(str, range(1_000)))


async def test_call_level_error_fails_whole_call(api):
    def disabled(handler, _parameters):
        raise handler_disabled(handler, "its root is missing")

    with pytest.raises(errors.UnknownHandler) as unknown:
        await inspect(api, "a", Cleanup("flie", path="a"))
    assert unknown.value.metadata["handler"] == "flie"
    with pytest.raises(errors.InvalidArgument) as unsent:
        await inspect(api, "a", Cleanup("file", path=7))
    assert [each.field for each in unsent.value.violations] == ["cleanup.parameters"]
    api.gateway.failure = NoLeader("no leader")
    assert await Caller(api.channel).reason("InspectTargets", items=[file("a")]) == "NO_LEADER"
    api.gateway.failure, api.backend.cleanups.resolve_cleanup = None, disabled
    assert await Caller(api.channel).reason("InspectTargets", items=[file("a")]) == "HANDLER_DISABLED"


@pytest.mark.parametrize("feature_level", [7])
async def test_upgraded_cluster_reports_no_keep_memory(api):
    upgrade(api)
    await keep(Caller(api.channel, "h"), "a")
    found = await inspect(api, "a")
    assert (found[0].standing, found.keeps_remembered) == (UNTRACKED, False)


async def test_keep_evicted_between_slices_is_reported(api, monkeypatch):
    caller, waits = Caller(api.channel, "h"), asyncio.Queue()
    monkeypatch.setattr(keep_table, "KEEP_WEIGHT", 40 << 20)
    await keep(caller, "a")

    async def wait(_line):
        waits.put_nowait(turn := asyncio.Event())
        await turn.wait()

    monkeypatch.setattr(api.backend.budget, "wait", wait)
    asking = asyncio.create_task(inspect(api, *["a"] * (ITEMS_PER_SLICE + 1), timeout=60))
    (await waits.get()).set()
    second = await waits.get()
    await keep(caller, "b")  # the memory is full, and forgets
    second.set()

    found = await asking
    assert [each.standing for each in found] == [KEPT] * ITEMS_PER_SLICE + [UNTRACKED]
    assert found.keeps_since_ms > 0


GRANTS = "".join(
    (
        grant("root", "admin", cleanups=["*"]),
        grant("auditor", "viewer"),
        grant("reports", "viewer", ["team"], cleanups=["file:/up/"]),
        grant("tenant", "viewer", ["default"]),
        grant("partial", "viewer", resources=["up/"]),
        grant("blobs", "viewer", cleanups=["*"], handlers=["s3"]),
    )
)


async def test_grant_limits_inspectable_targets(tmp_path):
    async with stand(access=closed(tmp_path, GRANTS)) as api:
        for path in "up/1", "up-private/1":
            await Caller(api.channel, "root").acquire(f"secret/{path}", cleanup=file(path))

        assert await inspect(api, "up/1", grant="reports") == [TargetStanding("file:/up/1", TRACKED)]
        assert (await inspect(api, "up-private/1", grant="auditor"))[0].standing is TRACKED
        assert (await inspect(api, "up-private/1", grant="reports", names_only=True))[
            0
        ].standing is Standing.UNSPECIFIED
        for path in "up-private/1", "up-private/none", "up":
            with pytest.raises(errors.PermissionDenied, match=f'may not inspect "file:/{path}" .it may: file:/up/.'):
                await inspect(api, "up/1", path, grant="reports")
        for name in "tenant", "partial", "blobs":
            for names_only in False, True:
                with pytest.raises(errors.PermissionDenied):
                    await inspect(api, "up/1", grant=name, names_only=names_only)
        with pytest.raises(errors.InvalidArgument, match="'other' is not registered; ask the operator"):
            await inspect(api, Cleanup("other"), grant="reports")


async def test_observe_mode_hides_no_target(tmp_path):
    async with stand(access=closed(tmp_path, GRANTS, Mode.OBSERVE)) as api:
        assert (await inspect(api, "elsewhere", grant="reports"))[0].standing is UNTRACKED
