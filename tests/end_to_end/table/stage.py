"""A real node on which many rows are played at once. One fault strikes them all, each at its own step."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from pathlib import Path

import garbagetruck
from garbagetruck import Cleanup
from garbagetruck.client import Brake, CleanupSettings, ResourceState
from garbagetruck.cluster.local.layout import UpOptions, plan, prepare
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from tests.cluster_fixtures.local import ready_node
from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.table.model import Outcome, outcomes
from tests.end_to_end.table.proxy import Proxy
from tests.programs import program
from tests.support.waiting import eventually

HERE = Path(__file__).parent
KINDS = {
    "invalid": ("INVALID_ARGUMENT", "RuntimeError"),
    "gone": ("GONE",),
    "lost": ("lost", "LeaseLost"),
    "missing": ("ENOENT", "FileNotFoundError"),
    "in_use": ("TARGET_IN_USE",),
    "overlaps": ("TARGET_OVERLAPS",),
    "exists": ("EEXIST", "FileExistsError"),
    "is_folder": ("EISDIR", "IsADirectoryError"),
    "alarm": ("STORAGE_LOW",),
    "unanswered": ("OUTCOME_UNKNOWN", "OutcomeUnknown", "outcome-unknown"),
    "raised": ("RaisedError",),
}
"""The model's kinds of error, with the reasons or classes that stand for each."""
TICKETS = {3_600: "entered", 7_200: "made"}
"""By their TTLs."""
GOING = (ResourceState.ORPHANED, ResourceState.DUE, ResourceState.CLAIMED)
SETTLE_S_MAX = 30
"""What a client still owes goes with its heartbeats."""


class Player:
    """A program gets a line with its rows. It says a line at each of two gates, and at last one with what it saw.

    After each it waits for a line. It keeps its client open until then.
    """

    def __init__(self, process):
        self.process = process

    def tell(self, line=None):
        self.process.stdin.write(json.dumps(line, default=str).encode() + b"\n")

    async def said(self):
        return json.loads(await self.process.stdout.readline())


class Stage:
    def __init__(self, folder, node_project):
        self._folder, self._node_project = folder.resolve(), node_project
        options = UpOptions(data_dir=self._folder, nodes=1, base_port=free_base_port(1))
        prepare(cluster := plan(options, new_cluster_id="table"), options)
        self._planned, self._files = cluster.nodes[0], self._folder / "files"
        self._node, self._makers, self._proxy = ExitStack(), AsyncExitStack(), Proxy()

    async def play(self, rows):
        """Returns the rows that did not end as the model says, each with how it did. They have the same fault."""
        (fault,) = {row.fault for row in rows}
        async with AsyncExitStack() as stack:
            stack.enter_context(self._node)
            await stack.enter_async_context(self._proxy.serving())
            await self._start("--bootstrap")
            self._truck = await stack.enter_async_context(garbagetruck.connect(self._planned.api, timeout=30))
            await self._set_up()
            async with self._makers:
                given = await asyncio.gather(*map(self._prepare, rows, range(len(rows))))
                if fault == "restore":
                    (self._folder / "backup").write_bytes(
                        b"".join([each async for each in self._truck.snapshots.save()])
                    )
                players = [await stack.enter_async_context(each) for each in self._players(given, fault)]
                if fault:
                    await self._strike(fault, given, players)
                seen = [each for player in players for each in await player.said()]
            if fault == "expiry":
                await self._truck.cleanups.resume()
            given.sort(key=lambda row: row["client"] == "node")
            played = [(rows[row["number"]], row | each) for row, each in zip(given, seen, strict=True)]

            async def is_settled():
                return not await self._wrong(played, fault)

            with suppress(AssertionError):
                await eventually(is_settled, SETTLE_S_MAX, period_s=0.2)
            return await self._wrong(played, fault)

    # -- Before --------------------------------------------------------------------------------------------------------

    async def _start(self, *flags, **variables):
        command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", self._planned.config, *flags]
        node = ready_node(command, self._folder / "log", os.environ | variables)
        await asyncio.to_thread(self._node.enter_context, node)
        await self._proxy.connect(self._planned.api)

    async def _set_up(self):
        async def is_newest():
            return (await self._truck.status()).feature_level == LEVEL_NEWEST

        await eventually(is_newest)
        settings = CleanupSettings(grace_ms_min=0, silence_wait_ms=0)
        await self._truck.namespaces.set(brake=Brake(enabled=False), cleanup=settings)
        await self._truck.cleanups.set_fleet_brake(enabled=False)
        await self._truck.acquire("leased", ttl="1d", cleanup=Cleanup("file", path="leased"))

    async def _prepare(self, row, number):
        """What the program gets. The row has a folder of its own."""
        (folder := self._files / str(number)).mkdir()
        function, argument, owner = "use", folder / "untracked", ""
        if row.enter.startswith("new"):
            function, argument = row.enter.replace("new", "temp"), folder
        elif row.enter == "use_untracked":
            argument.write_text("content")
        else:
            async with AsyncExitStack() as stack:
                make = self._truck.temp_dir if row.enter.endswith(("dir", "part")) else self._truck.temp_file
                made = await (self._makers if row.enter in {"use_path", "use_part"} else stack).enter_async_context(
                    make(folder, ttl=600)
                )
                argument, owner = _content_of(made.path), str(made)
                argument.write_text("content")
                if row.enter.startswith(("take_over", "use_ticket")):
                    function, argument = "use" if row.enter == "use_ticket" else "take_over", await made.hand_over("1h")
                if row.enter.endswith("kept"):
                    await made.keep()
        if not row.enter.endswith("dir"):
            (folder / "result").write_text("old")
        leased, names = self._files / "leased", {"keep_as": folder / "result", "keep_as_folder": self._files}
        names |= {"keep_as_bucket": "s3://b/k", "keep_as_mount": "/proc/x"}
        names |= {"keep_as_leased": leased, "keep_as_within": leased / "x"}
        fields = {"function": function, "argument": argument, "owner": owner, "destinations": names, "number": number}
        return row._asdict() | fields

    def _players(self, given, fault):
        shutil.copy(HERE / "play.mjs", self._node_project)
        terms = {"endpoints": self._proxy.address, "ttl_s": 6 if fault in {"expiry", "loss"} else 10}
        for is_node in (False, True):
            command = (
                (program("node"), self._node_project / "play.mjs") if is_node else (sys.executable, HERE / "play.py")
            )
            if rows := [row for row in given if (row["client"] == "node") == is_node]:
                yield _running(command, terms | {"rows": rows})

    # -- Faults --------------------------------------------------------------------------------------------------------

    async def _strike(self, fault, given, players):
        for each in players:
            await each.said()
        if fault in {"expiry", "loss"}:
            await self._cut_off(deletes=fault == "loss")
        elif fault == "reader":
            await asyncio.gather(*(self._read(row) for row in given if row["at"]))
        elif fault == "others_leave":
            await self._makers.aclose()
            await asyncio.gather(*(self._end_ticket(row["argument"]) for row in given if _has_ticket(row)))
            await eventually(self._is_idle)
        elif fault == "alarm":
            self._node.close()
            await self._start(GARBAGETRUCK_RAFT_FREE_BYTES_ALARM=str(1 << 40))
        elif fault == "restore":
            await self._restore()
        else:
            self._proxy.fault = fault
        for each in players:
            each.tell()
        for each in players:
            await each.said()
        assert self._proxy.struck or not self._proxy.fault, "the fault did not bite"
        self._proxy.fault = ""
        for each in players:
            each.tell()

    async def _cut_off(self, *, deletes):
        async def have_expired():
            return not [
                each async for each in self._truck.sessions.list() if each.ttl_ms < 600_000 and each.state == "active"
            ]

        assert not await have_expired(), "the fault did not bite"
        await self._truck.cleanups.pause(reason="the table")
        self._proxy.fault = "cut"
        await self._proxy.connect(self._planned.api)
        await eventually(have_expired, period_s=0.1)
        if deletes:
            going = [each async for each in self._truck.resources.list(states=GOING)]
            await asyncio.gather(*(self._truck.cleanups.now(each.name, reason="despite its lock") for each in going))
            await self._truck.cleanups.resume()
            await eventually(self._is_idle)
        self._proxy.fault = ""

    async def _read(self, row):
        for path in _things_of(row):
            await self._makers.enter_async_context(self._truck.use(path, ttl=600))

    async def _end_ticket(self, ticket):
        with suppress(garbagetruck.Gone):
            async with self._truck.take_over(ticket, ttl=600):
                pass

    async def _restore(self):
        self._node.close()
        shutil.rmtree(self._folder / "n1")
        restore = ("snapshot", "restore", "--config", self._planned.config, "--yes", "--from", self._folder / "backup")
        command = [Path(sys.executable).with_name("garbagetruck"), *restore]
        await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
        await self._start()

    # -- Afterwards ----------------------------------------------------------------------------------------------------

    async def _is_idle(self):
        return not [each async for each in self._truck.resources.list(states=GOING)]

    async def _wrong(self, played, fault):
        """A restore leaves all cleanups waiting. Otherwise the disk counts only when none is left to do."""
        leases = [each async for each in self._truck.list_leases() if each.resource != "leased"]
        if fault != "restore":
            await eventually(self._is_idle, period_s=0.05)
        found = await asyncio.gather(*(self._outcome(seen, leases) for _, seen in played))
        wrong = [(row, each) for (row, _), each in zip(played, found, strict=True) if each not in outcomes(row)]
        left = {each.resource for each in leases if each.ttl not in TICKETS}
        left |= {each for each in self._files.glob("**/.gt0*") if fault != "restore"}
        return wrong + [(None, left)] * bool(left)

    async def _outcome(self, seen, leases):
        result = seen["destinations"]["keep_as"]
        path = seen["path"] or str(next(_things_of(seen), result.with_name("none")))
        owner = seen["owner"] or path
        tickets = sorted(TICKETS.get(each.ttl, "lease") for each in leases if each.resource == owner)
        return Outcome(
            calls=tuple(map(_kind, seen["calls"])),
            end=_kind(seen["end"]),
            was_there=seen["was_there"],
            claims=("kept",) if await self._is_kept(owner) else tuple(tickets),
            is_there=_is_whole(Path(path)) or (os.path.lexists(path) and "damaged"),  # noqa: ASYNC240
            has_result=await self._is_kept(str(result)) or "unkept" if _is_whole(result) else _is_damaged(result, seen),
        )

    async def _is_kept(self, resource):
        with suppress(garbagetruck.ResourceNotFound):
            story = await self._truck.resources.explain(resource)
            return story.kept
        return False


@asynccontextmanager
async def _running(command, given):
    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, limit=1 << 24)
    try:
        (player := Player(process)).tell(given)
        yield player
        player.tell()
        assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def _has_ticket(row):
    return row["function"] == "take_over" or row["enter"] == "use_ticket"


def _things_of(row):
    result = row["destinations"]["keep_as"]
    return (each for each in result.parent.iterdir() if each != result)


def _is_damaged(result, row):
    is_as_before = not result.exists() if row["enter"].endswith("dir") else result.read_text() == "old"
    return not is_as_before and "damaged"


def _content_of(thing):
    return thing / "file" if thing.is_dir() else thing


def _is_whole(thing):
    return _content_of(thing).exists() and _content_of(thing).read_text() == "content"


def _kind(said):
    return next((kind for kind, names in KINDS.items() if said in names), said)
