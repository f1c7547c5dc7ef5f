"""Whatever a user's text is, a real shell finds the same words in every advised command.

Each test plays a story twice, with a plain name and with a hostile one. The commands may differ only in that name.
"""

import asyncio
import contextlib
import html
import re
import shlex

import pytest
from typer.testing import CliRunner

from garbagetruck.base.commands import format_inline
from garbagetruck.base.printing import printable
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.cli.app import app
from garbagetruck.cluster.cleanup.attempt import MAY_BE_IN_USE
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import OpenBreaker, PostponeCleanup, RenewSessions, ReportCleanup
from tests.cluster_fixtures.advised import COMMANDS
from tests.support.orphans import claim, orphan
from tests.support.shells import HOSTILE_NAMES, paste, random_names
from tests.support.sizes import long_except
from tests.unit.api.callers import Caller, file
from tests.unit.cli.running import as_printed
from tests.unit.observe.site import served

PLAIN = "plainname"
PRINTED = re.compile(
    r"(?<=`)((?:garbagetruck (?!docs)|sudo )[^`]*)(?=`)|(?:^  look: |^  go on:|undo:) (.*)|<code>(garbagetruck .*?)</code>",
    re.MULTILINE,
)


class Reader:
    """Runs commands and opens pages with one name, and collects what they show."""

    def __init__(self, site, name):
        self.site, self.api, self.name = site, site.api, name
        self.path = f"d{name}d"
        self.texts = []

    async def run(self, line, *arguments, **flags):
        given = [f"--{flag}={value}" for flag, value in flags.items()]
        words = [*line.split(), *given, "--endpoints", f"127.0.0.1:{self.api.port}", "--", *arguments]
        text = (await as_printed(f"garbagetruck {shlex.join(words)}", None)).output
        self.texts.append(text.replace(f":{self.api.port}", ":1"))
        return text

    async def browse(self, *paths):
        for path in paths:
            body = (await self.site.get(path)).body
            self.texts.append(html.unescape(body).replace(f":{self.api.port}", ":1"))

    async def look_everywhere(self):
        assert (await self.run("resource explain", self.name)).startswith(f"{printable(self.name)}: ")
        await self.run("cleanup get", self.name)
        for line in ("status", "cleanup list -A", "cleanup preview", "resource list -o wide"):
            await self.run(line)
        (page, *_) = (await self.site.get("/resources")).links("/r/default")
        await self.browse("/", "/cleanups", page)

    async def fail_cleanup(self, error):
        await orphan(self.api, self.name, self.path)
        token = claim(self.api, self.name).token
        self.api.gateway.apply(ReportCleanup("default", self.name, token, ReportResult.FAILED_FOR_GOOD, error))


async def held(reader):
    await reader.run("lease acquire --ttl 1h", reader.name, cleanup=f"file:path={reader.path}")
    await reader.run("resource hold", reader.name, reason=reader.name, **{"hold-id": reader.name})
    await reader.run("resource unhold --yes", reader.name, "unknown")
    await reader.run("cleanup now --yes --reason x", prefix=reader.name)
    await reader.run("cleanup pause", reason=reader.name)
    await reader.look_everywhere()


async def kept(reader):
    cleanup = f"file:path={reader.path}"
    lease = await reader.run("lease acquire --ttl 1m -o name", reader.name, cleanup=cleanup)
    await reader.run("lease release --keep-resource", lease.strip())
    await reader.run("resource explain", reader.name)
    await reader.run("cleanup now --yes --reason x", reader.name)
    await reader.run("lease acquire --ttl 1m", reader.name, cleanup=cleanup)


async def around_a_keep(reader):
    lease = await reader.run("lease acquire --ttl 1m -o name", "inner", cleanup=f"file:path={reader.path}/a")
    await reader.run("lease release --keep-resource", lease.strip())
    await orphan(reader.api, reader.name, reader.path)
    await reader.run("cleanup now --yes --reason x", reader.name)
    await reader.look_everywhere()


async def denied(reader):
    command = format_inline("sudo", "chmod", "g+rwx", f"/srv/{reader.name}")
    await reader.fail_cleanup(f"/srv/{reader.name}: Permission denied, so run {command}")
    await reader.look_everywhere()
    assert sum(command in each for each in reader.texts) >= 4


async def made_again(reader):
    await reader.fail_cleanup(MAY_BE_IN_USE)
    await reader.look_everywhere()
    await reader.run("cleanup now --yes --reason x", reader.name)


async def locked(reader):
    await orphan(reader.api, reader.name, reader.path)
    seen = reader.site.resource(reader.name)
    why = f"{reader.name} is locked"
    postpone = PostponeCleanup("default", reader.name, seen.generation, seen.revision, why, 0, is_locked=True)
    reader.api.gateway.apply(postpone)
    await reader.look_everywhere()
    reader.site.wait(11 * MINUTE_MS)
    assert "still locked" in await reader.run("status")


async def silent(reader):
    caller, gateway = Caller(reader.api.channel), reader.api.gateway
    session = (await caller("OpenSession", holder=reader.name, ttl_ms=1_000)).session.id
    await caller.acquire(reader.name, holder=reader.name, session_id=session, cleanup=file(reader.path))
    gateway.apply(RenewSessions(gateway.clock_ms, "default", (session,), stream_id="elsewhere"))
    reader.site.wait(5_000)
    await reader.run("cleanup now --yes --reason x", reader.name)
    await reader.look_everywhere()
    reader.texts = [each.replace(session, "SESSION") for each in reader.texts]


async def breaker(reader):
    reader.api.gateway.apply(OpenBreaker(reader.name, reader.name, 5_000, 5_000))
    await reader.run("status")
    await reader.browse("/")


async def commands_in(story, name, folder):
    """What each command of the story means to its program, after a shell has split it."""
    async with served() as site:
        reader = Reader(site, name)
        await story(reader)
    lines = ["".join(found) for text in reader.texts for found in PRINTED.findall(text)]
    return [parsed(each) for each in await asyncio.to_thread(paste, lines, folder, ["garbagetruck", "sudo"])]


def parsed(words):
    if words[0] != "garbagetruck":
        return words
    length = 3 if " ".join(words[1:3]) in COMMANDS else 2
    name = " ".join(words[1:length])
    return [name, COMMANDS[name].make_context(name, words[length:]).params]


def with_name(value, name):
    if isinstance(value, dict):
        return {key: with_name(each, name) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(with_name(each, name) for each in value)
    return value.replace(PLAIN, name) if isinstance(value, str) else value


def names_to_try(which, seed):
    return {"two": HOSTILE_NAMES[:2], "others": HOSTILE_NAMES[2:], "random": random_names(seed, 10)}[which]


NAMES = pytest.mark.parametrize("which", long_except(["two", "others", "random"], "two"))


@NAMES
@pytest.mark.parametrize("story", [held, kept, around_a_keep, denied, made_again, locked, silent, breaker])
async def test_advised_commands_have_the_same_words(story, which, seed, tmp_path):
    plain = await commands_in(story, PLAIN, tmp_path)
    assert PLAIN in repr(plain)
    for name in names_to_try(which, seed):
        assert await commands_in(story, name, tmp_path) == with_name(plain, name), name


INITS = {
    "machines": "--node n1 --node n2 --root /srv/uploads --postgres postgresql://truck@localhost/truck",
    "kubernetes": "--kubernetes apps/truck --image example.com/truck:1 --claim uploads",
}


def next_steps(flags, name, folder):
    """The calls of the script that `init` prints for a folder of this name, the first time and the second."""
    (folder / "desk").mkdir(parents=True)
    with contextlib.chdir(folder / "desk"):
        runs = [CliRunner().invoke(app, ["init", *flags.split(), "--", name]) for _ in range(2)]
    if "cannot read files" in runs[0].output:
        return None
    assert [each.exit_code for each in runs] == [0, 0], runs[0].output
    lines = [re.sub(r"^\. ", "load ", line) for each in runs for line in each.stdout.splitlines()]
    calls = paste(lines, folder, ["garbagetruck", "sh", "load", "helm", "kubectl"], "sh")
    # The cluster's id is drawn, and the shell looks a path up in the same way with or without `./`.
    return [[each.removeprefix("./") for each in call if "/" in each] for call in calls]


@NAMES
@pytest.mark.parametrize("kind", INITS)
def test_next_steps_of_init_have_the_same_words(kind, which, seed, tmp_path):
    plain = next_steps(INITS[kind], PLAIN, tmp_path / "plain")
    assert PLAIN in repr(plain)
    found = {
        name: next_steps(INITS[kind], name, tmp_path / str(number))
        for number, name in enumerate(names_to_try(which, seed))
    }
    accepted = {name: calls for name, calls in found.items() if calls is not None}
    assert accepted
    assert accepted == {name: with_name(plain, name) for name in accepted}
