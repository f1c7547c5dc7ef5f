// The client's entry point; index.d.ts documents it. Each call checks its arguments and hands the work to thread.js.
"use strict";

const { CALL, DURATION, FLAG, FUNCTION, SIGNAL, TEXT, check, checkOptions, msOf } = require("./arguments");
const { Thread } = require("./bridge");
const erasing = require("./erase");
const { EventsLost, GarbageTruckError } = require("./error");
const { hostId } = require("./host");
const { ACQUIRE, RELEASE, RENEW, Lease } = require("./leases");
const { acquireRequest, asyncDispose, idOf, openSession, release, renew } = require("./leases");
const { Leasing } = require("./leasing");
const { LISTS, Watch, get, list } = require("./reads");
const { VARIABLES, settingsOf } = require("./settings");
const { temporaryCalls } = require("./temporary");
const { Worker } = require("./worker");

const CONCURRENCY_DEFAULT = 8;
const CONCURRENCY_MAX = 100;
const CONCURRENCY = [
  `a number from 1 to ${CONCURRENCY_MAX}`,
  (value) => Number.isInteger(value) && value >= 1 && value <= CONCURRENCY_MAX,
];
const SESSION = { holder: TEXT, ttlMs: DURATION, resume: FLAG };
const OFFER = { concurrency: CONCURRENCY, fences: FLAG, name: TEXT };
const WORK = { ...OFFER, observe: FUNCTION, onReady: FUNCTION, root: TEXT, signal: SIGNAL };

class Truck {
  #thread;
  #leasing;

  constructor(thread) {
    const leasing = new Leasing(thread);
    this.#thread = thread;
    this.#leasing = leasing;
    Object.assign(this, temporaryCalls((work) => work(leasing)));
  }

  static {
    for (const [name, row] of Object.entries(LISTS)) {
      this.prototype[name] = function (options) {
        return list(this.#thread, row, options);
      };
    }
  }

  async session(options) {
    return openSession(this.#thread, checkOptions(options, SESSION));
  }

  async acquire(resource, options) {
    const rules = { ...ACQUIRE, holder: TEXT, ttlMs: DURATION, renewed: FLAG };
    const request = acquireRequest(resource, checkOptions(options, rules));
    const known = await this.#thread.run("acquire", [request, request.timeoutMs]);
    if (request.unkeep) this.#thread.post("forgetKeep", [request.resource]);
    return new Lease(this.#thread, { ...known, request });
  }

  async renew(lease, options) {
    return renew(this.#thread, idOf(lease), checkOptions(options, RENEW));
  }

  async release(lease, options) {
    await release(this.#thread, idOf(lease), checkOptions(options, { ...RELEASE, onBehalf: FLAG, reason: TEXT }));
  }

  async getLease(lease, options) {
    return (await get(this.#thread, "LeaseService.GetLease", "leaseId", idOf(lease), options)).lease;
  }

  async getResource(resource, options) {
    return (await get(this.#thread, "ResourceService.GetResource", "resource", resource, options)).resource;
  }

  async explain(resource, options) {
    const { header, ...story } = await get(this.#thread, "ResourceService.Explain", "resource", resource, options);
    return { ...story, clockMs: header.clockMs };
  }

  watch(options) {
    return new Watch(this.#thread, options);
  }

  async cleanupNow(resource, options) {
    const { reason, actor, timeoutMs } = checkOptions(options, { ...CALL, reason: TEXT, actor: TEXT });
    const request = { resource: check("resource", resource, TEXT), verdict: "VERDICT_NOW", reason };
    request.actor = actor || (await this.#thread.run("defaultHolder"));
    await this.#thread.run("call", ["CleanupService.Settle", request, timeoutMs]);
  }

  async erase(thing, options) {
    return erasing.erase(this.#leasing, thing, options);
  }

  async hold(resource, options) {
    const rules = { ...CALL, reason: TEXT, holdId: TEXT, durationMs: DURATION };
    const { timeoutMs, ...request } = checkOptions(options, rules);
    if (request.durationMs !== undefined) msOf("durationMs", request.durationMs); // 0 would mean for ever
    request.resource = check("resource", resource, TEXT);
    return (await this.#thread.run("read", ["ResourceService.Hold", request, timeoutMs])).holdId;
  }

  async unhold(resource, holdId, options) {
    const request = { resource: check("resource", resource, TEXT), holdId: check("holdId", holdId, TEXT) };
    await this.#thread.run("call", ["ResourceService.Unhold", request, checkOptions(options, CALL).timeoutMs]);
  }

  async work(handler, clean, options) {
    const { concurrency = CONCURRENCY_DEFAULT, fences, name, signal, ...others } = checkOptions(options, WORK);
    const offer = { handler: check("handler", handler, TEXT), concurrency, fences, name };
    const worker = new Worker(this.#thread, { ...others, clean: check("function", clean, FUNCTION) });
    if (!signal?.aborted) await this.#thread.beforeClose(worker.work(offer, signal));
  }

  async close() {
    for (const close of this.#thread.closers) close();
    for (const stop of this.#thread.watches) stop();
    for (const worker of this.#thread.workers.values()) worker.leave();
    const sessions = [...this.#thread.states.values()].filter((each) => !each.session);
    const results = await Promise.allSettled(sessions.map((each) => each.owner.close()));
    await Promise.allSettled([...this.#thread.closings, this.#thread.run("keepsRepeated")]);
    await this.#thread.run("finishPostponed").catch(() => {});
    await this.#thread.stop("the client was closed");
    for (const result of results) if (result.status === "rejected") throw result.reason;
  }

  [asyncDispose]() {
    return this.close();
  }
}

async function start(settings) {
  const thread = new Thread();
  const { endpoints, token, tokenFile, tls } = settings;
  thread.access = { endpoints, hasCredentials: Boolean(token || tokenFile || tls) };
  thread.failFast = settings.failFast;
  thread.timeoutMs = settings.timeoutMs;
  try {
    await thread.run("connect", [settings]);
  } catch (error) {
    await thread.stop(error.message);
    throw error;
  }
  if (settings.failFast) thread.closeAtExit();
  return thread;
}

async function connect(endpoints, options) {
  return new Truck(await start(settingsOf(endpoints, options)));
}

// -- The module's own client ------------------------------------------------------------------------------------------

/** By the variables' values: `{ started, leasing, calls }`. An outdated client stays while it has calls or blocks. */
const clients = new Map();

async function withOwnClient(work) {
  const key = JSON.stringify(VARIABLES.map((name) => process.env[`GARBAGETRUCK_${name}`]));
  if (!clients.has(key) || clients.get(key).leasing?.thread.stopped) {
    for (const [outdated, { leasing, calls }] of clients) {
      if (!calls && leasing?.isIdle && clients.delete(outdated)) new Truck(leasing.thread).close().catch(() => {});
    }
    const started = start(settingsOf()).then((thread) => (client.leasing = new Leasing(thread)));
    const client = { started, calls: 0 };
    started.catch(() => clients.delete(key));
    clients.set(key, client);
  }
  const client = clients.get(key);
  client.calls++;
  try {
    return await work(await client.started);
  } finally {
    client.calls--;
  }
}

const { tempDir, tempFile, use } = temporaryCalls(withOwnClient);
const erase = (thing, options) => withOwnClient((leasing) => erasing.erase(leasing, thing, options));

module.exports = { connect, erase, EventsLost, GarbageTruckError, hostId, tempDir, tempFile, use };
