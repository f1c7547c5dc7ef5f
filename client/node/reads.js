// Gets, lists and watches as a program sees them. None of them prolongs a lease.
"use strict";

const { CALL, COUNT, DURATION, FLAG, SIGNAL, TEXT, TEXTS, check, checkOptions } = require("./arguments");
const { EventsLost } = require("./error");

const PATIENCE_MS_DEFAULT = 60_000;
const WORDS = ["an array of strings", (value) => Array.isArray(value) && [...value].every(TEXT[1])];
const PATIENCE = [`${DURATION[0]}, or Infinity`, (value) => value === Infinity || DURATION[1](value)];
const READ = { ...CALL, stale: FLAG };
const EVENTS = { allNamespaces: FLAG, resource: TEXT, types: WORDS };
const WATCH = { ...EVENTS, fromIndex: COUNT, patienceMs: PATIENCE, signal: SIGNAL };
const CLEANUPS = {
  ...{ allNamespaces: FLAG, states: WORDS, outcomes: WORDS, handler: TEXT, resource: TEXT, namePrefix: TEXT },
  ...{ target: TEXT, errorContains: TEXT, orphanedForMs: DURATION, sinceWallMs: DURATION, untilWallMs: DURATION },
};
/** By the call's name: the method, the response's field that holds the items, and the filters. */
const LISTS = {
  listLeases: ["LeaseService.ListLeases", "leases", { resource: TEXT, holder: TEXT, sessionId: TEXT, labels: TEXTS }],
  listResources: ["ResourceService.ListResources", "resources", { states: WORDS, namePrefix: TEXT, labels: TEXTS }],
  listCleanups: ["CleanupService.ListCleanups", "cleanups", CLEANUPS],
  listSessions: ["SessionService.ListSessions", "sessions", { holder: TEXT }],
  listHolders: ["LeaseService.ListHolders", "holders", { holder: TEXT }],
  listEvents: ["EventService.ListEvents", "events", { ...EVENTS, actor: TEXT }],
  listNamespaces: ["NamespaceService.List", "namespaces", {}],
};

const scoped = (filter) => (filter.allNamespaces ? { ...filter, namespace: "" } : filter);

function send(thread, method, { stale, timeoutMs, ...fields }) {
  const consistency = stale ? "READ_CONSISTENCY_STALE" : undefined;
  return thread.run("read", [method, scoped({ ...fields, consistency }), timeoutMs]);
}

/** Read the one thing that has `name` in the request's `field`. */
function get(thread, method, field, name, options) {
  return send(thread, method, { ...checkOptions(options, READ), [field]: check(field, name, TEXT) });
}

/** A page is fetched when the one before it is used up. It may be empty without being the last. */
async function* list(thread, [method, items, filters], options) {
  const request = { ...checkOptions(options, { ...filters, ...READ, pageSize: COUNT }) };
  do {
    const page = await send(thread, method, request);
    yield* page[items];
    request.pageToken = page.nextPageToken;
  } while (request.pageToken);
}

/** It begins at once, unlike a generator, and keeps the process alive only while the program waits for it. */
class Watch {
  #thread;
  #key;
  #signal;
  #events;

  constructor(thread, options) {
    const { signal, patienceMs = PATIENCE_MS_DEFAULT, ...filter } = checkOptions(options, WATCH);
    [this.#thread, this.#key, this.#signal] = [thread, thread.newKey(), signal];
    if (!signal?.aborted) {
      thread.watches.add(this.#stop);
      signal?.addEventListener("abort", this.#stop);
    }
    const first = this.#ask("watch", scoped(filter), patienceMs);
    this.#events = this.#iterate(first);
    this.ready = first.then(() => {});
    this.ready.catch(() => {}); // the loop gets the same error
  }

  [Symbol.asyncIterator]() {
    return this;
  }

  next() {
    return this.#events.next();
  }

  /** Stop first, because a generator returns only after a `next` that is waiting. */
  return(value) {
    this.#stop();
    return this.#events.return(value);
  }

  get #isOn() {
    return this.#thread.watches.has(this.#stop);
  }

  #stop = () => {
    this.#signal?.removeEventListener("abort", this.#stop);
    if (this.#thread.watches.delete(this.#stop)) this.#thread.post("stopWatch", [this.#key]);
  };

  async *#iterate(first) {
    for (let events = await first; events; events = await this.#ask("nextEvents")) {
      for (const event of events) if (this.#isOn) yield event;
    }
  }

  /** Returns nothing once the watch has been stopped. */
  async #ask(command, ...parameters) {
    try {
      const events = this.#isOn && (await this.#thread.run(command, [this.#key, ...parameters]));
      if (this.#isOn) return events;
    } catch (error) {
      if (this.#isOn) {
        this.#stop();
        throw error.reason === EventsLost.reason ? new EventsLost(error.message, error.metadata) : error;
      }
    }
    this.#signal?.throwIfAborted();
  }
}

module.exports = { LISTS, Watch, get, list };
