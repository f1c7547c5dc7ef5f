// The calls that end a block, when the program does not wait for them because of an outage. It runs on the client's
// thread, and agrees with client/connection/postponed.py.
//
// - They are sent as soon as the cluster answers. Those of one ticket keep their order, so it ends before its lease.
// - Closing the client, or the end of the program, gives them a last try.
// - Only calls that give something up are postponed. If one is never sent, a deletion comes later, and never earlier.
"use strict";

const { setTimeout: sleep } = require("node:timers/promises");
const { BRIEF_WAIT_MS, PROBE_EVERY_MS, isOutage, isUnanswered } = require("./outage");

/** How long a closing client waits for the end of an outage. In that time the probe asks three nodes. */
const LAST_TRY_MS = 3 * PROBE_EVERY_MS;
const RETRY_MS = 500;

/** @typedef {() => Promise<unknown>} Call */

/** The postponed calls of one client. There are at most a few for each block that was open when the outage began. */
class Postponed {
  #outage;
  /** @type {Set<Promise<void>>} */
  #calls = new Set();
  /** @type {Map<string, Promise<void>>} */
  #latestByTicket = new Map();
  /** @type {Promise<void> | undefined} The `ended` of the outage during which a last try has failed. */
  #givenUpIn;

  /** @param {InstanceType<typeof import("./outage").Outage>} outage */
  constructor(outage) {
    this.#outage = outage;
  }

  get hasCalls() {
    return this.#calls.size > 0;
  }

  /**
   * Make the call now, or postpone it if the cluster is down. With `fallback`, a second without an answer is enough.
   * @param {Call} call
   * @param {{ ticket?: string, hasFallback?: boolean }} [block]
   */
  async send(call, { ticket = "", hasFallback = false } = {}) {
    const mayGoNow = !this.#outage.isDown && !this.#latestByTicket.has(ticket);
    const isAnswered = mayGoNow && (await (hasFallback ? this.#tryBriefly(call) : this.#try(call)));
    if (!isAnswered) this.add(call, ticket);
  }

  /** @param {Call} call */
  async #try(call) {
    try {
      await call();
      return true;
    } catch (error) {
      if (this.#outage.isDown && isOutage(error)) return false;
      throw error;
    }
  }

  /** @param {Call} call */
  async #tryBriefly(call) {
    const beganAt = performance.now();
    try {
      if (this.#outage.isWorthWaiting() && (await endsWithin(call(), BRIEF_WAIT_MS))) return true;
    } catch (error) {
      if (!isUnanswered(error)) throw error;
    }
    this.#outage.suspect(performance.now() - beganAt);
    return false;
  }

  /**
   * Postpone a call. It is repeated until the cluster answers, and a refusal is such an answer.
   * @param {Call} call
   */
  add(call, ticket = "") {
    const sent = this.#sendLater(call, this.#latestByTicket.get(ticket)).finally(() => {
      this.#calls.delete(sent);
      if (this.#latestByTicket.get(ticket) === sent) this.#latestByTicket.delete(ticket);
    });
    this.#calls.add(sent);
    if (ticket) this.#latestByTicket.set(ticket, sent);
  }

  /**
   * @param {Call} call
   * @param {Promise<void>} [earlier]
   */
  async #sendLater(call, earlier) {
    await earlier;
    for (;;) {
      await this.#outage.ended;
      try {
        await call();
        return;
      } catch (error) {
        if (!isUnanswered(error)) return;
      }
      await sleep(RETRY_MS);
    }
  }

  /** Give the calls a last try. If that fails, their leases and tickets expire. */
  async finish() {
    const hasTried = this.#outage.isSuspected && this.#givenUpIn === this.#outage.ended;
    if (!this.hasCalls || hasTried) return;
    const isBack = await endsWithin(this.#outage.ended, LAST_TRY_MS);
    if (isBack) await endsWithin(Promise.all(this.#calls), this.#outage.timeoutMs);
    else this.#givenUpIn = this.#outage.ended;
  }
}

/**
 * Whether the promise resolves in time. If it rejects in time, so does this.
 * @param {Promise<unknown>} promise
 * @param {number} withinMs
 * @returns {Promise<boolean>}
 */
function endsWithin(promise, withinMs) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, withinMs, false);
    promise.then(() => resolve(true), reject).finally(() => clearTimeout(timer));
  });
}

module.exports = { LAST_TRY_MS, Postponed, endsWithin };
