// The program's side of thread.js: it starts that thread, sends it commands, and hands its reports on by key.
"use strict";

const path = require("node:path");
const { MessageChannel, Worker: NodeThread, receiveMessageOnPort } = require("node:worker_threads");
const { GarbageTruckError } = require("./error");
const { LAST_TRY_MS } = require("./postponed");
const { emitWarning } = require("./text");

const EXIT_MS_MAX = 1000; // for closing sessions without leases, which would expire anyway

/** The threads that have opened a background session, or may have postponed calls. */
const toCloseAtExit = new Set();

function closeAtExit() {
  for (const thread of toCloseAtExit) thread.closeIdle();
}

/** The error that thread.js has sent. */
function errorFrom(sent) {
  if (sent.kind) return new GarbageTruckError(sent.kind, sent.message, sent);
  return sent.syscall ? Object.assign(new Error(sent.message), sent) : sent;
}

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

/** Keeps the process alive while a call is in flight, a lease is held, or a session is open in the foreground. */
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
  /** The functions that are called before the client closes, or the process ends. */
  closers = new Set();
  /** Why the thread has ended, if it has. */
  stopped = "";
  /** For a command in a message: the given `endpoints`, and `hasCredentials`. */
  access = {};
  /** The client's settings of these names. */
  failFast = false;
  timeoutMs = 0;
  /** The numbers of the pending commands that do not keep the process alive. */
  #backgroundCalls = new Set();
  #waits = 0;
  /** The keys of the sessions and leases that do not keep the process alive. */
  #background = new Set();
  #thread;
  #port;
  #pending = new Map();
  #numbers = 0;
  #lastWarning;

  constructor() {
    const { port1, port2: port } = new MessageChannel();
    // The program's own flags, such as --input-type, do not suit the thread.
    const options = { workerData: { port }, transferList: [port], execArgv: [] };
    try {
      this.#thread = new NodeThread(path.join(__dirname, "thread.js"), options);
    } catch (error) {
      throw new GarbageTruckError("unavailable", `the client's thread cannot start: ${error.message} (${error.code})`);
    }
    this.#port = port1.on("message", (message) => this.#receive(message));
    this.#port.on("close", () => this.#thread.ref()); // the process must live until the callers have their errors
    this.#thread.on("exit", (code) => this.stop(`the client's thread ended with code ${code}`));
    this.#thread.on("error", (error) => this.stop(`the client's thread failed: ${error.message}`)).unref();
  }

  newKey() {
    return ++this.#numbers;
  }

  closeAtExit() {
    if (!toCloseAtExit.size) process.on("exit", closeAtExit);
    toCloseAtExit.add(this);
  }

  addBackground(key) {
    this.closeAtExit();
    this.#background.add(key);
    this.#unrefIfIdle();
  }

  forget(key) {
    this.states.delete(key);
    this.#background.delete(key);
  }

  /** The commands that `send` sends at once do not keep the process alive. Whoever needs their result calls `wait`. */
  inBackground(send) {
    const first = this.#numbers + 1;
    const result = send();
    for (let number = first; number <= this.#numbers; number++) {
      if (this.#pending.has(number)) this.#backgroundCalls.add(number);
    }
    this.#unrefIfIdle();
    return result;
  }

  /** Keep the process alive until the promise has settled. */
  async wait(promise) {
    this.#waits++;
    this.#port.ref();
    try {
      return await promise;
    } finally {
      this.#waits--;
      this.#unrefIfIdle();
    }
  }

  #unrefIfIdle() {
    const isAwaited = this.#waits > 0 || this.#pending.size > this.#backgroundCalls.size;
    if (!isAwaited && this.states.size === this.#background.size && !this.stopped) this.#port.unref();
  }

  /** Give the postponed calls a last try, and close the background sessions without leases. */
  closeIdle() {
    for (const close of this.closers) close();
    const idle = [...this.#background].filter((key) => !this.states.get(key).leases.size);
    this.#runBlocking("finishPostponed", [], LAST_TRY_MS + this.timeoutMs);
    this.#runBlocking("closeSessions", [idle], EXIT_MS_MAX);
  }

  /** For the time after the event loop has ended. */
  #runBlocking(command, parameters, withinMs) {
    const done = new Int32Array(new SharedArrayBuffer(4));
    this.post("runAndNotify", [command, parameters, done]);
    Atomics.wait(done, 0, 0, withinMs);
  }

  /** `adopt` takes the result at once, so that no later message about it is missed. */
  async run(command, parameters = [], adopt = (result) => result) {
    if (this.stopped) throw new GarbageTruckError("unavailable", this.stopped);
    const number = this.newKey();
    this.#port.postMessage({ number, command, parameters });
    this.#port.ref();
    try {
      return await new Promise((resolve, reject) => {
        this.#pending.set(number, { resolve: (result) => resolve(adopt(result)), reject });
      });
    } catch (error) {
      if (error.kind) Error.captureStackTrace(error); // the callers that await it, in place of the port's listener
      throw error;
    }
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
    this.stopped ||= why;
    if (toCloseAtExit.delete(this) && !toCloseAtExit.size) process.off("exit", closeAtExit);
    for (const { reject } of this.#pending.values()) reject(new GarbageTruckError("outcome-unknown", why));
    this.#pending.clear();
    for (const state of this.states.values()) state.lose(why);
    await this.#thread.terminate();
    this.#port.close();
  }

  #receive({ number, result, error, warning, mayRepeat, key, ...change }) {
    const call = this.#pending.get(number);
    this.#pending.delete(number);
    this.#backgroundCalls.delete(number);
    if (error) call?.reject(errorFrom(error));
    else call?.resolve(result);
    (this.states.get(key) ?? this.workers.get(key))?.update(change);
    if (warning && (mayRepeat || warning !== this.#lastWarning)) emitWarning(warning);
    this.#lastWarning = warning ?? this.#lastWarning;
    this.#unrefIfIdle();
  }
}

module.exports = { Thread };
