"""Programs on the Python and Node.js clients of any version, which make the calls that a race tells them to.

Each line of input is `[number, call, *arguments]`, and calls run concurrently. Each answer has the call's number.
"""

import asyncio
import itertools
import json
import os
import sys
from contextlib import asynccontextmanager

from tests import programs
from tests.cluster_fixtures.local import PATIENCE_S

PYTHON = """
import asyncio, json, sys, garbagetruck
blocks = {}

async def begin(truck, number, call, named, options):
    entered, leave = asyncio.Future(), asyncio.Event()
    async def run():
        async with getattr(truck, call)(named, grace=0, **options) as thing:
            entered.set_result(thing)
            await leave.wait()
    running = asyncio.create_task(run())
    first, _ = await asyncio.wait([entered, running], return_when=asyncio.FIRST_COMPLETED)
    thing = first.pop().result()
    blocks[number] = thing, leave, running
    return {"block": number, "location": str(thing), "token": thing.lease.fencing_token if thing.lease else 0}

async def end(truck, number, block):
    _, leave, running = blocks.pop(block)
    leave.set()
    await running

async def ask(truck, number, block, method, *arguments):
    return await getattr(blocks[block][0], method)(*arguments)

async def acquire(truck, number, name, handler, parameters, ttl_s):
    lease = await truck.acquire(name, ttl=ttl_s, cleanup=garbagetruck.Cleanup(handler, **parameters))
    return lease.fencing_token

async def answer(truck, number, call, *arguments):
    try:
        said = {"value": await globals()[call](truck, number, *arguments)}
    except garbagetruck.GarbageTruckError as error:
        said = {"error": error.reason or type(error).__name__, "message": error.message}
    except Exception as error:
        said = {"error": type(error).__name__, "message": str(error)}
    print(json.dumps({"number": number, **said}), flush=True)

async def main():
    async with garbagetruck.connect(timeout=float(sys.argv[1])) as truck, asyncio.TaskGroup() as group:
        while line := await asyncio.to_thread(sys.stdin.readline):
            group.create_task(answer(truck, *json.loads(line)))

asyncio.run(main())
"""
NODE = """
const camel = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const blocks = new Map();
const calls = {
  begin: (truck, number, call, named, options) =>
    new Promise((entered, failed) => {
      const body = (thing) =>
        new Promise((leave) => {
          blocks.set(number, { thing, leave, ended: () => running });
          entered({ block: number, location: String(thing), token: Number(thing.lease?.fencingToken ?? 0) });
        });
      const running = truck[camel(call)](named, { graceMs: 0, ...options }, body);
      running.catch(failed);
    }),
  end(truck, number, block) {
    blocks.get(block).leave();
    return blocks.get(block).ended();
  },
  ask: (truck, number, block, method, ...given) => blocks.get(block).thing[camel(method)](...given),
  async acquire(truck, number, name, handler, parameters, ttlS) {
    const lease = await truck.acquire(name, { ttlMs: 1000 * ttlS, cleanup: { handler, ...parameters } });
    return Number(lease.fencingToken);
  },
};
async function answer(truck, number, call, ...given) {
  let said;
  try {
    said = { value: (await calls[call](truck, number, ...given)) ?? null };
  } catch (error) {
    said = { error: error.reason || error.kind || error.name, message: error.message };
  }
  console.log(JSON.stringify({ number, ...said }));
}
require(process.argv[1]).connect(undefined, { timeoutMs: 1000 * process.argv[2] }).then(async (truck) => {
  for await (const line of require("node:readline").createInterface({ input: process.stdin })) {
    answer(truck, ...JSON.parse(line));
  }
});
"""


class CallFailed(Exception):
    def __init__(self, reason, message):
        super().__init__(f"{reason}: {message}")
        self.reason = reason


class Program:
    def __init__(self, name, process):
        self.name = name
        self._process = process
        self._numbers = itertools.count()
        self._waiting = {}

    async def call(self, *words):
        number = next(self._numbers)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        self._process.stdin.write(json.dumps([number, *words]).encode() + b"\n")
        said = await asyncio.shield(self._waiting[number])
        if "error" in said:
            raise CallFailed(said["error"], said["message"])
        return said["value"]

    async def read_answers(self):
        async for line in self._process.stdout:
            said = json.loads(line)
            self._waiting.pop(said["number"]).set_result(said)
        raise AssertionError(f"the program on {self.name} has ended")


@asynccontextmanager
async def running_program(name, code, endpoints):
    """`name` begins with the language, and `code` is the folder of the repository or of a release."""
    environ = os.environ | {"GARBAGETRUCK_ENDPOINTS": endpoints}
    if name.startswith("Node.js"):
        command = [programs.program("node"), "-e", NODE, code / "client/node"]
        environ["NODE_PATH"] = str(programs.node_modules("node"))
    else:
        command = [sys.executable, "-c", PYTHON]
        environ |= {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(code)}
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, str(PATIENCE_S), env=environ, stdin=pipe, stdout=pipe)
    program = Program(name, process)
    try:
        async with asyncio.TaskGroup() as group:
            reading = group.create_task(program.read_answers())
            yield program
            reading.cancel()
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
