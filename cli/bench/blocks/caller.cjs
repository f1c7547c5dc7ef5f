// One calling process of the scenario `scratch`, for Node.js. caller.py says what it reads and prints.
"use strict";

const { writeFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { connect } = require("garbagetruck-cluster");

const CONTENT = "garbage\n".repeat(128);
const NS_PER_MS = 1e6;

const nowNs = () => Number(process.hrtime.bigint());

/** @param {import("garbagetruck-cluster").Temporary} file */
function write(file) {
  if (!file.lease) throw new Error("a block has fallen back, so the cluster would not clean up after it");
  writeFileSync(file.path, CONTENT);
  return file.path;
}

/**
 * @param {() => Promise<string>} operation
 * @param {{ times_ns: number[] | null, until_ns: number }} schedule
 */
async function followSchedule(operation, { times_ns: timesNs, until_ns: untilNs }) {
  for (let number = 0; timesNs === null || number < timesNs.length; number++) {
    const dueNs = timesNs?.[number] ?? nowNs();
    if (dueNs > nowNs()) await sleep(Math.ceil((dueNs - nowNs()) / NS_PER_MS));
    const beganNs = nowNs();
    if (beganNs > untilNs) return;
    const path = await operation();
    console.log(JSON.stringify([dueNs, beganNs, nowNs(), path]));
  }
}

async function main() {
  await using truck = await connect(process.argv[2], { namespace: "bench" });
  console.log(`ready ${process.version}`);
  for await (const line of createInterface(process.stdin)) {
    await followSchedule(() => truck.tempFile({ fallback: true }, write), JSON.parse(line));
    console.log("null");
  }
}

main();
