// A service of the drill. `service.py` is its twin, and describes its input and its journal.

const fs = require("node:fs");
const { basename } = require("node:path");
const readline = require("node:readline");
const { connect } = require("garbagetruck-cluster");

const FOLDER = process.env.GARBAGETRUCK_DIR;
const gates = new Map();
const connected = connect(undefined, { timeoutMs: 60_000 });
let session;

const note = (block, event, facts) => fs.writeSync(1, `${JSON.stringify({ block, event, ...facts })}\n`);

async function leaseAndKeep(block, body) {
  const path = `${FOLDER}/${block}.report`;
  session ??= connected.then((truck) => truck.session());
  const options = { cleanup: { handler: "file", path }, keepResource: true };
  await (await session).withLease(`${basename(FOLDER)}/${basename(path)}`, options, () => {
    fs.writeFileSync(path, "");
    return body({ path });
  });
  note(block, "kept", { path });
}

const STEPS = {
  write: (block, thing) => fs.writeFileSync(thing.path, block),
  wait: (block) =>
    new Promise((resolve) => {
      gates.set(block, resolve);
      note(block, "waiting");
    }),
  async hand_over(block, thing) {
    note(block, "handed_over", { path: thing.path, ticket: await thing.handOver("7d") });
  },
  async keep(block, thing) {
    await thing.keep();
    note(block, "kept", { path: thing.path });
  },
};

async function run({ block, call, steps, ticket, path }) {
  async function body(thing) {
    fs.statSync(thing.path);
    note(block, "entered", { path: thing.path });
    try {
      for (const step of steps) await STEPS[step](block, thing);
    } finally {
      note(block, "leaving", { path: thing.path, ticket });
    }
  }
  const truck = await connected;
  const calls = {
    temp_file: () => truck.tempFile(body),
    receive: () => truck.use(ticket, (thing) => body(thing).then(() => thing.endTicket())),
    use: () => truck.use(path, body),
    lease: () => leaseAndKeep(block, body),
  };
  try {
    await calls[call]();
    note(block, "ended");
  } catch (error) {
    note(block, "ended", { error: error.reason || error.kind || error.code || error.name, message: error.message });
  }
}

readline.createInterface({ input: process.stdin }).on("line", (line) => {
  const order = JSON.parse(line);
  if (order.call) run(order);
  else gates.get(order.block)();
});
