"""The Python and the Node.js client behind the same commands. Options have the names that Node.js gives them.

A block is the body of `session.lease` or `withLease`. It runs from `begin` until `end` says how it ends: "completed",
"failed" or "cancelled". Its `outcome` is that word, or the client's error.

A worker's function does what the first segment of the task's path names. `hangs` ignores its deadline until `finish`.

As a script, this file is the Python side of a `ProcessDriver`.
"""

import asyncio
import dataclasses
import json
import re
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import garbagetruck
from garbagetruck.client import ResourceState
from garbagetruck.client.errors import EventsLost

ANSWER_BYTES_MAX = 1 << 24
KINDS = {
    garbagetruck.Refused: "refused",
    garbagetruck.Unavailable: "unavailable",
    garbagetruck.OutcomeUnknown: "outcome-unknown",
    garbagetruck.LeaseLost: "lost",
    garbagetruck.SessionLost: "lost",
}
OBSERVATIONS = {
    "gone": lambda task: None,
    "one": lambda task: 1,
    "keep": lambda task: task.keep("it was confirmed"),
    "raises": lambda task: {"etag": 1},
}


def functions(finished, *, earlier):
    async def raises(task):
        task.already_gone()
        raise OSError("no connection")

    def stops(task):
        while task.may_proceed():
            time.sleep(0.01)

    return {
        "deleted": lambda task: None,
        "one": lambda task: asyncio.sleep(0, True),
        "count": lambda task: 0 if earlier else 3,
        "count_then_gone": lambda task: task.already_gone() if earlier else 1,
        "killed": lambda task: subprocess.call(["sh", "-c", "kill -9 $$"]),
        "zero": lambda task: asyncio.sleep(0, 0),
        "false": lambda task: False,
        "gone": lambda task: task.already_gone(),
        "keep": lambda task: task.keep("it was confirmed"),
        "permanent": lambda task: task.failed("it is\nlocked", retry=False),
        "accepted": lambda task: earlier or task.accepted("it was asked", again_in="1ms"),
        "goes_on": lambda task: earlier or task.goes_on(),
        "trashed": lambda task: task.erase or task.trashed(1_800_000_000.5),
        "not_yet": lambda task: earlier or task.not_yet("it is busy", again_in="1ms"),
        "raises": raises,
        "generator": lambda task: (yield),
        "response": lambda task: SimpleNamespace(ok=False, status_code=500),
        "process": lambda task: subprocess.run(["false"], check=False),
        "parts": lambda task: [None, [subprocess.run(["false"], check=False)]],
        "code": lambda task: subprocess.call(["sh", "-c", "exit 1"]),
        "text": lambda task: "error",
        "accepted_response": lambda task: SimpleNamespace(ok=True, status_code=202),
        "successes": lambda task: [SimpleNamespace(ok=True, status=204), subprocess.run(["true"], check=False), 0],
        "row": lambda task: [{"id": 1, "status": "rejected", "reason": "spam"}],
        "within_kept": lambda task: task.failed(f"it lies in '{task.within_kept}'", retry=False),
        "hangs": lambda task: finished.wait(),
        "sleeps": lambda task: asyncio.sleep(3_600),
        "stops": stops,
    }


def plain(value):
    """A record with the names that Node.js gives its fields."""
    if isinstance(value, garbagetruck.Cleanup):
        return {"handler": value.handler, **value.parameters}
    if isinstance(value, garbagetruck.Lease):
        return plain(value.record)
    if dataclasses.is_dataclass(value):
        names = [each.name for each in dataclasses.fields(value)]
        return {re.sub("_(.)", lambda found: found[1].upper(), name): plain(getattr(value, name)) for name in names}
    if isinstance(value, list | tuple):
        return list(map(plain, value))
    return dict(value) if isinstance(value, Mapping) else value


class Failed(Exception):
    """An error of either client, as "KIND REASON: message"."""


class Driver:
    async def enter(self, name, **options):
        await self("begin", name, **options)
        return await self("entered", name)

    async def leave(self, name, how="completed"):
        await self("end", name, how)
        assert await self("outcome", name) == how

    async def job(self, name, how="completed", **options):
        lease = await self.enter(name, **options)
        await self.leave(name, how)
        return lease


class ProcessDriver(Driver):
    def __init__(self, process):
        self._process = process

    @classmethod
    @asynccontextmanager
    async def running(cls, *command):
        """Unless the test kills it, the program must end by itself once it has disconnected."""
        process = await asyncio.create_subprocess_exec(
            *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, limit=ANSWER_BYTES_MAX
        )
        driver = cls(process)
        try:
            yield driver
            if process.returncode is None:
                await driver("disconnect")
                process.stdin.close()
                await asyncio.wait_for(process.communicate(), 30)
                assert process.returncode == 0
        finally:
            if process.returncode is None:
                await driver.kill()

    async def kill(self):
        self._process.kill()
        await self._process.communicate()

    async def __call__(self, *command, **options):
        self._process.stdin.write(json.dumps([*command, options], default=str).encode() + b"\n")
        answer = json.loads(await asyncio.wait_for(self._process.stdout.readline(), 60))
        if "error" in answer:
            raise Failed(answer["error"])
        return answer["result"]


class PythonDriver(Driver):
    def __init__(self):
        self._blocks = {}
        self._held = {}
        self._truck = None
        self._watch = None
        self._worker = None

    async def __call__(self, command, *parameters, **options):
        named = {
            re.sub("([A-Z])", r"_\1", name.removesuffix("Ms")).lower(): f"{value}ms" if name.endswith("Ms") else value
            for name, value in options.items()
        }
        try:
            return await asyncio.wait_for(getattr(self, command)(*parameters, **named), 60)
        except tuple(KINDS) as error:
            kind = next(word for each, word in KINDS.items() if isinstance(error, each))
            reason = "EventsLost" if isinstance(error, EventsLost) else error.reason if kind != "lost" else ""
            raise Failed(f"{kind} {reason}: {error.message}") from error
        except garbagetruck.HostError as error:
            raise Failed(f"refused INVALID_ARGUMENT: root: {error}") from error

    async def connect(self, endpoints, token_file=None, tls=None, **options):
        await self.disconnect()
        if token_file:
            options["token"] = Path(token_file)
        self._truck = await garbagetruck.connect(endpoints, tls=tls and garbagetruck.Tls(**tls), **options)

    async def disconnect(self):
        tasks = [block.task for block in (*self._blocks.values(), self._watch) if block]
        with suppress(KeyError, garbagetruck.GarbageTruckError):
            await self.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._truck:
            await self._truck.close()

    async def open(self, ttl_ms, **options):
        self._held["session"] = await self._truck.session(ttl=f"{ttl_ms}ms", **options)
        return await self.show("session")

    async def close(self):
        await self._held.pop("session").close()

    async def acquire(self, name, **options):
        self._held[name] = await (self._truck if "ttl" in options else self._held["session"]).acquire(name, **options)
        return await self.show(name)

    async def begin(self, name, **options):
        loop, session = asyncio.get_running_loop(), self._held["session"]
        block = self._blocks[name] = SimpleNamespace(entered=loop.create_future(), ending=loop.create_future())

        async def run():
            with suppress(ZeroDivisionError):
                async with session.lease(name, **options) as self._held[name]:
                    block.entered.set_result(None)
                    if await block.ending == "failed":
                        raise ZeroDivisionError
                return "completed"
            return "failed"

        block.task = asyncio.create_task(run())

    async def entered(self, name):
        block = self._blocks[name]
        await asyncio.wait([block.entered, block.task], return_when=asyncio.FIRST_COMPLETED)
        return await (self.show(name) if block.entered.done() else self.outcome(name))

    async def end(self, name, how):
        if how == "cancelled":
            self._blocks[name].task.cancel()
        else:
            self._blocks[name].ending.set_result(how)

    async def outcome(self, name):
        task = self._blocks[name].task
        await asyncio.wait([task])
        return "cancelled" if task.cancelled() else task.result()

    async def renew(self, name):
        return await self._truck.renew(self._held[name]) * 1_000

    async def release(self, name, **options):
        lease = self._held[name]
        await (self._held["session"] if lease.session_id else self._truck).release(lease, **options)

    async def renew_id(self, lease_id, **options):
        return await self._truck.renew(lease_id, **options) * 1_000

    async def release_id(self, lease_id, **options):
        await self._truck.release(lease_id, **options)

    async def get_lease(self, lease_id, **options):
        return plain(await self._truck.get_lease(lease_id, **options))

    async def get_resource(self, name, **options):
        return plain(await self._truck.resources.get(name, **options))

    async def explain(self, name, **options):
        return plain(await self._truck.resources.explain(name, **options))

    async def listed(self, items, **options):
        if "states" in options:
            options["states"] = list(map(ResourceState, options["states"]))
        listing = getattr(self._truck, f"list_{items}", None) or getattr(self._truck, items).list
        return [plain(each) async for each in listing(**options)]

    async def watch(self, patience="60000ms", **options):
        async def follow(seen):
            async for event in self._truck.watch(patience=int(patience.removesuffix("ms")) / 1_000, **options):
                seen.append(plain(event))

        seen = []
        self._watch = SimpleNamespace(seen=seen, task=asyncio.create_task(follow(seen)))

    async def seen(self):
        return list(self._watch.seen)

    async def watch_ended(self):
        await self._watch.task

    async def now(self, name):
        await self._truck.cleanups.now(name, reason="a test")

    async def show(self, name):
        held = self._held[name]
        return {
            "id": held.id,
            "holder": held.holder,
            "fencingToken": getattr(held, "fencing_token", None),
            "remainingMs": held.remaining * 1_000,
            "lost": held.lost.is_set(),
            "inDoubt": getattr(held, "in_doubt", None),
            "kept": getattr(held, "kept", None),
            "containsKept": getattr(held, "contains_kept", None),
        }

    async def loss(self, name):
        await self._held[name].lost
        return self._held[name].lost.reason

    async def work(self, handler, *, observe=False, **options):
        worker = self._worker = SimpleNamespace(calls=[], finished=threading.Event(), ready=asyncio.Event())

        def clean(task):
            earlier = any(each["path"] == task.path for each in worker.calls)
            same = {name: getattr(task, name) for name in ("path", "namespace", "resource", "identity", "attempt")}
            renamed = {"fencingToken": task.fencing_token, "idempotencyKey": task.idempotency_key}
            worker.calls.append(same | renamed | {"remainingMs": task.remaining * 1_000})
            return functions(worker.finished, earlier=earlier)[task.path.split("/")[0]](task)

        def look(task):
            return OBSERVATIONS.get(task.path.split("/")[0], lambda task: f"id of {task.path}")(task)

        working = self._truck.work(
            handler, clean, observe=look if observe else None, on_ready=worker.ready.set, **options
        )
        worker.task = asyncio.create_task(working)
        worker.task.add_done_callback(lambda _: worker.ready.set())

    async def ready(self):
        await self._worker.ready.wait()
        if self._worker.task.done():
            await self.ended()

    async def calls(self):
        return list(self._worker.calls)

    async def finish(self):
        self._worker.finished.set()

    async def stop(self):
        self._worker.task.cancel()

    async def working(self):
        return not self._worker.task.done()

    async def ended(self):
        await asyncio.wait([self._worker.task])
        return None if self._worker.task.cancelled() else self._worker.task.result()

    async def host(self, root):
        return garbagetruck.host_id(root)

    async def block(self, ms):
        time.sleep(ms / 1_000)  # noqa: ASYNC251  # blocking is the point
        return await self.show("session")


async def serve():
    driver = PythonDriver()
    while line := await asyncio.to_thread(sys.stdin.readline):
        *command, options = json.loads(line)
        try:
            answer = {"result": await driver(*command, **options)}
        except Failed as error:
            answer = {"error": str(error)}
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    asyncio.run(serve())
