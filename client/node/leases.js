// Leases and sessions as a program sees them. They judge each deadline on the program's thread, so a loss or a doubt is
// reported even if the client's thread hangs. A loss is final.
"use strict";

const { EventEmitter } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { inspect } = require("node:util");
const { CALL, DURATION, FLAG, SIGNAL, TEXT, TEXTS, check, checkBody, checkOptions } = require("./arguments");
const { CLOCK_CHECK_MS_MAX, OVERDUE, now, remainingMs } = require("./deadline");
const { GarbageTruckError, invalid, isBeingErased, isOver, mayHaveApplied, sessionIsOver } = require("./error");
const { emitWarning } = require("./text");

const SESSION_TTL_MS_DEFAULT = 10_000;
const asyncDispose = Symbol.asyncDispose ?? Symbol.for("nodejs.asyncDispose");
const CLEANUP = [
  'like { handler: "file", path: "a" } with strings as values, or a list of such',
  (value) => [value].flat().every((each) => TEXTS[1](each) && each.handler),
];
const UNKEEP = ['true or false, or "all"', (value) => FLAG[1](value) || value === "all"];
const RESOURCE = { cleanup: CLEANUP, graceMs: DURATION, labels: TEXTS, existing: FLAG, unkeep: UNKEEP };
const ACQUIRE = { ...CALL, ...RESOURCE, requestId: TEXT };
const SESSION_ACQUIRE = { ...ACQUIRE, signal: SIGNAL };
const RENEW = { ...CALL, ttlMs: DURATION };
const SHARED = "is that of a scratch folder, which other blocks share; leave the block instead, or call `keepAs`";
const RELEASE = { ...CALL, keepResource: FLAG };

function acquireRequest(resource, { cleanup = [], ...fields }) {
  const cleanups = [cleanup].flat().map(({ handler, ...parameters }) => ({ handler, parameters }));
  check("resource", resource, TEXT);
  if (fields.unkeep === "all") Object.assign(fields, { unkeep: true, unkeepAll: true });
  return { ...fields, resource, ...(cleanups.length > 1 ? { cleanups } : { cleanup: cleanups[0] }) };
}

/** What is known of a lease or session. A lease with a `session` shares its deadline. A lone lease has no `key`. */
class State {
  abort = new AbortController();
  leases = new Set();
  ended = false;
  /** Whether a body of `withLease` runs on this lease. */
  isInBlock = false;
  isKept = false;
  /** It is the lease of a scratch folder, which only the client may release. */
  isShared = false;
  /** The keep that is under way. */
  keeping;
  #timer;
  #ttlChangedMs = -Infinity;

  constructor(owner, thread, { record, request, deadline, key, session, resume = session?.resume, isInBlock = false }) {
    Object.assign(this, { owner, thread, record, request, deadline, key, session, resume, isInBlock });
    if (key) thread.states.set(key, this);
    session?.leases.add(this);
    if (record.resource) thread.leases.add(record.id, this);
    if (record.endReason) this.lose("the lease ended before the response to its acquire arrived");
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
    if (fields.record?.resource) this.thread.leases.add(fields.record.id, this);
    if (lost) this.lose(lost);
    if (event) setImmediate(() => this.owner.emit(event));
  }

  /** Note a lone lease's renewal. If it is uncertain, or overlapped a change of the TTL, it extends nothing. */
  renewed(deadline, { ttlMs, isCertain = true }) {
    const isLatest = isCertain && deadline.sent.monotonicMs >= this.#ttlChangedMs;
    if (isLatest || (ttlMs && remainingMs(deadline) < remainingMs(this.deadline))) this.deadline = deadline;
    if (ttlMs) this.#ttlChangedMs = now().monotonicMs;
    if (ttlMs && isCertain) this.record.ttlMs = ttlMs;
    this.watch();
  }

  end() {
    this.ended = true;
    this.thread.forget(this.key);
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
    const how = checkOptions(options, RENEW);
    states.get(this).abort.signal.throwIfAborted();
    await renew(states.get(this).thread, this.id, how);
    this.signal.throwIfAborted();
    return this.remainingMs;
  }

  async release(options) {
    const { keepResource, timeoutMs } = checkOptions(options, RELEASE);
    const state = states.get(this);
    if (state.isShared) throw invalid("lease", SHARED);
    if (!state.session || state.ended) return release(state.thread, this.id, { keepResource, timeoutMs });
    await endInSession(state, "release", { keepResource, timeoutMs });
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
    return acquireIn(this, resource, checkOptions(options, SESSION_ACQUIRE), false);
  }

  async withLease(resource, options, body) {
    const { keepResource, ...others } = checkOptions(options, { ...SESSION_ACQUIRE, ...RELEASE });
    const run = checkBody(body);
    const lease = await acquireIn(this, resource, { ...others, keepsOnSuccess: keepResource }, true);
    const { timeoutMs } = others;
    let result;
    try {
      lease.signal.throwIfAborted();
      const failures = [];
      result = await run(lease, (error) => failures.push(error));
      if (keepResource && failures.length) throw failures[0]; // what is kept would be incomplete
      lease.signal.throwIfAborted();
    } catch (error) {
      await leave(lease, { timeoutMs }).catch(() => {}); // the body's error matters more
      throw error;
    }
    const { ended, isKept } = states.get(lease); // the body may have released it
    if (!ended) await leave(lease, { keepResource, timeoutMs });
    else if (keepResource && !isKept) await lease.release({ keepResource, timeoutMs });
    return result;
  }

  async close() {
    const state = states.get(this);
    const { thread, key } = state;
    if (!state.isActive) return this.lost ? thread.post("session", [key, "abandon"]) : undefined;
    const inUse = [...state.leases].filter((lease) => lease.isInBlock && !lease.keeping);
    for (const lease of inUse) lease.lose("its session was closed while it was in use");
    state.end();
    await thread.beforeClose(thread.run("session", [key, "close"]));
  }

  [asyncDispose]() {
    return this.close();
  }
}

/** A session `isBackground` if only its leases shall keep the process alive. */
function openSession(thread, { holder, ttlMs = SESSION_TTL_MS_DEFAULT, ticket, resume = true, isBackground }) {
  const key = thread.newKey();
  return thread.run("open", [key, { holder, ttlMs, ticket }, resume, isBackground], (known) => {
    const session = new Session(thread, { ...known, key, resume });
    if (isBackground) letProcessEnd(session);
    return session;
  });
}

/** The session or lease goes on, but it does not keep the process alive any more. */
function letProcessEnd(held) {
  const { thread, key, ended } = states.get(held);
  if (!ended) thread.addBackground(key);
}

/** An aborted acquire rejects at once. Its call goes on, and the lease that nobody waits for is discarded. */
async function acquireIn(owner, resource, { signal, ...options }, isInBlock) {
  const request = acquireRequest(resource, options);
  const session = states.get(owner);
  const { thread } = session;
  signal?.throwIfAborted();
  if (!session.isActive) throw sessionIsOver();
  const key = thread.newKey();
  const answered = thread.run("session", [session.key, "acquire", key, request, isInBlock], ({ record }) => {
    if (!signal?.aborted && !session.ended) return new Lease(thread, { record, key, session, isInBlock });
    thread.post("session", [session.key, "discard", key]);
    return Promise.reject(sessionIsOver());
  });
  if (!signal) return await answered;
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    signal.addEventListener("abort", abort);
    answered.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

/** End the lease of a block. Its release must not overtake a keep for which the body has stopped waiting. */
async function leave(lease, how) {
  const state = states.get(lease);
  state.isInBlock = false;
  if (how.keepResource) await keepAndLeave(lease, how);
  else if (state.keeping) state.keeping.catch(() => leave(lease, how)).catch(() => {});
  else await endInSession(state, "leave", how);
}

/** End a block with a keep. If an erasure refuses that, the lease is released, because the erasure waits for it. */
async function keepAndLeave(lease, how) {
  const state = states.get(lease);
  const ending = endInSession(state, "leave", how);
  state.keeping.catch((error) => isBeingErased(error) && leave(lease, {})).catch(() => {});
  await ending;
}

/** Keep the thing of a block, which is at `place`. For the program that ends the lease, but not on the cluster. */
function keepThing(lease, place) {
  return endInSession(states.get(lease), "release", { keepResource: true, leaseStays: true, place });
}

const share = (lease) => void (states.get(lease).isShared = true);
const hasKept = (lease) => states.get(lease).isKept;

/** End a block's lease on a permanent thing, such as what `keepThing` has left. This never fails. */
async function leaveOptional(lease) {
  const state = states.get(lease);
  const { thread, session, key } = state;
  state.end();
  await thread.run("session", [session.key, "leaveOptional", key]).catch(() => {});
}

/** If keeping fails, the lease goes on protecting the resource. Otherwise the heartbeat repeats the release. */
async function endInSession(state, command, how) {
  const run = (asked, note) => state.thread.run("session", [state.session.key, command, state.key, asked], note);
  if (!how.keepResource) return void (await run(how, () => state.end()).finally(() => state.end()));
  const asked = state.resume ? { keepResource: true, leaseStays: how.leaseStays, place: how.place } : how;
  state.keeping ??= run(asked, () => ((state.isKept = true), state.end())).finally(() => (state.keeping = undefined));
  await confirmed(state.keeping, state.resume ? how.timeoutMs : undefined, JSON.stringify(state.record.resource));
}

/** Wait for a keep, which goes on after `timeoutMs`. */
async function confirmed(keeping, timeoutMs, thing) {
  const late = timeoutMs === undefined ? [] : [sleep(timeoutMs, "late", { ref: false })];
  if ((await Promise.race([keeping, ...late])) !== "late") return;
  keeping.catch((error) => emitWarning(`${thing} could not be kept: ${error.message}`));
  const text = `the keep of ${thing} is not confirmed yet; the client will retry it until it is closed`;
  throw new GarbageTruckError("outcome-unknown", text, { reason: "OUTCOME_UNKNOWN" });
}

/** Returns when the lease's session has been renewed, and has recovered its leases. */
function beatNow(lease) {
  const { thread, session } = states.get(lease);
  return thread.run("session", [session.key, "beatNow"]);
}

const generationOf = (lease) => states.get(lease).record.generation;

/** Where the thing is, if the acquire had a ticket but no resource. */
const placeOfTicket = (lease) => states.get(lease).record.place;

// -- By id ------------------------------------------------------------------------------------------------------------

function idOf(lease) {
  return lease instanceof Lease ? lease.id : check("lease", lease, ["a lease, or its id as a string", TEXT[1]]);
}

/** The leases of this client that have the id now. */
function heldAs(thread, id) {
  return thread.leases.all(id).filter((state) => state.record.id === id && !state.ended);
}

/** The end of a lease in a session is for the heartbeat to judge, because the session may resume. */
const heldAloneAs = (thread, id) => heldAs(thread, id).filter((state) => !state.session);

function noteLoss(thread, id, error) {
  if (isOver(error)) for (const state of heldAloneAs(thread, id)) state.lose(error.message);
  throw error;
}

/** Returns what is left of the lease, counted from when the call was sent. */
async function renew(thread, leaseId, { ttlMs, timeoutMs }) {
  const begun = now();
  const note = (deadline, how) => heldAloneAs(thread, leaseId).forEach((state) => state.renewed(deadline, how));
  const renewing = thread.run("call", ["LeaseService.Renew", { leaseId, ttlMs }, timeoutMs]);
  const { message, sent } = await renewing.catch((error) => {
    if (ttlMs && mayHaveApplied(error)) note({ sent: begun, ms: ttlMs }, { ttlMs, isCertain: false });
    noteLoss(thread, leaseId, error);
  });
  const deadline = { sent, ms: message.remainingMs };
  note(deadline, { ttlMs });
  return remainingMs(deadline);
}

/** A session releases its own leases. A release `onBehalf` is a loss for the code that holds the lease. */
async function release(thread, leaseId, { timeoutMs, ...how }) {
  const inSession = !how.onBehalf && heldAs(thread, leaseId).find((state) => state.session);
  if (inSession) await inSession.owner.release({ keepResource: how.keepResource, timeoutMs });
  else await thread.run("release", [{ leaseId, ...how }, timeoutMs]).catch((error) => noteLoss(thread, leaseId, error));
  if (how.keepResource && !inSession) {
    const [{ record, request } = {}] = heldAs(thread, leaseId);
    thread.post(...(record ? ["noteLoneKeep", [{ record, request }]] : ["noteKeepOf", [leaseId]]));
  }
  for (const state of heldAs(thread, leaseId)) {
    if (how.onBehalf) state.lose("it was released on behalf of its holder");
    else state.end();
  }
}

module.exports = {
  ACQUIRE, RELEASE, RENEW, SESSION_TTL_MS_DEFAULT, Lease,
  acquireIn, acquireRequest, asyncDispose, beatNow, confirmed, generationOf, hasKept, idOf, keepThing, leave,
  leaveOptional, letProcessEnd, openSession, placeOfTicket, release, renew, share,
};
