"""Acts out rows in Python, each on a thread of its own. `stage` has the protocol."""

import asyncio
import inspect
import json
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import garbagetruck

GIVEN = json.loads(input())
TRUCKS = {
    grant: garbagetruck.connect_sync(GIVEN["endpoints"], token=token, timeout=30, fail_fast=GIVEN["fail_fast"]).open()
    for grant, token in GIVEN["tokens"].items()
}
FALLBACK_TURN = threading.Lock()
"""With all rows at once, a working cluster needs more than a second. So fallbacks take turns, until leased."""
IS_DOWN_AFTER_GATE = iter((True, False))


def pass_gate():
    print("null", flush=True)
    input()
    is_down = next(IS_DOWN_AFTER_GATE)
    for truck in TRUCKS.values():
        while GIVEN["fail_fast"] and fails_fast(truck) != is_down:
            time.sleep(0.05)


def fails_fast(truck):
    try:
        truck.acquire("copies/none", ttl=10, existing=True)
    except garbagetruck.GarbageTruckError as error:
        return "(fail_fast)" in error.message
    return False


GATE = threading.Barrier(len(GIVEN["rows"]), pass_gate)


def name_of(error):
    print(error, file=sys.stderr)
    if "(fail_fast)" in str(error):
        return "failed_fast"
    return getattr(error, "reason", "") or type(error).__name__


async def said_by(call):
    try:
        await call
    except Exception as error:  # noqa: BLE001
        return name_of(error)
    return "ok"


def begin(thing, name, row, step=0):
    """Without a timeout, a keep would wait until the fault is over. One by a lease waits for all of it."""
    is_struck = step == row["unanswered_at"]
    limit = {"timeout": 0.1 if name == "keep" and thing.lease else 30} if is_struck else {}
    calls = {
        "keep": lambda: thing.keep(**limit),
        "hand_over": lambda: thing.hand_over("2h", **limit),
        "end_ticket": thing.end_ticket,
        "remove": lambda: shutil.rmtree(thing.path) if thing.path.is_dir() else thing.path.unlink(missing_ok=True),
    }
    return calls.get(name, lambda: thing.keep_as(row["destinations"][name], **limit))()


def caught(*call):
    try:
        result = begin(*call)
    except Exception as error:  # noqa: BLE001
        return asyncio.sleep(0, name_of(error))
    return said_by(result) if inspect.isawaitable(result) else asyncio.sleep(0, "ok")


async def enter(stack, row):
    truck = TRUCKS[row["grant"]]

    async def entered(function, argument, **options):
        made = getattr(truck, function)(argument, ttl=GIVEN["ttl_s"], **options)
        return stack.enter_context(made) if row["client"] == "with" else await stack.enter_async_context(made)

    if not row["enter"].startswith("fallback"):
        return await entered(row["function"], row["argument"])
    with FALLBACK_TURN:
        while True:
            thing = await entered(row["function"], row["argument"], fallback=True)
            if row["enter"] == "fallback_part":
                thing = await entered("use", thing / "file")
            if thing.lease or row["unanswered_at"] == 0:
                return thing
            await stack.aclose()
            await asyncio.sleep(0.2)


async def play(row):
    seen, passed, background = {"calls": [], "path": "", "was_there": None}, [], []

    def reach(step):
        """The fault strikes at the first gate, and ends at the second."""
        while len(passed) < 2 and row["fault"] and step >= row["at"] + len(passed):
            passed.append(GATE.wait())

    async def block():
        reach(0)
        async with AsyncExitStack() as stack:
            thing = await enter(stack, row)
            seen["path"] = str(thing)
            content = thing / "file" if row["enter"].endswith("dir") else thing.path
            if row["function"].startswith("temp"):
                content.write_text("content")
            if row["timing"] == "at_once":
                seen["calls"] = await asyncio.gather(*(caught(thing, each, row) for each in row["calls"]))
            for step, name in enumerate(row["calls"] if row["timing"] != "at_once" else (), 1):
                reach(step)
                if row["timing"] == "in_turn" or step < len(row["calls"]):
                    seen["calls"].append(await caught(thing, name, row, step))
                elif row["timing"] == "in_background":
                    background.append(asyncio.create_task(caught(thing, name, row)))
                else:
                    seen["calls"].append("unseen")
                    begin(thing, name, row).close()
            reach(len(row["calls"]) + 1)
            seen["was_there"] = content.exists() if row["timing"] == "in_turn" else None
            if row["leave"] == "raises":
                raise garbagetruck.Refused("the body has failed", reason="raised")

    seen["end"] = await said_by(block())
    seen["calls"] += await asyncio.gather(*background)
    reach(sys.maxsize)
    return seen


with ThreadPoolExecutor(len(GIVEN["rows"])) as pool:
    print(json.dumps(list(pool.map(lambda row: asyncio.run(play(row)), GIVEN["rows"]))), flush=True)
    input()
