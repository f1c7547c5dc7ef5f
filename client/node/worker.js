// One call of `truck.work`, on the program's thread: it runs the tasks that poller.js brings.
//
// - Begin is asked for from here, so a blocked event loop begins nothing.
// - At most `concurrency` functions run at once. A task that gets no slot soon is given back as not started.
// - A function that overruns its deadline keeps its task held, and so its slot. Leaving does not wait for it.
"use strict";

const path = require("node:path");
const { setImmediate: nextTurn } = require("node:timers/promises");
const { remainingMs } = require("./deadline");
const { invalid } = require("./error");
const { ensureHostId, hostId, machineOf } = require("./host");
const { NOT_OBSERVED, answer, run } = require("./task");

const WAIT_MS_MAX = 500; // a task waits for a slot no longer than this,
const WAIT_SHARE_MAX = 0.25; // and no longer than this share of its time

/** Gives out slots in order. When the first in line has waited too long, all who wait are turned away. */
class Slots {
  #free;
  #waiting = [];
  #timer;

  constructor(count) {
    this.#free = count;
  }

  /** Returns whether it got one. */
  async take(withinMs) {
    if (this.#free) return Boolean(this.#free--);
    return new Promise((resolve) => {
      if (this.#waiting.push({ untilMs: performance.now() + withinMs, resolve }) === 1) this.#watch();
    });
  }

  giveBack() {
    if (this.#waiting.length) this.#waiting.shift().resolve(true);
    else this.#free++;
    if (!this.#waiting.length) clearTimeout(this.#timer);
  }

  #watch() {
    const leftMs = this.#waiting[0].untilMs - performance.now();
    if (leftMs > 0) this.#timer = setTimeout(() => this.#watch(), leftMs);
    else for (const { resolve } of this.#waiting.splice(0)) resolve(false);
  }
}

class Worker {
  #thread;
  #key;
  #clean;
  #observe;
  #onReady;
  #root;
  #host;
  #slots;
  #holding = new Set();
  #isLeaving = false;
  #errors = [];

  constructor(thread, { clean, observe, onReady, root }) {
    [this.#thread, this.#key] = [thread, thread.newKey()];
    [this.#clean, this.#observe, this.#onReady] = [clean, observe, onReady];
    this.#root = root === undefined ? undefined : path.resolve(root);
  }

  /** Returns when it has left. `offer` has the fields of a Poll that the program chooses. */
  async work(offer, signal) {
    this.#host = this.#root && ensureHostId(this.#root);
    const place = this.#root && { host: this.#host, machine: machineOf(this.#root) };
    const abilities = { observesNothing: !this.#observe, knowsErasures: true };
    this.#slots = new Slots(offer.concurrency);
    const leave = () => this.leave();
    signal?.addEventListener("abort", leave);
    this.#thread.workers.set(this.#key, this);
    const polling = this.#thread.run("poll", [this.#key, { ...offer, ...place, ...abilities }]);
    await polling.catch((error) => this.#fail(error));
    await Promise.all(this.#holding);
    this.#thread.post("dropPoller", [this.#key]);
    this.#thread.workers.delete(this.#key);
    signal?.removeEventListener("abort", leave);
    if (this.#errors.length) throw this.#errors[0];
  }

  leave() {
    this.#isLeaving = true;
    this.#send("leave").catch(() => {});
  }

  /** Take a message of the poller. That may happen within the program's code, so the work waits for a later turn. */
  update({ tasks, received, isFirst }) {
    if (isFirst && this.#onReady) nextTurn().then(this.#onReady).catch((error) => this.#fail(error));
    for (const sent of tasks) {
      const holding = nextTurn().then(() => this.#hold(sent, received));
      const ended = holding.catch((error) => this.#fail(error)).then(() => this.#holding.delete(ended));
      this.#holding.add(ended);
    }
  }

  #fail(error) {
    this.#errors.push(error);
    this.leave();
  }

  #send(method, ...parameters) {
    return this.#thread.run("poller", [this.#key, method, ...parameters]);
  }

  #hold(sent, received) {
    if (sent.kind === "TASK_KIND_OBSERVE") return this.#look(sent, { sent: received, ms: sent.timeoutMs });
    if (sent.kind === "TASK_KIND_CLEAN") return this.#delete(sent);
    return this.#send("end", sent.id, answer("FAILED", "the worker does not know this kind of task; upgrade it"));
  }

  async #look(sent, deadline) {
    if (!this.#observe) {
      const observed = answer("OBSERVED", "", { identity: NOT_OBSERVED });
      return this.#send("end", sent.id, this.#mayStart() ? observed : answer("NOT_STARTED"));
    }
    if (await this.#run(this.#observe, sent, deadline)) return;
    await this.#send("answer", sent.id, answer("FAILED", `observe took longer than ${sent.timeoutMs / 1000} s`));
  }

  async #delete(sent) {
    const deadline = this.#isLeaving ? undefined : await this.#send("begin", sent.id);
    if (deadline?.ms === 0) return;
    if (!deadline) return this.#send("end", sent.id, answer("NOT_STARTED"));
    await this.#run(this.#clean, this.#observe ? sent : { ...sent, identity: null }, deadline);
  }

  /** Run a function in a slot, and answer. Returns false if it has not ended by its deadline. */
  async #run(call, sent, deadline) {
    const hasSlot = await this.#slots.take(Math.min(WAIT_MS_MAX, remainingMs(deadline) * WAIT_SHARE_MAX));
    const takenMs = performance.now();
    await nextTurn(); // if the function before this one was synchronous, its answer goes out first
    if (!hasSlot || !this.#mayStart()) {
      if (hasSlot) this.#slots.giveBack();
      await this.#send("end", sent.id, answer("NOT_STARTED"));
      return true;
    }
    const { ended, inTime } = run(call, sent, deadline);
    const answered = ended.then((result) => {
      this.#slots.giveBack();
      const durationUs = Math.floor((performance.now() - takenMs) * 1000) + 1;
      return this.#send("end", sent.id, { ...result, durationUs }).catch(() => {});
    });
    if (!(await inTime)) return false;
    await answered;
    return true;
  }

  /** In a root that was unmounted or wiped, every target would be "already gone". The worker ends instead. */
  #mayStart() {
    try {
      if (this.#root && hostId(this.#root) !== this.#host) {
        throw invalid("root", `${this.#root} has another host id now; start the worker again`);
      }
    } catch (error) {
      this.#fail(error);
    }
    return !this.#isLeaving;
  }
}

module.exports = { Worker };
