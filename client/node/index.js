// The client as a program sees it; index.d.ts documents it. This file checks arguments, hands the work to thread.js,
// and judges each deadline itself, so a loss or a doubt is reported even if that thread hangs. A loss is final.
"use strict";

const { EventEmitter } = require("node:events");
const path = require("node:path");
const { inspect } = require("node:util");
const { MessageChannel, Worker: NodeThread, receiveMessageOnPort } = require("node:worker_threads");
const { DURATION, FLAG, TEXT, check, checkOptions, isRecord } = require("./arguments");
const { CLOCK_CHECK_MS_MAX, OVERDUE, remainingMs } = require("./deadline");
const { GarbageTruckError, invalid, isOver, sessionIsOver } = require("./error");
const { hostId } = require("./host");
const { Worker } = require("./worker");

const ENDPOINTS_DEFAULT = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";
const TIMEOUT_MS_DEFAULT = 5000;
const SESSION_TTL_MS_DEFAULT = 10_000;
const CONCURRENCY_DEFAULT = 8;
const CONCURRENCY_MAX = 100;
const asyncDispose = Symbol.asyncDispose ?? Symbol.for("nodejs.asyncDispose");

// -- Arguments --------------------------------------------------------------------------------------------------------

const TEXTS = ["an object of strings", (value) => isRecord(value) && Object.entries(value).flat().every(TEXT[1])];
const CLEANUP = [
  'like { handler: "file", path: "a" } with strings as values, or a list of such',
  (value) => [value].flat().every((each) => TEXTS[1](each) && each.handler),
];
const TLS = ["true, false, or an object of paths", (value) => FLAG[1](value) || isRecord(value)];
const SIGNAL = ["an AbortSignal", (value) => value instanceof AbortSignal];
const FUNCTION = ["a function", (value) => typeof value === "function"];
const CONCURRENCY = [
  `a number from 1 to ${CONCURRENCY_MAX}`,
  (value) => Number.isInteger(value) && value >= 1 && value <= CONCURRENCY_MAX,
];
const CALL = { timeoutMs: DURATION };
const RESOURCE = { cleanup: CLEANUP, graceMs: DURATION, labels: TEXTS, existing: FLAG, unkeep: FLAG };
const ACQUIRE = { ...CALL, ...RESOURCE, requestId: TEXT };
const SESSION_ACQUIRE = { ...ACQUIRE, signal: SIGNAL };
const SESSION = { holder: TEXT, ttlMs: DURATION, resume: FLAG };
const RELEASE = { ...CALL, keepResource: FLAG };
const OFFER = { concurrency: CONCURRENCY, fences: FLAG, name: TEXT };
const WORK = { ...OFFER, observe: FUNCTION, onReady: FUNCTION, root: TEXT, signal: SIGNAL };

function acquireRequest(resource, { cleanup = [], ...fields }) {
  const cleanups = [cleanup].flat().map(({ handler, ...parameters }) => ({ handler, parameters }));
  check("resource", resource, TEXT);
  return { ...fields, resource, ...(cleanups.length > 1 ? { cleanups } : { cleanup: cleanups[0] }) };
}

function settingsOf(given, options) {
  const rules = { ...CALL, namespace: TEXT, token: TEXT, tokenFile: TEXT, tls: TLS };
  const variable = (name) => process.env[`GARBAGETRUCK_${name.toUpperCase()}`] || undefined;
  const files = (find) => ({ authority: find("authority"), certificate: find("certificate"), key: find("key") });
  const absolute = (file) => file && path.resolve(file);
  let { namespace, timeoutMs = TIMEOUT_MS_DEFAULT, token, tokenFile, tls } = checkOptions(options, rules);
  if (given === undefined) namespace ??= variable("namespace");
  const endpoints = String(given ?? variable("endpoints") ?? ENDPOINTS_DEFAULT).split(",").map((each) => each.trim());
  if (!endpoints.every((each) => Number(/^[^/\s]+:([1-9]\d*)$/.exec(each)?.[1]) < 2 ** 16)) {
    throw invalid("endpoints", "must be host:port, or several separated by commas");
  }
  if (token === undefined && tokenFile === undefined) [token, tokenFile] = [variable("token"), variable("token_file")];
  const variables = files((name) => variable(`tls_${name}`));
  tls ??= Object.values(variables).some(Boolean) && variables;
  if (isRecord(tls)) checkOptions(tls, { authority: TEXT, certificate: TEXT, key: TEXT });
  tls &&= files((name) => absolute(tls[name]));
  const isLoopback = (each) => /^(localhost|\[::1\]|127\.[\d.]+):/.test(each);
  if ((token || tokenFile) && !tls && !endpoints.every(isLoopback)) {
    process.emitWarning("the token travels unencrypted; use TLS and the nodes' TLS ports", "GarbageTruckWarning");
  }
  return { endpoints, namespace, timeoutMs, token, tokenFile: absolute(tokenFile), tls };
}

// -- The client's thread ----------------------------------------------------------------------------------------------

/** Keeps the process alive while a call is in flight or a session is open. */
class Thread {
  /** The `State` of each open session and of its leases, by key. */
  states = new Map();
  /** The workers that have not left, by key. */
  workers = new Map();
  /** The promises that a close waits for: of workers, and of the sessions that are closing. */
  closings = new Set();
  #thread;
  #port;
  #pending = new Map();
  #numbers = 0;
  #stopped = "";
  #lastWarning;

  constructor() {
    const { port1, port2: port } = new MessageChannel();
    this.#port = port1.on("message", (message) => this.#receive(message));
    // The program's own flags, such as --input-type, do not suit the thread.
    const options = { workerData: { port }, transferList: [port], execArgv: [] };
    this.#thread = new NodeThread(path.join(__dirname, "thread.js"), options);
    this.#thread.on("error", (error) => this.stop(`the client's thread failed: ${error.message}`)).unref();
  }

  newKey() {
    return ++this.#numbers;
  }

  /** `adopt` takes the result at once, so that no later message about it is missed. */
  run(command, parameters = [], adopt = (result) => result) {
    return new Promise((resolve, reject) => {
      if (this.#stopped) throw new GarbageTruckError("unavailable", this.#stopped);
      const number = this.newKey();
      this.#port.postMessage({ number, command, parameters });
      this.#pending.set(number, { resolve: (result) => resolve(adopt(result)), reject });
      this.#port.ref();
    });
  }

  /** Send a command whose result does not matter. */
  post(command, parameters) {
    this.run(command, parameters).catch(() => {});
  }

  beforeClose(promise) {
    this.closings.add(promise);
    return promise.finally(() => this.closings.delete(promise));
  }

  /** Take the renewals that arrived while the event loop was blocked. */
  catchUp() {
    for (let next; (next = receiveMessageOnPort(this.#port)); ) this.#receive(next.message);
  }

  async stop(why) {
    this.#stopped ||= why;
    for (const { reject } of this.#pending.values()) reject(new GarbageTruckError("outcome-unknown", why));
    this.#pending.clear();
    for (const state of this.states.values()) state.lose(why);
    await this.#thread.terminate();
    this.#port.close();
  }

  #receive({ number, result, error, warning, key, ...change }) {
    const call = this.#pending.get(number);
    this.#pending.delete(number);
    if (error) call?.reject(error.kind ? new GarbageTruckError(error.kind, error.message, error) : error);
    else call?.resolve(result);
    (this.states.get(key) ?? this.workers.get(key))?.update(change);
    if (warning && warning !== this.#lastWarning) process.emitWarning(warning, "GarbageTruckWarning");
    this.#lastWarning = warning ?? this.#lastWarning;
    if (!this.#pending.size && !this.states.size && !this.#stopped) this.#port.unref();
  }
}

/** What is known of a lease or session. A lease with a `session` shares its deadline. A lone lease has no `key`. */
class State {
  abort = new AbortController();
  leases = new Set();
  ended = false;
  /** Whether a body of `withLease` runs on this lease. */
  isInBlock = false;
  #timer;

  constructor(owner, thread, { record, deadline, key, session, resume = session?.resume, isInBlock = false }) {
    Object.assign(this, { owner, thread, record, deadline, key, session, resume, isInBlock });
    if (key) thread.states.set(key, this);
    session?.leases.add(this);
    if (record.endReason) this.lose("it was over before it was answered");
  }

  get remainingMs() {
    this.thread.catchUp();
    const left = this.session?.remainingMs ?? remainingMs(this.deadline);
    if (!left && !this.resume) this.lose(OVERDUE);
    return this.ended ? 0 : left;
  }

  get isActive() {
    return this.remainingMs > 0 || !this.ended;
  }

  /** Report the loss when the deadline passes. */
  watch() {
    clearTimeout(this.#timer);
    const left = this.remainingMs;
    if (left && !this.session) this.#timer = setTimeout(() => this.watch(), Math.min(left, CLOCK_CHECK_MS_MAX)).unref();
  }

  update({ lost, event, ...fields }) {
    Object.assign(this, fields);
    if (lost) this.lose(lost);
    if (event) setImmediate(() => this.owner.emit(event));
  }

  end() {
    this.ended = true;
    this.thread.states.delete(this.key);
    this.session?.leases.delete(this);
    for (const lease of this.leases) lease.end();
  }

  lose(why) {
    if (this.ended) return;
    this.ended = true;
    const { id, resource } = this.record;
    const subject = resource ? `the lease on ${JSON.stringify(resource)}` : `session ${id}`;
    const error = new GarbageTruckError("lost", `${subject} is lost: ${why}`);
    this.abort.abort(error);
    for (const lease of this.leases) lease.lose(`its session is lost: ${why}`);
    this.end();
    if (!resource) this.thread.post("session", [this.key, "overdue"]);
    setImmediate(() => this.owner.emit("lost", error));
  }
}

// -- The public classes -----------------------------------------------------------------------------------------------

const states = new WeakMap();

class Held extends EventEmitter {
  constructor(thread, known, fields) {
    super();
    const state = new State(this, thread, known);
    states.set(this, state);
    for (const name of ["id", "namespace", "holder", "ttlMs", ...fields]) {
      Object.defineProperty(this, name, { get: () => state.record[name] });
    }
    this.once("newListener", () => state.watch());
  }

  get remainingMs() {
    return states.get(this).remainingMs;
  }

  get signal() {
    states.get(this).watch();
    return states.get(this).abort.signal;
  }

  get lost() {
    return !this.remainingMs && states.get(this).abort.signal.aborted;
  }

  get inDoubt() {
    return !this.remainingMs && !states.get(this).ended;
  }

  toJSON() {
    const { id, resource, holder, fencingToken, remainingMs, lost, inDoubt } = this;
    const ofLease = resource && { resource, fencingToken };
    return { id, ...ofLease, holder, remainingMs: Math.floor(remainingMs), lost, inDoubt };
  }

  [inspect.custom]() {
    return `${this.constructor.name} ${inspect(this.toJSON())}`;
  }
}

class Lease extends Held {
  constructor(thread, known) {
    const answered = ["similarResource", "kept", "containsKept"];
    super(thread, known, ["resource", "fencingToken", "labels", "sessionId", ...answered]);
  }

  async renew(options) {
    const { timeoutMs } = checkOptions(options, CALL);
    states.get(this).abort.signal.throwIfAborted();
    const { message, sent } = await this.#call("Renew", {}, timeoutMs);
    states.get(this).deadline = { sent, ms: message.remainingMs };
    this.signal.throwIfAborted();
    return this.remainingMs;
  }

  async release(options) {
    const { keepResource, timeoutMs } = checkOptions(options, RELEASE);
    const state = states.get(this);
    if (!state.session || state.ended) {
      await this.#call("Release", { keepResource }, timeoutMs);
      return state.end();
    }
    // If keeping fails, the lease goes on protecting the resource. Otherwise the heartbeat repeats the release.
    const how = { keepResource, timeoutMs };
    try {
      await state.thread.run("session", [state.session.key, "release", state.key, how], () => state.end());
    } finally {
      if (!keepResource) state.end();
    }
  }

  async #call(method, fields, timeoutMs) {
    const state = states.get(this);
    try {
      return await state.thread.run("call", [`LeaseService.${method}`, { leaseId: this.id, ...fields }, timeoutMs]);
    } catch (error) {
      if (isOver(error) && !state.session) state.lose(error.message);
      throw error;
    }
  }
}

class Session extends Held {
  constructor(thread, known) {
    super(thread, known, []);
    setImmediate(() => states.get(this).watch());
  }

  get leases() {
    return [...states.get(this).leases].map((each) => each.owner);
  }

  async acquire(resource, options) {
    return this.#acquire(resource, checkOptions(options, SESSION_ACQUIRE), false);
  }

  /** An aborted acquire rejects at once. Its call goes on, and the lease that nobody waits for is discarded. */
  async #acquire(resource, { signal, ...options }, isInBlock) {
    const request = acquireRequest(resource, options);
    const session = states.get(this);
    const { thread } = session;
    signal?.throwIfAborted();
    if (!session.isActive) throw sessionIsOver();
    const key = thread.newKey();
    return new Promise((resolve, reject) => {
      const abort = () => reject(signal.reason);
      const adopt = ({ record }) => {
        if (!signal?.aborted && !session.ended) return resolve(new Lease(thread, { record, key, session, isInBlock }));
        thread.post("session", [session.key, "discard", key]);
        reject(sessionIsOver());
      };
      signal?.addEventListener("abort", abort);
      const answered = thread.run("session", [session.key, "acquire", key, request, isInBlock], adopt);
      answered.catch(reject).finally(() => signal?.removeEventListener("abort", abort));
    });
  }

  async withLease(resource, options, body) {
    const { keepResource, ...others } = checkOptions(options, { ...SESSION_ACQUIRE, ...RELEASE });
    check("body", body, FUNCTION);
    const lease = await this.#acquire(resource, others, true);
    const { timeoutMs } = others;
    let result;
    try {
      lease.signal.throwIfAborted();
      result = await body(lease);
      lease.signal.throwIfAborted();
    } catch (error) {
      await this.#leave(lease, { timeoutMs }).catch(() => {}); // the body's error matters more
      throw error;
    }
    if (states.get(lease).ended) await lease.release({ keepResource, timeoutMs }); // the body has released it
    else await this.#leave(lease, { keepResource, timeoutMs });
    return result;
  }

  async #leave(lease, how) {
    const state = states.get(lease);
    state.isInBlock = false;
    try {
      await state.thread.run("session", [state.session.key, "leave", state.key, how], () => state.end());
    } finally {
      if (!how.keepResource) state.end();
    }
  }

  async close() {
    const state = states.get(this);
    const { thread, key } = state;
    if (!state.isActive) return this.lost ? thread.post("session", [key, "abandon"]) : undefined;
    for (const lease of state.leases) if (lease.isInBlock) lease.lose("its session was closed while it was in use");
    state.end();
    await thread.beforeClose(thread.run("session", [key, "close"]));
  }

  [asyncDispose]() {
    return this.close();
  }
}

class Truck {
  #thread;

  constructor(thread) {
    this.#thread = thread;
  }

  async session(options) {
    const { holder, ttlMs = SESSION_TTL_MS_DEFAULT, resume = false } = checkOptions(options, SESSION);
    const key = this.#thread.newKey();
    const adopt = (known) => new Session(this.#thread, { ...known, key, resume });
    return this.#thread.run("open", [key, { holder, ttlMs }, resume], adopt);
  }

  async acquire(resource, options) {
    const rules = { ...ACQUIRE, holder: TEXT, ttlMs: DURATION, renewed: FLAG };
    const request = acquireRequest(resource, checkOptions(options, rules));
    return new Lease(this.#thread, await this.#thread.run("acquire", [request, request.timeoutMs]));
  }

  async cleanupNow(resource, options) {
    const { reason, actor, timeoutMs } = checkOptions(options, { ...CALL, reason: TEXT, actor: TEXT });
    const request = { resource: check("resource", resource, TEXT), verdict: "VERDICT_NOW", reason };
    request.actor = actor || (await this.#thread.run("defaultHolder"));
    await this.#thread.run("call", ["CleanupService.Settle", request, timeoutMs]);
  }

  async work(handler, clean, options) {
    const { concurrency = CONCURRENCY_DEFAULT, fences, name, signal, ...others } = checkOptions(options, WORK);
    const offer = { handler: check("handler", handler, TEXT), concurrency, fences, name };
    const worker = new Worker(this.#thread, { ...others, clean: check("function", clean, FUNCTION) });
    if (!signal?.aborted) await this.#thread.beforeClose(worker.work(offer, signal));
  }

  async close() {
    for (const worker of this.#thread.workers.values()) worker.leave();
    const sessions = [...this.#thread.states.values()].filter((each) => !each.session);
    const results = await Promise.allSettled(sessions.map((each) => each.owner.close()));
    await Promise.allSettled(this.#thread.closings);
    await this.#thread.stop("the client was closed");
    for (const result of results) if (result.status === "rejected") throw result.reason;
  }

  [asyncDispose]() {
    return this.close();
  }
}

async function connect(endpoints, options) {
  const settings = settingsOf(endpoints, options);
  const thread = new Thread();
  try {
    await thread.run("connect", [settings]);
  } catch (error) {
    await thread.stop(error.message);
    throw error;
  }
  return new Truck(thread);
}

module.exports = { connect, GarbageTruckError, hostId };
