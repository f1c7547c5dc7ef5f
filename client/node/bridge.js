// The program's side of thread.js: it starts that thread, sends it commands, and hands its reports on by key.
"use strict";

const path = require("node:path");
const { MessageChannel, Worker: NodeThread, receiveMessageOnPort } = require("node:worker_threads");
const { GarbageTruckError } = require("./error");
const { emitWarning } = require("./text");

/** Objects by id. It keeps none of them from being collected, so a lease that the program drops costs nothing. */
class WeakIndex {
  #references = new Map();
  #collected = new FinalizationRegistry(([id, reference]) => {
    this.#references.get(id).delete(reference);
    if (!this.#references.get(id).size) this.#references.delete(id);
  });

  add(id, object) {
    const reference = new WeakRef(object);
    this.#references.set(id, (this.#references.get(id) ?? new Set()).add(reference));
    this.#collected.register(object, [id, reference]);
  }

  /** A repeated acquire makes a second object with the same id. */
  all(id) {
    return [...(this.#references.get(id) ?? [])].flatMap((each) => each.deref() ?? []);
  }
}

/** Keeps the process alive while a call is in flight or a session is open. */
class Thread {
  /** The `State` of each open session and of its leases, by key. */
  states = new Map();
  /** The workers that have not left, by key. */
  workers = new Map();
  /** The function that stops each open watch. */
  watches = new Set();
  /** The `State` of each lease that was acquired here. */
  leases = new WeakIndex();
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
    if (warning && warning !== this.#lastWarning) emitWarning(warning);
    this.#lastWarning = warning ?? this.#lastWarning;
    if (!this.#pending.size && !this.states.size && !this.#stopped) this.#port.unref();
  }
}

module.exports = { Thread };
