// Acts out rows in Node.js, all at once. stage.py has the protocol.
import fs from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "garbagetruck-cluster";

const lines = createInterface(process.stdin)[Symbol.asyncIterator]();
const given = JSON.parse((await lines.next()).value);
const trucks = {};
for (const [grant, token] of Object.entries(given.tokens)) {
  trucks[grant] = await connect(given.endpoints, { token, timeoutMs: 30_000, failFast: given.fail_fast });
}
const tell = (said) => (console.log(JSON.stringify(said)), lines.next());
const hasFailedFast = (error) => error.message.includes("(failFast)");
const nameOf = (error) => {
  console.error(error.message);
  return hasFailedFast(error) ? "failed_fast" : error.reason || error.kind || error.code || error.message;
};
const saidBy = (call) => call.then(() => "ok", nameOf);
const gates = [true, false].map((isDown) => {
  let [missing, open] = [given.rows.length];
  const opened = new Promise((resolve) => (open = resolve));
  return () => (--missing || open(passGate(isDown)), opened);
});

async function passGate(isDown) {
  await tell(null);
  for (const truck of given.fail_fast ? Object.values(trucks) : []) {
    const failsFast = () => truck.acquire("copies/none", { ttlMs: 10_000, existing: true }).catch(hasFailedFast);
    while ((await failsFast()) !== isDown) await sleep(50);
  }
}

let latestTurn = Promise.resolve();

/** With all rows at once, a working cluster needs more than a second. So fallbacks take turns, until leased. */
function fallbackTurn() {
  return new Promise((begin) => {
    latestTurn = latestTurn.then(() => new Promise(begin));
  });
}

async function enter(row, body) {
  const truck = trucks[row.grant];
  const method = row.function.replace(/_(.)/, (_, letter) => letter.toUpperCase());
  const terms = { ttlMs: given.ttl_s * 1000 };
  if (!row.enter.startsWith("fallback")) return truck[method](row.argument, terms, body);
  const endTurn = await fallbackTurn();
  const ifLeased = (thing) => {
    if (!thing.lease && row.unanswered_at !== 0) return "again";
    endTurn();
    return body(thing);
  };
  const inFallback = row.enter === "fallback_part" ? (work) => truck.use(`${work}/file`, terms, ifLeased) : ifLeased;
  try {
    while ((await truck[method](row.argument, { ...terms, fallback: true }, inFallback)) === "again") await sleep(200);
  } finally {
    endTurn();
  }
}

function begin(thing, name, row, step) {
  const isStruck = step === row.unanswered_at;
  const limit = isStruck ? { timeoutMs: name === "keep" ? 100 : 30_000 } : {};
  if (name === "keep") return thing.keep(limit);
  if (name === "hand_over") return thing.handOver("2h", limit);
  if (name === "end_ticket") return thing.endTicket();
  if (name === "remove") return fs.promises.rm(thing.path, { recursive: true, force: true });
  return thing.keepAs(row.destinations[name], limit);
}

async function play(row) {
  const seen = { calls: [], path: "", was_there: null };
  let passed = 0;
  /** The fault strikes at the first gate, and ends at the second. */
  const reach = async (step) => {
    while (passed < 2 && row.fault && step >= row.at + passed) await gates[passed++]();
  };
  const body = async (thing) => {
    seen.path = thing.path;
    const [content, isAtOnce] = [row.enter.endsWith("dir") ? `${thing}/file` : thing.path, row.timing === "at_once"];
    if (row.function.startsWith("temp")) fs.writeFileSync(content, "content");
    if (isAtOnce) seen.calls = await Promise.all(row.calls.map((each) => saidBy(begin(thing, each, row))));
    for (const [index, name] of isAtOnce ? [] : row.calls.entries()) {
      await reach(index + 1);
      const call = begin(thing, name, row, index + 1);
      if (row.timing === "in_turn" || index + 1 < row.calls.length) seen.calls.push(await saidBy(call));
      else seen.calls.push(row.timing === "in_background" ? saidBy(call) : "unseen");
    }
    if (row.fault) await reach(row.calls.length + 1);
    if (row.timing === "in_turn") seen.was_there = fs.existsSync(content);
    if (row.leave === "raises") throw new Error("raised");
  };
  await reach(0);
  seen.end = await saidBy(enter(row, body));
  seen.calls = await Promise.all(seen.calls);
  await reach(Infinity);
  return seen;
}

await tell(await Promise.all(given.rows.map(play)));
