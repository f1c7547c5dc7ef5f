// One call of `truck.work`, on the program's thread: it runs the tasks that poller.js brings.
//
// - Begin is asked for from here, so a blocked event loop begins nothing.
// - A function that overruns its deadline keeps its task held, and so its slot. Leaving does not wait for it.
"use strict";

const path = require("node:path");
const { setImmediate: nextTurn } = require("node:timers/promises");
const { invalid } = require("./error");
const { ensureHostId, hostId, machineOf } = require("./host");
const { NOT_OBSERVED, answer, run } = require("./task");

class Worker {
  #thread;
  #key;
  #clean;
  #observe;
  #onReady;
  #root;
  #host;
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
    const leave = () => this.leave();
    signal?.addEventListener("abort", leave);
    this.#thread.workers.set(this.#key, this);
    await this.#thread.run("poll", [this.#key, { ...offer, ...place }]).catch((error) => this.#fail(error));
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
    if (!this.#mayStart()) return this.#send("end", sent.id, answer("NOT_STARTED"));
    if (await this.#run(this.#observe ?? (() => NOT_OBSERVED), sent, deadline)) return;
    await this.#send("answer", sent.id, answer("FAILED", `observe took longer than ${sent.timeoutMs / 1000} s`));
  }

  async #delete(sent) {
    const deadline = this.#isLeaving ? undefined : await this.#send("begin", sent.id);
    if (deadline?.ms === 0) return;
    await nextTurn(); // if the function before this one was synchronous, its answer goes out first
    if (!deadline || !this.#mayStart()) return this.#send("end", sent.id, answer("NOT_STARTED"));
    await this.#run(this.#clean, this.#observe ? sent : { ...sent, identity: null }, deadline);
  }

  /** Returns whether the function has ended by its deadline. */
  async #run(call, sent, deadline) {
    const { ended, inTime } = run(call, sent, deadline);
    const answered = ended.then((result) => this.#send("end", sent.id, result)).catch(() => {});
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
