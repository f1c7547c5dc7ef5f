// Remembers that the cluster does not answer, so that calls need not find that out one by one. It runs on the client's
// thread, and agrees with client/connection/outage.py.
//
// - An outage is *suspected* once a block with `fallback` has waited in vain. Such blocks then do not wait at all.
// - With `failFast`, the cluster is *down* once a call has waited the client's whole timeout. New leases are refused.
// - Either state lasts only while a probe looks for its end. A client that uses neither option never starts one.
"use strict";

const { GarbageTruckError } = require("./error");

const PROBE_EVERY_MS = 500;
/** How long a block with `fallback` waits for the cluster. The rest of the promised second is for its other work. */
const BRIEF_WAIT_MS = 900;
/** Longer than the pause between two retries of a refused call. */
const REFUSAL_REMEMBERED_MS = 2000;
/** A call that has waited for its turn is sent with less than the client's timeout. */
const WHOLE_TIMEOUT_SHARE_MIN = 0.85;
/** If a wait ends so much too late, this process was stalled. The missing answer then says nothing of the cluster. */
const OVERRUN_MS_MAX = 500;
const TIMEOUTS_BEFORE_HINT = 3;
/** An empty reason comes from the transport or a proxy. */
const OUT_OF_SERVICE = /^(|NOT_LEADER|NO_LEADER|NO_QUORUM|DRAINING|STARTING|OUTCOME_UNKNOWN|DEADLINE_NOT_SEALED)$/;
/** Reasons with which a working cluster says no. They are of the kind "unavailable", because they may pass. */
const RETRIED_REFUSALS = /^(HANDLER_DISABLED|OWNER_UNKNOWN|RATE_LIMITED)$/;
const HINT =
  "several calls to the cluster have timed out. In a server, set GARBAGETRUCK_FAIL_FAST=1, so that calls fail " +
  "at once during an outage and do not hold up other requests; see `garbagetruck docs outages`";
const FALLS_BACK =
  "the cluster does not answer, so the client falls back to the system's temporary folder, where files stay if " +
  "this program is killed";

/** @typedef {import("garbagetruck-cluster").GarbageTruckError} ClientError */

/**
 * Whether the cluster has said neither yes nor no, because of an outage or because it is overloaded.
 * @param {unknown} error
 * @returns {error is ClientError}
 */
function isUnanswered(error) {
  const { kind, reason } = /** @type {ClientError} */ (error);
  return ["unavailable", "outcome-unknown"].includes(kind) && !RETRIED_REFUSALS.test(reason);
}

/**
 * Whether the error says that a node is unreachable, or that no leader decides.
 * @param {unknown} error
 */
function isOutage(error) {
  return isUnanswered(error) && OUT_OF_SERVICE.test(error.reason);
}

/**
 * @typedef {object} Probe
 * @property {(turn: number) => Promise<string | undefined>} ask Asks one node, and gives its address if it answers.
 * @property {(address: string) => void} reconnect Sends the next calls to that node.
 */

/** Whether the cluster answers one client. Times come from `performance.now`. */
class Outage {
  isSuspected = false;
  /** True only with `failFast`. It implies `isSuspected`. */
  isDown = false;
  /** Resolves when the present outage ends. */
  ended = Promise.resolve();
  #end = () => {};
  #probe;
  #warn;
  /** The message of the latest attempt that got no answer. */
  #cause = "";
  #answeredAt = -Infinity;
  #refusedAt = -Infinity;
  #timedOutAt = -Infinity;
  /** @type {number | undefined} */
  #warnedAt;
  #timeouts = 0;

  /**
   * @param {{ timeoutMs: number, failFast: boolean }} settings
   * @param {Probe} probe
   * @param {(text: string) => void} warn
   */
  constructor({ timeoutMs, failFast }, probe, warn) {
    this.timeoutMs = timeoutMs;
    this.failFast = failFast;
    this.#probe = probe;
    this.#warn = warn;
  }

  // -- What calls ask -------------------------------------------------------------------------------------------------

  /**
   * Throw if a new lease should fail fast. A call with its own timeout never does.
   * @param {number} [timeoutMs]
   */
  admit(timeoutMs) {
    if (!this.isDown || timeoutMs !== undefined) return;
    const text = `the cluster is down, so this call was not sent (failFast): ${this.#cause}`;
    throw new GarbageTruckError("unavailable", text);
  }

  /** Whether a block with `fallback` should ask the cluster at all. */
  isWorthWaiting() {
    return !this.isSuspected && !this.hasJustTimedOut();
  }

  /** Whether a call has recently used its whole timeout, and none has been answered since. */
  hasJustTimedOut() {
    return this.#timedOutAt > Math.max(this.#answeredAt, performance.now() - this.timeoutMs);
  }

  /** Whether a node has just refused a call in a way that the client retries. */
  hasJustRefused() {
    return performance.now() < this.#refusedAt + REFUSAL_REMEMBERED_MS;
  }

  /**
   * Warn once for each outage. A new one has begun if the cluster has answered, and is now silent again.
   * @param {number} waitedMs
   */
  warnOfFallback(waitedMs) {
    if (this.#warnedAt !== undefined) {
      const isNewOutage = this.#answeredAt > this.#warnedAt && this.#isSilentFor(waitedMs);
      if (!isNewOutage) return;
    }
    this.#warnedAt = performance.now();
    this.#warn(`${FALLS_BACK}: ${this.#cause || "no answer within a second"}`);
  }

  // -- What calls report ----------------------------------------------------------------------------------------------

  /** Record an answer that only a cluster with a leader gives. */
  noteAnswer() {
    this.#answeredAt = performance.now();
    this.#cause = "";
    if (!this.isSuspected) return;
    this.isSuspected = false;
    this.isDown = false;
    this.#end();
  }

  /** @param {ClientError} error */
  noteFailedAttempt(error) {
    if (isUnanswered(error)) this.#cause = error.message;
    else this.#refusedAt = performance.now();
  }

  /**
   * Record that a call has run out of time.
   * @param {ClientError} error It ended the last attempt.
   * @param {{ timeoutMs: number, deadline: number, isBackground: boolean }} call
   */
  noteTimeout(error, { timeoutMs, deadline, isBackground }) {
    const hadWholeTimeout = timeoutMs >= this.timeoutMs * WHOLE_TIMEOUT_SHARE_MIN;
    const wasStalled = performance.now() > deadline + OVERRUN_MS_MAX;
    const waitedMs = Math.min(performance.now() - (deadline - timeoutMs), this.timeoutMs);
    const othersWereAnswered = !this.#isSilentFor(waitedMs / 2);
    if (!isOutage(error) || !hadWholeTimeout || wasStalled || othersWereAnswered) return;
    this.#timedOutAt = performance.now();
    if (this.failFast) {
      this.#begin();
      this.isDown = true;
    } else if (!isBackground) {
      this.#timeouts += 1;
      if (this.#timeouts === TIMEOUTS_BEFORE_HINT) this.#warn(HINT);
    }
  }

  /**
   * Record that a block with `fallback` got no answer. That means nothing if other calls got theirs meanwhile.
   * @param {number} waitedMs
   */
  suspect(waitedMs) {
    if (this.#isSilentFor(waitedMs)) this.#begin();
  }

  /** @param {number} spanMs */
  #isSilentFor(spanMs) {
    return this.#answeredAt < performance.now() - spanMs;
  }

  // -- The probe ------------------------------------------------------------------------------------------------------

  /** Ask one node after another. The requests overlap, so that a silent node delays no other. */
  #begin() {
    if (this.isSuspected) return;
    this.isSuspected = true;
    let turn = 0;
    const timer = setInterval(() => this.#ask(++turn), PROBE_EVERY_MS);
    this.ended = new Promise((resolve) => {
      this.#end = () => {
        clearInterval(timer);
        resolve();
      };
    });
    this.#ask(turn);
  }

  /** @param {number} turn */
  async #ask(turn) {
    const address = await this.#probe.ask(turn);
    if (!address || !this.isSuspected) return;
    this.#probe.reconnect(address);
    this.noteAnswer();
  }
}

module.exports = { BRIEF_WAIT_MS, PROBE_EVERY_MS, Outage, isOutage, isUnanswered };
