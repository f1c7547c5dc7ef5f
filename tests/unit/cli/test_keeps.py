"""Keeps, and the order of `cleanup now`, as the command line shows them over a real server."""

import json
import shlex

import pytest

from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import KeepCleanup, KeepTarget, ReportCleanup
from tests.support.orphans import claim
from tests.unit.cli.running import as_printed, fields, names, output_of


async def used(api, name, flags="", release=""):
    """Lease a resource and release it. Returns the acquire's answer."""
    lease = await fields(api, f"lease acquire {name} --ttl 1m {flags}")
    await output_of(api, f"lease release {lease['id']} {release}")
    return lease


async def kept(api, name):
    await used(api, name, f"--cleanup file:path={name}", "--keep-resource")


def later(api):
    api.gateway.apply(at_ms=api.gateway.clock_ms + 5_000)


async def test_i14_acquire_shows_kept_until_unkeep(api):
    await kept(api, "inv/1")
    line = "lease acquire inv/1 --ttl 1m --cleanup file:path=inv/1"
    ran = await as_printed(f"garbagetruck {line} --endpoints 127.0.0.1:{api.port}")
    assert [row.split()[-1] for row in ran.stdout.splitlines()] == ["KEPT", "yes"]
    assert "will not be cleaned" in ran.stderr
    assert (await fields(api, line))["kept"] is True
    await output_of(api, "lease acquire inv/1 --ttl 1m --unkeep", 2)
    assert (await fields(api, f"{line} --unkeep"))["kept"] is False


async def test_i14_other_names_keep_needs_unkeep_all(api):
    await kept(api, "inv/1")
    line = "lease acquire copy --ttl 1m --cleanup file:path=inv/1"
    assert "--unkeep-all" in await output_of(api, f"{line} --unkeep", 5)
    assert (await fields(api, f"{line} --unkeep-all"))["kept"] is False


async def test_cleanup_containing_keep_gets_warning(api):
    await kept(api, "inv/1")
    assert "Warning: 'inv' will not be" in await output_of(api, "lease acquire inv --ttl 1s --cleanup file:path=inv")
    later(api)
    later(api)
    assert "held back (contains kept)" in await output_of(api, "status --strict", 1)
    (notice,) = (await fields(api, "status"))["cleanup"]["held_back"]
    assert "inv" in (await as_printed(notice["look"])).stdout


async def test_import_counts_kept_targets(api, tmp_path):
    for name in ("a", "b", "c/1"):
        await kept(api, name)
    (tmp_path / "lines").write_text(json.dumps([{"resource": each, "cleanup": f"file:path={each}"} for each in "abcd"]))
    ran = await as_printed(f"garbagetruck resource import {tmp_path}/lines -o json --endpoints 127.0.0.1:{api.port}")
    report = json.loads(ran.stdout)
    assert (report["imported"], report["kept"], report["contains_kept"]) == (4, 2, 1)
    assert [each.partition(",")[0] for each in ran.stderr.splitlines()] == ["Note: 2 lines", "Warning: 1 line"]


async def test_explain_and_now_show_how_to_erase_keep(api):
    await kept(api, "a")
    assert (await fields(api, "resource explain a"))["kept"] is True
    for line, exits in (("resource explain a", 0), ("cleanup now a --reason r -y", 4)):
        said = await output_of(api, line, exits)
        assert "`garbagetruck docs erasing`" in said
        assert " a` (fill in the resource's original cleanup)" in said
    assert "how to erase" in await output_of(api, "cleanup now --all --dry-run")


async def test_i13_each_step_shows_its_outcome(api):
    await kept(api, "blob")
    await used(api, "copy", "--cleanup file:path=blob --cleanup file:path=row")
    later(api)
    seen = api.gateway.machine.resource("default", "copy")
    api.gateway.apply(KeepCleanup("default", "copy", seen.generation, seen.revision, whole=False))
    assert "file:/blob (kept) > file:/row" in await output_of(api, "resource get copy -o wide")
    assert "file:/blob (kept)" in await output_of(api, "resource explain copy")
    steps = (await fields(api, "resource get copy"))["steps"]
    assert [each.get("outcome", "absent") for each in steps] == ["kept", "absent"]
    await output_of(api, f"lease acquire other --ttl 1ms --cleanup {shlex.quote(json.dumps(steps))}", 1)
    later(api)
    api.gateway.apply(ReportCleanup("default", "copy", claim(api, "copy").token, ReportResult.DONE))
    watch = "watch --from 1 --limit 1 --resource copy --type resource_forgotten"
    assert "kept > deleted" in await output_of(api, watch)
    assert (await fields(api, watch))["step_outcomes"] == ["kept", "deleted"]
    assert "1 target skipped as kept" in await output_of(api, "status")


async def test_forgetting_keeps_needs_confirmation(api):
    await kept(api, "a")
    line = "keeps: 1 remembered, using 0.0 of 64 MiB of memory; the record is complete since the cluster was founded"
    assert line in await output_of(api, "status")
    assert (await fields(api, "namespace get"))["usage"]["keeps"] == 1
    assert (await fields(api, "namespace limits --keeps-mib-max 1"))["keeps_mib_max"] == 1
    assert "will forget all of them" in await output_of(api, "namespace limits --keeps-mib-max 0", 2)
    assert (await fields(api, "status"))["keeps"]["count"] == 1
    await output_of(api, "namespace limits --keeps-mib-max 0 --yes")
    assert (await fields(api, "namespace limits"))["keeps_mib_max"] == 0
    assert "keeps: not remembered" in await output_of(api, "status")


async def test_cleanup_now_survives_hold_and_new_lease(api):
    await used(api, "a", "--cleanup file:path=a --grace 30d")
    await output_of(api, "resource hold a --reason audit --hold-id h")
    await output_of(api, "cleanup now a --reason erasure --yes")
    await used(api, "a", "--existing")
    await output_of(api, "resource unhold a h --yes")
    later(api)
    assert await names(api, "cleanup list") == ["a"]


async def test_held_resource_summary_promises_no_cleanup(api):
    await output_of(api, "lease acquire a --ttl 1m --cleanup file:path=a")
    await output_of(api, "resource hold a --reason audit")
    headline = (await output_of(api, "resource explain a")).splitlines()[0]
    assert "ends it is cleaned" not in headline
    assert "held" in headline or "hold" in headline


def delete(api, name):
    later(api)
    api.gateway.apply(ReportCleanup("default", name, claim(api, name).token, ReportResult.DONE))


@pytest.mark.parametrize("state", ["live", "orphaned", "cleaned"])
async def test_i13_another_target_of_a_kept_name_is_not_offered_as_the_kept_one(api, state):
    await kept(api, "a")
    lease = await fields(api, "lease acquire a --ttl 1m --cleanup file:path=other")
    if state != "live":
        await output_of(api, f"lease release {lease['id']}")
    if state == "cleaned":
        delete(api, "a")
    explained = await output_of(api, "resource explain a")
    assert "; another resource with this name was kept" in explained.splitlines()[0]
    erased = await output_of(api, "cleanup now a --reason r -y", {"live": 5, "orphaned": 0, "cleaned": 4}[state])
    for said in explained, erased:
        assert "--cleanup HANDLER:KEY=VALUE" in said
        assert "path=other" not in said


async def test_kept_target_that_is_leased_again_is_offered_for_erasure(api):
    await kept(api, "a")
    await output_of(api, "lease acquire a --ttl 1m --cleanup file:path=a")
    said = await output_of(api, "resource explain a")
    assert ("--cleanup file:path=a " in said, "another thing" in said) == (True, False)


@pytest.mark.parametrize("path", ["a", "other"])
async def test_i13_name_that_was_deleted_and_then_kept_is_called_kept(api, path):
    await used(api, "a", f"--cleanup file:path={path}")
    delete(api, "a")
    await kept(api, "a")
    assert (await output_of(api, "resource explain a")).startswith("a: kept 0s ago")


async def test_i13_target_that_was_deleted_and_kept_without_a_lease_is_called_kept(api):
    await used(api, "a", "--cleanup file:path=a")
    delete(api, "a")
    cleanup = api.gateway.machine.resource("default", "a").cleanup
    api.gateway.apply(
        KeepTarget(entered_ms=api.gateway.clock_ms, namespace="default", holder="h", name="a", cleanup=cleanup)
    )
    summary = (await fields(api, "resource explain a"))["summary"]
    assert summary.startswith("kept 0s ago")
    assert "; before it was kept: deleted file:/a" in summary


async def test_forgotten_use_of_a_kept_name_is_told(api):
    await kept(api, "a")
    await used(api, "a", "--cleanup file:path=other")
    await output_of(api, "resource forget a --reason mistake --yes")
    assert (await fields(api, "resource explain a"))["summary"].endswith(": mistake")
