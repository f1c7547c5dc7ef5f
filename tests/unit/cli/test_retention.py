"""Namespaces, their limits, `cleanup now` and several cleanups, over a real server."""

import asyncio
import json
import shlex
from functools import partial

import pytest

from garbagetruck.cli.arguments import flags
from garbagetruck.cli.commands import namespace
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, ReportCleanup
from tests.unit.cli.running import fields, names, output_of


async def unused(api, name, more=""):
    lease = await fields(api, f"lease acquire {name} --ttl 1h30m --cleanup file:path={name} {more}")
    await output_of(api, f"lease release {lease['id']}")


async def test_shared_flags_may_stand_before_the_command(api):
    await output_of(api, "namespace set media")
    await output_of(api, "-n media lease --timeout=30s acquire a --ttl 1m")
    assert await output_of(api, "-oname --namespace media resource list") == "a\n"
    assert await output_of(api, "leader -o name") == "n1\n"


async def test_namespace_limit_and_delete_rules(api):
    await output_of(api, "namespace limits --namespaces-max 1")
    assert (await output_of(api, "namespace set media", 1)).count("garbagetruck namespace limits") == 1
    assert await fields(api, "namespace limits --namespaces-max 2") == await fields(api, "namespace limits")
    await output_of(api, "namespace set media")
    await output_of(api, "lease acquire a -n media --ttl 1m")
    await output_of(api, "namespace delete media --yes", 5)
    await output_of(api, "resource forget a -n media --force --reason over --yes")
    await output_of(api, "namespace delete media --yes")
    assert await output_of(api, "namespace list -o name") == "default\n"


async def test_lowering_grace_min_asks_at_terminal(api, monkeypatch):
    await output_of(api, "namespace set --grace-min 30d")
    await unused(api, "a")
    await output_of(api, "namespace set --grace-min 20d")
    for module in (flags, namespace):
        monkeypatch.setattr(module, "can_prompt", lambda: True)
    assert "from 20d to 30m" in await output_of(api, "namespace set --grace-min 30m", 1)
    await output_of(api, "namespace set --grace-min 21d")


async def test_namespace_set_says_what_a_grace_changes(api):
    await output_of(api, "namespace set --grace-min 1h")
    await unused(api, "a")
    assert (await fields(api, "namespace get"))["cleanup"]["scratch_grace_ms"] is None
    said = await output_of(api, "namespace set --grace-min 30m --scratch-grace 10s")
    assert "from 1h to 30m.\nThe scratch grace of default changes from 1h to 10s." in said
    assert "Up to 1 resource will be deleted within 1h" in said
    assert (await output_of(api, "namespace get -o wide")).split()[-1] == "10s"

    said = await output_of(api, "namespace set --grace-min 2h")
    assert ("unsets the scratch grace" in said, "orphan" in said) == (True, False)
    assert (await fields(api, "namespace get"))["cleanup"]["scratch_grace_ms"] is None
    await output_of(api, said.split("`")[1].removeprefix("garbagetruck "))
    assert (await fields(api, "namespace get"))["cleanup"]["scratch_grace_ms"] == 10_000
    said = await output_of(api, "namespace set --scratch-grace 3h")
    assert "from 10s to 2h.\nThe scratch grace (for" in said
    assert "--scratch-grace" in await output_of(api, "namespace set --scratch-grace 400d", 1)


async def test_command_warns_of_a_grace_without_effect(api):
    await output_of(api, "namespace set --grace-min 2s")
    assert "Warning" not in await output_of(api, "lease acquire c --ttl 1m --grace 0s")
    await output_of(api, "namespace set --grace-min 17m")
    assert "Warning: the grace of 0s has no effect" in await output_of(api, "lease acquire a --ttl 1m --grace 0s")
    assert "Warning" not in await output_of(api, "lease acquire b --ttl 1m --grace 17m")


async def test_cleanup_now_ends_grace_of_chosen_orphans(api):
    for name in ("users/17/a", "users/17/b", "users/170/a"):
        await unused(api, name, "--grace 1d")
    await output_of(api, "lease acquire users/17/c --ttl 1h --cleanup file:path=c")
    assert "2 orphans would be" in await output_of(api, "cleanup now --prefix users/17/ --dry-run")
    await output_of(api, "cleanup now --prefix users/17/ --reason erasure", 2)
    assert "lease(s)" not in await output_of(api, "cleanup now users/17/c --reason erasure --yes", 5)
    api.gateway.apply(at_ms=5_000)
    assert await names(api, "cleanup list") == []
    assert "users/17/c is still leased" in await output_of(api, "cleanup now --prefix users/17/ --reason erasure -y")
    api.gateway.apply(at_ms=6_000)
    assert await names(api, "cleanup list") == ["users/17/a", "users/17/b"]
    assert "erasure" in await output_of(api, "resource explain users/17/a")


@pytest.mark.parametrize("chosen", ["a", "--all"])
@pytest.mark.parametrize("state", ["due", "claimed", "dead_letter"])
async def test_cleanup_now_marks_what_is_past_its_grace(api, chosen, state):
    await unused(api, "a")
    api.gateway.apply(at_ms=5_000)
    read = partial(api.gateway.machine.resource, "default", "a")
    if state != "due":
        api.gateway.apply(ClaimCleanup("default", "a", read().generation, read().revision, "n1", 60_000, "v1"))
    if state == "dead_letter":
        api.gateway.apply(ReportCleanup("default", "a", read().claim.token, ReportResult.FAILED_FOR_GOOD, "full"))
    said = await output_of(api, f"cleanup now {chosen} --reason erasure --yes")
    assert (read().state, read().grace_ended, "cleanup retry" in said) == (state, True, state == "dead_letter")


@pytest.mark.parametrize("chosen", ["a", "--all"])
async def test_cleanup_now_reports_blocking_hold(api, chosen):
    await unused(api, "a", "--grace 1d")
    await output_of(api, "resource hold a --reason lawsuit")
    assert "lawsuit" in await output_of(api, f"cleanup now {chosen} --reason erasure --yes")


async def test_shown_steps_round_trip_as_input(api):
    await unused(api, "a", "--cleanup file:path=row")
    await unused(api, "single")
    assert "steps" not in await fields(api, "resource get single")
    assert "cleanup 2 file on file:/row" in await output_of(api, "resource explain a")
    for line in ("resource get a", "cleanup get a", "cleanup preview"):
        assert "file:/a > file:/row" in await output_of(api, f"{line} -o wide")
    for name, key in (("a", "steps"), ("single", "cleanup")):
        shown = json.dumps((await fields(api, f"resource get {name}"))[key])
        await output_of(api, f"lease acquire {name} --ttl 1m --cleanup {shlex.quote(shown)}")
    wrong = "lease acquire b --ttl 1m --cleanup file:path=b --cleanup ftp:path=b"
    assert "--cleanup number 2: " in await output_of(api, wrong, 1)


async def test_cleanup_env_var_is_not_split_at_spaces(api, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_LEASE_ACQUIRE_CLEANUP", "file:path=my  file")
    await output_of(api, "lease acquire a --ttl 1m")
    assert (await fields(api, "resource get a"))["target"] == "file:/my  file"


async def test_list_then_import_preserves_resources(api, tmp_path):
    async def essentials():
        keys = ("resource", "cleanup", "steps", "grace_ms", "labels")
        listed = (await fields(api, "resource list"))["resources"]
        return [[*map(each.get, keys), [hold["reason"] for hold in each["holds"]]] for each in listed]

    await unused(api, "a", "--cleanup file:path=row --grace 1d --label team=x")
    await output_of(api, "lease acquire bare --ttl 1m")
    await output_of(api, "resource hold a --reason lawsuit --hold-id h")
    before, file = await essentials(), tmp_path / "list.json"
    file.write_text(await output_of(api, "resource list -o json"))
    await output_of(api, "resource unhold a h --yes")
    for name in ("a", "bare"):
        await output_of(api, f"resource forget {name} --force --reason moved --yes")
    assert (await fields(api, f"resource import {file}"))["imported"] == 2
    assert (await fields(api, f"resource import {file}"))["already_there"] == 2
    assert await essentials() == before


async def test_bulk_unhold_leaves_other_holds(api):
    for name, hold in (("a/1", "audit"), ("a/2", "audit"), ("a/3", "lawsuit"), ("b/1", "audit")):
        await output_of(api, f"lease acquire {name} --ttl 1m")
        await output_of(api, f"resource hold {name} --hold-id {hold} --reason asked")
    for unclear in ("--hold audit", "a/1 --hold audit --yes", "'' audit --yes"):
        await output_of(api, f"resource unhold {unclear}", 2)
    assert (await fields(api, "resource unhold --hold audit --prefix a/ --yes"))["resources"] == 2
    assert await output_of(api, "resource list --hold audit -o name") == "b/1\n"
    assert await output_of(api, "resource list --hold lawsuit -o name") == "a/3\n"


async def test_i1_cleanup_now_spares_what_was_leased_during_its_prompt(api, monkeypatch):
    def lease_again(*_, **__):
        api.gateway.clock_ms += 1_000
        asyncio.run_coroutine_threadsafe(unused(api, "a"), loop).result()

    loop = asyncio.get_running_loop()
    await output_of(api, "namespace set --grace-min 1h")
    await unused(api, "a")
    monkeypatch.setattr(flags, "can_prompt", lambda: True)
    monkeypatch.setattr("typer.confirm", lease_again)
    assert "has been leased since it was shown" in await output_of(api, "cleanup now a --reason why", 5)
    assert not api.gateway.machine.resource("default", "a").grace_ended
