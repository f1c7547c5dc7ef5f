// The server of test_express.py: two workers of `cluster` serve the manual's recipe until standard input ends.
// The first word of an upload names what happens in its block. Each event is a JSON line in the log.
"use strict";

const cluster = require("node:cluster");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const express = require("express");
const multer = require("multer");
const client = require("garbagetruck-cluster");

const { log, recipe, ttlMs, stallMs } = JSON.parse(process.argv[2]);
const note = (event, fields) => fs.appendFileSync(log, `${JSON.stringify({ event, pid: process.pid, ...fields })}\n`);

const WORK = {
  plain: () => sleep(50),
  slow: () => sleep(stallMs),
  stuck: () => new Promise(() => {}),
  stall: () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, stallMs),
  recycle: () => (cluster.worker.disconnect(), sleep(50)),
  kill: () => process.kill(process.pid, "SIGKILL"),
};

async function convert(file) {
  const [work] = fs.readFileSync(file, "ascii").split(" ");
  note(work, { file });
  await WORK[work]();
  return fs.statSync(file).size;
}

async function tempDir(options, body) {
  let hasBegun = false;
  const observed = async (work) => {
    hasBegun = true;
    try {
      return await body(work);
    } finally {
      note(fs.existsSync(work.path) ? "intact" : "deleted");
    }
  };
  note("called");
  try {
    await client.tempDir({ ...options, ttlMs, graceMs: 0 }, observed);
  } catch (error) {
    if (options.signal?.aborted) note(hasBegun ? "aborted within" : "aborted before");
    else if (!/^Request (aborted|closed)/.test(error.message)) note("failed", { error: error.stack });
    throw error;
  } finally {
    note("settled");
  }
}

function serve() {
  const app = express();
  const names = { app, convert, multer, promisify, tempDir };
  new Function(...Object.keys(names), recipe.replace(/^import .*/gm, ""))(...Object.values(names));
  app.use((error, req, res, next) => res.status(500).end());
  const server = app.listen(0, "127.0.0.1", () => note("listening", server.address()));
  setInterval(gc, 200).unref();
}

function supervise() {
  let isEnding = false;
  cluster.schedulingPolicy = cluster.SCHED_NONE; // otherwise a connection on its way to a killed worker hangs
  cluster.on("exit", ({ process: { pid } }, code, signal) => {
    note("exit", { pid, status: signal ?? code });
    if (!isEnding) cluster.fork();
  });
  process.stdin.resume().on("end", () => ((isEnding = true), cluster.disconnect()));
  cluster.fork();
  cluster.fork();
}

if (cluster.isPrimary) supervise();
else serve();
