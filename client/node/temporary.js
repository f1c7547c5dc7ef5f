// The blocks of `tempDir`, `tempFile` and `use`: leases for programs that know only paths and URLs.
//
// - A keep goes through the block's own lease, which stays until the block ends, so that an erasure waits for it (I20).
// - A ticket ends only at the program's word, and no later than that block's lease.
// - A block waits for the calls that its body began, and fails with one whose failure the program never looked at.
// - An abort rejects the call at once. The protection lasts until the body has ended, or can never go on (I15).
"use strict";

const { randomBytes } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { inspect } = require("node:util");
const { CALL, COUNT, DURATION, FLAG, FUNCTION, SIGNAL, TEXT, TEXTS } = require("./arguments");
const { check, checkBody, checkOptions, isRecord, msOf } = require("./arguments");
const { GarbageTruckError, callSite, invalid, isGone, mayHaveApplied } = require("./error");
const { keepAs } = require("./keep_as");
const { SESSION_TTL_MS_DEFAULT, beatNow, confirmed, generationOf, keepThing, letProcessEnd } = require("./leases");
const { labelsOrProgram } = require("./host");
const { parseObjectUrl } = require("./object_stores");
const { isInBucket, isMissing, isNameGone, isThere, locationOf } = require("./places");
const fallbackThings = require("./fallback_things");
const { readVariable } = require("./settings");
const { emitWarning } = require("./text");

const SECRET_BYTES = 16;
const TAKE_BACK_MS = 1000; // how long the end of a block waits to take back a ticket that nobody got
const TICKET_FORM = /^gtt_[\w-]{40,}$/;
const ONLY_IN_BLOCK = "works only within the block, while the file or folder is protected";
const STILL_OPEN = "is still open for writing, so a receiver may get only a part; close it before handOver";
const TTL = ['a text with its unit, such as "1h" or "500ms"', TEXT[1]];
const AFFIX = [
  "a name without slashes; pass any folder as `dir`",
  (value) => value === null || (TEXT[1](value) && !/[/\\\0]/.test(value)),
];
const isDecimal = (mode) => mode > 0o777 && (mode & 0o600) !== 0o600 && /^[0-7]+$/.test(mode); // 644 means 0o1204
const MODE = [
  'permissions such as 0o644, with the "0o"',
  (value) => value === null || (COUNT[1](value) && value <= 0o7777 && !isDecimal(value)),
];
const LOCATION = ["a path, or a URL such as s3://bucket/tmp/", (value) => TEXT[1](value) && /^[^\0]+$/.test(value)];
const BODY = ["a function, as in `await tempDir(async (work) => …)`", FUNCTION[1]];
const UNREF = { ref: false };
const TERMS = { graceMs: DURATION, ttlMs: DURATION, labels: TEXTS, signal: SIGNAL };
const NEW = { ...TERMS, prefix: AFFIX, suffix: AFFIX, mode: MODE, fallback: FLAG };

/** A promise that knows whether the program has looked at it. `await` calls `then` of such a subclass. */
class Watched extends Promise {
  static [Symbol.species] = Promise;
  isWatched = false;
  isOver = false;

  then(...handlers) {
    this.isWatched = true;
    return super.then(...handlers);
  }

  /** A program that forgets `await` would otherwise queue this in place of a ticket. */
  toJSON() {
    throw new TypeError("this is only a promise; write `await` before the call");
  }

  [Symbol.toPrimitive]() {
    this.toJSON();
  }

  /** Resolves to the failure, if there is one. That does not count as a look. */
  get failure() {
    const end = (error) => ((this.isOver = true), error);
    return super.then(() => end(), end);
  }
}

/** One run of a body. `Leasing` and `keepAs` set its public fields. It refers to neither the body nor the signal. */
class Block {
  /** Ends an aborted block when its `#run` is collected, because nothing is left that could wake its body. */
  static #aborted = new FinalizationRegistry(async (block) => {
    for (const { failure } of block.#calls) await failure;
    await block.#end().catch(() => {});
  });

  /** That of the thing's owner. `leases` also has those of the folders with a link that leads to the thing. */
  lease = null;
  leases = [];
  /** The leases that make an erasure of a permanent thing wait. The program never sees them. */
  readings = [];
  isPart = false;
  isKept = false;
  /** This block has made a file that a row may name, and so make permanent. */
  isHeldByRows = false;
  place;
  ticket;
  renamedTo;
  /** Where `keepAs` has saved the thing, by a rename or a copy. */
  savedAs;
  /** This block has made the thing, and has neither kept it nor handed it over. */
  mayRename = false;
  /** The fallback thing that this thing is, or lies in. `fallbackThings` also has those on the way to the thing. */
  fallbackThing;
  fallbackThings = [];
  /** Whether its lease is that of the fallback thing that it has made. */
  endsWithFallbackThing = false;
  /** Its cluster has shown that a release can end a ticket. */
  mayEndTicketWithRelease = false;
  /** Set while a fallback thing is being leased. */
  briefWait;
  #isOpen = false;
  #isAborted = false;
  #calls = [];
  /** `endTicket` has found the lease in doubt, so the ticket ends with the block. */
  #endsTicket = false;
  #keeping;
  /** Resolves when the latest `keepAs` has ended. Later calls wait for it, because it may rename the thing. */
  #keepingAs;
  #takingBack = [];

  constructor(leasing, { ttlMs = SESSION_TTL_MS_DEFAULT, graceMs, labels }) {
    Object.assign(this, { leasing, terms: { ttlMs, graceMs, labels: labelsOrProgram(labels) } });
  }

  /** The lease of the thing's owner, which may be a scratch folder. */
  get protectingLease() {
    return this.lease ?? this.fallbackThing?.scratchFolder?.lease ?? null;
  }

  /** `begin` protects the thing, and returns its place. */
  run(begin, body, signal) {
    return new Promise((resolve, reject) => this.#run(begin, body, signal, reject).then(resolve, reject));
  }

  async #run(begin, body, signal, rejectEarly) {
    const abort = () => {
      rejectEarly(signal.reason);
      this.#isAborted = true;
      this.leases.forEach(letProcessEnd);
      Block.#aborted.register(abort, this, this); // from now on, only this call refers to `abort`
    };
    let result;
    signal?.throwIfAborted();
    signal?.addEventListener("abort", abort, { once: true });
    try {
      try {
        this.place = await begin(this.leasing, this);
        this.#requireAll(signal);
        result = await this.#runBody(body, signal);
      } finally {
        signal?.removeEventListener("abort", abort);
        Block.#aborted.unregister(this);
      }
      if (this.isHeldByRows) await this.leasing.thread.run("makeDurable", [locationOf(this.place)]);
      if (this.#endsTicket && !(await this.leasing.isDown())) await this.#confirmLease();
      if (!this.renamedTo) await this.leasing.confirmScratchFolder(this);
      this.#requireAll(signal);
      if (this.#endsTicket) await this.leasing.thread.run("endTicket", [this.ticket]);
    } catch (error) {
      await this.#end().catch(() => {}); // the first error matters more
      throw error;
    }
    await this.#end().catch((error) => this.renamedTo || Promise.reject(error));
    return result;
  }

  #requireAll(signal) {
    signal?.throwIfAborted();
    if (this.renamedTo) return;
    for (const each of this.leases) each.signal.throwIfAborted();
    for (const each of this.fallbackThings) each.requireLease(this.leasing);
  }

  async #runBody(body, signal) {
    this.#isOpen = true;
    this.leasing.blocks.add(this);
    const [ran] = await Promise.allSettled([body(new Temporary(this))]);
    const unseen = [];
    for (const { call, failure } of this.#calls) if ((await failure) && !call.isWatched) unseen.push(await failure);
    this.#isOpen = false;
    const first = signal?.aborted ? [signal.reason] : ran.status === "rejected" ? [ran.reason] : [];
    const errors = [...first, ...unseen];
    for (const error of errors.slice(1)) emitWarning(`a call that was not awaited failed: ${error.message}`, error);
    if (errors.length) throw errors[0];
    return ran.value;
  }

  /** A keep that is still under way has outlasted its `timeoutMs`. It goes on, and no release may overtake it. */
  async #end() {
    const end = () => this.leasing.end(this);
    this.#isOpen = false;
    if (this.#takingBack.length) await Promise.race([Promise.all(this.#takingBack), sleep(TAKE_BACK_MS, 0, UNREF)]);
    if (this.#keeping) this.#keeping.finally(end).catch(() => {});
    else await end();
  }

  /** Begin a call of the body. */
  call(called, work) {
    const located = callSite(called);
    if (!this.#isOpen) return Promise.reject(located(invalid(called.name, ONLY_IN_BLOCK)));
    const working = this.#keepingAs?.then(work) ?? work();
    const call = Watched.resolve(working.catch((error) => Promise.reject(located(error))));
    this.#calls.push({ method: called.name, call, failure: call.failure });
    if (called.name === "keepAs") this.#keepingAs = call.failure;
    return call;
  }

  /** The calls whose outcome the program has seen. */
  get seen() {
    return new Set(this.#calls.filter(({ call }) => call.isOver && call.isWatched));
  }

  /** What is written there after a rename may be only a part. */
  requireThing(method) {
    const remedy = `make a new one, or call use(${inspect(this.renamedTo)}, …)`;
    if (this.renamedTo) throw invalid(method, `keepAs has renamed it, so it is no longer temporary; ${remedy}`);
  }

  requireLease(method) {
    const { lease } = this;
    const isOver = lease && !lease.remainingMs && !lease.inDoubt;
    if (lease?.lost) throw lease.signal.reason;
    for (const each of this.fallbackThings) each.requireLease(this.leasing);
    if (isOver && !this.isKept && !this.#keeping) throw invalid(method, "the block's lease was released before");
  }

  #requireCaller(method, outcome) {
    if (this.#isAborted) throw invalid(method, `the block was aborted, so ${outcome}`);
  }

  async keep(options) {
    const { timeoutMs } = checkOptions(options, CALL);
    const location = locationOf(this.place);
    this.requireThing("keep");
    if (this.fallbackThing) {
      throw fallbackThings.refusal("keep", "it cannot be kept where it is", "call keepAs for a file");
    }
    if (this.isKept) return confirmed(this.#prepareKeep(), timeoutMs, location); // it may have changed since
    const remedy = isInBucket(this.place) ? "copy it to a key outside the folder" : "use keepAs";
    if (this.isPart) throw invalid("keep", `${location} is part of a leased folder; keep the folder, or ${remedy}`);
    this.mayRename = false;
    this.#keeping ??= (this.lease ? this.leasing.thread.beforeClose(this.#keepByLease()) : this.#keepByTarget())
      .then(() => void (this.isKept = true))
      .finally(() => (this.#keeping = undefined));
    await confirmed(this.#keeping, timeoutMs, location);
  }

  #prepareKeep() {
    const { leasing, place } = this;
    return leasing.patiently(() => leasing.thread.run("prepareThing", ["keep", place]));
  }

  async #keepByLease() {
    const { lease, place } = this;
    this.requireLease("keep");
    await keepThing(lease, place).catch((error) => Promise.reject(lease.signal.reason ?? error));
    this.leasing.thread.post("notePlace", [lease.resource, place]);
  }

  async #keepByTarget() {
    const { place, ticket } = this;
    await this.#prepareKeep();
    if (place.root || place.mount) await this.leasing.keep({ place, ticket });
    if (!(await isMissing(place))) return; // nothing protected it until now
    throw new GarbageTruckError("refused", `${locationOf(place)} was removed before it was kept`, { reason: "GONE" });
  }

  async keepAs(path, options) {
    const given = [check("path", textOf(path), LOCATION), checkOptions(options, { ...CALL, mode: MODE })];
    if (await isNameGone(this.place)) await this.#confirmLease(options?.timeoutMs); // a cleanup may have deleted it
    try {
      await keepAs(this, ...given);
    } catch (error) {
      // If the scratch folder is being erased, later blocks must not lose their results, too.
      if (error.reason === "RESOURCE_BEING_CLEANED") this.fallbackThing?.scratchFolder?.retire();
      throw error;
    }
  }

  /** Ask the cluster about an unconfirmed lease. */
  async #confirmLease(timeoutMs) {
    const late = () => (timeoutMs === undefined ? [] : [sleep(timeoutMs, 0, UNREF)]);
    const lease = this.protectingLease;
    if (lease?.inDoubt) await Promise.race([beatNow(lease), ...late()]).catch(() => {});
  }

  /** Whether the block's lease is the only claim on the thing. */
  async isAlone(timeoutMs) {
    this.requireLease("keepAs");
    const isAlone = this.mayRename && (await this.leasing.isAlone(this, timeoutMs));
    this.requireLease("keepAs");
    return isAlone && !this.fallbackThing?.isShared;
  }

  async handOver(ttl, options) {
    const { timeoutMs } = checkOptions(options, CALL);
    const thing = this.ticket ? { ticket: this.ticket } : { place: this.place };
    const fields = { ...thing, ttlMs: msOf("ttl", check("ttl", ttl, TTL)) };
    this.requireThing("handOver");
    if (this.fallbackThing) {
      throw fallbackThings.refusal("handOver", "it cannot be passed on", "copy it into another tempFile");
    }
    this.#requireCaller("handOver", "no ticket is made");
    this.mayRename = false;
    const { thread } = this.leasing;
    const file = !isInBucket(this.place) && (await thread.run("fileBeingWritten", [locationOf(this.place)]));
    if (file) this.leasing.warnOnce(STILL_OPEN, `${file} ${STILL_OPEN}`);
    const wait = (attempt) => this.leasing.unlessFailingFast(attempt, timeoutMs, () => !this.#isAborted);
    await wait(() => thread.run("prepareThing", ["handOver", this.place, timeoutMs]));
    const undelivered = [];
    let attempts = 0;
    try {
      return await wait(async () => {
        this.lease?.signal.throwIfAborted();
        if (attempts++ && this.lease) await beatNow(this.lease); // so that undelivered tickets do not pile up
        return this.#attemptTicket(fields, timeoutMs, undelivered);
      });
    } finally {
      for (const request of this.lease ? undelivered : []) { // the ticket of a permanent thing may just expire
        this.#takingBack.push(thread.beforeClose(thread.run("takeBack", [request])).catch(() => {}));
      }
    }
  }

  /** Each attempt asks for a new ticket, because an `undelivered` one may have expired during the outage. */
  async #attemptTicket(fields, timeoutMs, undelivered) {
    const request = { ...fields, secret: randomBytes(SECRET_BYTES) };
    let ticket;
    try {
      ticket = await this.#makeTicket(request, timeoutMs);
      this.#requireCaller("handOver", "its ticket is ended");
      return ticket;
    } catch (error) {
      if (ticket || mayHaveApplied(error)) undelivered.push(request);
      throw error;
    }
  }

  async #makeTicket(request, timeoutMs) {
    const lease = this.isKept ? null : this.lease;
    const make = async () => {
      this.lease?.signal.throwIfAborted();
      request.generation = lease ? generationOf(lease) : 0;
      return (await this.leasing.call("HandOver", request, timeoutMs)).ticket;
    };
    return make().catch(async (error) => {
      if (!lease || !isGone(error)) throw error;
      await beatNow(lease); // a restore may have lost the lease
      return make();
    });
  }

  /** It outlasts the calls whose outcome the program has not seen, also those beside it in one `Promise.all`. */
  async endTicket(seen) {
    await null;
    let failure;
    for (const each of this.#calls) if (each.method !== "endTicket" && !seen.has(each)) failure ??= await each.failure;
    if (!this.ticket) throw invalid("endTicket", "the block was not opened with a ticket; write `use(ticket, …)`");
    if (failure) throw invalid("endTicket", `the ticket stays open, because a call failed: ${failure.message}`);
    const isDown = await this.leasing.isDown(); // then the client's thread confirms the lease later
    if (!isDown) await this.#confirmLease();
    this.#requireCaller("endTicket", "its ticket stays open");
    this.lease?.signal.throwIfAborted();
    this.#endsTicket = !isDown && this.lease?.inDoubt; // then the ticket may be all that protects the thing for now
    const mayWait = this.mayEndTicketWithRelease && !isDown && this.lease.remainingMs > 0 && !this.#keeping;
    const { thread } = this.leasing;
    if (!this.#endsTicket) await thread.beforeClose(thread.run(mayWait ? "endTicketSoon" : "endTicket", [this.ticket]));
  }
}

/**
 * Where `keepAs` has saved a `Temporary`. Undefined for any other value.
 * @type {(given: unknown) => string | undefined}
 */
let savedAs;

/** What a body gets. */
class Temporary {
  #block;

  constructor(block) {
    this.#block = block;
  }

  static {
    savedAs = (given) => (given instanceof Temporary ? given.#block.savedAs : undefined);
  }

  get path() {
    if (!isInBucket(this.#block.place)) return String(this);
    throw new TypeError(`${this} is in a bucket, and has no path; use its \`bucket\` and \`key\``);
  }

  get bucket() {
    return parseObjectUrl(this.#bucketPlace.root).bucket;
  }

  get key() {
    return this.#bucketPlace.path;
  }

  get #bucketPlace() {
    if (isInBucket(this.#block.place)) return this.#block.place;
    throw new TypeError(`${this} is not in a bucket; use its \`path\``);
  }

  get lease() {
    return this.#block.leases.at(-1) ?? this.#block.protectingLease;
  }

  keep(options) {
    return this.#block.call(this.keep, () => this.#block.keep(options));
  }

  keepAs(path, options) {
    return this.#block.call(this.keepAs, () => this.#block.keepAs(path, options));
  }

  handOver(ttl, options) {
    return this.#block.call(this.handOver, () => this.#block.handOver(ttl, options));
  }

  endTicket() {
    const { seen } = this.#block;
    return this.#block.call(this.endTicket, () => this.#block.endTicket(seen));
  }

  toString() {
    return locationOf(this.#block.place);
  }

  toJSON() {
    return String(this);
  }

  [inspect.custom]() {
    return `Temporary ${inspect(String(this))}`;
  }
}

// -- The three calls --------------------------------------------------------------------------------------------------

/** Queues deliver bytes. */
function textOf(given) {
  if (given instanceof Uint8Array) return Buffer.from(given).toString();
  return given instanceof URL || given instanceof Temporary ? String(given) : given;
}

/** Also one that is cut short, or has quotes around it. The node then says what is wrong with it. */
async function isTicket(text) {
  const isLikeOne = (text.includes("gtt_") && !/[/\\]/.test(text)) || /^[{[(].*gtt_[\w-]{40}/s.test(text);
  return TICKET_FORM.test(text.trim()) || (isLikeOne && !(await isThere(text)));
}

/** The body comes last, and the options before it may be left out. */
function optionsAndBody(given, rules) {
  const [options, body] = given.length > 1 ? given : [undefined, ...given];
  return { options: checkOptions(options, rules), body: checkBody(body, BODY) };
}

/** `borrow(work)` calls `work` with the `Leasing` of a client. */
function temporaryCalls(borrow) {
  async function run(called, { options, body }, begin) {
    const located = callSite(called);
    let block;
    try {
      return await borrow((leasing) => {
        block = new Block(leasing, options);
        return block.run(begin, body, options.signal);
      });
    } catch (error) {
      throw block?.place || error === options.signal?.reason ? error : located(error);
    }
  }

  function makeNew(called, given, isFolder) {
    const lacksDir = given.length < 2 || (given.length === 2 && isRecord(textOf(given[0])));
    const [named, ...others] = lacksDir ? [undefined, ...given] : given;
    const asked = optionsAndBody(others, NEW);
    const dir = named === undefined ? readVariable("GARBAGETRUCK_DIR") : check("dir", textOf(named), LOCATION);
    const how = { ...asked.options, isFolder };
    return run(called, asked, async (leasing, block) => {
      if (how.fallback) return leasing.makeWithFallback(block, dir, how);
      await leasing.admit();
      return leasing.make(block, dir, how);
    });
  }

  const tempDir = async (...given) => makeNew(tempDir, given, true);
  const tempFile = async (...given) => makeNew(tempFile, given, false);

  async function use(path, ...given) {
    const location = check("path", textOf(path), LOCATION);
    return run(use, optionsAndBody(given, TERMS), async (leasing, block) => {
      if (await isTicket(location)) block.ticket = location.trim();
      return leasing.find(block, location);
    });
  }

  return { tempDir, tempFile, use };
}

module.exports = { savedAs, temporaryCalls, textOf };
