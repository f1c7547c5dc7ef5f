"""What `status` tells of the quorum, of free space, of removed bytes and of the clock, over a real server."""

from dataclasses import replace

import pytest
from msgspec import structs

from garbagetruck.base.space import Space
from garbagetruck.base.units import DAY_MS, MIB, MINUTE_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.machine.records import CleanupSpec, MemberRole, Removed
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.status import NodeRole
from garbagetruck.v1 import cluster_pb2
from tests.unit.cli.running import fields, output_of

ROOT = Space("file", "uploads", 50 * MIB, 100 * MIB, trash_bytes=0)


def report(api, *nodes, **changes):
    for node in nodes:
        api.peers.statuses[node] = replace(api.peers.statuses[node], **changes)


def members(api, monkeypatch, *roles):
    """The members are n1, n2 and so on. All of them answer."""
    first = api.gateway.machine.members()[0]
    records = tuple(
        structs.replace(first, id=f"n{number}", role=MemberRole(each)) for number, each in enumerate(roles, 1)
    )
    monkeypatch.setattr(type(api.gateway.machine), "members", lambda _: records)
    for each in records:
        api.peers.statuses.setdefault(each.id, replace(api.peers.statuses["n2"], node_id=each.id))


# -- The quorum --------------------------------------------------------------------------------------------------------


async def test_safe_to_stop_ignores_the_storage(api):
    report(api, "n1", archive_waits="PostgreSQL does not answer")
    await output_of(api, "status", 1)
    assert "3 of 3 ready, 1 failure tolerated; safe to stop one" in await output_of(api, "status --safe-to-stop")


@pytest.mark.parametrize(
    ("node", "changes"),
    [
        ("n3", {"leader_id": ""}),
        ("n3", {"term": 0}),
        ("n3", {"role": NodeRole.CANDIDATE}),
        ("n3", {"clock_ms": -60_000}),
        ("n3", {"applied_index": 0}),
    ],
)
async def test_a_node_that_answers_may_not_be_ready(api, node, changes):
    report(api, "n1", "n2", "n3", commit_index=2_000, applied_index=2_000)
    report(api, node, **changes)
    assert "0 failures tolerated; not safe to stop one: wait until n3 is" in await output_of(
        api, "status --safe-to-stop", 1
    )


@pytest.mark.parametrize(
    ("node", "changes", "because"),
    [
        ("n3", {"not_ready": ("the node is shutting down",)}, "wait until n3"),
        ("n1", {"voters_apart": ("n3",)}, "wait until n3"),
        ("n1", {"role": NodeRole.FOLLOWER}, "no leader is ready"),
    ],
)
async def test_unsafe_while_a_node_stops_or_is_cut_off(api, node, changes, because):
    report(api, node, **changes)
    assert because in await output_of(api, "status --safe-to-stop", 1)


@pytest.mark.parametrize(
    ("roles", "down", "told", "exits"),
    [
        (["voter"], "", "1 of 1 ready, 0 failures tolerated; not safe to stop one: the cluster would stop too", 1),
        (["voter"] * 4, "n4", "3 of 4 ready, 0 failures tolerated; not safe to stop one: wait until n4", 1),
        (["voter"] * 5, "n5", "4 of 5 ready, 1 failure tolerated; safe", 0),
        (["voter"] * 3 + ["learner"], "", "3 of 3 ready, 1 failure tolerated; not safe to stop one: n4 is joining", 1),
        (["voter"] * 3 + ["leaving"], "n4", "0 failures tolerated; not safe to stop one: n4 is leaving", 1),
    ],
)
async def test_tolerance_follows_the_members(api, monkeypatch, roles, down, told, exits):
    members(api, monkeypatch, *roles)
    api.peers.unreachable.add(down)
    assert told in await output_of(api, "status --safe-to-stop", exits)


async def test_one_voter_is_healthy_but_tolerates_nothing(api, monkeypatch):
    members(api, monkeypatch, "voter")
    await output_of(api, "cleanup pause -A")
    assert "its only node is up" in await output_of(api, "status")
    assert (await fields(api, "status"))["quorum"]["failures_tolerated"] == 0


# -- Space, bytes and the clock ----------------------------------------------------------------------------------------


async def test_early_purges_of_all_nodes_are_told(api):
    report(api, "n1", spaces=(replace(ROOT, purged_early=2, purged_early_wall_ms=1_700_000_000_000),))
    report(api, "n2", spaces=(replace(ROOT, purged_early=1, purged_early_wall_ms=1_800_000_000_000),))
    assert "3 things purged early for lack of space (last at 2027-01-1" in await output_of(api, "status")


async def test_a_shared_store_is_shown_once(api):
    shared = replace(ROOT, floor_bytes=5 * MIB, trash_entries=3, trash_bytes=2 * MIB, purges_failed=1)
    report(api, "n1", spaces=(shared,))
    report(api, "n2", spaces=(replace(shared, free_bytes=50 * MIB + 9, trash_entries=0, trash_bytes=None),))
    report(api, "n3", spaces=(replace(ROOT, free_bytes=70 * MIB),))
    assert [each for each in (await output_of(api, "status")).splitlines() if "uploads" in each] == [
        (
            "store uploads of handler file (n1, n2): 50.0 MiB of 100.0 MiB free, minimum free 5.0 MiB,"
            " 3 things in the trash (2.0 MiB), 2 failed purges"
        ),
        "store uploads of handler file (n3): 70.0 MiB of 100.0 MiB free",
    ]
    assert [each["spaces"][0]["trash_bytes"] for each in (await fields(api, "status"))["nodes"]] == [2 * MIB, None, 0]


@pytest.mark.parametrize(
    ("free", "floor", "trash", "problem", "warning"),
    [
        (11, 0, 0, "", ""),
        (9, 0, 0, "", "nearly full; free some space"),
        (9, 0, 50, "", "nearly full; erase the 50 B in its trash"),
        (4, 5, 50, "", ""),
        (1, 5, 50, "", "nearly full"),
        (5, 5, 2, "", "nearly full"),
        (15, 20, 0, "", "cannot restore its minimum free space of 20 B"),
        (15, 20, None, "", ""),
        (50, 0, 1, "a: Permission denied", "fails: a: Permission denied"),
    ],
)
async def test_a_full_store_warns_once_and_stays_healthy(api, free, floor, trash, problem, warning):
    space = Space("file", "uploads", free, 100, floor, trash_bytes=trash, purge_problem=problem)
    report(api, "n1", "n2", "n3", spaces=(space,))
    warnings = (await fields(api, "status --strict"))["warnings"]
    assert [warning in each and "(n1, n2, n3)" in each for each in warnings] == ([True] if warning else [])


@pytest.mark.parametrize(("free", "end"), [(0, "; there is a critical problem"), (15, "")])
async def test_first_line_tells_of_a_critical_warning(api, free, end):
    report(api, "n1", spaces=(Space("file", "uploads", free, 100, 20, trash_bytes=0),))
    said = await output_of(api, "status --strict")
    assert ("Warning" in said, f": healthy, leader n1, term 1{end}\n" in said) == (True, True)


@pytest.mark.parametrize(("free", "inodes", "told"), [(4, 50, "nearly full; free some space"), (50, 4, "inodes free")])
async def test_trash_whose_purges_fail_is_no_room(api, free, inodes, told):
    space = Space("file", "uploads", free, 100, 5, 1, 40, free_inodes=inodes, total_inodes=100)
    report(api, "n1", "n2", spaces=(space,))
    assert "Warning" not in await output_of(api, "status")
    report(api, "n2", spaces=(replace(space, purge_problem="a: Permission denied"),))
    assert [told in each for each in (await output_of(api, "status")).splitlines() if "[critical]" in each] == [True]


async def test_bytes_add_up_beyond_the_listed_rows(api, monkeypatch):
    assert "removed:" not in await output_of(api, "status")
    rows = [Removed(f"tenant-{number}", "file", MIB, 2 * MIB, 1) for number in range(300)]
    monkeypatch.setattr(type(api.gateway.machine), "removed_bytes_by_handler", lambda _: rows)
    told = "removed: 300.0 MiB freed, 600.0 MiB moved into a trash, 300 cleanups of unknown size"
    assert told in await output_of(api, "status")
    assert len((await fields(api, "status"))["cleanup"]["removed"]) == 251


async def test_a_slow_clock_warns_and_stays_healthy(api):
    report(api, "n1", clock_speed=0.95)
    assert "Warning" not in await output_of(api, "status")
    report(api, "n1", clock_speed=0.76)
    assert "Warning: cluster time runs at 76% of real time" in await output_of(api, "status")


# -- Overdue things and severities -------------------------------------------------------------------------------------


def due_for(api, age_ms):
    api.gateway.apply(
        AcquireLease(1_000, "default", "", "l", "r", "h", 1_000, cleanup=CleanupSpec("file", (), "file:/r"))
    )
    api.gateway.apply(at_ms=2_001)
    api.gateway.apply(at_ms=api.gateway.machine.resource("default", "r").due_ms + age_ms)


@pytest.mark.parametrize(
    ("leader", "reason"),
    [
        ({}, "due"),
        ({"absent_workers": (("file", 1),)}, "no_worker"),
        ({"unknown_handlers": (("file", 1),)}, "unknown_handler"),
        ({"disabled_handlers": (("file", "its store is another"),)}, "handler_disabled"),
    ],
)
async def test_the_leader_explains_an_overdue_thing(api, leader, reason):
    due_for(api, DAY_MS)
    report(api, "n1", **leader)
    told = await output_of(api, "status", int("handler" in reason))
    assert f"overdue: in namespace default, the oldest cleanup has been due for 1d ({reason.replace('_', ' ')})" in told


@pytest.mark.parametrize(
    ("command", "age_ms", "reason", "severity"),
    [
        ("status", 5 * MINUTE_MS, "due", "info"),
        ("status", 6 * MINUTE_MS, "due", "warning"),
        ("cleanup pause -A", 6 * MINUTE_MS, "paused", "info"),
        ("cleanup pause -A", DAY_MS, "paused", "warning"),
        ("resource hold r --reason lawsuit", 400 * DAY_MS, "hold", "info"),
    ],
)
async def test_an_overdue_thing_is_ranked_by_age_and_reason(api, command, age_ms, reason, severity):
    due_for(api, age_ms)
    await output_of(api, command)
    row = {"namespace": "default", "reason": reason, "age_ms": age_ms, "severity": severity}
    assert (await fields(api, "status"))["cleanup"]["overdue"] == [row]


async def test_late_cleanups_change_the_headline_but_no_exit_code(api):
    due_for(api, DAY_MS)
    assert ": healthy, cleanups are late" in await output_of(api, "status --strict")


async def test_many_overdue_namespaces_are_folded(api, monkeypatch):
    api.gateway.apply(at_ms=DAY_MS)
    found = {(f"t{number}", Wait.HOLD): 0 for number in range(300)}
    found |= {(f"t{number}", Wait.PAUSED): number for number in range(300)}
    monkeypatch.setattr(type(api.gateway.machine), "due_since_ms", lambda *_: found)
    stuck = {key: since_ms for key, since_ms in found.items() if Wait.PAUSED in key}
    monkeypatch.setattr(type(api.gateway.machine), "stuck_since_ms", lambda *_: stuck)
    rows = [tuple(each.values()) for each in (await fields(api, "status"))["cleanup"]["overdue"]]
    assert rows[0] == ("t0", "paused", DAY_MS, "warning")
    assert rows[250:] == [("", "paused", DAY_MS - 250, "warning"), ("", "hold", DAY_MS, "info")]


@pytest.mark.parametrize(
    ("changes", "is_critical"),
    [
        ({"storage_low": True}, True),
        ({"cleanups_held": True}, True),
        ({"spaces": (replace(ROOT, free_bytes=0),)}, True),
        ({"spaces": (replace(ROOT, free_bytes=0, floor_bytes=MIB),)}, True),
        ({"spaces": (replace(ROOT, free_inodes=0, total_inodes=100),)}, True),
        ({"spaces": (replace(ROOT, floor_bytes=60 * MIB),)}, False),
        ({"access": AccessFacts("enforce", expiries=(("a certificate", 1),))}, True),
        ({"access": AccessFacts("observe", grants_digest="a", grants_problem="it is empty")}, False),
        ({"archive_waits": "PostgreSQL does not answer"}, False),
    ],
)
async def test_a_warning_is_critical_only_if_it_cannot_wait(api, changes, is_critical):
    report(api, "n2", **changes)
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    assert len(status.warnings) == 1
    assert len(status.critical_warnings) == is_critical
    assert ("Warning: [critical] " in await output_of(api, "status", int(not status.healthy))) == is_critical
