// The Node.js side of client_drivers.py: one JSON line for each command, and one for its result.
"use strict";

const assert = require("node:assert");
const { once } = require("node:events");
const readline = require("node:readline");
const { connect, GarbageTruckError } = require("garbagetruck-cluster");

const held = {};
const blocks = {};
let truck;

const commands = {
  async connect(endpoints, options) {
    await truck?.close();
    truck = await connect(endpoints, options);
  },
  disconnect: () => truck.close().catch(() => {}),
  async open(ttlMs, options) {
    held.session = await truck.session({ ttlMs, ...options });
    return commands.show("session");
  },
  close: () => held.session.close(),
  async acquire(name, options) {
    held[name] = await (options.ttlMs ? truck : held.session).acquire(name, options);
    return commands.show(name);
  },
  begin(name, options) {
    const block = (blocks[name] = { abort: new AbortController() });
    const ending = new Promise((resolve) => (block.end = resolve));
    block.entered = new Promise((resolve) => {
      const body = async (lease) => {
        resolve((held[name] = lease));
        if ((await ending) !== "completed") throw await ending;
        return ending;
      };
      const running = held.session.withLease(name, { ...options, signal: block.abort.signal }, body);
      block.outcome = running.catch((thrown) => (typeof thrown === "string" ? thrown : Promise.reject(thrown)));
      block.outcome.then(() => resolve(), () => resolve());
    });
  },
  entered: async (name) => ((await blocks[name].entered) ? commands.show(name) : blocks[name].outcome),
  end(name, how) {
    if (how === "cancelled") blocks[name].abort.abort(how);
    blocks[name].end(how);
  },
  outcome: (name) => blocks[name].outcome,
  renew: (name) => held[name].renew(),
  release: (name, options) => held[name].release(options),
  now: (name) => truck.cleanupNow(name, { reason: "a test" }),
  show: (name) => ({ ...held[name].toJSON(), kept: held[name].kept, containsKept: held[name].containsKept }),
  async loss(name) {
    if (!held[name].lost) assert.equal((await once(held[name], "lost"))[0], held[name].signal.reason);
    return held[name].signal.reason.message;
  },
  block(ms) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
    return commands.show("session");
  },
};

readline.createInterface(process.stdin).on("line", async (line) => {
  const [command, ...parameters] = JSON.parse(line);
  try {
    console.log(JSON.stringify({ result: (await commands[command](...parameters)) ?? null }));
  } catch (error) {
    if (!(error instanceof GarbageTruckError)) throw error;
    console.log(JSON.stringify({ error: `${error.kind} ${error.reason}: ${error.message}` }));
  }
});
