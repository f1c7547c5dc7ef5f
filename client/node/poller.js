// A worker's side of worker.proto, on the client's thread. It goes on while a function blocks the event loop.
//
// - One Poll is always open, until the worker leaves.
// - A task is held from its Poll until Begin refuses it, or its function has ended and its answer has arrived.
// - The time of a CLEAN task counts from when its Begin was sent.
"use strict";

const { randomBytes } = require("node:crypto");
const os = require("node:os");
const { setImmediate: nextTurn, setTimeout: sleep } = require("node:timers/promises");
const { call, tell, warn } = require("./calls");
const { retryDelayMs } = require("./connection");
const { now } = require("./deadline");

const BATCH_TASKS_MAX = 1000;
const GATHER_MS = 20; // while tasks wait for a slot; each batch of answers costs the cluster two log entries
const NAME_BYTES_MAX = 128;
const CALL_MS_MAX = 5000; // on all nodes together
const POLL_WAIT_MS_MAX = 10_000; // how long a node may wait for tasks
const LAST_POLL_MS_MAX = 1000;
const HOST_IN_USE_MS_MAX = 20_000; // after a reboot, the host's former worker times out within this
const QUIET_MS_MAX = 3000; // a shorter outage, such as a failover, gives no warning

/**
 * Sends an item at once, or with all others that come while a call is under way. `send` must not reject. While
 * `moreFollow` is true of the number that wait, they gather for `GATHER_MS`.
 */
class Batches {
  #send;
  #moreFollow;
  #waiting = [];

  constructor(send, moreFollow = () => false) {
    [this.#send, this.#moreFollow] = [send, moreFollow];
  }

  add(item) {
    return new Promise((resolve) => {
      if (this.#waiting.push({ item, resolve }) === 1) this.#flush();
    });
  }

  async #flush() {
    while (this.#waiting.length) {
      await (this.#moreFollow(this.#waiting.length) ? sleep(GATHER_MS) : nextTurn());
      const results = await this.#send(this.#waiting.slice(0, BATCH_TASKS_MAX).map((each) => each.item));
      this.#waiting.splice(0, results.length).forEach(({ resolve }, index) => resolve(results[index]));
    }
  }
}

/** Polls that fail in a row. It decides when they end the worker, and warns once of each kind of failure. */
class Trouble {
  failures = 0;
  #subject;
  #since;
  #contestedSince;
  #warnedOf = new Set();

  constructor(handler) {
    this.#subject = `the worker for ${JSON.stringify(handler)}`;
  }

  /** Throws the error if the worker has to end. A new cluster enables workers after a while. */
  note(error, wasAccepted) {
    const [nowMs, isRefusal] = [performance.now(), error.kind === "refused"];
    this.failures++;
    this.#since ??= nowMs;
    this.#contestedSince = error.reason === "HOST_IN_USE" ? (this.#contestedSince ?? nowMs) : undefined;
    if (!error.kind || nowMs - this.#contestedSince >= HOST_IN_USE_MS_MAX) throw error;
    if (isRefusal && !wasAccepted && !["HOST_IN_USE", "FEATURE_NOT_ENABLED"].includes(error.reason)) throw error;
    const kind = isRefusal ? error.reason : "outage";
    if (this.#warnedOf.has(kind) || (!isRefusal && wasAccepted && nowMs - this.#since < QUIET_MS_MAX)) return;
    this.#warnedOf.add(kind);
    warn(`${this.#subject} gets no tasks, and keeps trying: ${error.message}`);
  }

  end() {
    if (this.#warnedOf.size) warn(`${this.#subject} is connected now`);
    this.#warnedOf.clear();
    [this.failures, this.#since, this.#contestedSince] = [0];
  }
}

class Poller {
  #key;
  #offer;
  #workerId = randomBytes(16).toString("hex");
  #held = new Set();
  #leaving = new AbortController();
  #begins = new Batches((taskIds) => this.#sendBegins(taskIds));
  #answers = new Batches(
    (answers) => this.#sendAnswers(answers),
    (answered) => this.#held.size - answered > this.#offer.concurrency,
  );

  constructor(key, offer) {
    this.#key = key;
    this.#offer = { ...offer, name: offer.name || `${os.hostname()}/${process.pid}`.slice(-NAME_BYTES_MAX) };
  }

  /** Returns after `leave` and the last Poll. Begun tasks may still be answered then. */
  async poll() {
    const { signal } = this.#leaving;
    const trouble = new Trouble(this.#offer.handler);
    let wasAccepted = false;
    while (!signal.aborted) {
      try {
        const { message } = await this.#poll({}, CALL_MS_MAX, { waitMs: wasAccepted ? POLL_WAIT_MS_MAX : 0, signal });
        const tasks = message.tasks.filter(({ id }) => !this.#held.has(id) && this.#held.add(id));
        if (tasks.length || !wasAccepted) tell({ key: this.#key, tasks, received: now(), isFirst: !wasAccepted });
        wasAccepted = true;
        trouble.end();
      } catch (error) {
        if (signal.aborted) break;
        trouble.note(error, wasAccepted);
        await sleep(retryDelayMs(trouble.failures), null, { signal }).catch(() => {});
      }
    }
    await this.#poll({ concurrency: 0 }, LAST_POLL_MS_MAX).catch(() => {});
  }

  leave() {
    this.#leaving.abort();
  }

  /** Returns the task's deadline, which has 0 `ms` if it was refused. Returns nothing if no answer came. */
  async begin(taskId) {
    const deadline = await this.#begins.add(taskId);
    if (deadline?.ms === 0) this.#held.delete(taskId);
    return deadline;
  }

  /** Repeats the answer until it has arrived. A worker that is leaving tries once. */
  async answer(taskId, answer) {
    for (let failures = 1; !(await this.#answers.add({ ...answer, taskId })); failures++) {
      if (this.#leaving.signal.aborted) return;
      await sleep(retryDelayMs(failures));
    }
  }

  /** Answer a task for which no function runs any more. */
  async end(taskId, answer) {
    await this.answer(taskId, answer);
    this.#held.delete(taskId);
  }

  #poll(fields, timeoutMs, how) {
    const held = [...this.#held].slice(-BATCH_TASKS_MAX);
    return this.#call("Poll", { ...this.#offer, held, ...fields }, timeoutMs, how);
  }

  // The failures of Begin and Answer give no warning, because a Poll meets the same.

  async #sendBegins(taskIds) {
    const { message, sent } = await this.#call("Begin", { taskIds }, CALL_MS_MAX).catch(() => ({}));
    return taskIds.map((_, index) => message && { sent, ms: Math.max(0, message.remainingMs[index] ?? 0) });
  }

  async #sendAnswers(answers) {
    const hasArrived = await this.#call("Answer", { answers }, CALL_MS_MAX).then(Boolean, () => false);
    return answers.map(() => hasArrived);
  }

  #call(method, fields, timeoutMs, how) {
    return call(`WorkerService.${method}`, { ...fields, workerId: this.#workerId }, timeoutMs, how);
  }
}

module.exports = { Poller };
