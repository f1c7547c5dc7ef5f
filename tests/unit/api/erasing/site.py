"""The API over a bare machine, with real handlers. Nothing is cleaned unless a test says so."""

from contextlib import asynccontextmanager
from dataclasses import replace

from garbagetruck.base.roots import ID_FILE
from garbagetruck.cluster.cleanup.adapters import RegistryResolver
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from garbagetruck.v1 import erasure_pb2
from tests.integration.cleanup.calls import call_of, file_handler
from tests.support.orphans import claim
from tests.support.trash import write
from tests.unit.api.callers import Caller, file
from tests.unit.api.stand import refusal, stand

PLANNED = erasure_pb2.ERASURE_STATE_PLANNED
WAITING = erasure_pb2.ERASURE_STATE_WAITING
ERASED = erasure_pb2.ERASURE_STATE_ERASED
CANCELLED = erasure_pb2.ERASURE_STATE_CANCELLED
HOST = "web-0123456789abcdef"
INDEX = {"handler": "index", "parameters": {"path": "rows/1"}}
FILES = {"trash": "7d", "directories": True}


class Site:
    """`call` may do everything. `by` names the grant with which a thing is erased."""

    def __init__(self, api, root):
        self.api, self.root, self.machine = api, root, api.gateway.machine
        self.call = Caller(api.channel, "admin")

    def place(self, path):
        return {"root": str(self.root), "path": path, "root_id": (self.root / ID_FILE).read_text().strip()}

    def write(self, path):
        return str(write(self.root, path))

    def wait(self, span_ms):
        self.api.gateway.apply(at_ms=self.api.gateway.clock_ms + span_ms)

    def resource(self, name):
        return self.machine.resource("default", name)

    async def lease(self, name, *cleanups, **more):
        """A cleanup that is a string is the path of a file."""
        specs = [file(each) if isinstance(each, str) else each for each in cleanups]
        more |= {"cleanups": specs} if len(specs) > 1 else {"cleanup": specs[0]} if specs else {}
        return await self.call.acquire(name, **more)

    async def keep(self, name, *cleanups, namespace="", age_ms=20_000):
        lease = await self.lease(name, *cleanups, namespace=namespace)
        await self.call("Release", namespace=namespace, lease_id=lease.id, keep_resource=True)
        self.wait(age_ms)

    async def clean(self, name, cleanup):
        """Let a resource end in the ordinary way. A file goes to the trash."""
        await self.call("Release", lease_id=(await self.lease(name, cleanup)).id)
        self.wait(2_001)
        if isinstance(cleanup, str):
            await self.throw_away(cleanup)
        self.finish(name)

    async def throw_away(self, path, namespace="default"):
        async with file_handler(self.root, **FILES) as handler:
            identity = await handler.observe({"path": path})
            call = call_of(handler, {"path": path}, token=self.machine.event_index + 100, identity=identity)
            await handler.clean(replace(call, namespace=namespace))

    def finish(self, name):
        self.wait(1)
        self.api.gateway.apply(ReportCleanup("default", name, claim(self.api, name).token, ReportResult.DONE))

    def _start(self, method, text="", *, by="admin", place=None, generation=0, **fields):
        thing = {"text": str(text), "place": place, "generation": generation}
        return Caller(self.api.channel, by)(method, thing=thing, **{"reason": "asked for", "actor": "me"} | fields)

    async def erase(self, text="", **more):
        return (await self._start("Erase", text, **more)).erasure

    async def cancel(self, text="", **more):
        return (await self._start("CancelErasure", text, **more)).erasure

    async def get(self, erasure, **more):
        return (await self.call("GetErasure", resource=erasure.resource, id=erasure.id, **more)).erasure

    async def refuse(self, text="", method="Erase", **more):
        """Return why the call is refused, after checking that it has changed nothing."""
        before = self.machine.digest()
        told = await refusal(self._start(method, text, **more))
        assert self.machine.digest() == before
        return f"{told.reason}: {told.message}"


def list_locations(erasure):
    return [each.location for each in erasure.targets]


@asynccontextmanager
async def served(root, *handlers, **options):
    root.mkdir(exist_ok=True)
    settings = [
        HandlerSettings(name="file", kind="file", options={"roots": [str(root)], **FILES}),
        HandlerSettings(name="scratch", kind="worker", options={"per_host": True}),
        HandlerSettings(name="index", kind="worker", options={}),
        *handlers,
    ]
    registry = build_registry(settings, run_blocking=run_directly)
    await registry.start()
    try:
        async with stand(**options) as api:
            api.backend.cleanups = RegistryResolver(registry)
            yield Site(api, root)
    finally:
        await registry.stop()
