// The blocks of `tempDir`, `tempFile`, `use` and `takeOver`: leases for programs that know only paths and URLs.
//
// - A keep ends the block's own lease. A second lease would register the cleanup again after a restore (I14).
// - A ticket ends only with a block that completed, and before that block's lease.
// - A block waits for the calls that its body began, and fails with one whose failure the program never looked at.
// - An abort rejects the call at once. The protection lasts until the body has ended, or can never go on (I15).
"use strict";

const { randomBytes } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { inspect } = require("node:util");
const { CALL, COUNT, DURATION, FUNCTION, SIGNAL, TEXT, TEXTS } = require("./arguments");
const { check, checkOptions, isRecord, msOf } = require("./arguments");
const { GarbageTruckError, callSite, invalid, isGone } = require("./error");
const { SESSION_TTL_MS_DEFAULT, beatNow, generationOf, letProcessEnd } = require("./leases");
const { BUCKET_SCHEME, isInBucket, locationOf } = require("./places");
const { emitWarning } = require("./text");

const SECRET_BYTES = 16;
const TICKET_FORM = /^gtt_[\w-]{40,}$/;
const ONLY_IN_BLOCK = "works only within the block, while the thing is protected";
const AFFIX = ["a text without slashes; name folders in `dir`", (value) => TEXT[1](value) && !/[/\\\0]/.test(value)];
const MODE = ["permissions such as 0o640", (value) => COUNT[1](value) && value <= 0o7777];
const LOCATION = ["a path, or a URL such as s3://bucket/tmp/", (value) => TEXT[1](value) && /^[^\0]+$/.test(value)];
const TICKET = ["the text that `await handOver(ttl)` gave", (value) => TEXT[1](value) && value.trim()];
const BODY = ["a function, as in `await tempDir(async (work) => …)`", FUNCTION[1]];
const TERMS = { graceMs: DURATION, ttlMs: DURATION, labels: TEXTS, signal: SIGNAL };
const NEW = { ...TERMS, prefix: AFFIX, suffix: AFFIX, mode: MODE };

/** A promise that knows whether the program has looked at it. `await` calls `then` of such a subclass. */
class Watched extends Promise {
  static [Symbol.species] = Promise;
  isWatched = false;

  then(...handlers) {
    this.isWatched = true;
    return super.then(...handlers);
  }

  /** Resolves to the failure, if there is one. That does not count as a look. */
  get failure() {
    return super.then(() => undefined, (error) => error);
  }
}

/** One run of a body. `Leasing` sets `lease` and `isPart`. It refers to neither the body nor the signal. */
class Block {
  /** Ends an aborted block when its `#run` is collected, because nothing is left that could wake its body. */
  static #aborted = new FinalizationRegistry((block) => block.#end().catch(() => {}));

  lease = null;
  isPart = false;
  place;
  #leasing;
  #isOpen = false;
  #calls = [];
  #keeping;
  #isKept = false;

  constructor(leasing, { ttlMs = SESSION_TTL_MS_DEFAULT, graceMs, labels }, ticket, endsTicket) {
    this.#leasing = leasing;
    Object.assign(this, { terms: { ttlMs, graceMs, labels }, ticket, endsTicket });
  }

  /** `begin` protects the thing, and returns its place. */
  run(begin, body, signal) {
    return new Promise((resolve, reject) => this.#run(begin, body, signal, reject).then(resolve, reject));
  }

  async #run(begin, body, signal, rejectEarly) {
    const abort = () => {
      rejectEarly(signal.reason);
      if (this.lease) letProcessEnd(this.lease);
      Block.#aborted.register(abort, this, this); // from now on, only this call refers to `abort`
    };
    let result;
    signal?.throwIfAborted();
    signal?.addEventListener("abort", abort, { once: true });
    try {
      try {
        this.place = await begin(this.#leasing, this);
        for (const each of [signal, this.lease?.signal]) each?.throwIfAborted();
        result = await this.#runBody(body, signal);
      } finally {
        signal?.removeEventListener("abort", abort);
        Block.#aborted.unregister(this);
      }
      for (const each of [signal, this.lease?.signal]) each?.throwIfAborted();
      if (this.endsTicket) await this.#leasing.thread.run("endTicket", [this.ticket]);
    } catch (error) {
      await this.#end().catch(() => {}); // the first error matters more
      throw error;
    }
    await this.#end();
    return result;
  }

  async #runBody(body, signal) {
    this.#isOpen = true;
    const [ran] = await Promise.allSettled([(async () => body(new Temporary(this)))()]);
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
    const end = () => this.#leasing.end(this);
    this.#isOpen = false;
    if (this.#keeping) this.#keeping.finally(end).catch(() => {});
    else await end();
  }

  /** Begin a call of the body. */
  call(called, work) {
    const located = callSite(called);
    if (!this.#isOpen) return Promise.reject(located(invalid(called.name, ONLY_IN_BLOCK)));
    const call = Watched.resolve(work().catch((error) => Promise.reject(located(error))));
    this.#calls.push({ call, failure: call.failure });
    return call;
  }

  async keep(options) {
    const { timeoutMs } = checkOptions(options, CALL);
    const location = locationOf(this.place);
    if (this.isPart) {
      throw invalid("keep", `${location} is a part of a leased folder; keep that, or copy this into a tempFile`);
    }
    if (!this.lease || this.#isKept) return;
    this.#keeping ??= this.#leasing.thread.beforeClose(this.#sendKeep()).finally(() => (this.#keeping = undefined));
    if (timeoutMs === undefined) return this.#keeping;
    const keeping = this.#keeping;
    if ((await Promise.race([keeping, sleep(timeoutMs, "late", { ref: false })])) !== "late") return;
    keeping.catch((error) => emitWarning(`${location} could not be kept: ${error.message}`));
    const text = `the keep of ${location} is not confirmed yet; the session sends it again`;
    throw new GarbageTruckError("outcome-unknown", text, { reason: "OUTCOME_UNKNOWN" });
  }

  async #sendKeep() {
    const { lease } = this;
    try {
      if (!lease.remainingMs && !lease.inDoubt) throw invalid("keep", "the block's lease was released before");
      await lease.release({ keepResource: true });
      this.#isKept = true;
    } catch (error) {
      throw lease.signal.reason ?? error;
    }
  }

  async handOver(ttl, options) {
    const { timeoutMs } = checkOptions(options, CALL);
    const thing = this.ticket ? { ticket: this.ticket } : { place: this.place };
    const request = { ...thing, ttlMs: msOf("ttl", ttl), secret: randomBytes(SECRET_BYTES) };
    const make = async (generation) => {
      this.lease?.signal.throwIfAborted();
      return (await this.#leasing.call("HandOver", { ...request, generation }, timeoutMs)).ticket;
    };
    if (!this.lease || this.#isKept) return make(0);
    try {
      return await make(generationOf(this.lease));
    } catch (error) {
      if (!isGone(error)) throw error;
      await beatNow(this.lease); // a restore may have lost the lease
      return make(generationOf(this.lease));
    }
  }
}

/** What a body gets. */
class Temporary {
  #block;

  constructor(block) {
    this.#block = block;
  }

  get path() {
    if (!isInBucket(this.#block.place)) return String(this);
    throw new TypeError(`${this} is in a bucket, and has no path; use its \`bucket\` and \`key\``);
  }

  get bucket() {
    return this.#bucketPlace.root.slice(BUCKET_SCHEME.length);
  }

  get key() {
    return this.#bucketPlace.path;
  }

  get #bucketPlace() {
    if (isInBucket(this.#block.place)) return this.#block.place;
    throw new TypeError(`${this} is in no bucket; use its \`path\``);
  }

  get lease() {
    return this.#block.lease;
  }

  keep(options) {
    return this.#block.call(this.keep, () => this.#block.keep(options));
  }

  handOver(ttl, options) {
    return this.#block.call(this.handOver, () => this.#block.handOver(ttl, options));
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

// -- The four calls ---------------------------------------------------------------------------------------------------

/** Queues deliver bytes. */
function textOf(given) {
  if (given instanceof Uint8Array) return Buffer.from(given).toString();
  return given instanceof URL || given instanceof Temporary ? String(given) : given;
}

/** The body comes last, and the options before it may be left out. */
function optionsAndBody(given, rules) {
  const [options, body] = given.length > 1 ? given : [undefined, ...given];
  return { options: checkOptions(options, rules), body: check("body", body, BODY) };
}

/** `borrow(work)` calls `work` with the `Leasing` of a client. */
function temporaryCalls(borrow) {
  async function run(called, { options, body, ticket, endsTicket }, begin) {
    const located = callSite(called);
    let block;
    try {
      return await borrow((leasing) => {
        block = new Block(leasing, options, ticket, endsTicket);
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
    const dir = named === undefined ? process.env.GARBAGETRUCK_DIR : check("dir", textOf(named), LOCATION);
    return run(called, asked, (leasing, block) => leasing.make(block, dir, { ...asked.options, isFolder }));
  }

  const tempDir = async (...given) => makeNew(tempDir, given, true);
  const tempFile = async (...given) => makeNew(tempFile, given, false);

  async function use(path, ...given) {
    const location = check("path", textOf(path), LOCATION);
    const ticket = TICKET_FORM.exec(location.trim())?.[0];
    return run(use, { ...optionsAndBody(given, TERMS), ticket }, (leasing, block) => leasing.find(block, location));
  }

  async function takeOver(text, ...given) {
    const ticket = check("ticket", textOf(text), TICKET).trim();
    const asked = { ...optionsAndBody(given, TERMS), ticket, endsTicket: true };
    return run(takeOver, asked, (leasing, block) => leasing.find(block));
  }

  return { tempDir, tempFile, use, takeOver };
}

module.exports = { temporaryCalls };
