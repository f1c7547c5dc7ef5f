// Acts out rows in Node.js, all at once. stage.py has the protocol.
import fs from "node:fs";
import { createInterface } from "node:readline";
import { connect } from "garbagetruck-cluster";

const lines = createInterface(process.stdin)[Symbol.asyncIterator]();
const given = JSON.parse((await lines.next()).value);
const trucks = {};
for (const [grant, token] of Object.entries(given.tokens)) {
  trucks[grant] = await connect(given.endpoints, { token, timeoutMs: 30_000 });
}
const tell = (said) => (console.log(JSON.stringify(said)), lines.next());
const nameOf = (error) => (console.error(error.message), error.reason || error.kind || error.code || error.message);
const saidBy = (call) => call.then(() => "ok", nameOf);
const gates = [0, 1].map(() => {
  let [missing, open] = [given.rows.length];
  const opened = new Promise((resolve) => (open = resolve));
  return () => (--missing || open(tell(null)), opened);
});

function begin(thing, name, row, step) {
  const isStruck = row.fault.startsWith("no_") && step === row.at;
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
  const method = row.function.replace(/_(.)/, (_, letter) => letter.toUpperCase());
  seen.end = await saidBy(trucks[row.grant][method](row.argument, { ttlMs: given.ttl_s * 1000 }, body));
  seen.calls = await Promise.all(seen.calls);
  await reach(Infinity);
  return seen;
}

await tell(await Promise.all(given.rows.map(play)));
