"""What `status` and `cleanup resume` say after a restore, and the commands that they print."""

import asyncio
import os
import re
import sys
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import Verdict
from garbagetruck.cluster.machine.records import Succession
from garbagetruck.cluster.machine.records.operations import NoteRefusal
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.support.integrity import state_of
from tests.unit.cli.running import as_printed, fields, output_of


@pytest.fixture
async def restored(api):
    """The backup has a timer of a week, and the orphan `old`."""
    await output_of(api, "lease acquire timer --ttl 7d")
    lease = await fields(api, "lease acquire old --ttl 1s --cleanup file:path=old")
    await output_of(api, f"lease release {lease['id']}")
    api.gateway.apply(at_ms=api.gateway.clock_ms + 5_000)
    state = state_of(api.gateway.machine)
    begin_incarnation(state, Succession(2, tuple(state.members.values()), "a test"))
    return api


async def test_i9_resume_says_what_waits_and_status_how_to_end_that(restored):
    said = await output_of(restored, "cleanup resume -A --yes")
    assert re.search(
        r"except:\n- .* in doubt.*\n- cleanups in namespace default, except those of new .* ends by itself in [67]d",
        said,
    )
    said = await output_of(restored, "status")
    assert ("--end-wait" in said, "since the cluster was founded" in said) == (False, False)
    restored.gateway.apply(at_ms=restored.gateway.clock_ms + 8 * 86_400_000)
    (command,) = re.findall(r"keep all: .*\n  go on: (.*--end-wait.*)", await output_of(restored, "status"))
    preview = await as_printed(command.replace(" --yes", ""), exits=2)
    assert re.match(r"Warning: .* 1 thing in doubt.*\nUp to 1 resource .*\n  old\n", preview.stderr)
    assert not restored.gateway.machine.ready(1)
    assert "except" not in (await as_printed(f"{command} --yes")).output
    assert [each.name for each in restored.gateway.machine.ready(1)] == ["old"]


async def test_end_of_wait_goes_alone(restored):
    assert "cannot be combined" in await output_of(restored, "cleanup resume --end-wait --yes --release-brake", 2)


@pytest.fixture
async def two_restored(api):
    """Two namespaces have a thing in doubt. A third has only a timer of a week."""
    for name in ("a", "b"):
        await output_of(api, f"namespace set {name}")
        await output_of(api, f"lease acquire old-{name} -n {name} --ttl 1s --cleanup file:path={name}")
    await output_of(api, "lease acquire timer --ttl 7d")
    api.gateway.apply(at_ms=api.gateway.clock_ms + 5_000)
    api.gateway.apply(at_ms=api.gateway.clock_ms + 3_600_000)
    state = state_of(api.gateway.machine)
    begin_incarnation(state, Succession(2, tuple(state.members.values()), "a test"))
    return api


async def test_i9_end_of_every_wait_shows_what_goes_and_lifts_no_pause(two_restored):
    machine, line = two_restored.gateway.machine, "cleanup resume -A --end-wait"
    with two_restored.untouched():
        said = await output_of(two_restored, line, 2)
    assert all(
        each in said for each in ("old-a (in a)\n", "old-b (in b)\n", "b has 1 thing in doubt", "wait for tickets")
    )
    for _ in range(2):
        said = await output_of(two_restored, f"{line} --yes --request-id once")
        assert "a running program" in said
        assert "cleanups are resumed in" not in said
    assert (machine.count_in_doubt(), machine.cleanups_paused) == ({}, True)
    assert "no namespace is waiting" in await output_of(two_restored, f"{line} --yes", None)


async def test_i9_end_of_every_wait_is_offered_only_after_the_longest(two_restored):
    await output_of(two_restored, "cleanup resume -A --yes")
    for is_over in (False, True):
        two_restored.gateway.apply(at_ms=two_restored.gateway.clock_ms + 4 * 86_400_000)
        notices = (await fields(two_restored, "status"))["cleanup"]["held_back"]
        assert ("-A --end-wait" in str(notices)) == is_over
        assert [each["severity"] for each in notices] == ["warning"] * 3 + ([] if is_over else ["info"])


@pytest.mark.long
async def test_i14_printed_command_keeps_in_all_namespaces(two_restored):
    command = re.search(r"keep all: (.*)", await output_of(two_restored, "status"))[1]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    process = await asyncio.create_subprocess_shell(command, env=os.environ | {"PATH": path})
    assert await process.wait() == 0
    assert all(map(two_restored.gateway.machine.is_kept, ("file:/a", "file:/b")))


async def test_printed_unhold_names_what_a_refused_program_loses(restored):
    restored.gateway.apply(NoteRefusal(restored.gateway.clock_ms, "default", "", lost=("old",)))
    notice = (await fields(restored, "status"))["cleanup"]["held_back"][0]
    assert "even if a running program still uses it" in notice["description"]
    assert "even if a running program still uses it" in (await as_printed(notice["go_on"])).stderr


async def test_status_tells_how_to_keep_what_was_meant_to_stay(restored, monkeypatch):
    restored.gateway.apply(NoteRefusal(restored.gateway.clock_ms, "default", "", keep=True, lost=("old",)))
    said = await output_of(restored, "status")
    assert "holder-refused" not in said
    (command,) = re.findall(r"keep each with `(.*?)`", said)
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", f"127.0.0.1:{restored.port}")
    process = await asyncio.create_subprocess_exec(*GARBAGETRUCK, *command.replace("NAME", "old").split()[1:])
    assert await process.wait() == 0
    assert restored.gateway.machine.is_kept("file:/old")
    assert "keep-refused" not in await output_of(restored, "status")


@pytest.mark.parametrize("keeps", [[True], [False], [False, True]])
async def test_each_hold_of_a_refusal_has_a_critical_notice(restored, keeps):
    for keep in keeps:
        restored.gateway.apply(NoteRefusal(restored.gateway.clock_ms, "default", "", keep=keep, lost=("old",)))
    notices = (await fields(restored, "status"))["cleanup"]["held_back"]
    told = [re.search(r"--hold (\S+)", each["look"])[1] for each in notices if each["severity"] == "critical"]
    assert told == ["keep-refused" if keep else "holder-refused" for keep in keeps]
    assert restored.gateway.machine.summary().held_refused == 1
    assert "; there is a critical problem\n" in await output_of(restored, "status")


async def test_i14_thing_in_doubt_is_erased_only_by_its_name(restored):
    assert "skips 1 thing that a program may have kept" in await output_of(
        restored, "cleanup now --all --reason full --yes"
    )
    async with garbagetruck.connect(f"127.0.0.1:{restored.port}") as truck:
        (error,) = await truck.cleanups.settle_many(
            [await truck.cleanups.get("old")], Verdict.NOW, reason="full", actor="op"
        )
    assert (error.reason, restored.gateway.machine.count_in_doubt()) == ("NOT_IN_GRACE", {"default": 1})
    assert "old is in doubt" in await output_of(restored, "cleanup now old --reason full --yes")
    assert restored.gateway.machine.count_in_doubt() == {"default": 0}


async def test_several_names_are_leased_or_refused_separately(restored):
    assert "second resource" in await output_of(restored, "lease acquire my file --ttl 1m", 2)
    assert "'unknown'" in await output_of(restored, "lease acquire unknown old --existing --ttl 1m", 4)
    assert restored.gateway.machine.resource("default", "old").leases


async def test_i14_import_holds_what_was_in_doubt(restored, tmp_path):
    (listed := tmp_path / "listed.json").write_text(await output_of(restored, "resource list --state in_doubt -o json"))
    await output_of(restored, f"resource import {listed}")
    assert [each.id for each in restored.gateway.machine.resource("default", "old").holds] == ["imported-in-doubt"]
