"""A process that runs deliveries of the upload job of docs/guides/confirm.md, and then dies by SIGKILL.

It reads its plan as JSON from stdin, and prints each event as a line of JSON. A delivery that reaches the step at which
it is to die waits there for the others.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from dataclasses import dataclass

import aiohttp
import asyncpg
from yarl import URL

import garbagetruck
from tests.integration.cleanup.manual import ROOT, blocks

PAGE = ROOT / "docs/guides/confirm.md"
STEPS = ("acquire", "insert", "renew", "write", "confirm", "release")
TTL_S = 3.0
GRACE_S = 2.0


def documented(name):
    """A function of the page."""
    names = {"suppress": contextlib.suppress} | {each: getattr(garbagetruck, each) for each in garbagetruck.__all__}
    exec("".join(blocks(PAGE, "python")), names)
    return names[name]


@dataclass
class Plan:
    """Of one delivery."""

    id: int
    url: str
    begins_s: float = 0.0
    stalls_before: str = ""
    stalls_past_due_s: float = 0.0
    """It continues this long after its cleanup is due."""
    dies_after: str = ""
    dies_during: str = ""
    """It does not wait there: the process is killed while this call is in flight."""


class KilledError(Exception):
    """The delivery does nothing more until its process is killed."""


class Delivery:
    """Stands between the job and its cluster, database and store, to stall or stop it at a step."""

    def __init__(self, plan, truck, database, http):
        self._plan, self._truck, self._database, self._http = plan, truck, database, http
        self._due_s = 0.0

    async def run(self):
        await asyncio.sleep(self._plan.begins_s)
        try:
            await documented("upload")(self, self, self.write, self._plan.id, ttl=TTL_S, grace=GRACE_S)
        except KilledError:
            pass
        except (garbagetruck.Refused, LookupError) as error:
            self._tell(type(error).__name__)

    async def acquire(self, *arguments, **options):
        return await self._step("acquire", lambda: self._truck.acquire(*arguments, **options))

    async def fetchrow(self, *arguments):
        return await self._step("insert", lambda: self._database.fetchrow(*arguments))

    async def renew(self, lease):
        return await self._step("renew", lambda: self._truck.renew(lease))

    async def execute(self, *arguments):
        return await self._step("undo", lambda: self._database.execute(*arguments))

    async def write(self, _key):
        async def put():
            url, content = URL(self._plan.url, encoded=True), str(self._plan.id).encode()
            await self._http.put(url, data=content, skip_auto_headers=["Content-Type"], raise_for_status=True)

        await self._step("write", put)

    async def fetchval(self, *arguments):
        return await self._step("confirm", lambda: self._database.fetchval(*arguments))

    async def release(self, lease, **options):
        return await self._step("release", lambda: self._truck.release(lease, **options))

    async def _step(self, step, call):
        plan = self._plan
        if step == plan.stalls_before:
            await asyncio.sleep(self._due_s + plan.stalls_past_due_s - time.monotonic())
        self._tell(f"begins {step}")
        began_s = time.monotonic()
        if step == plan.dies_during:
            asyncio.get_running_loop().call_later(0.001, self._die_during, step)
        try:
            answer = await call()
        except garbagetruck.Refused:
            self._tell(f"refused {step}")
            raise
        if step in ("acquire", "renew"):
            self._due_s = began_s + TTL_S + GRACE_S
        self._tell(f"did {step}" if answer is not None or step != "confirm" else "lost the race")
        if step == plan.dies_after:
            self._tell(f"killed after {step}")
            raise KilledError
        return answer

    def _die_during(self, step):
        self._tell(f"killed during {step}")
        os.kill(os.getpid(), signal.SIGKILL)

    def _tell(self, event):
        now_s = time.monotonic()
        print(json.dumps({"id": self._plan.id, "event": event, "at_s": now_s, "due_s": self._due_s}), flush=True)


async def main(given):
    async with (
        garbagetruck.connect(given["endpoints"], timeout=60.0) as truck,
        asyncpg.create_pool(given["dsn"], min_size=2, max_size=4) as database,
        aiohttp.ClientSession() as http,
    ):
        await truck.default_holder()
        await asyncio.gather(*(Delivery(Plan(**each), truck, database, http).run() for each in given["plans"]))
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(json.load(sys.stdin)))
