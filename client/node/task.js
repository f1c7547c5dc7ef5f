// A worker's task as the program sees it, and the answer that follows from the program's function.
//
// - No function starts after its task's deadline, and its signal is aborted then.
// - A function that ends after the deadline may have stopped early, so returning is then no proof of a deletion.
// - Whatever a function returns or throws becomes an answer that the API accepts.
"use strict";

const { isGeneratorObject } = require("node:util").types;
const { DURATION, FLAG, checkOptions } = require("./arguments");
const { CLOCK_CHECK_MS_MAX, remainingMs } = require("./deadline");
const { combine, hasDeleted, needsSecondCall } = require("./results");
const { UNPRINTABLE, emitWarning } = require("./text");

const TEXT_CHARACTERS_MAX = 512; // of an identity, and of a reason; a longer reason is cut
const NOT_OBSERVED = "not-observed";
const AGAIN = { againInMs: DURATION };
const FAILURE = { ...AGAIN, retry: FLAG, ofTarget: FLAG, untouched: FLAG };

function printable(text) {
  return text.slice(0, TEXT_CHARACTERS_MAX).replace(UNPRINTABLE, " ");
}

/** Build a `TaskAnswer` without its id. */
function answer(outcome, reason = "", { againInMs, ...fields } = {}) {
  return { ...fields, outcome: `TASK_OUTCOME_${outcome}`, reason: printable(String(reason)), retryAfterMs: againInMs };
}

/** The methods after `mayProceed` only record, so that it does not matter whether their result is returned. */
class Task {
  #deadline;
  #record;
  #sizes;

  constructor(sent, deadline, signal, record, sizes) {
    const { path, namespace, resource, generation, fencingToken, idempotencyKey, attempt, clusterId } = sent;
    const identity = sent.kind === "TASK_KIND_OBSERVE" || sent.identity === NOT_OBSERVED ? null : sent.identity;
    Object.assign(this, { path, namespace, resource, generation, identity, fencingToken, idempotencyKey });
    Object.assign(this, { attempt, clusterId, erase: Boolean(sent.erase), withinKept: sent.withinKept ?? "", signal });
    [this.#deadline, this.#record, this.#sizes] = [deadline, record, sizes];
  }

  get remainingMs() {
    return Math.floor(remainingMs(this.#deadline));
  }

  removed(sizeBytes) {
    this.#sizes.push(typeof sizeBytes === "bigint" ? Number(sizeBytes) : sizeBytes);
  }

  mayProceed() {
    return this.remainingMs > 0;
  }

  alreadyGone() {
    this.#record(answer("ALREADY_GONE"));
  }

  trashed(until) {
    if (!(until instanceof Date && until.getTime() > 0)) throw new TypeError("trashed takes a Date: when it is purged");
    this.#record(answer("DONE", "", { trashUntilWallMs: until.getTime() }));
  }

  accepted(because, options) {
    this.#record(answer("ACCEPTED", because, checkOptions(options, AGAIN)));
  }

  goesOn() {
    this.#record(answer("GOES_ON"));
  }

  notYet(because, options) {
    this.#record(answer("NOT_YET", because, checkOptions(options, AGAIN)));
  }

  keep(because) {
    this.#record(answer("KEEP", because));
  }

  failed(why, options) {
    const { retry = true, ...others } = checkOptions(options, FAILURE);
    this.#record(answer(retry ? "FAILED" : "FAILED_PERMANENTLY", why, others));
  }
}

function cleaned(result, recorded, task) {
  if (recorded) return recorded;
  if (!task.mayProceed()) throw new Error("the function ended after its deadline");
  return answer(hasDeleted(result) ? "DONE" : "ALREADY_GONE");
}

function observed(result, recorded) {
  if (recorded?.outcome === "TASK_OUTCOME_ALREADY_GONE") return answer("OBSERVED");
  if (["TASK_OUTCOME_DONE", "TASK_OUTCOME_ACCEPTED", "TASK_OUTCOME_GOES_ON"].includes(recorded?.outcome)) {
    throw new TypeError("observe deletes nothing, so it cannot call trashed, accepted or goesOn; return an identity");
  }
  if (recorded) return recorded;
  const identity = typeof result === "bigint" || Number.isSafeInteger(result) ? String(result) : (result ?? "");
  if (typeof identity !== "string" || identity !== printable(identity)) {
    const wanted = `printable text of at most ${TEXT_CHARACTERS_MAX} characters`;
    throw new TypeError(`observe's result must be ${wanted}; return the target's id or a hash, or null`);
  }
  return answer("OBSERVED", "", { identity });
}

/** Anything can be thrown, and a failed connection has a code but no message. */
function describe(thrown) {
  try {
    return thrown?.code && !thrown.message ? `${thrown}: ${thrown.code}` : String(thrown);
  } catch {
    return "the function threw something that is no error";
  }
}

/** One size that is no number of bytes makes the sum unknown. It never fails the cleanup. */
function withSizes(result, sizes, path) {
  if (!sizes.length) return result;
  const isSize = (each) => Number.isSafeInteger(each) && each >= 0;
  const removedBytes = sizes.every(isSize) && sizes.reduce((sum, each) => sum + each);
  if (isSize(removedBytes)) return { ...result, removedBytes };
  emitWarning(`the size of ${JSON.stringify(path)} is not reported; call removed() with a whole number of bytes`);
  return result;
}

async function resultOf(call, task) {
  const result = await call(task);
  return Array.isArray(result) ? Promise.all(result) : result; // as from `files.map(async …)`
}

async function answerOf(call, read, sent, deadline, signal, sizes) {
  let recorded;
  const task = new Task(sent, deadline, signal, (each) => (recorded = each), sizes);
  if (!task.mayProceed()) return answer("NOT_STARTED");
  try {
    let result = await resultOf(call, task);
    if (read === cleaned && !recorded && task.mayProceed() && needsSecondCall(result)) {
      let again;
      const second = await resultOf(call, new Task(sent, deadline, signal, (each) => (again = each), []));
      result = combine(result, again ? again.outcome !== "TASK_OUTCOME_ALREADY_GONE" : second);
    }
    if (isGeneratorObject(result)) {
      throw new TypeError("the function returned a generator, whose body has not run; use return in place of yield");
    }
    return read(result, recorded, task);
  } catch (error) {
    const why = describe(error).slice(0, TEXT_CHARACTERS_MAX);
    emitWarning(`the function failed for ${JSON.stringify(sent.path)}: ${why}`, error);
    return answer("FAILED", describe(error));
  }
}

/**
 * Call a function for a task. `ended` gives its answer whenever it ends, and never rejects. `inTime` gives the same, or
 * nothing at the deadline.
 */
function run(call, sent, deadline) {
  const abort = new AbortController();
  let timer;
  const overdue = new Promise(function watch(resolve) {
    const leftMs = remainingMs(deadline);
    if (leftMs) return void (timer = setTimeout(watch, Math.min(leftMs, CLOCK_CHECK_MS_MAX), resolve));
    abort.abort(new DOMException("the function was aborted at its deadline", "TimeoutError"));
    setImmediate(resolve); // a function that heeds the signal at once is still in time
  });
  const [read, sizes] = [sent.kind === "TASK_KIND_OBSERVE" ? observed : cleaned, []];
  const ended = answerOf(call, read, sent, deadline, abort.signal, sizes).then((it) => withSizes(it, sizes, sent.path));
  return { ended, inTime: Promise.race([ended, overdue]).finally(() => clearTimeout(timer)) };
}

module.exports = { NOT_OBSERVED, answer, run };
