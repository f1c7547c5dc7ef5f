"""A command that a message advises works as printed. A shell splits it, and it runs with nothing added."""

import asyncio
import re
import shlex
import subprocess

import pytest

from garbagetruck.cluster import notices
from garbagetruck.cluster.cleanup.attempt import MAY_BE_IN_USE
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, ReportCleanup
from garbagetruck.cluster.machine.records.sentences import TARGET_MOVED
from tests.unit.cli.running import as_printed, fields, output_of

NAMES = ["it's $HOME; a b", "-dash"]


def split_by_a_shell(text):
    ran = subprocess.run(["bash", "-c", f"printf '%s\\0' {text}"], capture_output=True, text=True, check=True)
    return ran.stdout.split("\0")[:-1]


async def follow(command):
    return (await as_printed(shlex.join(await asyncio.to_thread(split_by_a_shell, command)))).output


async def follow_all(said):
    """What the advised commands print."""
    commands = re.findall(r"`(garbagetruck [^`]+)`", said)
    assert commands, said
    return "".join([await follow(each) for each in commands])


async def run(api, line, name, exits=0):
    """The name comes last, since it may begin with a dash."""
    where = f"-n media --endpoints 127.0.0.1:{api.port}"
    return (await as_printed(f"garbagetruck {line} {where} -- {shlex.quote(name)}", exits)).output


@pytest.fixture
async def media(api):
    await output_of(api, "namespace set media")
    return api


@pytest.mark.parametrize("name", NAMES)
async def test_the_undo_of_a_hold_removes_it(media, name):
    await run(media, "lease acquire --ttl 1m", name)
    said = await run(media, "resource hold --reason audit", name)
    assert media.gateway.machine.resource("media", name).holds
    await follow(said.partition("undo: ")[2].strip())
    assert not media.gateway.machine.resource("media", name).holds


async def test_advice_overrides_namespace_variable(media, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", "media")
    await output_of(media, "lease acquire a --ttl 1m -n default")
    said = await output_of(media, "resource hold a --reason audit -n default")
    assert "removed hold" in await follow(said.partition("undo: ")[2].strip())


@pytest.mark.parametrize(
    ("line", "exits"),
    [
        ("lease get unknown -n media", 4),
        ("lease renew --holder nobody -n media", 4),
        ("resource get unknown -n media", 4),
        ("resource unhold 'a b' unknown --yes -n media", 4),
        ("cleanup get 'a b' -n media", 4),
        ("cleanup now --prefix 'a ' --reason erasure --yes -n media", 0),
        ("namespace delete media --yes", 5),
    ],
)
async def test_lookup_advice_targets_right_namespace(media, line, exits):
    await run(media, "lease acquire --ttl 1m --cleanup file:path=a", "a b")
    assert "a b" in await follow_all(await output_of(media, line, exits))


@pytest.mark.parametrize(
    ("line", "exits"),
    [
        ("session get unknown -n media", 4),
        ("member remove n9 --no-wait", 4),
        ("cleanup resume -n media", 5),
        ("namespace set media --leases-max 5 --revision 99", 5),
        ("lease release --holder ann -n media", 0),
    ],
)
async def test_other_advice_reaches_the_cluster(media, line, exits):
    await run(media, "lease acquire --ttl 1m --holder ann", "a")
    assert await follow_all(await output_of(media, line, exits))


@pytest.mark.parametrize(
    ("before", "line", "exits"),
    [
        ("status", "lease acquire b --ttl 1m -n new", 4),
        ("namespace set media --leases-max 1", "lease acquire b --ttl 1m -n media", 1),
        ("namespace set media --leases-per-holder-max 1", "lease acquire b --ttl 1m -n media", 1),
        ("namespace set media --resources-max 1", "lease acquire b --ttl 1m -n media", 1),
        ("namespace limits --leases-per-resource-max 1", "lease acquire a --ttl 1m -n media", 1),
        ("namespace limits --namespaces-max 2", "namespace set new", 1),
    ],
)
async def test_a_refused_command_succeeds_after_its_remedy(media, before, line, exits):
    await run(media, "lease acquire --ttl 1m", "a")
    await output_of(media, before)
    await follow_all(await output_of(media, line, exits))
    await output_of(media, line)


async def test_an_import_succeeds_after_its_remedy(media, tmp_path):
    await output_of(media, "namespace set media --resources-max 1")
    await run(media, "lease acquire --ttl 1m", "a")
    (tmp_path / "lines").write_text('{"resource": "b", "cleanup": "file:path=b"}')
    await follow_all(await run(media, "resource import", f"{tmp_path}/lines", 1))
    await run(media, "resource import", f"{tmp_path}/lines")


async def dead_letter(api, name, error):
    await run(api, "lease acquire --ttl 1s --cleanup file:path=a", name)
    for at_ms in (10_000, 20_000):
        api.gateway.apply(at_ms=at_ms)
    (due,) = api.gateway.machine.ready(1)
    (claim,) = api.gateway.apply(ClaimCleanup("media", name, due.generation, due.revision, "n1", 5_000, "identity"))
    api.gateway.apply(ReportCleanup("media", name, claim.token, ReportResult.FAILED_FOR_GOOD, error))


async def test_now_advises_the_retry_of_this_dead_letter(media):
    await dead_letter(media, "a b", "disk on fire")
    await follow_all(await run(media, "cleanup now --reason erasure --yes", "a b"))
    assert (await fields(media, "cleanup get 'a b' -n media"))["state"] == "due"


@pytest.mark.parametrize("line", ["cleanup list -A", "cleanup get a -n media", "resource explain a -n media"])
async def test_handler_advice_uses_cleanup_namespace(media, line):
    await dead_letter(media, "a", f"{TARGET_MOVED}; run `cleanup retry --retarget`")
    assert "in namespace media" in await follow_all(await output_of(media, line))


@pytest.mark.parametrize("line", ["cleanup get 'a b' -n media", "resource explain 'a b' -n media"])
@pytest.mark.parametrize("remedy", ["cleanup retry", "cleanup discard"])
async def test_both_remedies_for_a_thing_that_was_made_again_work(media, line, remedy):
    await dead_letter(media, "a b", MAY_BE_IN_USE)
    await follow(command_with(remedy, await output_of(media, line)))
    assert (await fields(media, "cleanup list -n media --state dead_letter"))["cleanups"] == []


async def kept_file(api, path, name="file"):
    lease_id = (await run(api, f"lease acquire --ttl 1m --cleanup file:path={path} -o name", name)).strip()
    await output_of(api, f"lease release {lease_id} --keep-resource -n media")


def command_with(word, said):
    return next(each for each in re.findall(r"`(garbagetruck [^`]+)`", said) if word in each)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("line", "exits"),
    [("lease acquire --ttl 1m --cleanup file:path=a,b", 0), ("resource explain", 0), ("cleanup now --reason x -y", 5)],
)
async def test_the_advised_unkeep_takes_the_keep_back(media, name, line, exits):
    await kept_file(media, "a,b", name)
    acquire = "lease acquire --ttl 1m --cleanup file:path=a,b"
    await run(media, f"{acquire} --holder first --grace 1h", name)
    await output_of(media, "lease release --holder first --own -n media")
    await follow(command_with("--unkeep", await run(media, line, name, exits)))
    assert "was kept" not in await run(media, acquire, name)


@pytest.mark.parametrize("line", ["resource explain 'a folder'", "cleanup preview --within 2h"])
@pytest.mark.parametrize("remedy", ["--unkeep", "resource forget"])
async def test_both_remedies_for_a_folder_around_a_keep_work(media, line, remedy):
    await kept_file(media, "a/b")
    await run(media, "lease acquire --ttl 1m --cleanup file:path=a --holder first", "a folder")
    await output_of(media, "lease release --holder first --own -n media")
    for at_ms in (10_000, 20_000):
        media.gateway.apply(at_ms=at_ms)
    await follow(command_with(remedy, await output_of(media, f"{line} -n media")))
    assert "contains_kept" not in await output_of(media, f"{line} -n media")


async def test_status_prints_a_notice_without_description(api, monkeypatch):
    monkeypatch.setattr(
        notices, "held_back_notices", lambda *_, **__: [notices.Notice("paused", "", "garbagetruck cleanup list -A")]
    )
    assert "held back: \n  look:  garbagetruck cleanup list -A" in await output_of(api, "status")
