// Follows the cluster's events, on the client's thread. It reads on only when the program asks for more.
//
// - A broken stream goes on at the index that its last response named, which means the same on every node.
// - Another incarnation, or another cluster, gives the same indexes to other events. Then events are lost.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { methodOf, recordOf, requestOf } = require("./api");
const { stream } = require("./calls");
const { follows, isSameCluster, retryDelayMs } = require("./connection");
const { EventsLost, isDenied } = require("./error");

const WATCH = "EventService.Watch";
const SILENCE = { firstMsMax: 5000, silenceMsMax: 30_000 }; // the API promises a response at once, then every 10 s

function checkHistory(header, earlier) {
  if (!earlier || !header?.incarnation || (isSameCluster(header, earlier) && !follows(header, earlier))) return;
  const change = isSameCluster(header, earlier) ? "was restored" : "was replaced by another";
  throw new EventsLost(`the cluster ${change}, and has other events now; read the state again, then watch from now`);
}

/** Yields the events of each response, until `signal` is aborted. */
async function* follow(filter, patienceMs, signal) {
  const { resolvedRequestType, resolvedResponseType } = methodOf(WATCH);
  const request = requestOf(resolvedRequestType, filter);
  let origin, failingSince;
  for (let failures = 1; !signal.aborted; failures++) {
    let wasAccepted = false;
    try {
      for await (const message of stream(WATCH, request, { ...SILENCE, signal })) {
        checkHistory(message.header, origin);
        if (message.header?.incarnation) origin = message.header;
        [request.fromIndex, wasAccepted, failures, failingSince] = [message.nextIndex, true, 1, undefined];
        yield recordOf(resolvedResponseType, message).events;
      }
    } catch (error) {
      // A stream bears the credentials that it began with. They may have been replaced since.
      if (!["unavailable", "outcome-unknown"].includes(error.kind) && !(wasAccepted && isDenied(error))) throw error;
      const delayMs = Math.max(error.retryAfterMs ?? 0, retryDelayMs(failures));
      failingSince ??= performance.now();
      if (performance.now() + delayMs - failingSince >= patienceMs) throw error;
      await sleep(delayMs, null, { signal }).catch(() => {});
    }
  }
}

class Watcher {
  #stopping = new AbortController();
  #responses;

  constructor(filter, patienceMs) {
    this.#responses = follow(filter, patienceMs, this.#stopping.signal);
  }

  /** Returns the next events, which may be none. Returns nothing after `stop`. */
  async next() {
    return (await this.#responses.next()).value;
  }

  async stop() {
    this.#stopping.abort();
    await this.#responses.return();
  }
}

module.exports = { Watcher };
