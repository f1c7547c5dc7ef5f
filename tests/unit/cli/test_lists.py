"""A list that a script reads is never truncated."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import suppress

import pytest
import yaml
from typer.testing import CliRunner, Result

from garbagetruck.cli import calling
from garbagetruck.cli.app import app
from garbagetruck.client import Listing, Unavailable
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.machine.records.operations import OpenSession
from garbagetruck.v1 import lease_pb2
from tests.unit.api.stand import Stand, stand
from tests.unit.cli.running import fields, output_of

MANY = 130


async def run(api: Stand, *arguments: str) -> Result:
    """In a thread: the command has a loop of its own. Its output is a pipe."""
    command = [*arguments, "--endpoints", f"127.0.0.1:{api.port}"]
    return await asyncio.to_thread(lambda: CliRunner().invoke(app, command))


async def with_leases(api: Stand) -> None:
    cleanup = {"handler": "file"}
    for start in range(0, MANY, 65):
        names = [f"uploads/{number}" for number in range(start, start + 65)]
        items = [
            lease_pb2.AcquireItem(
                resource=name, holder="ann", ttl_ms=10_000, cleanup={**cleanup, "parameters": {"path": name}}
            )
            for name in names
        ]
        await api.leases.BatchAcquire(lease_pb2.BatchAcquireRequest(items=items))


async def test_piped_list_renews_every_lease() -> None:
    async with stand() as api:
        await with_leases(api)
        listed = await run(api, "lease", "list", "--holder", "ann", "-o", "name")
        ids = listed.stdout.split()
        assert len(ids) == MANY
        reported = json.loads((await run(api, "lease", "list", "-o", "json")).stdout)
        assert (len(reported["leases"]), reported["next_page_token"]) == (MANY, "")
        few = json.loads((await run(api, "lease", "list", "-o", "json", "--limit", "100")).stdout)
        assert len(few["leases"]) == 100
        assert few["next_page_token"]
        api.gateway.apply(at_ms=9_000)
        assert (await run(api, "lease", "renew", *ids)).exit_code == 0
        api.gateway.apply(at_ms=18_000)
        assert api.gateway.machine.count_totals().leases == MANY


@pytest.mark.parametrize(
    "arguments", [("resource", "list"), ("session", "list"), ("cleanup", "list"), ("cleanup", "preview")]
)
async def test_no_list_is_cut_in_a_pipe(arguments: tuple[str, ...]) -> None:
    async with stand() as api:
        await with_leases(api)
        api.gateway.apply(*(OpenSession(0, "default", "", f"s-{number}", "ann", 90_000) for number in range(MANY)))
        if arguments[0] == "cleanup":
            api.gateway.apply(at_ms=12_000)
            api.gateway.apply(at_ms=15_000)
        assert len((await run(api, *arguments, "-o", "name")).stdout.split()) == MANY


async def test_terminal_list_stops_at_100_with_note() -> None:
    async with stand() as api:
        await with_leases(api)
        ours, theirs = os.openpty()
        command = ["lease", "list", "-o", "name", "--endpoints", f"127.0.0.1:{api.port}"]
        shown = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            "from garbagetruck.cli.main import main; main()",
            *command,
            stdout=theirs,
            stderr=subprocess.PIPE,
        )
        os.close(theirs)
        _, reported = await shown.communicate()
        printed = b""
        with suppress(OSError):  # the end of a terminal
            while chunk := os.read(ours, 65_536):
                printed += chunk
        os.close(ours)
        assert len(printed.split()) == 100
        assert "There is more" in reported.decode()


async def test_renew_by_holder_covers_all_leases() -> None:
    async with stand(ApiLimits(items_per_request_max=100)) as api:
        await with_leases(api)
        api.gateway.apply(at_ms=9_000)
        renewed = await run(api, "lease", "renew", "--holder", "ann", "--ttl", "20s", "-o", "json")
        assert [each["remaining_ms"] > 19_000 for each in json.loads(renewed.stdout)["leases"]] == [True] * MANY
        api.gateway.apply(at_ms=28_000)
        assert api.gateway.machine.count_totals().leases == MANY
        nobody = await run(api, "lease", "renew", "--holder", "anne")
        assert (nobody.exit_code, nobody.stderr.startswith("Error: anne has no lease")) == (4, True)


async def test_paged_list_prints_one_document(api, monkeypatch):
    await with_leases(api)
    whole = (await output_of(api, "lease list -o name")).split()
    monkeypatch.setattr(calling, "PAGE_ITEMS_MAX", 2)
    for output, parse in (("json", json.loads), ("yaml", yaml.safe_load)):
        listed = parse(await output_of(api, f"lease list --limit 5 -o {output}"))
        assert [each["id"] for each in listed["leases"]] == whole[:5]
    table = (await run(api, "lease", "list", "--limit", "5")).stdout
    assert [row.split()[0] for row in table.splitlines()] == ["ID", *whole[:5]]


async def test_interrupted_list_fails_after_partial_output(api, monkeypatch):
    async def only_first(listing, token):
        if token:
            raise Unavailable("gone")
        return await page(listing, token)

    await with_leases(api)
    page = Listing.page
    monkeypatch.setattr(calling, "PAGE_ITEMS_MAX", 2)
    monkeypatch.setattr(Listing, "page", only_first)
    broken = await run(api, "lease", "list", "-o", "json")
    assert (broken.exit_code, broken.stdout.count('"id"')) == (3, 2)
    assert "was interrupted after 2 rows" in broken.stderr
    with pytest.raises(json.JSONDecodeError):
        json.loads(broken.stdout)


async def test_all_namespaces_list_resumes_at_any_page(api):
    wanted = [("a", "1"), ("a", "2"), ("a-b", "3"), ("z", "4")]
    for namespace, name in wanted:
        await output_of(api, f"namespace set {namespace}")
        await output_of(api, f"lease acquire {name} -n {namespace} --ttl 1m")
    for limit in (1, 2, 3):
        first = await fields(api, f"resource list -A --limit {limit}")
        rest = await fields(api, f"resource list -A --page-token {first['next_page_token']}")
        assert [(each["namespace"], each["resource"]) for each in first["resources"] + rest["resources"]] == wanted
    assert (await output_of(api, "lease list -A")).startswith("NAMESPACE")
