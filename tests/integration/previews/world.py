"""Files of every standing on the cluster that skips time, and an operator with a command line and a console."""

import re
import uuid
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import NamedTuple

import aiohttp
import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass

import garbagetruck
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.v1.erasure_pb2 import EraseRequest
from tests.support.references import Site as Application
from tests.unit.api.stand import stand
from tests.unit.cli.running import as_printed
from tests.unit.observe.site import Site

TOTAL = re.compile(r"Up to (\d+) (?:resource|file|thing)")
NAME = re.compile(r"\b[a-z-]+-[0-9a-f]{32}")


class Promise(NamedTuple):
    """What a confirmation has shown."""

    text: str

    @property
    def total(self):
        """None if it speaks of no deletions."""
        found = TOTAL.search(self.text)
        return found and int(found[1])

    @property
    def names(self):
        return set(NAME.findall(self.text))


async def confirm_command(line, endpoints):
    """Without a terminal, a command shows what it would ask, and then stops."""
    line = f"garbagetruck {line} --endpoints {endpoints}"
    shown = await as_printed(line, exits=None)
    if shown.exit_code:
        assert "add --yes" in " ".join(shown.output.split()), shown.output
        await as_printed(f"{line} --yes")
    return Promise(shown.output)


async def confirm_in_console(site, path):
    page = await site.get(path)
    assert page.status == 200, page.text
    done = await site.confirm(page)
    assert done.status == 200, done.text
    return Promise(" ".join([page.text, *page.links("/r/")]))


class World:
    """Each file has the same name as its resource or its row. The grace is ten minutes, the undo window two hours."""

    def __init__(self, cluster, truck, console, folder, media):
        self.cluster = cluster
        self.truck = truck
        self.console = console
        self.application = Application(folder)
        self.media = media
        self.sessions = AsyncExitStack()
        self.is_backend_up = True

    async def begin(self):
        self.cluster.handle("media", **self.media.handler)
        self.cluster.handle("file", **self.application.handlers()["file"])
        self.declare(undo_window="2h")
        self.cluster.handle("backend", self._delete_in_backend)
        self.cluster.handle("asking", lambda task: task.keep("it is still wanted"), may_keep=True)
        for namespace in "default", "other":
            await self.run(f"namespace set {namespace} --grace-min 10m")
        self.upload("named")
        await self.timer("long-timer", "7d")
        await self.hold(await self.orphan("held"), "other-hold")
        kept = await self.truck.acquire(name := self.write("kept"), ttl="1m", cleanup=f"file:path={name}")
        await self.truck.release(kept.id, keep_resource=True)
        await self.advance("11m")

    def declare(self, **options):
        self.cluster.handle("app", **self.application.handlers(place=self.media.place, rows_max=3, **options)["app"])

    def _delete_in_backend(self, task):
        name = task.parameters["path"]
        if self.is_backend_up:
            (self.application.root / name).unlink()
        else:
            task.failed("the backend is down", retry=not name.startswith("dead"), untouched=True)

    async def run(self, line):
        return (await as_printed(f"garbagetruck {line} --endpoints {self.cluster.endpoints}")).output

    async def advance(self, duration):
        await self.cluster.advance_async(duration)

    def list_names(self):
        return {
            each.name for each in self.application.root.iterdir() if NAME.match(each.name)
        } | self.media.list_names()

    def write(self, kind):
        name = f"{kind}-{uuid.uuid4().hex}"
        (self.application.root / name).write_text(name)
        return name

    async def timer(self, kind, ttl, flags="", handler="file"):
        name = self.write(kind)
        await self.run(f"lease acquire {name} --ttl {ttl} --cleanup {handler}:path={name} {flags}")
        return name

    async def orphan(self, kind, handler="file", namespace="default", **options):
        name = self.write(kind)
        truck = self.truck.in_namespace(namespace)
        lease = await truck.acquire(name, ttl="1m", cleanup=f"{handler}:path={name}", **options)
        await truck.release(lease.id)
        return name

    async def open_session(self, holder):
        return await self.sessions.enter_async_context(self.truck.session(holder=holder, resume=False))

    async def mark_for_erasure(self, name):
        request = EraseRequest(thing={"text": name}, reason="asked to")
        await self.console.api.server.invoke("ErasureService.Erase", request, token="")

    async def in_session(self, session, kind):
        name = self.write(kind)
        await session.acquire(name, cleanup=f"file:path={name}")
        return name

    async def hold(self, name, hold_id, flags=""):
        await self.run(f"resource hold {name} --hold-id {hold_id} --reason audit {flags}")
        return name

    async def dead_letter(self):
        self.is_backend_up = False
        name = await self.orphan("dead", "backend")
        await self.advance("11m")
        self.is_backend_up = True
        assert (await self.truck.cleanups.get(name)).state == "dead_letter"
        return name

    def upload(self, kind):
        name = f"{kind}-{uuid.uuid4().hex}"
        self.media.write(name, b"photo")
        self.application.run("INSERT INTO photos (key) VALUES (?)", name)
        return name

    async def lose_rows(self, kind, count):
        names = {self.upload(kind) for _ in range(count)}
        await self.advance(0)
        for name in names:
            self.application.run("DELETE FROM photos WHERE key = ?", name)
        await self.advance(0)
        return names

    async def select(self, *names):
        """Return the query with which the console's form selects these cleanups."""
        cleanups = [await self.truck.cleanups.get(each) for each in names]
        return "&".join(f"item=default+{each.generation}+{each.revision}+{each.resource}" for each in cleanups)


@asynccontextmanager
async def _serve_console(endpoints):
    """That cluster has no HTTP port, so a console in this process calls it through gRPC."""

    async def invoke(name, request, *, token):
        method = descriptor_pool.Default().FindMethodByName(f"garbagetruck.v1.{name}")
        path = f"/{method.containing_service.full_name}/{method.name}"
        answer = await channel.unary_unary(path)(request.SerializeToString())
        return GetMessageClass(method.output_type).FromString(answer)

    async with grpc.aio.insecure_channel(endpoints) as channel, stand() as api, aiohttp.ClientSession() as session:
        api.server.invoke = invoke
        site = Site(api)
        site.session = session
        site.url = f"http://127.0.0.1:{await site.server.start()}"
        try:
            yield site
        finally:
            await site.server.stop()


@asynccontextmanager
async def open_world(cluster, folder, media):
    async with garbagetruck.connect(timeout=30) as truck, _serve_console(cluster.endpoints) as console:
        world = World(cluster, truck, console, folder, media)
        await world.begin()
        yield world
        with suppress(GarbageTruckError):  # An operator has ended some of them.
            await world.sessions.aclose()
