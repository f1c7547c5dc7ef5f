// The client's own thread: it makes the calls and sends the heartbeats, so a blocked event loop loses no session.
//
// bridge.js sends commands, and names each session, lease, worker and watch by a key. This thread reports by that key.
"use strict";

const { port } = require("node:worker_threads").workerData;
const { prepareLease, prepareThing } = require("./before_keep");
const { acquire, call, connect, defaultHolder, read, release, temporaryHolder } = require("./calls");
const { endTicket, endTicketOrPostpone, outage, postponed, takeBack } = require("./calls");
const { makeDurable, syncParents } = require("./durability");
const { sessionIsOver } = require("./error");
const { Heartbeat } = require("./heartbeat");
const { forgetKeep, keepsRepeated, noteKeep, noteKeepOf, notePlace, repetitionOf } = require("./keeps");
const { fileBeingWritten } = require("./open_files");
const { Poller } = require("./poller");
const ticketEnds = require("./ticket_ends");
const { Watcher } = require("./watcher");

const sessions = new Map();
const pollers = new Map();
const watchers = new Map();

const COMMANDS = {
  connect,
  call,
  acquire(request, timeoutMs) {
    outage().admit(timeoutMs);
    return acquire(request, timeoutMs);
  },
  async release(request, timeoutMs) {
    if (request.keepResource) await prepareLease(request.leaseId, { timeoutMs });
    await release(request, timeoutMs);
  },
  read,
  defaultHolder,
  temporaryHolder,
  endTicket(ticket) {
    const confirmLeases = () => Promise.all([...sessions.values()].map((each) => each.confirmLeasesOf(ticket)));
    return outage().failFast ? endTicketOrPostpone(ticket, confirmLeases) : endTicket(ticket);
  },
  endTicketSoon: (ticket) => ticketEnds.add(ticket, () => COMMANDS.endTicket(ticket)),
  takeBack: (request) => postponed().send(() => takeBack(request)),
  outage: (method, ...parameters) => outage()[method](...parameters),
  isDown: () => outage().isDown,
  finishPostponed: () => Promise.all([ticketEnds.finish(), postponed().finish()]),
  fileBeingWritten,
  makeDurable,
  syncParents,
  prepareThing,
  noteKeep,
  noteKeepOf,
  noteLoneKeep: (lease) => noteKeep(lease.record.resource, repetitionOf(lease)),
  notePlace,
  forgetKeep,
  keepsRepeated,
  async open(key, request, resume, isBackground) {
    if (!isBackground) outage().admit(); // a block decides about that before its first call
    const heartbeat = new Heartbeat(key, resume, isBackground);
    const known = await heartbeat.open(request);
    sessions.set(key, heartbeat);
    heartbeat.keepAlive().then(() => sessions.delete(key));
    return known;
  },
  session(key, method, ...parameters) {
    if (!sessions.has(key)) throw sessionIsOver();
    return sessions.get(key)[method](...parameters);
  },
  closeSessions: (keys) => Promise.allSettled(keys.map((key) => sessions.get(key)?.close())),
  async runAndNotify(command, parameters, done) {
    await COMMANDS[command](...parameters);
    Atomics.store(done, 0, 1);
    Atomics.notify(done, 0);
  },
  poll: (key, offer) => pollers.set(key, new Poller(key, offer)).get(key).poll(),
  poller: (key, method, ...parameters) => pollers.get(key)?.[method](...parameters),
  dropPoller: (key) => pollers.delete(key),
  watch: (key, filter, patienceMs) => watchers.set(key, new Watcher(filter, patienceMs)).get(key).next(),
  nextEvents: (key) => watchers.get(key).next(),
  stopWatch: (key) => watchers.get(key).stop().finally(() => watchers.delete(key)),
};

port.on("message", async ({ number, command, parameters }) => {
  try {
    port.postMessage({ number, result: await COMMANDS[command](...parameters) });
  } catch (error) {
    // Only built-in errors keep their class between threads, and none keeps its fields.
    const fields = { ...error, message: error.message };
    port.postMessage({ number, error: error.kind || error.syscall ? fields : error });
  }
});
