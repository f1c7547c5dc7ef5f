"""A service of the drill. Each line of its input opens a block with a list of steps, or lets a waiting block go on.

Its output is its journal. A thing is noted as needed only after it is protected, and as left before it is given up.
"""

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import garbagetruck

FOLDER = Path(os.environ["GARBAGETRUCK_DIR"])


def note(block, event, **facts):
    print(json.dumps({"block": block, "event": event, **facts}), flush=True)


@asynccontextmanager
async def lease_and_keep(session, block):
    path = FOLDER / f"{block}.report"
    async with session.lease(f"{FOLDER.name}/{path.name}", cleanup=f"file:path={path}", keep_resource=True):
        yield SimpleNamespace(path=path)
    note(block, "kept", path=str(path))


async def do(step, block, thing, gate):
    match step:
        case "write":
            thing.path.write_text(block)
        case "wait":
            note(block, "waiting")
            await gate.acquire()
        case "hand_over":
            note(block, "handed_over", path=str(thing.path), ticket=await thing.hand_over("7d"))
        case "keep":
            await thing.keep()
            note(block, "kept", path=str(thing.path))


async def run(truck, session, gate, block, call, steps, ticket=None, path=None):
    calls = {
        "temp_file": truck.temp_file,
        "receive": lambda: truck.use(ticket),
        "use": lambda: truck.use(path),
        "lease": lambda: lease_and_keep(session, block),
    }
    try:
        async with calls[call]() as thing:
            thing.path.touch() if call == "lease" else thing.path.stat()
            note(block, "entered", path=str(thing.path))
            try:
                for step in steps:
                    await do(step, block, thing, gate)
                if call == "receive":
                    await thing.end_ticket()
            finally:
                note(block, "leaving", path=str(thing.path), ticket=ticket)
        note(block, "ended")
    except Exception as error:  # noqa: BLE001 - the checker judges it
        note(block, "ended", error=getattr(error, "reason", "") or type(error).__name__, message=str(error))


async def main():
    gates = {}
    async with garbagetruck.connect(timeout=60) as truck, asyncio.TaskGroup() as blocks:
        session = None
        while line := await asyncio.to_thread(sys.stdin.readline):
            order = json.loads(line)
            gate = gates.setdefault(order["block"], asyncio.Semaphore(0))
            if order.get("call") == "lease" and session is None:
                session = await truck.session(resume=True).__aenter__()
            if "call" in order:
                blocks.create_task(run(truck, session, gate, **order))
            else:
                gate.release()


asyncio.run(main())
