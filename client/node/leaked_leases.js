// Releases the leases of one session that the program does not hold. The session would otherwise keep them for ever.
//
// - By default they are released on the holder's behalf, so that their cleanups wait for one TTL.
// - An acquire of unknown outcome is named by its request id. That never creates a lease.
"use strict";

const { call, chunks } = require("./calls");
const { errorOf } = require("./connection");
const { isOver } = require("./error");

const REQUEST_AGE_MS_MAX = 60_000; // for so long, in cluster time, a delayed acquire can still be applied
const RELEASES_REMEMBERED_MAX = 4096; // of each sort, to repeat them after a restore

class LeakedLeases {
  #sessionId;
  #timeoutMs;
  /** By id: whether it is released on the holder's behalf. */
  #leases = new Map();
  /** By request id: the cluster time at which it was first found to have made no lease. */
  #acquires = new Map();
  /** For each of the latest releases, the function that asks for it again. */
  #released = [];
  #isReleasing = false;
  #isAskedAgain = false;

  constructor(sessionId, timeoutMs) {
    [this.#sessionId, this.#timeoutMs] = [sessionId, timeoutMs];
  }

  get size() {
    return this.#leases.size + this.#acquires.size;
  }

  addLease(id, { onBehalf = true } = {}) {
    this.#leases.set(id, onBehalf);
    this.release();
  }

  addAcquire(requestId) {
    this.#acquires.set(requestId, undefined);
    this.release();
  }

  /** The restored cluster may have the leases again, so they are released again. */
  noteRestore() {
    for (const addAgain of this.#released.splice(0)) addAgain();
  }

  #remember(addAgain) {
    if (this.#released.push(addAgain) > RELEASES_REMEMBERED_MAX) this.#released.shift();
  }

  /** Try once. It never rejects; each heartbeat calls it again for what is left. */
  async release() {
    this.#isAskedAgain = true;
    if (this.#isReleasing) return;
    this.#isReleasing = true;
    while (this.#isAskedAgain) {
      this.#isAskedAgain = false;
      await Promise.allSettled([this.#releaseLeases(true), this.#releaseLeases(false), this.#resolveAcquires()]);
    }
    this.#isReleasing = false;
  }

  async #releaseLeases(onBehalf) {
    for (const leaseIds of chunks([...this.#leases.keys()].filter((id) => this.#leases.get(id) === onBehalf))) {
      const { errors } = await this.#call({ leaseIds, onBehalf });
      for (const [index, id] of leaseIds.entries()) {
        if (errors.has(index) && !isOver(errors.get(index))) continue;
        this.#leases.delete(id);
        this.#remember(() => this.addLease(id, { onBehalf }));
      }
    }
  }

  async #resolveAcquires() {
    for (const ids of chunks([...this.#acquires.keys()])) {
      const { errors, clockMs } = await this.#call({ sessionId: this.#sessionId, acquireRequestIds: ids });
      for (const [index, id] of ids.entries()) this.#note(id, errors.get(index), clockMs);
    }
  }

  #note(id, error, clockMs) {
    if (error?.reason === "LEASE_NOT_FOUND") {
      const sinceMs = this.#acquires.get(id) ?? clockMs;
      if (clockMs - sinceMs > REQUEST_AGE_MS_MAX) this.#acquires.delete(id);
      else this.#acquires.set(id, sinceMs);
    } else if (!error || isOver(error)) {
      this.#acquires.delete(id);
      this.#remember(() => this.addAcquire(id));
    }
  }

  async #call(fields) {
    const { message } = await call("LeaseService.BatchRelease", { onBehalf: true, ...fields }, this.#timeoutMs);
    const errors = new Map(message.errors.map(({ index, status }) => [index, errorOf(status)]));
    return { errors, clockMs: message.header?.clockMs };
  }
}

module.exports = { LeakedLeases, RELEASES_REMEMBERED_MAX };
