// The Node.js side of client_drivers.py: one JSON line for each command, and one for its result.
"use strict";

const assert = require("node:assert");
const { spawnSync } = require("node:child_process");
const { once } = require("node:events");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { connect, EventsLost, GarbageTruckError, hostId } = require("garbagetruck-cluster");

const held = {};
const blocks = {};
let truck;
let worker;
let watch;

const atFirst = (first) => (task, earlier) => void (earlier || first(task));
const FUNCTIONS = {
  deleted() {},
  one: async () => true,
  count: (_, earlier) => (earlier ? 0 : 3),
  count_then_gone: (task, earlier) => (earlier ? task.alreadyGone() : 1),
  killed: () => spawnSync("sh", ["-c", "kill -9 $$"]).status,
  zero: async () => 0,
  false: () => false,
  gone: (task) => void task.alreadyGone(),
  keep: (task) => task.keep("it was confirmed"),
  permanent: (task) => task.failed("it is\nlocked", { retry: false }),
  accepted: atFirst((task) => task.accepted("it was asked", { againInMs: 1 })),
  goes_on: atFirst((task) => task.goesOn()),
  trashed: (task) => task.erase || task.trashed(new Date(1_800_000_000_500)),
  not_yet: atFirst((task) => task.notYet("it is busy", { againInMs: 1 })),
  async raises(task) {
    task.alreadyGone();
    throw new Error("no connection");
  },
  *generator() {},
  response: () => new Response(null, { status: 500 }),
  process: () => spawnSync("false"),
  parts: () => Promise.allSettled([undefined, [spawnSync("false")]]),
  code: () => spawnSync("sh", ["-c", "exit 1"]).status,
  text: () => "error",
  accepted_response: () => new Response(null, { status: 202 }),
  successes: () => Promise.allSettled([new Response(null, { status: 204 }), spawnSync("true"), 0]),
  row: () => [{ id: 1, status: "rejected", reason: "spam" }],
  within_kept: (task) => task.failed(`it lies in '${task.withinKept}'`, { retry: false }),
  hangs: () => worker.finished,
  sleeps: (task) => sleep(3_600_000, null, { signal: task.signal }),
  stops(task) {
    while (task.mayProceed()) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
  },
};
const OBSERVATIONS = {
  gone: () => null,
  one: () => 1,
  keep: (task) => task.keep("it was confirmed"),
  raises: () => ({ etag: 1 }),
};

const commands = {
  async connect(endpoints, options) {
    await truck?.close();
    truck = await connect(endpoints, options);
  },
  disconnect: () => truck?.close().catch(() => {}),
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
  renew_id: (id, options) => truck.renew(id, options),
  release_id: (id, options) => truck.release(id, options),
  get_lease: (id, options) => truck.getLease(id, options),
  get_resource: (name, options) => truck.getResource(name, options),
  explain: (name, options) => truck.explain(name, options),
  async listed(items, options) {
    const found = [];
    for await (const each of truck[`list${items[0].toUpperCase()}${items.slice(1)}`](options)) found.push(each);
    return found;
  },
  watch(options) {
    watch = { seen: [] };
    watch.ended = (async () => {
      for await (const event of truck.watch(options)) watch.seen.push(event);
    })();
    watch.ended.catch(() => {});
  },
  seen: () => watch.seen,
  watch_ended: () => watch.ended,
  now: (name) => truck.cleanupNow(name, { reason: "a test" }),
  show: (name) => ({ ...held[name].toJSON(), kept: held[name].kept, containsKept: held[name].containsKept }),
  async loss(name) {
    if (!held[name].lost) assert.equal((await once(held[name], "lost"))[0], held[name].signal.reason);
    return held[name].signal.reason.message;
  },
  work(handler, { observe, ...options }) {
    const calls = [];
    worker = { calls, abort: new AbortController() };
    worker.finished = new Promise((resolve) => (worker.finish = resolve));
    const kind = (task) => task.path.split("/")[0];
    const clean = (task) => {
      const earlier = calls.some((each) => each.path === task.path);
      calls.push({ ...task, remainingMs: task.remainingMs });
      return FUNCTIONS[kind(task)](task, earlier);
    };
    if (observe) options.observe = async (task) => (OBSERVATIONS[kind(task)] ?? (() => `id of ${task.path}`))(task);
    worker.ready = new Promise((onReady) => {
      worker.ended = truck.work(handler, clean, { ...options, onReady, signal: worker.abort.signal });
    });
    worker.ended.catch(() => {}).then(() => (calls.isOver = true));
  },
  ready: () => Promise.race([worker.ready, worker.ended]),
  calls: () => worker.calls,
  finish: () => worker.finish(),
  stop: () => worker.abort.abort(),
  working: () => !worker.calls.isOver,
  ended: () => worker.ended,
  host: (root) => hostId(root),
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
    const reason = error instanceof EventsLost ? "EventsLost" : error.reason;
    console.log(JSON.stringify({ error: `${error.kind} ${reason}: ${error.message}` }));
  }
});
